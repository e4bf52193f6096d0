//! What a node knows of all edges, and whether its own is leaving.

use std::sync::Arc;
use std::time::Duration;

use skein_model::NodeNumber;
use skein_model::edges::{EDGE_TTL, Edges};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long clients may still have the address of an edge that has left the DNS.
const DNS_TIME: Duration = Duration::from_secs(EDGE_TTL as u64 + 1);

/// The edges as this node judges them. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct EdgeState {
    pub(crate) edges: watch::Sender<Arc<Edges>>,
    /// While the node asks for no clients: the time at which they will have gone elsewhere.
    pub(crate) leaving: watch::Sender<Option<Instant>>,
}

impl EdgeState {
    pub fn current(&self) -> Arc<Edges> {
        Arc::clone(&self.edges.borrow())
    }

    /// Leaves the DNS and withdraws the route, and waits until new clients go to other edges. Routers need `withdrawal`.
    /// Returns `false` if [`Self::stay`] was called meanwhile.
    pub(crate) async fn leave(&self, own: NodeNumber, withdrawal: Duration) -> bool {
        let (by_route, by_dns) = self.current().can_hand_over(own);
        let wait = (withdrawal * u32::from(by_route)).max(DNS_TIME * u32::from(by_dns));
        let mut gone = Instant::now() + wait;
        self.leaving.send_modify(|leaving| gone = *leaving.get_or_insert(gone));
        tokio::time::timeout_at(gone, self.leaving.subscribe().wait_for(Option::is_none)).await.is_err()
    }

    pub(crate) fn stay(&self) {
        self.leaving.send_replace(None);
    }
}
