//! Whether this node should get clients.

use std::sync::Arc;

use skein_clock as clock;
use skein_cluster::publish::PublishStatus;
use skein_edge::Edge;
use skein_model::NodeNumber;
use skein_model::edges::Unready;
use skein_model::key::NodeRecord;
use skein_storage::cluster_store::{ClusterStore, Outdated};
use skein_wireguard::PacketRouter;
use tokio::sync::watch;

use crate::edge_state::EdgeState;

#[derive(Clone)]
pub(crate) struct Readiness {
    pub(crate) number: NodeNumber,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) edge: Edge,
    pub(crate) packet_router: PacketRouter,
    pub(crate) edges: EdgeState,
    pub(crate) record: watch::Sender<NodeRecord>,
    pub(crate) publish_status: Arc<PublishStatus>,
}

impl Readiness {
    /// Why this node should get no clients. One that is only cut off stays ready: its apps work, and all other nodes may be
    /// cut off as well.
    pub(crate) fn unready(&self) -> Option<Unready> {
        let is_untrusted =
            matches!(self.cluster_store.outdated(), Some(Outdated::Restored | Outdated::Diverged(_)));
        let reasons = [
            (!self.edge.accepts_clients() || !self.packet_router.is_open(), Unready::Starting),
            (is_untrusted || self.cluster_store.state().node(self.number).is_none(), Unready::Registry),
            (self.record.borrow().draining || self.edges.leaving.borrow().is_some(), Unready::Draining),
            (self.publish_status.is_stale(clock::monotonic_ms()), Unready::Stale),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }
}
