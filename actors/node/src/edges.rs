//! Reports the state of this node's edge, judges all edges, and passes the result to the DNS server and to BIRD.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::gossip::push::check_interval;
use skein_cluster::gossip::{Gossip, Membership as _};
use skein_cluster::metrics::Durations;
use skein_descriptors::DescriptorUse;
use skein_dns::Dns;
use skein_events::EventKind;
use skein_model::NodeNumber;
use skein_model::edge_tracker::EdgeTracker;
use skein_model::edges::{EdgeReport, Route, Unready};
use skein_model::facts::OPERATIONS_LEVEL;
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::anycast::{self, Announcer, RENEW_INTERVAL, Wanted};
use crate::config::{AnycastSettings, NodeConfig};
use crate::edge_state::EdgeState;
use crate::readiness::Readiness;

/// The time between two judgements while the state of an edge is about to change.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has just started leaves the route to others for this long.
const NEW_TIME: Duration = Duration::from_secs(3);
/// The mean wait for a thread, above which a second counts as busy.
const BUSY_DELAY: Duration = Duration::from_millis(100);
/// After so many busy seconds in a row, a node is overloaded.
const BUSY_SECONDS: u32 = 5;
/// After so many others in a row, it is not any more. The load goes with the clients, so this takes longer.
const CALM_SECONDS: u32 = 30;

#[derive(Debug, Default)]
struct Overload {
    is_overloaded: bool,
    /// The seconds in a row that speak against that.
    contrary: u32,
}

impl Overload {
    fn record_second(&mut self, is_busy: bool) -> bool {
        self.contrary = if is_busy == self.is_overloaded { 0 } else { self.contrary + 1 };
        if self.contrary >= if is_busy { BUSY_SECONDS } else { CALM_SECONDS } {
            *self = Self { is_overloaded: is_busy, contrary: 0 };
        }
        self.is_overloaded
    }
}

/// The parts of a node by which edges are judged, and those that get the result.
#[derive(Clone)]
pub(crate) struct EdgeParts {
    pub(crate) name: skein_model::NodeName,
    pub(crate) number: NodeNumber,
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) readiness: Readiness,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) gossip: Gossip,
    pub(crate) edges: EdgeState,
    pub(crate) dns: Dns,
    pub(crate) thread_delays: Arc<Durations>,
}

pub(super) async fn run(node: EdgeParts, cancel: CancellationToken) {
    let overloaded = watch::Sender::new(false);
    let route = watch::Sender::new(None);
    let is_server = node.config.public_bind.is_some();
    let announcing = async {
        match &node.config.anycast {
            Some(settings) => announce(&node, settings, &route).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        never = judge(&node, &overloaded, &route) => match never {},
        never = measure(&node, &overloaded), if is_server => match never {},
        never = announcing => match never {},
    }
}

async fn judge(
    node: &EdgeParts,
    overloaded: &watch::Sender<bool>,
    route: &watch::Sender<Option<Route>>,
) -> Infallible {
    let mut tracker = EdgeTracker::default();
    let mut members = node.gossip.members();
    let mut last_availability = None;
    let mut states = node.cluster_store.watch();
    let mut leaving = node.edges.leaving.subscribe();
    let mut route = route.subscribe();
    loop {
        states.mark_unchanged();
        let unready = node.readiness.unready().or(overloaded.borrow().then_some(Unready::Overloaded));
        let report = EdgeReport { unready, route: *route.borrow_and_update() };
        let facts = node.cluster_store.state();
        if facts.level() >= OPERATIONS_LEVEL
            && let Err(error) = node.gossip.set_edge(report)
        {
            tracing::warn!(%error, "the other nodes were not informed of this edge");
            progress::failed(error);
        } else if let Some((_, problem)) = report.route.and_then(|route| route.problem()) {
            progress::failed(problem);
        } else {
            progress::succeeded();
        }
        let known = members.borrow_and_update().clone();
        let edges = Arc::new(tracker.observe((node.number, report), &facts, &known, clock::monotonic_ms()));
        let availability = edges.availability(node.number).unwrap_or_default().to_string();
        if last_availability.replace(availability.clone()).is_some_and(|last| last != availability)
            && !availability.is_empty()
        {
            skein_events::emit(skein_events::event(
                EventKind::NodeChange,
                format!("{} is {availability}", node.name),
            ));
        }
        if edges != node.edges.current() {
            node.dns.set_edges(Arc::clone(&edges));
            node.edges.edges.send_replace(edges);
        }
        let is_steady =
            tracker.steady_for() >= clock::IDLE_TICK && !node.readiness.publish_status.is_folding();
        // In a large cluster, each judgement is costly, changes are frequent, and gossip takes seconds to report a silence.
        let is_large = facts.is_large_cluster();
        tokio::select! {
            () = clock::next_tick(if is_steady || is_large { check_interval(known.len()) } else { CHECK_INTERVAL }) => {}
            Ok(()) = states.changed(), if !is_large => {}
            Ok(()) = members.changed(), if !is_large => {}
            Ok(()) = leaving.changed() => {}
            Ok(()) = route.changed() => {}
        }
    }
}

/// A node is busy while requests wait for its threads, or while it has no open files left for clients.
async fn measure(node: &EdgeParts, overloaded: &watch::Sender<bool>) -> Infallible {
    let totals = || (node.thread_delays.sum(), node.thread_delays.count());
    let mut overload = Overload::default();
    loop {
        let before = totals();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let after = totals();
        let is_slow = after.0 - before.0 > BUSY_DELAY * (after.1 - before.1).max(1) as u32;
        let is_overloaded = overload.record_second(is_slow || DescriptorUse::Client.check().is_err());
        if overloaded.send_replace(is_overloaded) != is_overloaded {
            tracing::warn!(
                is_overloaded,
                "the load of this edge has changed; DNS and anycast avoid an overloaded one"
            );
        }
    }
}

async fn announce(
    node: &EdgeParts,
    settings: &AnycastSettings,
    route: &watch::Sender<Option<Route>>,
) -> Infallible {
    let mut announcer = Announcer::default();
    let mut edges = node.edges.edges.subscribe();
    let began = Instant::now();
    let bird = watch::Sender::new(anycast::bird_problem(&settings.bird_socket).await);
    let asking = async {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            bird.send_replace(anycast::bird_problem(&settings.bird_socket).await);
        }
    };
    let following = async {
        loop {
            let known = Arc::clone(&edges.borrow_and_update());
            let wanted = if !known.should_announce(node.number, began.elapsed() < NEW_TIME) {
                Wanted::Withdrawn
            } else if known.is_cut_off {
                Wanted::LeastPreferred
            } else {
                Wanted::Announced
            };
            let own = progress::step(
                "set the anycast route",
                announcer.set(wanted, settings, &node.cluster_store.state()),
            )
            .await;
            let now = bird.borrow().filter(|_| own.problem().is_none()).unwrap_or(own);
            if route.send_if_modified(|known| known.replace(now) != Some(now)) {
                match now.problem() {
                    Some((_, problem)) => {
                        tracing::error!("the anycast addresses are not announced: {problem}")
                    }
                    None => tracing::info!(route = ?now, "the route to the anycast addresses has changed"),
                }
            }
            // The channel stays open, since the handle has its sender.
            let _changed_or_due = tokio::time::timeout(RENEW_INTERVAL, edges.changed()).await;
        }
    };
    tokio::select! { never = asking => never, never = following => never }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_begins_after_five_busy_seconds_and_ends_after_thirty_calm_ones() {
        let mut overload = Overload::default();
        let mut after = |seconds, is_busy| (0..seconds).fold(false, |_, _| overload.record_second(is_busy));
        assert!(!after(4, true) && !after(1, false) && !after(4, true));
        assert!(after(1, true) && after(29, false) && after(1, true) && after(29, false));
        assert!(!after(1, false));
    }
}
