//! The WireGuard peers of private networks: the laptops of users. A peer is configured with one node as its
//! gateway, but may connect to any node. This module records which node each peer is connected to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use skein_model::key::WireGuardEndpoint;
use skein_model::sixpn::PrivateAddress;
use skein_model::{NodeName, NodeNumber};

use crate::endpoints::{TunnelEndpoint, TunnelRemote};

/// How often a node announces to the other nodes that a peer is connected to it and not to the peer's
/// gateway, in milliseconds. The announcement is repeated for new nodes, and because messages can be lost.
const ANNOUNCE_INTERVAL_MS: u64 = 10_000;

/// A user's laptop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    pub address: PrivateAddress,
    /// Its public key (Curve25519).
    pub key: [u8; 32],
}

impl Peer {
    /// The remote side of its tunnel, with the name and the endpoint for its actor.
    pub(crate) fn entry(&self) -> (TunnelRemote, (String, TunnelEndpoint)) {
        let endpoint = TunnelEndpoint { key: self.key, address: None };
        (TunnelRemote::Laptop(self.address.number), (self.address.address().to_string(), endpoint))
    }
}

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePeer {
    pub number: NodeNumber,
    pub name: NodeName,
    pub endpoint: WireGuardEndpoint,
}

impl NodePeer {
    /// As [`Peer::entry`]. A new node may get the name of a removed one, so the actor's name has the number too.
    pub(crate) fn entry(&self) -> (TunnelRemote, (String, TunnelEndpoint)) {
        (
            TunnelRemote::Node(self.number),
            (format!("{} (node {})", self.name, self.number.0), self.endpoint.into()),
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct PeerLocations(ArcSwap<BTreeMap<u32, Arc<Location>>>);

/// The node that a peer is connected to.
#[derive(Debug)]
struct Location {
    address: PrivateAddress,
    /// The number of the node that received the peer's last packet. Before the first packet, the gateway's
    /// number.
    node: AtomicU32,
    /// When this node last announced that the peer is connected to it; 0 if it never did.
    announced_ms: AtomicU64,
}

impl Location {
    fn new(address: PrivateAddress) -> Self {
        Self { address, node: AtomicU32::new(address.node.0), announced_ms: AtomicU64::new(0) }
    }
}

impl PeerLocations {
    /// Replaces the list of peers. Peers that were in the previous list keep their location.
    pub(crate) fn set(&self, peers: &[Peer]) {
        let before = self.0.load();
        let peers = peers.iter().map(|&Peer { address, .. }| {
            let known = before.get(&address.number).filter(|known| known.address == address).cloned();
            (address.number, known.unwrap_or_else(|| Arc::new(Location::new(address))))
        });
        self.0.store(Arc::new(peers.collect()));
    }

    pub(crate) fn address(&self, number: u32) -> Option<PrivateAddress> {
        self.0.load().get(&number).map(|known| known.address)
    }

    /// The node that a peer is connected to; `None` if there is no such peer.
    pub(crate) fn node_of(&self, peer: PrivateAddress) -> Option<NodeNumber> {
        self.with(peer, |known| NodeNumber(known.node.load(Ordering::Relaxed)))
    }

    /// Records that a peer is now connected to another node. Returns whether there is such a peer.
    pub(crate) fn record_move(&self, peer: PrivateAddress, node: NodeNumber) -> bool {
        self.with(peer, |known| known.node.store(node.0, Ordering::Relaxed)).is_some()
    }

    /// Records that a peer has sent a packet to this node, `here`. Returns whether this node has to announce
    /// to the other nodes that the peer is connected to it.
    pub(crate) fn record_packet(&self, peer: PrivateAddress, here: NodeNumber, now_ms: u64) -> bool {
        let has_to_announce = self.with(peer, |known| {
            let has_moved = known.node.swap(here.0, Ordering::Relaxed) != here.0;
            let announced_ms = known.announced_ms.load(Ordering::Relaxed);
            if !has_moved && (announced_ms == 0 || now_ms < announced_ms + ANNOUNCE_INTERVAL_MS) {
                return false;
            }
            known.announced_ms.store(now_ms, Ordering::Relaxed);
            true
        });
        has_to_announce.unwrap_or(false)
    }

    fn with<T>(&self, peer: PrivateAddress, work: impl FnOnce(&Location) -> T) -> Option<T> {
        self.0.load().get(&peer.number).filter(|known| known.address == peer).map(|known| work(known))
    }
}
