//! The stages that give every process of an app its secrets. They go one Machine at a time, so that a bad secret stops
//! at the first.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Condition, Process};
use skein_model::MachineId;

use super::step::{Stage, Step};
use crate::inventory::Inventory;
use crate::machine::{ObservedMachine, Role};

/// The processes from before the release.
type EarlierProcesses = BTreeMap<MachineId, Process>;

fn condition_before(before: &EarlierProcesses, seen: &ObservedMachine) -> Condition {
    before.get(&seen.actual.id).unwrap_or(&seen.process).condition
}

/// `surge` returns the step that provides a surge Machine for a Machine, if it can have one.
pub(super) fn forward(
    before: &EarlierProcesses,
    inventory: &Inventory,
    surge: impl Fn(&ObservedMachine) -> Option<Step>,
) -> Vec<Stage> {
    let mut machines: Vec<_> = inventory.machines.iter().filter(|seen| !seen.role.is_temporary()).collect();
    machines.sort_by_key(|seen| (!seen.is_reachable, seen.role != Role::Member, seen.serves()));
    let mut awake: BTreeSet<_> = inventory
        .members()
        .filter(|seen| seen.is_reachable && seen.should_run())
        .map(|seen| &seen.actual.group)
        .collect();
    // Machines that fail already have nothing to lose, and may serve again before the others are restarted.
    let mut failing = Stage::new();
    let mut stages = Vec::new();
    let mut suspended = Stage::new();
    for seen in machines {
        let id = seen.actual.id;
        let may_wake = seen.role == Role::Member && seen.is_reachable && seen.has_autostart;
        if seen.should_run() && condition_before(before, seen) == Condition::Failing {
            failing.push(Step::Restart { id });
        } else if seen.should_run() {
            stages.extend(surge(seen).into_iter().flat_map(|step| [vec![step], vec![Step::Open]]));
            stages.push(vec![Step::Restart { id }]);
        } else if may_wake && awake.insert(&seen.actual.group) {
            // Otherwise the next request would be the first to try the secrets.
            stages.extend([vec![Step::Restart { id }], vec![Step::Stop { id }]]);
        } else if seen.process.condition == Condition::Suspended {
            // Its process would continue with the old secrets.
            suspended.push(Step::Stop { id });
        }
    }
    [vec![failing], stages, vec![suspended]].concat()
}

/// Restarts the Machines that have started since the release began, the broken ones first.
pub(super) fn backward(before: &EarlierProcesses, inventory: &Inventory) -> Vec<Stage> {
    let has_started = |seen: &&ObservedMachine| {
        before.get(&seen.actual.id).is_none_or(|before| before.run != seen.process.run)
    };
    let mut machines: Vec<_> =
        inventory.machines.iter().filter(|seen| !seen.role.is_temporary()).filter(has_started).collect();
    machines.sort_by_key(|seen| seen.process.condition != Condition::Failing);
    let mut stages = Vec::new();
    for seen in machines {
        let id = seen.actual.id;
        let was_woken =
            condition_before(before, seen).is_asleep() && seen.process.condition == Condition::Failing;
        if seen.should_run() {
            stages.push(vec![Step::Restart { id }]);
        }
        if was_woken || seen.process.condition == Condition::Suspended {
            stages.push(vec![Step::Stop { id }]);
        }
    }
    stages
}
