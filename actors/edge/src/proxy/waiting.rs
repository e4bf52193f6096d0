//! Waits before the next routing decision: in the queue, until a Machine has capacity or has started, or for a
//! fixed pause.

use skein_clock as clock;
use skein_model::app_faults::Clearance;
use skein_model::attr;
use skein_model::cluster_view::ClusterView;
use skein_routing::routing::{Routing, Wait, WaitEnd};

use crate::proxy::state::ProxyState;
use crate::shared::machine_network::FaultHold;
use crate::shared::trace::Trace;

/// Waits as [`skein_routing::routing`] requested, and reports the result of a wait in the queue to the routing.
pub(crate) async fn wait(
    state: &ProxyState,
    wait: Wait,
    cluster_view: &ClusterView,
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
) {
    let (until, or_cluster_view_change) = match wait {
        Wait::Pause(pause) => return tokio::time::sleep(pause).await,
        Wait::Turn { until, or_cluster_view_change } => (until, or_cluster_view_change),
    };
    let span = trace.queue();
    span.set_app(&cluster_view.cluster_store, routing.app());
    if let Some(target) = routing.awaited_start() {
        span.set(attr::AUTOSTART, || target.to_string());
    }
    let Some(place) = routing.place() else { return };
    let mut versions = state.reader.watch();
    let change = async {
        if !or_cluster_view_change {
            std::future::pending::<()>().await;
        }
        // The cluster view may have changed since the decision.
        while *versions.borrow_and_update() == cluster_view.version {
            if versions.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    let turn = tokio::time::timeout_at(until.into(), place.wait_for_turn(change)).await;
    let woken = if turn.is_ok() { WaitEnd::Turn } else { WaitEnd::TimedOut };
    let cluster_view = state.reader.load();
    let estimates = state.estimates.load();
    routing.on_wake(woken, &state.routing_inputs(&cluster_view, &estimates, clock::now()));
    if let Some(code) = routing.ended_with() {
        span.fail(code.as_str());
    }
}

/// Waits for an injected fault. It stands for time on the caller's network, so no deadline of the routing runs meanwhile.
pub(crate) async fn wait_for_fault(hold: FaultHold, routing: &mut Routing<ProxyState>) -> Clearance {
    // The place in a queue would block other requests.
    routing.on_admitted();
    let began = clock::now();
    let clearance = hold.await;
    routing.postpone(clock::now().saturating_duration_since(began));
    clearance
}
