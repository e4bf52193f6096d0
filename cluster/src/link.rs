//! Simulates links: delays, drops, duplicates, reorders or throttles the packets that this node
//! sends to a peer.
//!
//! Each node applies rules only to its outgoing packets, so each direction of a link has its own
//! rule. Two layers are combined: simulated latencies, set by the node, and faults, set over the
//! API. Packets to an address without a rule pass unchanged.

mod datagrams;
mod queue;
mod socket;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
pub(crate) use datagrams::Datagrams;
use skein_model::NodeNumber;
use skein_model::fault::LinkRule;
pub(crate) use socket::shape;

/// The rules for all links of a node. Clones share them. A lookup takes no lock.
#[derive(Debug, Clone, Default)]
pub struct LinkTable(Arc<LinkShapes>);

#[derive(Debug, Default)]
struct LinkShapes {
    layers: Mutex<Layers>,
    by_address: ArcSwap<BTreeMap<SocketAddr, ShapedLink>>,
}

#[derive(Debug, Clone)]
struct ShapedLink {
    rule: LinkRule,
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
struct Layers {
    distances: BTreeMap<NodeNumber, LinkRule>,
    faults: BTreeMap<NodeNumber, LinkRule>,
    addresses: BTreeMap<NodeNumber, SocketAddr>,
    /// The peers' addresses for packets of the private network.
    mesh: BTreeMap<NodeNumber, SocketAddr>,
    /// The counters of each peer that ever had a rule.
    counters: BTreeMap<NodeNumber, Arc<Counters>>,
}

#[derive(Debug, Default)]
struct Counters {
    dropped: AtomicU64,
    delayed: AtomicU64,
    duplicated: AtomicU64,
    reordered: AtomicU64,
    throttled: AtomicU64,
}

/// What the rules did to the packets for one peer since the start of the node. Packets that quinn passes in
/// one call count as one packet, unless a rule must treat them separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkCounts {
    /// Packets dropped by a rule or because a queue was full.
    pub dropped: u64,
    /// Packets that were delayed, also by a full send queue of the kernel.
    pub delayed: u64,
    /// Packets that were sent twice.
    pub duplicated: u64,
    /// Packets that were sent before earlier ones.
    pub reordered: u64,
    /// Packets that waited because of a rate limit.
    pub throttled: u64,
}

impl LinkTable {
    /// Replaces the simulated latencies; peers that are not named have none.
    pub fn set_distances(&self, distances: BTreeMap<NodeNumber, LinkRule>) {
        self.change(|layers| layers.distances = distances);
    }

    /// Replaces the faults; an empty map removes all.
    pub fn set_faults(&self, faults: BTreeMap<NodeNumber, LinkRule>) {
        self.change(|layers| layers.faults = faults);
    }

    pub fn faults(&self) -> BTreeMap<NodeNumber, LinkRule> {
        self.with_layers(|layers| layers.faults.clone())
    }

    /// Returns the combined rule of latency and faults for the link to `peer`.
    pub fn effective_rule(&self, peer: NodeNumber) -> LinkRule {
        self.with_layers(|layers| layers.effective_rule(peer))
    }

    /// Returns the counters of each peer that has had a rule since the start of the node.
    pub fn counts(&self) -> BTreeMap<NodeNumber, LinkCounts> {
        let counts = |counters: &Arc<Counters>| {
            let Counters { dropped, delayed, duplicated, reordered, throttled } = &**counters;
            LinkCounts {
                dropped: dropped.load(Ordering::Relaxed),
                delayed: delayed.load(Ordering::Relaxed),
                duplicated: duplicated.load(Ordering::Relaxed),
                reordered: reordered.load(Ordering::Relaxed),
                throttled: throttled.load(Ordering::Relaxed),
            }
        };
        self.with_layers(|layers| layers.counters.iter().map(|(peer, all)| (*peer, counts(all))).collect())
    }

    /// Sets the peers' addresses. Rules for peers without an address take effect once their address
    /// is known.
    pub(crate) fn set_addresses(&self, addresses: BTreeMap<NodeNumber, SocketAddr>) {
        self.change(|layers| layers.addresses = addresses);
    }

    /// Sets the peers' addresses in the private network. The same rules apply to them.
    pub fn set_mesh_addresses(&self, mesh: BTreeMap<NodeNumber, SocketAddr>) {
        self.change(|layers| layers.mesh = mesh);
    }

    /// Returns the rule for packets to `address`, with its counters; `None` if they pass unchanged.
    fn link(&self, address: SocketAddr) -> Option<ShapedLink> {
        let links = self.0.by_address.load();
        if links.is_empty() {
            return None;
        }
        links.get(&canonical(address)).cloned()
    }

    fn with_layers<R>(&self, read: impl FnOnce(&Layers) -> R) -> R {
        read(&self.0.layers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn change(&self, change: impl FnOnce(&mut Layers)) {
        let mut layers = self.0.layers.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut layers);
        let Layers { addresses, mesh, .. } = &*layers;
        let rules = addresses
            .iter()
            .chain(mesh)
            .map(|(peer, address)| (*peer, *address, layers.effective_rule(*peer)));
        let rules: Vec<_> = rules.filter(|(_, _, rule)| !rule.is_noop()).collect();
        let links = rules.into_iter().map(|(peer, address, rule)| {
            let counters = Arc::clone(layers.counters.entry(peer).or_default());
            (canonical(address), ShapedLink { rule, counters })
        });
        // Stored under the lock, so that concurrent changes are published in order.
        self.0.by_address.store(Arc::new(links.collect()));
    }
}

impl Layers {
    fn effective_rule(&self, peer: NodeNumber) -> LinkRule {
        let rule_of = |layer: &BTreeMap<_, LinkRule>| layer.get(&peer).copied().unwrap_or_default();
        rule_of(&self.distances).plus(&rule_of(&self.faults))
    }
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack socket reports it, to its IPv4 address.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests;
