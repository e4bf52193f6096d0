//! Round trips and suspicion of all peers. The connections update them, and routing decisions read
//! them from atomics without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use imbl::OrdMap;
use skein_model::region::Regions;
use skein_model::suspicion::{Proximity, SuspicionDetector};
use skein_model::{NodeNumber, RegionCode};
use tokio::sync::Notify;

use skein_clock as clock;

/// The assumed round trip to a node whose region is not known.
const UNKNOWN_RTT: Duration = Duration::from_millis(100);

/// How long a relayed query proves that its other end is reached. Each node queries the cluster store's leader more
/// often.
const DETOUR_PROOF_MS: u64 = 5_000;

/// How long requests wait for a peer that restarts. It has up to 3 s to end, and 5 s to start.
const RESTART_MS: u64 = 8_000;

/// The state of all peers as the transport sees it.
#[derive(Debug)]
pub struct Peers {
    local: NodeNumber,
    region: RegionCode,
    regions: Arc<Regions>,
    answer_timeout: Duration,
    statuses: ArcSwap<OrdMap<NodeNumber, Arc<PeerStatus>>>,
    assumes_distances: AtomicBool,
}

/// The state of one peer, for reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerReport {
    pub node: NodeNumber,
    /// The round trip time, measured or estimated.
    pub rtt: Duration,
    /// Whether the round trip time was measured.
    pub measured: bool,
    /// The time since the last acknowledgement from the peer; `None` if none ever arrived.
    pub heard_ago: Option<Duration>,
    /// Whether there is a connection that is not stalled.
    pub connected: bool,
    /// Whether the peer is suspected to be dead or unreachable.
    pub suspect: bool,
    /// The requests that this node has refused because its link to the peer was full.
    pub refused_requests: u64,
}

impl Peers {
    pub(super) fn new(
        local: NodeNumber,
        region: RegionCode,
        regions: Arc<Regions>,
        answer_timeout: Duration,
    ) -> Self {
        Self {
            local,
            region,
            regions,
            answer_timeout,
            statuses: ArcSwap::default(),
            assumes_distances: AtomicBool::new(false),
        }
    }

    /// Lets no peer that is added from now on count as nearer than its region, also while that latency is not simulated
    /// yet.
    pub fn assume_distances(&self) {
        self.assumes_distances.store(true, Ordering::Relaxed);
    }

    /// Returns the state of `node` and creates it if needed. The distance to `region` is the first
    /// estimate of the round trip.
    pub(super) fn get_or_insert(&self, node: NodeNumber, region: Option<RegionCode>) -> Arc<PeerStatus> {
        let known = self.statuses.load().get(&node).cloned();
        let status = known.unwrap_or_else(|| {
            let fresh = Arc::new(PeerStatus::new(UNKNOWN_RTT, self.answer_timeout));
            self.statuses.rcu(|all| {
                let mut all = OrdMap::clone(all);
                all.entry(node).or_insert_with(|| Arc::clone(&fresh));
                all
            });
            self.statuses.load().get(&node).cloned().unwrap_or(fresh)
        });
        if let Some(region) = region {
            let rtt = self.regions.simulated_rtt(self.region, region);
            status.detector.set_estimated_rtt(rtt);
            status.detector.set_least_rtt(rtt * u32::from(self.assumes_distances.load(Ordering::Relaxed)));
        }
        status
    }

    pub(super) fn regions(&self) -> &Regions {
        &self.regions
    }

    pub(super) fn remove(&self, node: NodeNumber) {
        self.statuses.rcu(|all| all.without(&node));
    }

    /// Returns the state of all peers, by number.
    pub fn report(&self) -> Vec<PeerReport> {
        let now = clock::now();
        self.statuses.load().iter().map(|(node, status)| status.report(*node, now)).collect()
    }

    /// Records that a request to `node` is sent through another node; see
    /// [`SuspicionDetector::relay_started`].
    pub fn relay_started(&self, node: NodeNumber) {
        if let Some(status) = self.statuses.load().get(&node) {
            status.detector.relay_started(clock::now());
        }
    }

    /// Records whether a request through another node has `reached` the peer `node`.
    pub fn relay_ended(&self, node: NodeNumber, reached: bool) {
        if let Some(status) = self.statuses.load().get(&node) {
            status.detector.relay_ended(clock::now(), reached);
        }
    }

    /// Records whether a query has passed between this node and `node` through another one.
    pub(super) fn record_detour(&self, node: NodeNumber, has_passed: bool) {
        if let Some(status) = self.statuses.load().get(&node) {
            let until_ms = if has_passed { clock::monotonic_ms() + DETOUR_PROOF_MS } else { 0 };
            status.detour_until_ms.store(until_ms, Ordering::Relaxed);
        }
    }

    /// Prefers other nodes to `node` until it connects again, for `time_ms` at most.
    pub fn expect_leaving(&self, node: NodeNumber, time_ms: u32) {
        if let Some(status) = self.statuses.load().get(&node) {
            status.leaving_until_ms.store(clock::monotonic_ms() + u64::from(time_ms), Ordering::Relaxed);
        }
    }

    /// Holds requests for `node` until it connects again.
    pub fn expect_restart(&self, node: NodeNumber) {
        if let Some(status) = self.statuses.load().get(&node) {
            status.restart_until_ms.store(clock::monotonic_ms() + RESTART_MS, Ordering::Relaxed);
        }
    }

    /// Whether queries seem to reach `node`, directly or through another node.
    pub fn is_reached(&self, node: NodeNumber) -> bool {
        let has_detour =
            |status: &Arc<PeerStatus>| status.detour_until_ms.load(Ordering::Relaxed) > clock::monotonic_ms();
        !self.suspect(node)
            || self.is_restarting(node)
            || self.statuses.load().get(&node).is_some_and(has_detour)
    }

    /// Returns the time until `node` can become suspect at the earliest; `None` if it is suspect or
    /// unknown.
    pub fn suspect_in(&self, node: NodeNumber) -> Option<Duration> {
        self.statuses.load().get(&node)?.detector.suspect_in(clock::now())
    }

    /// Waits until the link to `node` has been silent for so long that a stream without an answer has to fail.
    pub async fn until_stalled(&self, node: NodeNumber) {
        loop {
            let silence =
                self.statuses.load().get(&node).map(|status| status.detector.silent_for(clock::now()));
            match self.answer_timeout.saturating_sub(silence.unwrap_or_default()) {
                Duration::ZERO => return,
                left => tokio::time::sleep(left).await,
            }
        }
    }

    /// Whether `node` has acknowledged a packet within `time`, and no acknowledgement is overdue.
    pub fn has_answered_within(&self, node: NodeNumber, time: Duration) -> bool {
        let now = clock::now();
        self.statuses.load().get(&node).is_some_and(|status| {
            status.detector.heard_ago(now).is_some_and(|ago| ago < time)
                && status.detector.overdue_for(now).is_none()
        })
    }

    /// Waits until `node` is suspect, so that a caller can try another path. Never returns for an
    /// unknown node.
    pub async fn until_suspect(&self, node: NodeNumber) {
        let Some(status) = self.statuses.load().get(&node).cloned() else {
            return std::future::pending().await;
        };
        loop {
            match status.detector.suspect_in(clock::now()) {
                None => return,
                Some(wait) => tokio::time::sleep(wait).await,
            }
        }
    }
}

impl Proximity for Peers {
    fn rtt(&self, node: NodeNumber) -> Duration {
        if node == self.local {
            return Duration::ZERO;
        }
        self.statuses.load().get(&node).map_or(UNKNOWN_RTT, |status| status.detector.rtt())
    }

    fn suspect(&self, node: NodeNumber) -> bool {
        node != self.local
            && self
                .statuses
                .load()
                .get(&node)
                .is_some_and(|status| status.is_restarting() || status.detector.is_suspect(clock::now()))
    }

    fn is_restarting(&self, node: NodeNumber) -> bool {
        self.statuses.load().get(&node).is_some_and(|status| status.is_restarting())
    }

    fn overdue_for(&self, node: NodeNumber) -> Option<Duration> {
        self.statuses.load().get(&node)?.detector.overdue_for(clock::now())
    }

    fn is_leaving(&self, node: NodeNumber) -> bool {
        node != self.local
            && self.statuses.load().get(&node).is_some_and(|status| is_before(&status.leaving_until_ms))
    }

    fn has_relay(&self, node: NodeNumber) -> bool {
        self.statuses.load().get(&node).is_none_or(|status| status.detector.has_relay(clock::now()))
    }
}

fn is_before(until_ms: &AtomicU64) -> bool {
    let until_ms = until_ms.load(Ordering::Relaxed);
    until_ms > 0 && clock::monotonic_ms() < until_ms
}

/// The state of the connections to one peer.
#[derive(Debug)]
pub(super) struct PeerStatus {
    pub(super) detector: SuspicionDetector,
    answer_timeout: Duration,
    pub(super) connections: AtomicU32,
    pub(super) refused_requests: AtomicU64,
    /// Until this monotonic time in milliseconds, the peer counts as reached through another node.
    detour_until_ms: AtomicU64,
    /// On the same clock; 0 unless the peer restarts.
    pub(super) restart_until_ms: AtomicU64,
    /// On the same clock; 0 unless the peer drains before a restart.
    pub(super) leaving_until_ms: AtomicU64,
    /// Wakes the task that probes the peer when the peer comes into use.
    pub(super) in_use: Notify,
}

impl PeerStatus {
    fn new(estimated_rtt: Duration, answer_timeout: Duration) -> Self {
        Self {
            detector: SuspicionDetector::new(clock::now(), estimated_rtt),
            answer_timeout,
            connections: AtomicU32::new(0),
            refused_requests: AtomicU64::new(0),
            detour_until_ms: AtomicU64::new(0),
            restart_until_ms: AtomicU64::new(0),
            leaving_until_ms: AtomicU64::new(0),
            in_use: Notify::new(),
        }
    }

    fn is_restarting(&self) -> bool {
        is_before(&self.restart_until_ms)
    }

    /// Whether the connection, if there is one, is kept only for its established streams.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.detector.silent_for(now) >= self.answer_timeout
    }

    /// Records that the peer is in use, so that it is probed more often for a while.
    pub(super) fn record_use(&self, now: Instant) {
        if self.detector.mark_used(now) {
            self.in_use.notify_one();
        }
    }

    fn report(&self, node: NodeNumber, now: Instant) -> PeerReport {
        PeerReport {
            node,
            rtt: self.detector.rtt(),
            measured: self.detector.is_measured(),
            heard_ago: self.detector.heard_ago(now),
            connected: self.connections.load(Ordering::Relaxed) > 0 && !self.is_stalled(now),
            suspect: self.detector.is_suspect(now),
            refused_requests: self.refused_requests.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmeasured_nodes_have_the_distance_of_their_regions() {
        let regions = Arc::new(Regions::default());
        let iad: RegionCode = "iad".parse().unwrap();
        let nrt: RegionCode = "nrt".parse().unwrap();
        let peers = Peers::new(NodeNumber(1), iad, Arc::clone(&regions), Duration::from_secs(4));
        peers.get_or_insert(NodeNumber(2), Some(nrt));
        assert_eq!(peers.rtt(NodeNumber(2)).as_millis(), regions.simulated_rtt(iad, nrt).as_millis());
        assert_eq!(peers.rtt(NodeNumber(1)), Duration::ZERO);
        assert!(!peers.suspect(NodeNumber(1)) && !peers.suspect(NodeNumber(2)));
        peers.remove(NodeNumber(2));
        assert_eq!(peers.rtt(NodeNumber(2)), UNKNOWN_RTT);
    }
}
