//! The end of a node that will come back: it leaves its clients to the next process, and its Machines running.

use std::time::Duration;

use skein_model::facts::{FAILOVER_LEVEL, RESTARTS_LEVEL};
use tokio::time::{Instant, timeout_at};

use crate::api_calls::ApiCalls;
use crate::handle::NodeHandle;
use crate::keeper::Keeper;

/// How long streams and links get for their last packets. Clients wait meanwhile.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);
/// The same for the export of telemetry.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
const OLDER_NODES_TIMEOUT: Duration = Duration::from_secs(1);
/// Covers the steps between the drain and the announcement of the restart.
const LEAVING_MARGIN: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Handover {
    pub(super) keeper: Keeper,
    pub(super) api_calls: ApiCalls,
}

impl Handover {
    pub(super) async fn run(&self, node: &NodeHandle) {
        // The route of anycast ends with the process, and the signal may have been meant as a stop.
        if let Err(error) = node.leave().await {
            tracing::debug!(%error, "the node restarts while clients are still sent to it");
        }
        let timeout = Duration::from_millis(node.config.drain_ms);
        if node.cluster_store.state().level() >= FAILOVER_LEVEL {
            node.backhaul.announce_leaving(timeout + LEAVING_MARGIN).await;
        }

        let calls = timeout_at(Instant::now() + timeout, self.api_calls.in_flight());
        let do_peers_wait = node.cluster_store.state().level() >= RESTARTS_LEVEL;
        let announce = async {
            if calls.await.is_err() {
                tracing::warn!("some calls of the API did not end in time, and are cut by the restart");
            }
            if let Err(error) = self.keeper.update().await {
                tracing::warn!(%error, "clients are refused until the node is back, because its sockets are not kept");
            }
            self.api_calls.hand_over().await;
            if do_peers_wait {
                node.backhaul.announce_restart().await;
            }
            tracing::info!("new clients wait for the next process");
        };
        node.edge.hand_over(timeout, announce).await;
        if !do_peers_wait
            && let Err(error) =
                node.announce_drain(OLDER_NODES_TIMEOUT).await.and(node.drain(OLDER_NODES_TIMEOUT).await)
        {
            tracing::warn!(%error, "requests of nodes of an earlier version may be cut by the restart");
        }
    }
}
