//! Fetches the state that a barrier waits for.
//!
//! While changes flood a large cluster, each node relays them only now and then, so a change takes seconds to reach all. A
//! barrier does not wait for that: the node that runs it fetches from the nodes that have changed, and the others fetch
//! from that node. These nodes are connected anyway, for the barrier's queries.

use std::time::Duration;

use skein_model::NodeNumber;
use skein_model::wire::NodeVersions;
use tokio::time::Instant;

use super::{BarrierPeers, NotSeen, check_seen, wait_until_seen};
use crate::BoxFuture;
use crate::gossip::Gossip;
use crate::published_view::ClusterViewReader;

/// How long a node waits before it fetches from the node that runs the barrier, which first has to fetch for itself.
const FETCH_AFTER: Duration = Duration::from_millis(300);

/// A node's gossip and cluster view.
#[derive(Clone, Copy)]
pub struct Fetcher<'a> {
    pub gossip: &'a Gossip,
    pub reader: &'a ClusterViewReader,
}

impl<'a> Fetcher<'a> {
    /// Returns `peers` for the node that runs a barrier. It fetches each reported version that it has not seen.
    pub fn among(self, peers: &'a dyn BarrierPeers) -> impl BarrierPeers {
        FetchingPeers { fetcher: self, peers }
    }

    /// Waits until the cluster view includes all of `required`, for the barrier that `caller` runs.
    ///
    /// # Errors
    /// As [`wait_until_seen`].
    pub async fn answer(
        self,
        caller: NodeNumber,
        required: &[NodeVersions],
        deadline: Instant,
    ) -> Result<(), NotSeen> {
        let fetch_at = deadline.min(Instant::now() + FETCH_AFTER);
        let Err(missing) = wait_until_seen(self.reader, required, fetch_at).await else { return Ok(()) };

        if !missing.nodes.is_empty() {
            self.gossip.fetch_from(caller);
        }
        wait_until_seen(self.reader, required, deadline).await
    }
}

struct FetchingPeers<'a> {
    fetcher: Fetcher<'a>,
    peers: &'a dyn BarrierPeers,
}

impl BarrierPeers for FetchingPeers<'_> {
    fn version(
        &self,
        node: NodeNumber,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let versions = self.peers.version(node, deadline);
        let gossip = self.fetcher.gossip.clone();
        let reader = self.fetcher.reader.clone();
        Box::pin(async move {
            let versions = versions.await?;
            if check_seen(&reader.load(), &[versions]).is_err_and(|missing| !missing.nodes.is_empty()) {
                gossip.fetch_from(node);
            }
            Ok(versions)
        })
    }

    fn barrier(
        &self,
        node: NodeNumber,
        required: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        self.peers.barrier(node, required, deadline)
    }
}
