//! Validates a change of an app, and decides what each Machine should be after it.

mod counts;
mod planned_machines;
mod rollback;
mod volumes;
mod warnings;

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_types::releases::{
    Assignment, Change, Deployment, Group, GroupMount, Groups, Options, Scope, Strategy, Target, find,
};
use skein_model::machine::{Guest, MachineJson};
use skein_model::{ProcessGroup, VolumeId};

use self::counts::{counts, fill, spread};
pub(crate) use self::planned_machines::PlannedMachines;
use self::planned_machines::check_count;
pub use self::volumes::VolumeChange;
use crate::error::TargetError;
use crate::history::{Entry, History, Sources};
use crate::inventory::Inventory;
use crate::machine::{Role, exists, stamped};
use crate::placement::primary_region;

/// The metadata key of a configuration whose size `skein scale` has set. Deploys keep such a size.
pub const SCALED_KEY: &str = "skein_scaled";
const MAX_DRAIN: Duration = Duration::from_secs(3_600);

/// The release whose configurations a change takes over.
pub(crate) fn base<'a>(change: &Change, history: &'a History) -> Result<Option<&'a Entry>, TargetError> {
    match change {
        Change::Deploy(_) => Ok(None),
        Change::Count { .. } | Change::Size { .. } | Change::Attach { .. } => {
            history.current().map(Some).ok_or(TargetError::NoRelease)
        }
        Change::Rollback { to, .. } => history.earlier(*to).map(Some).ok_or(TargetError::NoEarlierRelease),
        Change::Restart { .. } | Change::Move { .. } => Ok(history.in_effect()),
    }
}

/// The target of the release `number`. The ids of new Machines and volumes follow from `seed`.
pub fn target(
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
        Change::Count { counts, regions, max_per_region } => draft.scale(counts, &regions, max_per_region)?,
        Change::Attach { volumes, group } => draft.attach(&volumes, group.as_ref())?,
        Change::Size { group, guest } => draft.resize(group, &guest)?,
        Change::Restart { .. } => {
            let known = inventory.machines.iter().filter(|seen| seen.is_reachable);
            draft.target.restart = Some(known.map(|seen| (seen.actual.id, seen.process)).collect());
        }
        Change::Move { from, to } => {
            draft.target.moved = Some(draft.planned_machines.move_volumes(from, to)?)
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
        let Deployment { groups, mut regions, is_default_region, options, scope, may_detach_volumes } =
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
            let is_partial = self.base.is_partial();
            for machine in
                earlier.iter_mut().filter(|machine| machine.version == self.base.version || !is_partial)
            {
                machine.version = self.target.version;
            }
            self.target.notes =
                self.planned_machines.restore(&earlier, &self.sources(), may_replace_volumes)?;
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
                self.base.counts.get(name).is_some_and(|counts| counts.values().any(|count| *count > 0));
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
        self.planned_machines.machines.push(machine);
        check_count(self.planned_machines.machines.len() as u64)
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

/// Below format level 4 a release records numbers of Machines. Returns Machines that fit them, from the present ones.
pub(crate) fn by_counts(
    target: &Target,
    inventory: &Inventory,
    sources: &Sources,
    seed: u64,
) -> Result<Vec<Assignment>, TargetError> {
    let history = History::default();
    let mut present: Vec<_> = inventory.members().map(|seen| seen.actual.clone()).collect();
    for machine in &mut present {
        machine.takes_requests |= find(target.before(), machine.id).is_none();
    }
    let mut planned_machines = PlannedMachines::new(present, inventory, &history, seed);
    planned_machines.renew(target, &Scope::default());
    planned_machines.fit(target, sources)?;
    planned_machines.double(target, sources)?;
    Ok(planned_machines.machines)
}

/// The target that describes Machines from before an app's first release.
pub(crate) fn adopt(machines: &[MachineJson], inventory: &Inventory) -> Target {
    let mut groups = Groups::new();
    let mut members: Vec<_> = machines
        .iter()
        .filter(|machine| exists(machine) && Role::of(&machine.config) == Role::Member)
        .collect();
    // A Machine that has just been created or updated has the newest configuration.
    members.sort_by_key(|machine| machine.instance_id);
    for machine in members {
        let mut config = stamped(&machine.config, 0, Role::Member);
        let mounts = config.mounts.drain(..).map(|mount| {
            let known = inventory.volumes.iter().find(|volume| volume.id.as_str() == mount.volume);
            GroupMount {
                source: known.map_or(mount.name, |volume| volume.name.clone()),
                destination: mount.path,
                ..GroupMount::default()
            }
        });
        let mounts = mounts.collect();
        groups.insert(config.process_group(), Group { config, mounts, checks: Vec::new() });
    }
    let machines = History::default().planned_machines(inventory);
    Target { counts: counts(&groups, &machines), groups, machines: Some(machines), ..Target::default() }
}

fn known_group<'a>(groups: &'a mut Groups, name: &ProcessGroup) -> Result<&'a mut Group, TargetError> {
    let known = groups.keys().map(ProcessGroup::as_str).collect::<Vec<_>>().join(", ");
    groups.get_mut(name).ok_or_else(|| TargetError::UnknownGroup { name: name.clone(), known })
}

#[cfg(test)]
mod tests;
