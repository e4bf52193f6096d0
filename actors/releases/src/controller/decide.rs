//! Decides what a node has to do to its own Machines and volumes. It compares states and follows no events, so it does
//! not matter what the node has missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Deferred, Facts, RELEASES_LEVEL, Work};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};

use super::action::{Action, Subject};
use super::holds::{self, Hold};
use super::missed::OwnMachines;
use super::standby::{self, Failure};
use crate::fleet::{LocalStatus, LocalTask};
use crate::health::{has_ended_by_itself, run_of};
use crate::machine::{exists, successor_key, watched_machines};
use crate::reservation::Reservation;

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
            if !is_paused_by_move(facts, app, &machine) {
                decision.add_standby(situation, app, &machine);
                decision.add_schedule(local_status.now_ms, &machine);
            }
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
        let machine = apps.get(&deferred.app).into_iter().flatten().find(|own| own.id == deferred.machine);
        let mut deferred = Deferred::clone(deferred);
        // The order to stop may not have arrived.
        if let Work::Resume { starts, .. } = &mut deferred.work {
            *starts &= !machine.is_some_and(has_ended_by_itself);
        }
        decision.add_task(deferred.machine, LocalTask::Deferred(Arc::new(deferred)));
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
        let mut replaced = None;
        for (watched, known) in machine.config.standbys().into_iter().zip(watched_machines(&machine.config)) {
            self.has_timers = true;
            let hosts = standby::silent_hosts(known, app, facts, local_status);
            let seen = local_status.cluster_view.machine(known);
            if hosts.is_empty() && seen.is_some_and(|seen| !seen.record.state.is_final()) {
                continue;
            }
            // The controller reports releases that can't be read. They must not keep a standby down.
            match standby::successor(known, app, facts).unwrap_or_default() {
                Some(successor) => replaced = Some((watched, successor)),
                None => silent.extend(hosts.into_iter().chain(standby::lost_host(known, app, facts))),
            }
        }

        if let Some((watched, successor)) = replaced {
            // It stops first, since the new metadata ends this decision.
            let runs = !is_resting(machine) && machine.state != MachineState::Stopping;
            let local_task = if runs && successor.ends_failure && silent.is_empty() {
                LocalTask::Stop(machine.id)
            } else {
                let key = successor_key(watched);
                LocalTask::SetMetadata { machine: machine.id, key, value: successor.id.to_string() }
            };
            return self.add_task(machine.id, local_task);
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

fn is_paused_by_move(facts: &Facts, app: AppId, machine: &MachineJson) -> bool {
    // The controller reports releases that can't be read.
    !machine.config.mounts.is_empty()
        && Reservation::of(facts, app).is_ok_and(|reservation| reservation.check_machine(machine.id).is_err())
}

fn is_resting(machine: &MachineJson) -> bool {
    matches!(machine.state, MachineState::Created | MachineState::Stopped | MachineState::Failed)
}

#[cfg(test)]
mod tests;
