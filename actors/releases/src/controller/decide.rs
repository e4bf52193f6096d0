//! Decides what a node has to do to its own Machines and volumes. It compares states and follows no events, so it does
//! not matter what the node has missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Facts, RELEASES_LEVEL};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};

use super::action::{Action, Subject};
use super::holds::{self, Hold};
use super::missed::OwnMachines;
use super::standby::{self, Failure};
use crate::fleet::{LocalStatus, LocalTask};
use crate::health::run_of;
use crate::machine::exists;

/// A last start that is further ahead than this was recorded by a wrong clock, so its true time is unknown.
const CLOCK_TOLERANCE_MS: u64 = 300_000;

pub(crate) struct ControllerInput<'a> {
    pub(crate) node: NodeNumber,
    /// Read after the Machines, so that they have every app for which one was made.
    pub(crate) facts: &'a Facts,
    pub(crate) local_status: &'a LocalStatus,
    pub(crate) uptime: Duration,
    /// Directly after a start, the facts may be older than the node's Machines.
    pub(crate) has_caught_up: bool,
    /// Those of the last decision.
    pub(crate) failures: &'a BTreeMap<MachineId, Failure>,
}

#[derive(Debug, Default)]
pub(crate) struct Decision {
    pub(crate) actions: BTreeMap<Subject, Action>,
    /// By the standbys that they concern.
    pub(crate) failures: BTreeMap<MachineId, Failure>,
    /// The held Machines that may run now.
    pub(crate) lifted: Vec<MachineId>,
    /// Whether time or gossip alone can lead to another decision.
    pub(crate) has_timers: bool,
}

pub(crate) fn decide(situation: &ControllerInput<'_>, machines: Vec<(AppId, MachineJson)>) -> Decision {
    let ControllerInput { node, facts, local_status, has_caught_up, .. } = *situation;
    let mut decision = Decision::default();
    let mut apps: BTreeMap<AppId, Vec<MachineJson>> = BTreeMap::new();
    for (app, machine) in
        machines.into_iter().filter(|(_, machine)| exists(machine) && !facts.is_destroyed(machine.id))
    {
        if has_caught_up && facts.is_destroyed_app(app) {
            decision.actions.insert(
                Subject::Machine(machine.id),
                Action::LocalTask(LocalTask::DestroyOrphan(machine.id)),
            );
        } else {
            decision.add_standby(situation, app, &machine);
            decision.add_schedule(local_status.now_ms, &machine);
            apps.entry(app).or_default().push(machine);
        }
    }
    for (app, machines) in &apps {
        decision.add_holds(situation, *app, machines);
    }
    for volume in facts.all_volumes().filter(|volume| volume.node == node && volume.is_destroyed) {
        decision.actions.insert(
            Subject::Volume(volume.id.clone()),
            Action::LocalTask(LocalTask::RemoveFiles(volume.id.clone())),
        );
    }
    for deferred in facts.deferred_for(node) {
        decision.actions.insert(
            Subject::Machine(deferred.machine),
            Action::LocalTask(LocalTask::Deferred(Arc::clone(deferred))),
        );
    }
    if has_caught_up && local_status.trusts_cluster_store && facts.level() >= RELEASES_LEVEL {
        decision.add_missed(situation, apps);
    }
    decision
}

impl Decision {
    fn add_holds(&mut self, situation: &ControllerInput<'_>, app: AppId, machines: &[MachineJson]) {
        let ControllerInput { node, facts, local_status, uptime, has_caught_up, .. } = *situation;
        let own = OwnMachines { facts, node, app, machines, now_ms: local_status.now_ms };
        for (machine, hold) in holds::judge(&own, local_status, uptime, has_caught_up) {
            self.has_timers = true;
            match hold {
                Hold::Keep => {}
                Hold::Lift => self.lifted.push(machine.id),
                Hold::Stop => self.add_task(machine.id, LocalTask::Stop(machine.id)),
            }
        }
    }

    fn add_missed(&mut self, situation: &ControllerInput<'_>, mut apps: BTreeMap<AppId, Vec<MachineJson>>) {
        let ControllerInput { node, facts, local_status, .. } = *situation;
        let due: BTreeMap<_, _> =
            facts.due_restarts().filter(|due| due.node == node).map(|due| (due.app, *due)).collect();
        let remembering = facts
            .latest_releases()
            .filter(|latest| latest.machines.values().any(|machine| machine.node == node));
        for app in remembering.map(|latest| latest.app).chain(due.keys().copied()) {
            apps.entry(app).or_default();
        }
        // Deferred work may free a volume, and names the version of the Machine that it is for.
        for deferred in facts.deferred_for(node) {
            apps.remove(&deferred.app);
        }
        for (&app, machines) in &apps {
            // During a release, its driver decides.
            if facts.app(app).is_none()
                || facts.latest_release(app).is_some_and(|latest| !latest.status.has_ended())
            {
                continue;
            }
            let own = OwnMachines { facts, node, app, machines, now_ms: local_status.now_ms };
            // One after the other, since an update keeps a Machine stopped that the restart would start.
            let action =
                due.get(&app).map(|due| own.restart(*due)).or_else(|| own.follow_release().transpose());
            self.actions
                .extend(action.map(|action| (Subject::App(app), action.unwrap_or_else(Action::Complain))));
        }
    }

    fn add_task(&mut self, machine: MachineId, local_task: LocalTask) {
        self.actions.insert(Subject::Machine(machine), Action::LocalTask(local_task));
    }

    fn add_standby(&mut self, situation: &ControllerInput<'_>, app: AppId, machine: &MachineJson) {
        let ControllerInput { facts, local_status, uptime, failures, .. } = *situation;
        let mut silent = Vec::new();
        for watched in machine.config.standbys() {
            self.has_timers = true;
            let known = standby::known_id(machine, watched);
            let hosts = standby::silent_hosts(known, app, facts, local_status);
            let seen = local_status.cluster_view.machine(known);
            if hosts.is_empty() && seen.is_some_and(|seen| !seen.record.state.is_final()) {
                continue;
            }
            // The controller reports releases that can't be read. They must not keep a standby down.
            let present = standby::present_id(known, app, facts).unwrap_or(known);
            if present != known {
                let key = standby::successor_key(watched);
                return self.add_task(
                    machine.id,
                    LocalTask::SetMetadata { machine: machine.id, key, value: present.to_string() },
                );
            }
            silent.extend(hosts);
        }
        if silent.is_empty() {
            return;
        }
        let resting_after = is_resting(machine).then(|| run_of(machine));
        let mut failure = failures.get(&machine.id).copied().unwrap_or(Failure::new(uptime, resting_after));
        if failure.observe(uptime, local_status.confirmed_ago, resting_after) {
            self.add_task(machine.id, LocalTask::StepIn { standby: machine.id, silent });
        }
        self.failures.insert(machine.id, failure);
    }

    fn add_schedule(&mut self, now_ms: u64, machine: &MachineJson) {
        let period = machine.config.schedule();
        self.has_timers |= period.is_some();
        let since_ms =
            Some(run_of(machine)).filter(|ms| *ms > 0).unwrap_or(machine.instance_id.0.timestamp_ms());
        let is_due = period.is_some_and(|period| {
            since_ms > now_ms + CLOCK_TOLERANCE_MS
                || Duration::from_millis(now_ms.saturating_sub(since_ms)) >= period
        });
        if is_resting(machine) && is_due {
            self.add_task(machine.id, LocalTask::Start(machine.id));
        }
    }
}

fn is_resting(machine: &MachineJson) -> bool {
    matches!(machine.state, MachineState::Created | MachineState::Stopped | MachineState::Failed)
}

#[cfg(test)]
mod tests;
