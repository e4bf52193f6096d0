//! The backhaul as the transport of gossip, the cluster store and the configurations of Machines.

use std::time::Duration;

use bytes::Bytes;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::configs::ConfigSource;
use skein_cluster::gossip::GossipTransport;
use skein_machine::Machines;
use skein_model::wire::Query;
use skein_model::{ConfigHash, NodeNumber};
use skein_storage::cluster_store::RaftTransport;

/// The backhaul, as gossip and the cluster store use it.
#[derive(Clone)]
pub(super) struct BackhaulTransport(pub(super) Backhaul);

impl GossipTransport for BackhaulTransport {
    fn send(&self, peer: NodeNumber, message: Bytes) {
        self.0.send_gossip(peer, message);
    }
}

impl RaftTransport for BackhaulTransport {
    fn call(
        &self,
        to: NodeNumber,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let backhaul = self.0.clone();
        Box::pin(async move {
            let query = Query::ClusterStore(message.into());
            backhaul.ask(to, query, timeout).await.map_err(|error| error.to_string())
        })
    }

    fn reachable(&self, to: NodeNumber) -> bool {
        self.0.proximity().is_reached(to)
    }

    fn until_open(&self) -> BoxFuture<'static, ()> {
        let backhaul = self.0.clone();
        Box::pin(async move { backhaul.until_serving().await })
    }
}

/// Fetches the configurations of Machines from the nodes that own them: this node or a peer.
pub(super) struct ConfigFetcher {
    pub(super) own: NodeNumber,
    pub(super) machines: Machines,
    /// Connections to the peers.
    pub(super) backhaul: Backhaul,
}

impl ConfigSource for ConfigFetcher {
    fn fetch(
        &self,
        node: NodeNumber,
        hash: ConfigHash,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<Bytes>> {
        if node == self.own {
            let config = self.machines.config_json(hash);
            return Box::pin(async { config });
        }
        let backhaul = self.backhaul.clone();
        Box::pin(async move {
            match backhaul.ask(node, Query::Config(hash), timeout).await {
                Ok(json) => (!json.is_empty()).then_some(json),
                Err(error) => {
                    tracing::debug!(%node, %hash, %error, "the configuration could not be requested");
                    None
                }
            }
        })
    }

    fn is_connected(&self, node: NodeNumber) -> bool {
        self.backhaul.is_connected(node)
    }
}
