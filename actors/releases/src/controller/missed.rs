//! What a node has to do because a release, or a change of secrets, has not reached its Machines.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Assignment, Condition, find};
use skein_model::facts::{DueRestart, Facts, Mounts, PLACEMENT_LEVEL, ReleaseStatus};
use skein_model::machine::MachineJson;
use skein_model::{AppId, MachineId, NodeNumber};

use super::action::{Action, Repair};
use crate::fleet::LocalTask;
use crate::history::{Entry, History, Sources, UnreadableRelease};
use crate::inventory::{Inventory, KnownVolume};
use crate::machine::{ObservedMachine, Role, is_deployed, is_privileged};
use crate::record::members;

/// The Machines of an app on one node, while no release is under way.
pub(super) struct OwnMachines<'a> {
    pub(super) facts: &'a Facts,
    pub(super) node: NodeNumber,
    pub(super) app: AppId,
    pub(super) machines: &'a [MachineJson],
    pub(super) now_ms: u64,
}

impl OwnMachines<'_> {
    fn seen(&self) -> Vec<ObservedMachine> {
        Inventory::new(self.machines, KnownVolume::all(self.facts, self.app), Vec::new(), self.now_ms)
            .machines
    }

    pub(super) fn restart(&self, due: DueRestart) -> Result<Action, UnreadableRelease> {
        let history = History::of(self.facts, self.app)?;
        // Below format level 6, a move that was undone without this node leaves its Machine to this restart. A Machine can
        // restart during a long copy, so only older moves are told apart by the run.
        let move_of = |seen: &ObservedMachine| {
            history.0.iter().rev().enumerate().find_map(|(age, entry)| {
                let moved = entry.target.moved.as_ref().filter(|moved| !moved.inherits)?.machine?;
                (moved.id == seen.actual.id && (age == 0 || moved.process.run == seen.process.run))
                    .then_some(moved)
            })
        };
        let local_task = |seen: ObservedMachine| {
            let is_stopped_for_move =
                move_of(&seen).is_some_and(|moved| !moved.process.condition.is_asleep());
            match seen.process.condition {
                _ if seen.role.is_temporary() => None,
                Condition::Running | Condition::Failing => Some(LocalTask::Restart(seen.actual.id)),
                // Its process would continue with the old secrets.
                Condition::Suspended => Some(LocalTask::Stop(seen.actual.id)),
                Condition::Resting => is_stopped_for_move.then_some(LocalTask::Start(seen.actual.id)),
            }
        };
        let uncordon = |seen: ObservedMachine| {
            let is_cordoned_for_move =
                !seen.actual.takes_requests && move_of(&seen).is_some_and(|moved| moved.takes_requests);
            is_cordoned_for_move.then_some(LocalTask::Uncordon(seen.actual.id))
        };
        let uncordons = self.seen().into_iter().filter_map(uncordon);
        Ok(Action::Restart(due, uncordons.chain(self.seen().into_iter().filter_map(local_task)).collect()))
    }

    /// The Machines that are about to be updated or destroyed for good.
    pub(super) fn replaced(&self) -> Result<BTreeSet<MachineId>, UnreadableRelease> {
        let mut replaced: BTreeSet<_> =
            self.facts.deferred_for(self.node).map(|deferred| deferred.machine).collect();
        let history = History::of(self.facts, self.app)?;
        let Some(latest) = history.0.last() else { return Ok(replaced) };
        let records = Records { latest, sources: history.sources(false), history: &history };
        let sources = records.sources.clone().with(&latest.target, false);
        let is_replaced = |seen: &&ObservedMachine| {
            if latest.release.status.has_ended() {
                return matches!(records.repair(seen), Some(Repair::Update { .. } | Repair::Remove(..)));
            }
            // A release that is under way may still be undone, so both of its versions may run.
            let Assignment { id, .. } = seen.actual;
            let is_outdated =
                |machines| find(machines, id).map(|wanted| sources.is_outdated(&seen.actual, wanted));
            history.has_dropped(id)
                || (is_outdated(latest.target.before()) == Some(true)
                    && is_outdated(latest.target.wanted()) != Some(false))
        };
        replaced.extend(self.seen().iter().filter(is_replaced).map(|seen| seen.actual.id));
        Ok(replaced)
    }

    fn report_mounts(&self, number: u32) -> Option<Action> {
        let reported = self.facts.mounts(self.app, number);
        let has_mounts =
            reported.is_some() || self.machines.iter().any(|machine| !machine.config.mounts.is_empty());
        if !has_mounts || self.facts.level() < PLACEMENT_LEVEL {
            return None;
        }
        let mut mounts = Mounts::new();
        for ObservedMachine { actual, role, .. } in self.seen() {
            let known = reported.and_then(|reported| reported.get(&actual.id));
            if role == Role::Member && *known.unwrap_or(&BTreeMap::new()) != actual.volumes {
                mounts.insert(actual.id, actual.volumes);
            }
        }
        (!mounts.is_empty()).then_some(Action::ReportMounts { app: self.app, number, mounts })
    }

    pub(super) fn follow_release(&self) -> Result<Option<Action>, UnreadableRelease> {
        let Self { facts, app, .. } = *self;
        let deployed = self.machines.iter().filter(|machine| is_deployed(machine)).count();
        let machines = members(facts, self.machines, |_| false);
        let Some(latest) = facts.latest_release(app) else {
            return Ok((!machines.is_empty()).then_some(Action::Adopt(app)));
        };
        let remembered: BTreeMap<_, _> =
            latest.machines.iter().filter(|(_, machine)| machine.node == self.node).collect();
        let is_reported = remembered.into_iter().eq(&machines);
        if is_reported && deployed == machines.len() {
            return Ok(self.report_mounts(latest.number));
        }
        let history = History::of(facts, app)?;
        let records =
            Records { latest: &Entry::of(latest)?, sources: history.sources(false), history: &history };
        let repairs: Vec<_> = self.seen().iter().filter_map(|seen| records.repair(seen)).collect();
        let number = latest.number;
        if repairs.is_empty() {
            return Ok(self.report_mounts(number).or((!is_reported).then_some(Action::Report {
                app,
                number,
                machines,
            })));
        }
        Ok(Some(Action::Repair { app, number, repairs }))
    }
}

struct Records<'a> {
    latest: &'a Entry,
    history: &'a History,
    sources: Sources,
}

impl Records<'_> {
    fn repair(&self, seen: &ObservedMachine) -> Option<Repair> {
        let Self { latest, sources, .. } = self;
        let ObservedMachine { actual, role, .. } = seen;
        // A release that has failed without a rollback leaves its Machines to be looked at.
        let is_evidence = self
            .history
            .entry(actual.version)
            .is_some_and(|entry| entry.release.status == ReleaseStatus::Failed)
            && self
                .history
                .in_effect()
                .is_some_and(|entry| !entry.is_complete() && entry.target.version == actual.version);
        if *role == Role::Unmanaged || is_evidence || actual.version > latest.release.number {
            return None;
        }
        if self.is_surplus(seen) {
            return Some(Repair::Remove(actual.clone(), *role));
        }
        let is_behind = latest.is_behind(actual.id);
        let wanted = self.wanted(seen)?;
        // An organization can write any version into a Machine of its own, but none of the operator's settings.
        let gains_rights = sources.of(&wanted).is_some_and(|source| is_privileged(&source.group.config))
            && !seen.is_privileged;
        if sources.is_outdated(actual, &wanted) && (is_behind || !gains_rights) {
            return Some(Repair::Update { wanted, starts: seen.should_run() });
        }
        let is_closed = wanted.takes_requests && !actual.takes_requests && !seen.was_cordoned_by_call;
        (is_behind && is_closed).then_some(Repair::Uncordon(wanted))
    }

    fn is_surplus(&self, ObservedMachine { actual, role, .. }: &ObservedMachine) -> bool {
        // A command without a version may be another client's.
        if role.is_temporary() {
            return actual.version > 0 || *role != Role::Command;
        }
        let has_no_group = self.latest.is_behind(actual.id)
            && self
                .history
                .current()
                .is_some_and(|current| !current.target.groups.contains_key(&actual.group));
        find(self.latest.outcome(), actual.id).is_none()
            && (has_no_group || self.history.has_dropped(actual.id))
    }

    /// `None` if whatever the Machine is now is its user's will.
    fn wanted(&self, ObservedMachine { actual, role, .. }: &ObservedMachine) -> Option<Assignment> {
        let is_behind = self.latest.is_behind(actual.id);
        if let Some(recorded) = find(self.latest.outcome(), actual.id) {
            // An update can arrive after its release was undone.
            let is_undone = self
                .history
                .entry(actual.version)
                .is_some_and(|entry| entry.release.status == ReleaseStatus::RolledBack);
            return (is_behind || is_undone)
                .then(|| Assignment { node: actual.node.clone(), ..recorded.clone() });
        }
        // The release is from below format level 4, or did not know of this clone. A Machine without a version may be
        // another client's.
        let current = &self.history.current()?.target;
        let mounts = &current.groups.get(&actual.group)?.mounts;
        let keeps_volumes =
            actual.volumes.keys().all(|name| mounts.iter().any(|mount| mount.source == *name));
        let follows = *role == Role::Member
            && !current.is_partial()
            && (is_behind || (actual.version > 0 && keeps_volumes));
        follows.then(|| Assignment { version: current.version, takes_requests: true, ..actual.clone() })
    }
}
