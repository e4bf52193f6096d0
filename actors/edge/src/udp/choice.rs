//! Chooses the Machine of a flow, with the same routing as for requests. A flow never waits for a Machine: without
//! one, the datagram is dropped, and the client sends it again.

use std::cell::Cell;
use std::time::Instant;

use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::code::ErrorCode;
use skein_model::service::PublicPort;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::autostop::wake::StartTarget;
use skein_routing::balance;
use skein_routing::balance::Constraint;
use skein_routing::explain::Steps;
use skein_routing::queue::{MachineFilter, QueueFull, ServiceKey};
use skein_routing::replay::client_selection::ClientSelection;
use skein_routing::routing::{AttemptTarget, EdgeResources, QueuePlace, Routing, RoutingInputs, Start, Step};

use crate::proxy::demand::Demands;
use crate::proxy::state::ProxyState;
use crate::shared::estimates::SharedEstimates;

/// The minimum time between two choices for a flow, in milliseconds. While no Machine can serve a port, it is
/// also the minimum time between two choices for any of the port's flows.
pub(super) const CHOICE_INTERVAL_MS: u64 = 100;

/// Limits the choices for the flows of a public address and port while no Machine can serve them. Their
/// result does not depend on the client, and a flood of datagrams must not cause a choice and a record for
/// each.
#[derive(Debug, Default)]
pub(super) struct ChoiceLimiter {
    /// Until this time no choice is made, because the last one found no Machine.
    paused_until_ms: u64,
}

impl ChoiceLimiter {
    /// Calls `choose`, unless it returned `None` less than [`CHOICE_INTERVAL_MS`] ago.
    pub(super) fn choose<T>(&mut self, now_ms: u64, choose: impl FnOnce() -> Option<T>) -> Option<T> {
        if now_ms < self.paused_until_ms {
            return None;
        }
        let chosen = choose();
        if chosen.is_none() {
            self.paused_until_ms = now_ms + CHOICE_INTERVAL_MS;
        }
        chosen
    }
}

/// The shared state of the routing of flows: no queues or retries, and nothing waits for a start.
#[derive(Debug)]
struct NoWaiting<'a> {
    demands: Option<&'a Demands>,
    /// Whether the flow would have waited for a start.
    needs_start: Cell<bool>,
}

/// A value that does not exist, because nothing waits.
#[derive(Debug)]
enum Never {}

impl QueuePlace for Never {
    fn on_more_slots(&self) {
        match *self {}
    }

    fn keep_waiting(&self, _: MachineFilter) {
        match *self {}
    }
}

impl Start for Never {
    fn is_for(&self, _: AppId, _: StartTarget) -> bool {
        match *self {}
    }
}

impl EdgeResources for NoWaiting<'_> {
    type Place = Never;
    type Start = Never;

    fn has_waiting(&self, _: ServiceKey, _: impl FnOnce() -> MachineFilter) -> bool {
        false
    }

    fn join(&self, _: ServiceKey, _: MachineFilter, _: Instant) -> Result<Never, QueueFull> {
        Err(QueueFull)
    }

    fn count_request(&self, _: AppId, _: u64) {}

    fn take_retry(&self, _: AppId, _: u64) -> bool {
        false
    }

    fn can_start(&self) -> bool {
        self.demands.is_some()
    }

    fn request_start(&self, app: AppId, port: u16, target: StartTarget) {
        if let Some(demands) = self.demands {
            demands.request_start(app, port, target);
        }
    }

    fn await_start(&self, app: AppId, port: u16, target: StartTarget) -> Option<Never> {
        self.needs_start.set(true);
        self.request_start(app, port, target);
        None
    }
}

/// The result of a choice, with the steps that led to it.
pub(super) type Choice = (Result<AttemptTarget, ErrorCode>, Steps);

/// Chooses the Machine for a new flow to a UDP port of an app. `flows` holds the number of flows of each Machine.
pub(super) fn choose(
    state: &ProxyState,
    cluster_view: &ClusterView,
    app: &AppView,
    port: u16,
    flows: &SharedEstimates,
) -> Choice {
    let now = clock::now();
    let port = PublicPort::Udp(port);
    let selection = ClientSelection::default();
    // Flows are not replayed, so the mark of the replay cache has no effect.
    let replay_mark = 0;
    let mut routing = Routing::<NoWaiting<'_>>::new(app, port, selection, replay_mark, now, state.timeouts());
    let shared = NoWaiting { demands: state.demands.as_ref(), needs_start: Cell::new(false) };
    let inputs = RoutingInputs {
        cluster_view,
        proximity: &*state.peers,
        regions: &state.regions,
        estimates: &flows.load(),
        shared: &shared,
        node: state.config.node,
        is_draining: state.worker.is_draining(),
        now,
        now_ms: clock::monotonic_ms_at(now),
    };
    let chosen = match routing.next(&inputs, &mut Entropy::default()) {
        Step::Attempt(target) if is_full(&target, flows) => Err(ErrorCode::PR04),
        Step::Attempt(target) => Ok(target),
        Step::Fail(_) if shared.needs_start.get() => Err(ErrorCode::PR01),
        Step::Fail(stop) => Err(stop.code),
        // A request could succeed later, but a flow does not wait.
        Step::Wait(_) | Step::ReadBody => Err(ErrorCode::PR01),
    };
    (chosen, routing.take_steps())
}

/// Whether the chosen Machine is at its hard limit. Machines below their limit are preferred, so all others
/// are full, too. For a request, the Machine's node checks the limit, but that node does not count flows.
fn is_full(target: &AttemptTarget, flows: &SharedEstimates) -> bool {
    let AttemptTarget { machine, service, .. } = target;
    let service = machine.config.as_ref().and_then(|config| config.services.get(*service));
    let flow_count = flows.load().get(machine.record.id).map_or(0, |estimate| estimate.own_requests());
    service.and_then(|service| service.limits().hard).is_some_and(|hard| flow_count >= hard)
}

/// Whether the Machine of a flow can still serve it.
pub(super) fn is_usable(
    state: &ProxyState,
    cluster_view: &ClusterView,
    (app, machine, node): (AppId, MachineId, NodeNumber),
    port: u16,
    flows: &SharedEstimates,
) -> bool {
    let Some(app) = cluster_view.apps.get(&app) else { return false };
    let constraint = Constraint { machine: Some(machine), ..Constraint::default() };
    let port = PublicPort::Udp(port);
    let estimates = flows.load();
    let now_ms = state.now_ms();
    let verdicts = balance::verdicts(app, cluster_view, port, &constraint, &*state.peers, &estimates, now_ms);
    let is_leaving = node == state.config.node && state.worker.is_draining();
    !is_leaving && verdicts.iter().any(|(_, verdict)| verdict.as_ref().is_ok_and(|found| found.alive))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_without_a_machine_causes_one_choice_per_interval() {
        let mut limiter = ChoiceLimiter::default();
        let mut choices = 0;
        for now_ms in 1_000..1_000 + 2 * CHOICE_INTERVAL_MS {
            let chosen: Option<()> = limiter.choose(now_ms, || {
                choices += 1;
                None
            });
            assert_eq!(chosen, None);
        }
        assert_eq!(choices, 2);
        let now_ms = 1_000 + 2 * CHOICE_INTERVAL_MS;
        for machine in 1..4 {
            assert_eq!(limiter.choose(now_ms, || Some(machine)), Some(machine));
        }
    }
}
