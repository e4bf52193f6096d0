//! The releases of an app that the cluster store keeps, and what follows from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skein_api_types::releases::{Assignment, Edit, Group, Groups, Target, find};
use skein_model::facts::{Facts, Mounts, Release, ReleaseStatus};
use skein_model::{AppId, MachineId};

use crate::inventory::Inventory;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("release v{number} can't be read: {reason}")]
pub struct UnreadableRelease {
    number: u32,
    reason: String,
}

#[derive(Debug, Clone)]
pub struct Entry {
    pub release: Arc<Release>,
    pub target: Target,
    /// What the nodes have reported since its end.
    pub mounts: Arc<Mounts>,
}

impl Entry {
    pub fn of(release: &Arc<Release>) -> Result<Self, UnreadableRelease> {
        match serde_json::from_slice(&release.target) {
            Ok(target) => Ok(Self { release: Arc::clone(release), target, mounts: Arc::default() }),
            Err(error) => Err(UnreadableRelease { number: release.number, reason: error.to_string() }),
        }
    }

    pub(crate) fn with_mounts(facts: &Facts, release: &Arc<Release>) -> Result<Self, UnreadableRelease> {
        Ok(Self {
            mounts: facts.mounts(release.app, release.number).cloned().unwrap_or_default(),
            ..Self::of(release)?
        })
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.release.status == ReleaseStatus::Complete
    }

    /// What each Machine should be, as far as the release records it.
    pub fn outcome(&self) -> &[Assignment] {
        if self.is_complete() { self.target.wanted() } else { self.target.before() }
    }

    pub(crate) fn is_behind(&self, id: MachineId) -> bool {
        self.release.machines.get(&id).is_some_and(|machine| machine.is_behind)
    }
}

/// The oldest first.
#[derive(Debug, Clone, Default)]
pub struct History(pub(crate) Vec<Entry>);

impl History {
    pub fn of(facts: &Facts, app: AppId) -> Result<Self, UnreadableRelease> {
        facts
            .releases_of(app)
            .map(|release| Entry::with_mounts(facts, release))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub(crate) fn entry(&self, number: u32) -> Option<&Entry> {
        self.0.iter().find(|entry| entry.release.number == number)
    }

    /// Without the restarts and moves of an app that was never deployed.
    pub(crate) fn complete(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.0.iter().filter(|entry| entry.is_complete() && !entry.target.groups.is_empty())
    }

    pub(crate) fn current(&self) -> Option<&Entry> {
        self.complete().next_back()
    }

    /// The current release, or a later one that has failed and was not undone.
    pub(crate) fn in_effect(&self) -> Option<&Entry> {
        self.0
            .iter()
            .rfind(|entry| matches!(entry.release.status, ReleaseStatus::Complete | ReleaseStatus::Failed))
    }

    /// The release to which a rollback leads.
    pub(crate) fn earlier(&self, number: Option<u32>) -> Option<&Entry> {
        match number {
            Some(number) => self.complete().find(|entry| entry.release.number == number),
            None => {
                let version = self.in_effect()?.target.version;
                self.complete().rfind(|entry| entry.target.version != version)
            }
        }
    }

    /// The Machines that the app had when a release was succeeded, which includes what users changed by hand.
    pub(crate) fn last_machines_of(&self, entry: &Entry) -> Option<Vec<Assignment>> {
        let next = self.entry(entry.release.number + 1).map(|next| &next.target);
        let Some(Target { before: Some(before), missing, .. }) = next else {
            return entry.target.machines.clone();
        };
        let mut machines = [&before[..], missing].concat();
        machines.sort_by_cached_key(|machine| {
            entry.outcome().iter().position(|other| other.id == machine.id).unwrap_or(usize::MAX)
        });
        let groups: BTreeSet<_> = machines.iter().map(|machine| machine.group.clone()).collect();
        machines
            .extend(entry.target.wanted().iter().filter(|machine| !groups.contains(&machine.group)).cloned());
        Some(machines)
    }

    /// What the deployed Machines are, or should be by now, the oldest first. A successor has the age of its original.
    pub(crate) fn planned_machines(&self, inventory: &Inventory) -> Vec<Assignment> {
        let latest = self.0.last();
        let outcome = latest.map_or(&[][..], Entry::outcome);
        let mut machines = Vec::new();
        for seen in inventory.members() {
            let mut machine = seen.actual.clone();
            let recorded = find(outcome, machine.id);
            if recorded.is_none() && self.has_dropped(machine.id) {
                continue;
            }
            // The last gossip of a node can be older than the last release that has reached it.
            let is_stale =
                !seen.is_reachable && recorded.is_some_and(|recorded| recorded.version != machine.version);
            match (recorded, is_stale || latest.is_some_and(|latest| latest.is_behind(machine.id))) {
                (Some(recorded), true) => {
                    machine = Assignment { node: machine.node, region: machine.region, ..recorded.clone() }
                }
                (Some(recorded), false) => machine.secrets = recorded.secrets,
                (None, true) => {
                    machine.version = self.current().map_or(machine.version, |current| current.target.version)
                }
                (None, false) => {}
            }
            // Gossip, and the release itself, can be older than the node's last report.
            if let Some(latest) = latest
                && !seen.is_reachable
                && !latest.is_behind(machine.id)
            {
                let known = latest.mounts.get(&machine.id).or(recorded
                    .filter(|recorded| latest.is_complete() && latest.target.changes(recorded))
                    .map(|recorded| &recorded.volumes));
                machine.volumes = known.cloned().unwrap_or(machine.volumes);
            }
            machines.push(machine);
        }
        machines.sort_by_cached_key(|machine| {
            outcome.iter().position(|other| other.id == machine.id).unwrap_or(usize::MAX)
        });
        machines
    }

    /// Whether a release has destroyed this Machine, or was undone after it may have created it.
    pub(crate) fn has_dropped(&self, id: MachineId) -> bool {
        self.0.iter().any(|Entry { release, target, .. }| {
            match (find(target.before(), id), find(target.wanted(), id)) {
                (Some(_), None) => release.status == ReleaseStatus::Complete && target.machines.is_some(),
                (None, Some(_)) => release.status == ReleaseStatus::RolledBack,
                (Some(_), Some(_)) | (None, None) => false,
            }
        })
    }

    /// The first release with these configurations that the operator has made.
    fn voucher(&self, target: &Target) -> Option<&Entry> {
        let is_same = |other: &Target| other.version == target.version && other.groups == target.groups;
        self.0.iter().find(|entry| entry.release.by_operator && is_same(&entry.target))
    }

    pub(crate) fn is_of_operator(&self, target: &Target) -> bool {
        self.voucher(target).is_some()
    }

    /// The configurations of the complete releases. A caller who is not the operator gets none of the operator's rights.
    pub(crate) fn sources(&self, by_operator: bool) -> Sources {
        self.complete().fold(Sources::default(), |sources, Entry { target, .. }| {
            sources.with(target, by_operator && self.is_of_operator(target))
        })
    }

    /// The releases that must outlast any number of restarts: those whose versions Machines have, and the way back.
    pub(crate) fn needed(&self, next: &Target) -> BTreeSet<u32> {
        let earlier = self.earlier(None);
        let machines =
            next.before().iter().chain(next.wanted()).chain(earlier.into_iter().flat_map(Entry::outcome));
        let versions: BTreeSet<_> = machines.map(|machine| machine.version).chain([next.version]).collect();
        let in_use = versions
            .into_iter()
            .filter_map(|version| self.complete().rfind(|entry| entry.target.version == version));
        let needed = in_use.chain(earlier).flat_map(|entry| [Some(entry), self.voucher(&entry.target)]);
        needed.flatten().map(|entry| entry.release.number).collect()
    }
}

/// The configurations that Machines can get, by version.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    versions: BTreeMap<u32, (Groups, bool)>,
    newest: u32,
    edits: BTreeMap<MachineId, Edit>,
}

pub(crate) struct Source<'a> {
    pub(crate) version: u32,
    pub(crate) group: &'a Group,
    pub(crate) by_operator: bool,
}

impl Sources {
    #[must_use]
    pub fn with(mut self, target: &Target, by_operator: bool) -> Self {
        self.versions.insert(target.version, (target.groups.clone(), by_operator));
        Self { newest: target.version, ..self }
    }

    #[must_use]
    pub(crate) fn with_edits(self, target: &Target) -> Self {
        Self { edits: target.edits.clone(), ..self }
    }

    /// The change by hand that a Machine keeps, or gets back.
    pub(crate) fn edit_of(&self, machine: &Assignment) -> Option<&Edit> {
        self.edits.get(&machine.id).filter(|edit| edit.version == machine.version)
    }

    /// The newest version stands in for one that has failed, or is not kept.
    pub(crate) fn get(&self, version: u32, group: &str) -> Option<Source<'_>> {
        [version, self.newest].into_iter().find_map(|version| {
            let (groups, by_operator) = self.versions.get(&version)?;
            Some(Source { version, group: groups.get(group)?, by_operator: *by_operator })
        })
    }

    pub(crate) fn of(&self, machine: &Assignment) -> Option<Source<'_>> {
        self.get(machine.version, machine.group.as_str())
    }

    /// Whether a Machine has to be updated, and can be.
    pub(crate) fn is_outdated(&self, actual: &Assignment, wanted: &Assignment) -> bool {
        let differs = |version| {
            actual.version != version || actual.group != wanted.group || wanted.exchanges_volume_of(actual)
        };
        differs(wanted.version) && self.of(wanted).is_some_and(|source| differs(source.version))
    }
}
