//! Decides whether traffic starts a Machine of this node, and whether a Machine that seems idle is stopped.
//! Only its own node knows exactly which requests it has.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use skein_clock as clock;
use skein_cluster::{ClusterViewReader, LocalMachine};
use skein_model::MachineId;
use skein_model::machine::MachineState;
use skein_routing::autostop::stop::{
    MachineActivity, Running, StopRefusal, WithdrawalStep, check_stop, withdrawal_step,
};
use skein_routing::autostop::{IdleAction, can_autostart, stop};
use tokio_util::task::TaskTracker;

use crate::error::MachineError;
use crate::machines::Machines;

/// How often a withdrawn Machine is checked.
const WITHDRAWAL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a Machine was not started for traffic.
#[derive(Debug, thiserror::Error)]
pub enum AutostartError {
    /// This node does not have the Machine.
    #[error("there is no Machine {0} on this node")]
    Unknown(MachineId),
    /// The configuration does not allow it, or the Machine is cordoned.
    #[error("Machine {0} may not be started by traffic: auto_start_machines is off, or it is cordoned")]
    Off(MachineId),
    /// The state does not allow it.
    #[error("Machine {0} is {1}, and can't be started from this state")]
    State(MachineId, MachineState),
    /// The Machine refused to start.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// Why an idle Machine was not stopped.
#[derive(Debug, thiserror::Error)]
pub enum AutostopError {
    /// The Machine is needed.
    #[error(transparent)]
    Stays(#[from] StopRefusal),
    /// The Machine refused to stop.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// The requests of a Machine at the last observation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Activity {
    /// The number of requests that all its services have accepted.
    taken: u32,
    /// Whether requests were in flight.
    busy: bool,
    /// The time since which it has accepted no request and had none in flight.
    quiet_since: Instant,
    /// The number of datagrams of its UDP services, and when it last changed.
    datagrams: (u32, Option<Instant>),
}

#[derive(Debug, Default)]
struct ActivityTracker {
    /// The time of the last observation of all Machines.
    last: Option<Instant>,
    machines: BTreeMap<MachineId, Activity>,
    /// When Machines last returned from a withdrawal.
    returned: BTreeMap<MachineId, Instant>,
}

/// Starts and stops the Machines of this node for traffic. Clones share their state.
#[derive(Debug, Clone)]
pub struct LocalAutostop {
    machines: Machines,
    reader: ClusterViewReader,
    interval: Duration,
    tracker: Arc<Mutex<ActivityTracker>>,
    withdrawals: TaskTracker,
}

impl LocalAutostop {
    /// A Machine that was started within `interval` is not stopped, nor is the last one of its group that was
    /// used within it.
    pub fn new(machines: Machines, reader: ClusterViewReader, interval: Duration) -> Self {
        Self { machines, reader, interval, tracker: Arc::default(), withdrawals: TaskTracker::new() }
    }

    /// Starts a Machine because traffic needs it. A Machine that runs or already starts is not an error.
    pub async fn start(&self, id: MachineId) -> Result<(), AutostartError> {
        let local = self.machines.local(id).ok_or(AutostartError::Unknown(id))?;
        if local.cordoned || !(can_autostart(&local.config) || self.machines.is_withdrawn(id)) {
            return Err(AutostartError::Off(id));
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "from no other state does traffic start it")]
        match local.state {
            MachineState::Started | MachineState::Starting => {
                self.return_to_service(id);
                Ok(())
            }
            MachineState::Stopped | MachineState::Suspended => {
                tracing::info!(machine = %id, "traffic starts a Machine");
                self.machines.autostart(id).await?;
                Ok(())
            }
            state => Err(AutostartError::State(id, state)),
        }
    }

    /// Stops or suspends an excess Machine, unless it is needed. With requests in flight it is only withdrawn when this
    /// returns.
    pub async fn stop_or_suspend(&self, id: MachineId, requested: IdleAction) -> Result<(), AutostopError> {
        let now = clock::now();
        let local = self.machines.local(id).filter(|local| local.state == MachineState::Started);
        let local = local.ok_or(StopRefusal::NotRunning)?;
        let own = self.activity(&local, now);
        let action = check_stop(id, &self.running_in_group(&local), own)?.min(requested);
        if own.in_flight == 0 {
            return Ok(self.carry_out(id, action).await?);
        }
        if self.machines.set_withdrawn(id, true) {
            tracing::info!(machine = %id, "an excess Machine gets no more requests");
            self.withdrawals.spawn(self.clone().finish_withdrawal(local, action));
        }
        Ok(())
    }

    async fn finish_withdrawal(self, local: Arc<LocalMachine>, action: IdleAction) {
        let id = local.id;
        let began = clock::now();
        while self.machines.is_withdrawn(id) {
            match withdrawal_step(id, &self.running_in_group(&local), in_flight(&local), clock::now() - began)
            {
                WithdrawalStep::Wait => tokio::time::sleep(WITHDRAWAL_INTERVAL).await,
                WithdrawalStep::Return => break,
                WithdrawalStep::Stop => {
                    if let Err(error) = self.carry_out(id, action).await {
                        tracing::warn!(machine = %id, %error, "an excess Machine was not stopped");
                    }
                    break;
                }
            }
        }
        self.return_to_service(id);
    }

    /// Ends the withdrawal of a Machine, if there is one. That counts as a start, so another Machine is withdrawn next.
    fn return_to_service(&self, id: MachineId) {
        if self.machines.set_withdrawn(id, false) {
            tracing::info!(machine = %id, "a Machine gets requests again instead of stopping");
            self.with(|tracker| tracker.returned.insert(id, clock::now()));
        }
    }

    /// The Machines of the same app, region and process group that take requests.
    fn running_in_group(&self, local: &LocalMachine) -> Vec<Running> {
        let cluster_view = self.reader.load();
        let Some(app) = cluster_view.apps.get(&local.app) else { return Vec::new() };
        let mut groups =
            stop::running(app, self.machines.region(), &cluster_view, |machine| self.in_flight(machine));
        groups.remove(&local.config.process_group()).unwrap_or_default()
    }

    async fn carry_out(&self, id: MachineId, action: IdleAction) -> Result<(), MachineError> {
        tracing::info!(machine = %id, rest = ?action, "an idle Machine is stopped or suspended");
        match action {
            IdleAction::Suspend => match self.machines.autosuspend(id).await {
                Ok(()) => return Ok(()),
                // `auto_stop_machines = "suspend"` stops a Machine that can't be suspended.
                Err(error) => {
                    tracing::debug!(machine = %id, %error, "the Machine is stopped because it can't be suspended")
                }
            },
            IdleAction::Stop => {}
        }
        self.machines.autostop(id).await
    }

    /// The number of requests in flight at a Machine of this node; 0 for Machines of other nodes.
    pub(super) fn in_flight(&self, id: MachineId) -> u32 {
        self.machines.local(id).map_or(0, |local| in_flight(&local))
    }

    fn activity(&self, local: &LocalMachine, now: Instant) -> MachineActivity {
        let is_interval_over = |since: Instant| now.saturating_duration_since(since) >= self.interval;
        let activity = self.with(|tracker| tracker.observe(local, now));
        let returned = self.with(|tracker| tracker.returned.get(&local.id).copied());
        MachineActivity {
            in_flight: in_flight(local),
            soft_limit: local.config.services.iter().map(|service| service.limits().soft).min().unwrap_or(0),
            has_datagrams: activity.datagrams.1.is_some_and(|last| !is_interval_over(last)),
            settled: is_interval_over(local.since) && returned.is_none_or(is_interval_over),
            quiet: is_interval_over(activity.quiet_since),
        }
    }

    /// Records the activity of all Machines. Returns `false` if this process was paused since the last
    /// call: the node's view of the cluster is then outdated, and no Machine may be stopped because of it.
    pub(super) fn observe_requests(&self, now: Instant) -> bool {
        let locals = self.machines.locals();
        self.with(|tracker| {
            let paused = was_paused(tracker.last.replace(now), now, self.interval);
            tracker.machines.retain(|id, _| locals.contains_key(id) && !paused);
            tracker.returned.retain(|id, _| locals.contains_key(id));
            for local in locals.values() {
                tracker.observe(local, now);
            }
            !paused
        })
    }

    fn with<T>(&self, work: impl FnOnce(&mut ActivityTracker) -> T) -> T {
        work(&mut self.tracker.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ActivityTracker {
    fn observe(&mut self, local: &LocalMachine, now: Instant) -> Activity {
        let taken = local.slots.iter().fold(0, |sum: u32, slots| sum.wrapping_add(slots.total_acquired()));
        let busy = in_flight(local) > 0;
        let udp_slots =
            local.slots.iter().zip(&local.config.services).filter(|(_, service)| service.is_udp());
        let datagrams = udp_slots.fold(0, |sum: u32, (slots, _)| sum.wrapping_add(slots.total_acquired()));
        let before = self.machines.get(&local.id).map_or((0, None), |activity| activity.datagrams);
        let datagrams = if before.0 == datagrams { before } else { (datagrams, Some(now)) };
        let fresh = Activity { taken, busy, quiet_since: now, datagrams };
        let activity = self.machines.entry(local.id).or_insert(fresh);
        // A request that was in flight at the last observation may have ended just now.
        if activity.taken != taken || activity.busy || busy {
            *activity = fresh;
        }
        *activity
    }
}

/// Whether `now` is so long after the last observation that this process was paused, or the host slept.
fn was_paused(last: Option<Instant>, now: Instant, interval: Duration) -> bool {
    last.is_some_and(|last| now.saturating_duration_since(last) > interval * 3)
}

fn in_flight(local: &LocalMachine) -> u32 {
    local.slots.iter().map(|slots| slots.in_flight()).sum()
}

#[cfg(test)]
mod tests {
    use skein_cluster::Upstream;
    use skein_model::AppId;
    use skein_model::load::Slots;
    use ulid::Ulid;

    use super::*;

    #[test]
    fn machine_is_idle_only_without_requests_between_two_observations() {
        let slots: Arc<Slots> = Arc::default();
        let begin = clock::now();
        let local = LocalMachine {
            id: MachineId::from_bits(1),
            app: AppId(Ulid(1)),
            config: Arc::default(),
            state: MachineState::Started,
            healthy: true,
            cordoned: false,
            since: begin,
            upstream: Upstream::External(vec![([127, 0, 0, 1], 1).into()]),
            slots: vec![Arc::clone(&slots)],
            counters: Arc::default(),
            last_exit: None,
            statics: None,
        };
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = ActivityTracker::default();
        let mut quiet_since = |seconds| tracker.observe(&local, at(seconds)).quiet_since;
        assert_eq!(quiet_since(0), at(0));
        assert_eq!(quiet_since(10), at(0));
        drop(slots.try_acquire(None));
        assert_eq!(quiet_since(20), at(20), "a request ended between the two observations");
        let open = slots.try_acquire(None);
        assert_eq!(quiet_since(30), at(30));
        assert_eq!(quiet_since(40), at(40), "the request is still in flight");
        drop(open);
        assert_eq!(quiet_since(50), at(50), "the request ended between the two observations");
        assert_eq!(quiet_since(60), at(50));
    }

    #[test]
    fn pause_of_the_process_is_detected() {
        let begin = clock::now();
        let interval = Duration::from_secs(10);
        let paused = |seconds| was_paused(Some(begin), begin + Duration::from_secs(seconds), interval);
        assert!(!was_paused(None, begin, interval) && !paused(10) && !paused(30));
        assert!(paused(31) && paused(86_400));
    }
}
