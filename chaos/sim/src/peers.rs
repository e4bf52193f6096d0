//! A node's knowledge of its connections to other nodes, on the virtual clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use skein_model::region::Regions;
use skein_model::suspicion::{Proximity, SuspicionDetector};
use skein_model::{NodeNumber, RegionCode};

use crate::net::IDLE_TIMEOUT;
use crate::schedule::{Micros, SECOND, micros};

/// The time for which a peer counts as in use after its last use, as in the backhaul.
const IN_USE: Duration = Duration::from_secs(2);
/// A time that is never reached.
const NEVER: u64 = u64::MAX;

/// The virtual clock. It converts between the time of the run and [`Instant`], which the production code
/// uses. Only differences between instants affect decisions, so the epoch does not matter.
#[derive(Debug)]
pub struct Clock {
    epoch: Instant,
    now: AtomicU64,
}

impl Default for Clock {
    fn default() -> Self {
        Self { epoch: skein_clock::now(), now: AtomicU64::new(0) }
    }
}

impl Clock {
    pub fn set(&self, now: Micros) {
        self.now.store(now, Ordering::Relaxed);
    }

    pub fn now(&self) -> Micros {
        self.now.load(Ordering::Relaxed)
    }

    /// Converts a time of the run to an instant.
    pub fn instant(&self, at: Micros) -> Instant {
        self.epoch + Duration::from_micros(at)
    }

    /// Converts an instant from [`Self::instant`] back to a time of the run.
    pub fn micros(&self, at: Instant) -> Micros {
        at.saturating_duration_since(self.epoch).as_micros() as Micros
    }

    /// Returns the milliseconds since the start of the run, plus 1. Load estimates use this clock, on which
    /// 0 has a special meaning.
    pub fn ms(&self) -> u64 {
        self.now() / 1_000 + 1
    }
}

/// The connection to one peer.
#[derive(Debug)]
pub struct Peer {
    clock: Arc<Clock>,
    detector: SuspicionDetector,
    connected: AtomicBool,
    /// The start of the current uninterrupted series of probes.
    probed_since: AtomicU64,
}

impl Peer {
    fn now(&self) -> Instant {
        self.clock.instant(self.clock.now())
    }

    pub fn record_packet(&self) {
        self.detector.record_message(self.now());
        self.connected.store(true, Ordering::Relaxed);
    }

    /// Records that a packet was sent which the peer must answer within a round trip.
    pub fn message_sent(&self) {
        self.detector.message_sent(self.now());
    }

    /// Records that the connection is being used.
    pub fn mark_used(&self) {
        self.detector.mark_used(self.now());
    }

    /// Records a measured round-trip time.
    pub fn record_rtt(&self, rtt: Micros) {
        self.detector.record_rtt(Duration::from_micros(rtt));
    }

    /// Whether the connection is open.
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// Records that the connection was closed.
    pub fn mark_closed(&self) {
        self.connected.store(false, Ordering::Relaxed);
    }

    /// Records that a request is sent to the peer through another node.
    pub fn record_relay_start(&self) {
        self.detector.relay_started(self.now());
    }

    pub fn record_relay_end(&self, reached: bool) {
        self.detector.relay_ended(self.now(), reached);
    }

    /// Returns the earliest time at which the peer can become suspect, or `None` if it is suspect already.
    pub fn suspect_at(&self) -> Option<Micros> {
        self.detector.suspect_in(self.now()).map(|wait| self.clock.now() + micros(wait))
    }

    /// Whether the peer must be probed now. `busy` means that a request of this node waits for it.
    pub fn needs_probe(&self, busy: bool) -> bool {
        let in_use = busy || self.detector.used_ago(self.now()).is_some_and(|ago| ago < IN_USE);
        let since = self.probed_since.load(Ordering::Relaxed);
        let next = if !in_use { NEVER } else { since.min(self.clock.now()) };
        self.probed_since.store(next, Ordering::Relaxed);
        in_use
    }

    /// Marks the connection as closed if it has timed out. Returns whether that happened.
    pub fn close_if_timed_out(&self) -> bool {
        let now = self.clock.now();
        let probed = self.probed_since.load(Ordering::Relaxed);
        let silent = self.detector.heard_ago(self.now()).is_none_or(|ago| micros(ago) >= IDLE_TIMEOUT);
        let lost = silent && probed != NEVER && now.saturating_sub(probed) >= IDLE_TIMEOUT;
        lost && self.connected.swap(false, Ordering::Relaxed)
    }
}

/// A node's connections to all its peers.
#[derive(Debug)]
pub struct Peers {
    local: NodeNumber,
    peers: BTreeMap<NodeNumber, Peer>,
}

impl Peers {
    /// Returns the connections of `local`. Until a round-trip time is measured, the distance between the
    /// regions is used.
    pub fn new(
        local: NodeNumber,
        nodes: &[(NodeNumber, RegionCode)],
        regions: &Regions,
        clock: &Arc<Clock>,
    ) -> Self {
        let local_region = nodes.iter().find(|(number, _)| *number == local).map(|(_, region)| *region);
        let peer = |(number, region): &(NodeNumber, RegionCode)| {
            let estimated_rtt = local_region
                .map_or(Duration::ZERO, |local_region| regions.simulated_rtt(local_region, *region));
            let peer = Peer {
                clock: Arc::clone(clock),
                detector: SuspicionDetector::new(clock.instant(0), estimated_rtt),
                connected: AtomicBool::new(false),
                probed_since: AtomicU64::new(NEVER),
            };
            (*number, peer)
        };
        Self { local, peers: nodes.iter().filter(|(number, _)| *number != local).map(peer).collect() }
    }

    /// Returns the connection to a peer.
    pub fn get(&self, peer: NodeNumber) -> Option<&Peer> {
        self.peers.get(&peer)
    }

    /// Returns the connections to all peers.
    pub fn iter(&self) -> impl Iterator<Item = (NodeNumber, &Peer)> {
        self.peers.iter().map(|(number, peer)| (*number, peer))
    }
}

impl Proximity for Peers {
    fn rtt(&self, node: NodeNumber) -> Duration {
        self.get(node).map_or(Duration::ZERO, |peer| peer.detector.rtt())
    }
    fn suspect(&self, node: NodeNumber) -> bool {
        node != self.local && self.get(node).is_some_and(|peer| peer.detector.is_suspect(peer.now()))
    }
    fn has_relay(&self, node: NodeNumber) -> bool {
        self.get(node).is_none_or(|peer| peer.detector.has_relay(peer.now()))
    }
}

/// The time between two probes.
pub const PROBE_INTERVAL: Micros = SECOND / 4;
