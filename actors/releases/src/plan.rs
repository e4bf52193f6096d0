//! The stages that lead from an app's Machines to a target, or back. A plan needs no memory of earlier steps.

mod restart;
mod step;

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Assignment, Strategy, Target, find};
use skein_model::ProcessGroup;

pub use self::step::{Stage, Step};
use crate::history::Sources;
use crate::inventory::Inventory;
use crate::machine::{ObservedMachine, Role, can_double, is_privileged};

const DEFAULT_MAX_UNAVAILABLE: f64 = 0.33;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// They destroy none of the app's Machines, so they can be undone.
    pub stages: Vec<Stage>,
    /// Follows when all stages have succeeded.
    pub removals: Stage,
}

/// The phases of a plan. Those of all groups run together.
#[derive(Default)]
struct Phases {
    verify: Stage,
    canaries: Stage,
    create: Stage,
    opens: bool,
    updates: Vec<Stage>,
}

#[derive(Clone, Copy)]
pub struct Planner<'a> {
    pub target: &'a Target,
    pub inventory: &'a Inventory,
    pub sources: &'a Sources,
}

impl<'a> Planner<'a> {
    pub fn forward(self) -> Plan {
        let mut phases = Phases::default();
        for group in groups(self.target.wanted()) {
            self.add_group(&mut phases, group);
        }
        let Phases { verify, canaries, create, opens, updates } = phases;
        let end_canaries = self.remove_all(Role::Canary, &canaries);
        let mut stages =
            vec![verify, canaries, end_canaries, create, Stage::from_iter(opens.then_some(Step::Open))];
        stages.extend(updates);
        if let Some(before) = &self.target.restart {
            stages.extend(restart::forward(before, self.inventory, |seen| self.surge_for_restart(seen)));
        }
        stages.retain(|stage| !stage.is_empty());
        let surplus = self.target.before().iter().filter(|machine| {
            find(self.target.wanted(), machine.id).is_none() && self.inventory.machine(machine.id).is_some()
        });
        let removals =
            surplus.map(Step::remove).chain(self.remove_all(Role::Surge, &stages.concat())).collect();
        Plan { stages, removals }
    }

    /// The Machines that the release has created go last, because they may be all that serves.
    pub(crate) fn backward(self) -> Plan {
        let Self { target, inventory, sources } = self;
        let mut stages = Vec::new();
        for group in groups(target.before()) {
            let mut changed = self.pairs(target.before(), group);
            changed.retain(|(before, seen)| sources.is_outdated(&seen.actual, before));
            merge(&mut stages, self.batches(changed, group));
        }
        stages.extend(target.restart.iter().flat_map(|before| restart::backward(before, inventory)));
        stages.retain(|stage| !stage.is_empty());
        // A node that is unreachable may have made its Machine without anybody knowing.
        let added = target.wanted().iter().filter(|machine| find(target.before(), machine.id).is_none());
        let temporary =
            inventory.machines.iter().filter(|seen| seen.role.is_temporary()).map(|seen| &seen.actual);
        Plan { stages, removals: added.chain(temporary).map(Step::remove).collect() }
    }

    fn add_group(self, phases: &mut Phases, group: &ProcessGroup) {
        let Self { target, inventory, sources } = self;
        let is_new = |machine: &Assignment| find(target.before(), machine.id).is_none();
        let replaces = target.options.strategy == Strategy::Bluegreen
            && target
                .before()
                .iter()
                .any(|old| old.group == *group && find(target.wanted(), old.id).is_none());
        for machine in target.wanted().iter().filter(|machine| machine.group == *group && is_new(machine)) {
            match inventory.machine(machine.id) {
                Some(seen) => phases.opens |= !seen.actual.takes_requests,
                None => {
                    phases.create.push(Step::create(machine, Role::Member, replaces));
                    phases.opens |= replaces;
                }
            }
        }
        let (outdated, mut done): (Vec<_>, Vec<_>) = self
            .pairs(target.wanted(), group)
            .into_iter()
            .partition(|(wanted, seen)| sources.is_outdated(&seen.actual, wanted));
        done.retain(|(wanted, _)| {
            target.changes(wanted) && !(is_new(wanted) && target.stopped.contains(&wanted.id))
        });
        phases.verify.extend(done.iter().map(|(wanted, _)| Step::verify(wanted)));

        let reachable: Vec<_> = outdated.iter().filter(|(_, seen)| seen.is_reachable).collect();
        match reachable[..] {
            [(wanted, seen)] if self.may_double(wanted) && self.serves_alone(seen) => {
                phases.create.push(self.surge(wanted));
                phases.opens = true;
            }
            [(wanted, _), ..]
                if self.may_double(wanted)
                    && target.options.strategy == Strategy::Canary
                    && done.is_empty() =>
            {
                phases.canaries.push(Step::create(wanted, Role::Canary, true));
            }
            _ => {}
        }
        merge(&mut phases.updates, self.batches(outdated, group));
    }

    /// The Machines of a group that exist, each with what it should be.
    fn pairs(
        self,
        machines: &'a [Assignment],
        group: &ProcessGroup,
    ) -> Vec<(&'a Assignment, &'a ObservedMachine)> {
        let of_group = machines.iter().filter(|machine| machine.group == *group);
        of_group.filter_map(|machine| Some((machine, self.inventory.machine(machine.id)?))).collect()
    }

    fn serving(self, group: &ProcessGroup) -> usize {
        self.inventory.members().filter(|seen| seen.actual.group == *group && seen.serves()).count()
    }

    fn serves_alone(self, seen: &ObservedMachine) -> bool {
        seen.serves() && self.serving(&seen.actual.group) == 1
    }

    fn may_double(self, machine: &Assignment) -> bool {
        self.target.options.strategy != Strategy::Immediate
            && self.sources.of(machine).is_some_and(|source| can_double(source.group))
    }

    fn surge(self, machine: &Assignment) -> Step {
        let existing =
            self.inventory.machines.iter().find(|ObservedMachine { actual, role, is_reachable, .. }| {
                *role == Role::Surge
                    && *is_reachable
                    && actual.group == machine.group
                    && actual.version == machine.version
            });
        existing.map_or_else(|| Step::create(machine, Role::Surge, true), |seen| Step::verify(&seen.actual))
    }

    /// An organization may restart a Machine of the operator's, but not make another.
    fn surge_for_restart(self, seen: &ObservedMachine) -> Option<Step> {
        let wanted = find(self.target.wanted(), seen.actual.id)?;
        let source = self.sources.of(wanted).filter(|source| source.version == seen.actual.version)?;
        let is_allowed = source.by_operator || !is_privileged(&source.group.config);
        (is_allowed && wanted.volumes.is_empty() && self.may_double(wanted) && self.serves_alone(seen))
            .then(|| self.surge(wanted))
    }

    fn remove_all(self, role: Role, earlier: &[Step]) -> Stage {
        let is_needed = self.inventory.machines.iter().any(|seen| seen.role == role)
            || earlier
                .iter()
                .any(|step| matches!(step, Step::Create { role: created, .. } if *created == role));
        Stage::from_iter(is_needed.then_some(Step::RemoveAll { role }))
    }

    /// One Machine first, and then as many as may be unavailable. Those that do not serve come first, and the others
    /// alternate between the regions.
    fn batches(self, machines: Vec<(&Assignment, &ObservedMachine)>, group: &ProcessGroup) -> Vec<Stage> {
        let mut seen_in_region: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for (machine, seen) in machines {
            let turn = *seen_in_region.entry(&machine.region).and_modify(|turn| *turn += 1).or_default();
            let step = Step::Update { id: machine.id, group: group.clone(), region: machine.region.clone() };
            ranked.push(((!seen.is_reachable, seen.serves(), turn), step));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let steps: Stage = ranked.into_iter().map(|(_, step)| step).collect();
        let allowed = self.target.options.max_unavailable.unwrap_or(DEFAULT_MAX_UNAVAILABLE);
        let size =
            if allowed < 1.0 { (allowed * self.serving(group) as f64).ceil() } else { allowed } as usize;
        match steps.split_first() {
            Some((first, rest)) if self.target.options.strategy != Strategy::Immediate => {
                std::iter::once(vec![first.clone()])
                    .chain(rest.chunks(size.max(1)).map(<[Step]>::to_vec))
                    .collect()
            }
            Some(_) | None => vec![steps],
        }
    }
}

fn groups(machines: &[Assignment]) -> BTreeSet<&ProcessGroup> {
    machines.iter().map(|machine| &machine.group).collect()
}

fn merge(all: &mut Vec<Stage>, of_group: Vec<Stage>) {
    all.resize(all.len().max(of_group.len()), Stage::new());
    all.iter_mut().zip(of_group).for_each(|(stage, steps)| stage.extend(steps));
}
