//! Decides what a node has to do to its own Machines and volumes. It compares states and follows no events, so it does
//! not matter what the node has missed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Facts, RELEASES_LEVEL};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};

use super::action::{Action, Subject};
use super::holds::{self, Hold};
use super::missed::OwnMachines;
use crate::fleet::{LocalStatus, LocalTask};
use crate::health::run_of;
use crate::machine::exists;

/// After this time, a node that has started has heard of all live nodes.
const GOSSIP_TIME: Duration = Duration::from_secs(10);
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
    /// That of the last decision.
    pub(crate) stepped_in: &'a BTreeSet<MachineId>,
}

#[derive(Debug, Default)]
pub(crate) struct Decision {
    pub(crate) actions: BTreeMap<Subject, Action>,
    /// A standby starts once for each failure, so that a user can stop it.
    pub(crate) stepped_in: BTreeSet<MachineId>,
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
            decision.add_timed_start(situation, app, &machine);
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
                Hold::Stop => {
                    _ = self
                        .actions
                        .insert(Subject::Machine(machine.id), Action::LocalTask(LocalTask::Stop(machine.id)))
                }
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

    fn add_timed_start(&mut self, situation: &ControllerInput<'_>, app: AppId, machine: &MachineJson) {
        let LocalStatus { cluster_view, now_ms, is_connected, .. } = situation.local_status;
        let watched = machine.config.standbys();
        let period = machine.config.schedule();
        self.has_timers |= !watched.is_empty() || period.is_some();
        let is_lost = |id: &MachineId| match cluster_view.machine(*id) {
            Some(other) => {
                other.record.app == app && cluster_view.nodes.get(&other.node).is_some_and(|node| !node.alive)
            }
            // It runs on no live node, and may be on one that is unreachable.
            None => {
                situation.uptime > GOSSIP_TIME
                    && situation.facts.nodes().any(|node| !cluster_view.nodes.contains_key(&node.number))
            }
        };
        let has_stepped_in = situation.stepped_in.contains(&machine.id);
        let is_needed = watched.iter().any(is_lost) && (*is_connected || has_stepped_in);
        self.stepped_in.extend(is_needed.then_some(machine.id));
        let since_ms =
            Some(run_of(machine)).filter(|ms| *ms > 0).unwrap_or(machine.instance_id.0.timestamp_ms());
        let is_due = period.is_some_and(|period| {
            since_ms > now_ms + CLOCK_TOLERANCE_MS
                || Duration::from_millis(now_ms.saturating_sub(since_ms)) >= period
        });
        let is_resting =
            matches!(machine.state, MachineState::Created | MachineState::Stopped | MachineState::Failed);
        if is_resting && (is_due || (is_needed && !has_stepped_in)) {
            self.actions
                .insert(Subject::Machine(machine.id), Action::LocalTask(LocalTask::Start(machine.id)));
        }
    }
}

#[cfg(test)]
mod tests;
