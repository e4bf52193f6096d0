//! The state that the handles of gossip share with chitchat's driver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use bytes::Bytes;
use imbl::OrdMap;
use skein_model::cluster_view::NodeFacts;
use skein_model::key::GossipKey;
use skein_model::{MachineId, NodeNumber, RegionCode};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config::GossipConfig;
use super::counters::Counters;

/// The entry that [`Gossip::set_unreadable`](super::Gossip::set_unreadable) publishes: a record of a Machine that does not exist. Its
/// text is not base64url.
pub(super) const UNREADABLE: (MachineId, &str) = (MachineId::from_bits(u64::MAX), "%");

/// Every node whose own record gossip has received, dead nodes included. Successive versions of the
/// map share values: an unchanged node keeps its `Arc`, and an unchanged Machine keeps its record's
/// `Arc`.
pub type Members = OrdMap<NodeNumber, Arc<NodeFacts>>;

/// The state that this node publishes, and the nodes that it may contact.
#[derive(Debug, Default)]
pub(super) struct OwnState {
    /// The node's own record. Nothing is published before it is set, so that other nodes see a
    /// restarted node with all its Machines at once.
    pub(super) node: Option<String>,
    /// The reason why this node cannot follow the cluster store or update its cluster view.
    pub(super) trouble: Option<String>,
    pub(super) edge: Option<String>,
    pub(super) disk: Option<String>,
    pub(super) room: Option<String>,
    pub(super) machines: BTreeMap<MachineId, String>,
    /// Whether an unreadable entry is published, because `skein chaos` injects that fault.
    pub(super) unreadable: bool,
    pub(super) changed: bool,
    /// Whether a change affects where requests go. In a large cluster, only such a change is pushed to all regions: the
    /// others, such as problems with the cluster store, happen on all nodes at once.
    pub(super) is_urgent: bool,
    pub(super) seeds: BTreeSet<NodeNumber>,
    pub(super) new_seeds: bool,
    /// The regions of the nodes according to the cluster store, which knows them before gossip does.
    pub(super) regions: BTreeMap<NodeNumber, RegionCode>,
    /// Whether the driver's rounds replace chitchat's own exchanges.
    pub(super) is_large: bool,
    /// The peers with which the driver has asked chitchat for an exchange that has not begun yet.
    pub(super) requested: BTreeSet<NodeNumber>,
    /// The peers from which a caller wants to fetch changes. The driver has not asked chitchat for those exchanges yet.
    pub(super) to_fetch: BTreeSet<NodeNumber>,
    /// Whether some nodes have just become known, and count as alive with their next heartbeat.
    pub(super) has_new_nodes: bool,
}

#[derive(Debug)]
pub(super) struct GossipNode {
    pub(super) config: GossipConfig,
    pub(super) own: Mutex<OwnState>,
    /// When the last message came from each peer directly.
    pub(super) heard: Mutex<BTreeMap<NodeNumber, Instant>>,
    pub(super) wake: Notify,
    pub(super) inbound: ArcSwap<mpsc::Sender<(NodeNumber, Bytes)>>,
    pub(super) members: watch::Sender<Members>,
    pub(super) counters: Counters,
    pub(super) cancel: CancellationToken,
}

impl GossipNode {
    pub(super) fn with_own<T>(&self, action: impl FnOnce(&mut OwnState) -> T) -> T {
        // A panic while the lock was held leaves plain data that is still usable.
        action(&mut self.own.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn with_heard<T>(&self, action: impl FnOnce(&mut BTreeMap<NodeNumber, Instant>) -> T) -> T {
        action(&mut self.heard.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The key of a node's own record.
pub(super) fn node_key() -> String {
    GossipKey::Node.to_string()
}

pub(super) fn machine_key(id: MachineId) -> String {
    GossipKey::Machine(id).to_string()
}
