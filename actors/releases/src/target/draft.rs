//! Works out the target of each kind of change.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_types::releases::{
    Assignment, Change, Deployment, Group, Groups, Options, Scope, Strategy, Target, find,
};
use skein_model::machine::Guest;
use skein_model::{NodeName, ProcessGroup, VolumeId};

use super::counts::{counts, fill, spread};
use super::planned_machines::{PlannedMachines, check_count};
use super::volumes::VolumeChange;
use super::{missing, warnings};
use crate::error::TargetError;
use crate::history::{Entry, History, Sources};
use crate::inventory::Inventory;
use crate::placement::primary_region;

/// The metadata key of a configuration whose size `skein scale` has set. Deploys keep such a size.
pub const SCALED_KEY: &str = "skein_scaled";
const MAX_DRAIN: Duration = Duration::from_secs(3_600);

/// The release whose configurations a change takes over.
pub(crate) fn base<'a>(change: &Change, history: &'a History) -> Result<Option<&'a Entry>, TargetError> {
    match change {
        Change::Deploy(_) => Ok(None),
        Change::Count { .. } | Change::Size { .. } | Change::Attach { .. } | Change::Exchange { .. } => {
            history.current().map(Some).ok_or(TargetError::NoRelease)
        }
        Change::Rollback { to, .. } => history.earlier(*to).map(Some).ok_or(TargetError::NoEarlierRelease),
        Change::Restart { .. } | Change::Move { .. } | Change::Replace { .. } => Ok(history.in_effect()),
    }
}

/// The target, also where it needs consent because of a rollback or a lost volume.
pub(super) fn unchecked_target(
    change: Change,
    number: u32,
    history: &History,
    inventory: &Inventory,
    seed: u64,
) -> Result<Target, TargetError> {
    let entry = base(&change, history)?;
    let base = entry.map(|entry| entry.target.clone()).unwrap_or_default();
    let before = history.planned_machines(inventory);
    let has_new_version = matches!(change, Change::Deploy(_) | Change::Rollback { .. } | Change::Size { .. });
    let target = Target {
        version: if has_new_version { number } else { base.version },
        has_new_version,
        groups: base.groups.clone(),
        options: Options { release_command: None, no_rollback: false, ..base.options.clone() },
        before: Some(before.clone()),
        missing: inventory.missing.machines.clone(),
        listening: inventory
            .machines
            .iter()
            .filter(|seen| seen.has_listened)
            .map(|seen| seen.actual.group.clone())
            .collect(),
        ..Target::default()
    };
    let mut draft = Draft {
        target,
        planned_machines: PlannedMachines::new(before, inventory, history, seed),
        history,
        base,
    };
    match change {
        Change::Deploy(deployment) => draft.deploy(*deployment)?,
        Change::Rollback { strategy, may_replace_volumes, .. } => {
            draft.roll_back(
                entry.and_then(|entry| history.last_machines_of(entry)),
                strategy,
                may_replace_volumes,
            )?;
        }
        Change::Count { counts, regions, max_per_region, .. } => {
            draft.scale(counts, &regions, max_per_region)?
        }
        Change::Attach { volumes, group } => draft.attach(&volumes, group.as_ref())?,
        Change::Exchange { machine, volumes } => draft.planned_machines.exchange(machine, &volumes)?,
        Change::Replace { leaving } => {
            draft.replace(leaving.as_ref(), entry.is_some_and(Entry::is_complete))?
        }
        Change::Size { group, guest } => draft.resize(group, &guest)?,
        Change::Restart { .. } => {
            let known = inventory.machines.iter().filter(|seen| seen.is_reachable);
            draft.target.restart = Some(known.map(|seen| (seen.actual.id, seen.process)).collect());
        }
        Change::Move { from, to, machine } => {
            draft.target.moved = Some(draft.planned_machines.move_volumes(from, to, machine)?)
        }
    }
    Ok(draft.finish(number))
}

struct Draft<'a> {
    target: Target,
    planned_machines: PlannedMachines<'a>,
    history: &'a History,
    base: Target,
}

impl Draft<'_> {
    fn sources(&self) -> Sources {
        self.history.sources(false).with(&self.target, false)
    }

    fn deploy(&mut self, deployment: Deployment) -> Result<(), TargetError> {
        let Deployment { groups, mut regions, is_default_region, options, scope, may_detach_volumes, .. } =
            deployment;
        self.target.groups = groups;
        self.target.options = options;
        for group in &scope.process_groups {
            known_group(&mut self.target.groups, group)?;
        }
        if let Some(id) = scope.only_machines.iter().find(|id| find(self.target.before(), **id).is_none()) {
            return Err(TargetError::UnknownMachine(*id));
        }
        self.planned_machines.renew(&self.target, &scope);
        self.target.counts = counts(&self.target.groups, &self.planned_machines.machines);
        regions.retain(|region| {
            scope.has_region(region) && !scope.update_only && scope.only_machines.is_empty()
        });
        for group in self.target.groups.keys().filter(|group| scope.has_group(group)) {
            fill(self.target.counts.entry(group.clone()).or_default(), &regions, is_default_region);
        }
        self.planned_machines.fit(&self.target, &self.sources())?;
        if scope != Scope::default()
            && self.planned_machines.machines.iter().all(|machine| machine.version != self.target.version)
        {
            return Err(TargetError::EmptyScope);
        }
        self.apply_strategy()?;
        self.settle_by_additions();
        let Target { missing, settled, groups, .. } = &mut self.target;
        let without_group =
            missing.iter().filter(|old| scope.has_machine(old) && !groups.contains_key(&old.group));
        settled.extend(without_group.map(|old| old.id));
        self.target.machines = Some(self.planned_machines.machines.clone());
        let detached = VolumeChange::detached(&self.target);
        if !detached.is_empty() && !may_detach_volumes {
            return Err(TargetError::TakesVolumes(VolumeChange::list(&detached)));
        }
        Ok(())
    }

    fn roll_back(
        &mut self,
        earlier: Option<Vec<Assignment>>,
        strategy: Option<Strategy>,
        may_replace_volumes: bool,
    ) -> Result<(), TargetError> {
        self.target.options.return_to_usual_pace();
        self.target.options.strategy = strategy.unwrap_or(self.target.options.strategy);
        if let Some(mut earlier) = earlier {
            for volume in earlier.iter_mut().flat_map(|machine| machine.volumes.values_mut()) {
                *volume = self.planned_machines.inventory.present_id(volume);
            }
            let is_partial = self.base.is_partial();
            for machine in
                earlier.iter_mut().filter(|machine| machine.version == self.base.version || !is_partial)
            {
                machine.version = self.target.version;
            }
            self.target.notes =
                self.planned_machines.restore(&earlier, &self.sources(), may_replace_volumes)?;
            missing::settle_by_rollback(&mut self.target, &self.planned_machines.machines, &earlier);
        } else {
            // A release from below format level 4 has only numbers. Regions that have lost their nodes are left out.
            self.planned_machines.renew(&self.target, &Scope::default());
            self.target.counts = counts(&self.target.groups, &self.planned_machines.machines);
            let nodes = &self.planned_machines.inventory.nodes;
            for (group, mut counts) in self.base.counts.clone() {
                let had_machines = !counts.is_empty();
                counts
                    .retain(|region, _| region.is_empty() || nodes.iter().any(|node| node.region == *region));
                if !counts.is_empty() || !had_machines {
                    self.target.counts.insert(group, counts);
                }
            }
            self.planned_machines.fit(&self.target, &self.sources())?;
            self.settle_by_additions();
        }
        self.apply_strategy()
    }

    fn scale(
        &mut self,
        totals: BTreeMap<ProcessGroup, u32>,
        regions: &[String],
        most: Option<u32>,
    ) -> Result<(), TargetError> {
        if !self.base.is_partial() {
            self.planned_machines.renew(&self.target, &Scope::default());
        }
        self.target.counts = counts(&self.target.groups, &self.planned_machines.machines);
        for (group, total) in totals {
            check_count(total.into())?;
            // The number is all that these regions should have.
            let scope = Scope {
                only_regions: regions.to_vec(),
                process_groups: vec![group.clone()],
                ..Scope::default()
            };
            self.target
                .settled
                .extend(self.target.missing.iter().filter(|old| scope.has_machine(old)).map(|old| old.id));
            let home =
                primary_region(&known_group(&mut self.target.groups, &group)?.config).unwrap_or_default();
            let with_volumes = self
                .planned_machines
                .machines
                .iter()
                .filter(|machine| machine.group == group && !machine.volumes.is_empty());
            let with_volumes: Vec<_> = with_volumes.map(|machine| machine.region.as_str()).collect();
            spread(self.target.counts.entry(group).or_default(), total, regions, &home, most, &with_volumes)?;
        }
        self.planned_machines.fit(&self.target, &self.sources())
    }

    fn attach(&mut self, volumes: &[VolumeId], group: Option<&ProcessGroup>) -> Result<(), TargetError> {
        let machine = self.planned_machines.place_with(volumes, group, &self.target)?;
        for (name, group) in &self.target.groups {
            let is_wanted =
                self.base.counts.get(name).is_some_and(|counts| counts.values().any(|count| *count > 0))
                    || self.target.missing.iter().any(|old| old.group == *name);
            let is_staffed = self.planned_machines.machines.iter().any(|known| known.group == *name);
            if group.mounts.is_empty() && is_wanted && !is_staffed {
                let successor = self.planned_machines.place(
                    (name, group),
                    &machine.region,
                    self.target.version,
                    BTreeMap::new(),
                )?;
                self.planned_machines.machines.push(successor);
            }
        }

        // A restored volume replaces the Machine that had its original, and no other.
        let inventory = self.planned_machines.inventory;
        let originals =
            Vec::from_iter(volumes.iter().filter_map(|id| inventory.volume(id)?.original.as_ref()));
        if originals.is_empty() {
            self.planned_machines.machines.push(machine);
            self.settle_by_additions();
        } else {
            let Target { missing, settled, successors, .. } = &mut self.target;
            if let Some(lost) = missing.iter().find(|lost| originals.iter().any(|id| lost.has_volume(id))) {
                settled.insert(lost.id);
                successors.insert(lost.id, machine.id);
            }
            self.settle_by_additions();
            self.planned_machines.machines.push(machine);
        }
        check_count(self.planned_machines.machines.len() as u64)
    }

    fn replace(&mut self, leaving: Option<&NodeName>, is_base_complete: bool) -> Result<(), TargetError> {
        let version = (is_base_complete && !self.base.is_partial()).then_some(self.base.version);
        self.target.successors = self.planned_machines.replace(leaving, version, &self.sources())?;
        let Target { missing, settled, successors, .. } = &mut self.target;
        settled.extend(missing.iter().map(|old| old.id).filter(|id| successors.contains_key(id)));
        Ok(())
    }

    fn settle_by_additions(&mut self) {
        let PlannedMachines { machines, inventory, .. } = &self.planned_machines;
        missing::settle_by_additions(&mut self.target, machines, &inventory.missing);
    }

    fn resize(&mut self, group: Option<ProcessGroup>, guest: &Guest) -> Result<(), TargetError> {
        if self.base.is_partial() {
            return Err(TargetError::Partial);
        }
        self.target.options.return_to_usual_pace();
        for name in group.map_or_else(|| self.target.groups.keys().cloned().collect(), |group| vec![group]) {
            let config = &mut known_group(&mut self.target.groups, &name)?.config;
            config.metadata.insert(SCALED_KEY.to_owned(), "true".to_owned());
            let old = config.guest.get_or_insert_default();
            old.cpu_kind = guest.cpu_kind.clone().or(old.cpu_kind.take());
            old.cpus = guest.cpus.or(old.cpus);
            old.memory_mb = guest.memory_mb.or(old.memory_mb);
        }
        self.planned_machines.renew(&self.target, &Scope::default());
        self.planned_machines.equip(&self.sources());
        self.apply_strategy()
    }

    fn apply_strategy(&mut self) -> Result<(), TargetError> {
        let Target { groups, options, .. } = &self.target;
        let name = match options.strategy {
            Strategy::Canary => Some("canary"),
            Strategy::Bluegreen => Some("bluegreen"),
            Strategy::Rolling | Strategy::Immediate => None,
        };
        if let Some((name, (group, _))) = name.zip(groups.iter().find(|(_, group)| !group.mounts.is_empty()))
        {
            return Err(TargetError::StrategyWithVolumes(name, group.clone()));
        }
        if !options.max_unavailable.is_none_or(|share| share > 0.0) {
            return Err(TargetError::NoneUnavailable);
        }
        if options.drain_timeout.is_some_and(|time| time.0 > MAX_DRAIN) {
            return Err(TargetError::LongDrain(MAX_DRAIN.as_secs()));
        }
        self.planned_machines.double(&self.target, &self.sources())
    }

    fn finish(self, number: u32) -> Target {
        let Self { mut target, mut planned_machines, .. } = self;
        for machine in &mut planned_machines.machines {
            if target.restart.is_some() || target.changes(machine) {
                machine.secrets = number;
            }
        }
        target.counts = counts(&target.groups, &planned_machines.machines);
        if target.restart.is_none() {
            target.notes.extend(warnings::shared_servers(&planned_machines.machines));
        }
        target.notes.extend(warnings::still_missing(&target, &planned_machines.inventory.missing));
        target.replaced_volumes = planned_machines.uses.replaced;
        target.machines = Some(planned_machines.machines);
        if target.moved.is_none() {
            let changes = VolumeChange::all(&target, planned_machines.inventory).into_iter();
            let named = changes
                .filter(|change| matches!(change, VolumeChange::Attach { .. } | VolumeChange::Detach { .. }));
            target.notes.extend(named.map(|change| change.to_string()));
        }
        target
    }
}

fn known_group<'a>(groups: &'a mut Groups, name: &ProcessGroup) -> Result<&'a mut Group, TargetError> {
    let known = groups.keys().map(ProcessGroup::as_str).collect::<Vec<_>>().join(", ");
    groups.get_mut(name).ok_or_else(|| TargetError::UnknownGroup { name: name.clone(), known })
}
