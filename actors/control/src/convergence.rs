//! Waits until the other nodes know what this one does.

use std::collections::BTreeSet;
use std::time::Duration;

use skein_cluster::backhaul::Backhaul;
use skein_cluster::barrier::{BarrierError, BarrierPeers, Fetcher, GossipOnly};
use skein_cluster::gossip::{Gossip, Membership as _, ValueTooLong};
use skein_cluster::{ClusterViewReader, barrier};
use skein_machine::Machines;
use skein_model::NodeNumber;
use skein_model::key::NodeRecord;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::NodeVersions;
use skein_routing::balance::SLOW_ROUND_TRIP;
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long the change of an app waits for a node that has none of its Machines.
const BYSTANDER_TIME: Duration = Duration::from_secs(2);
/// The same for a node that was late the last time.
const LAGGARD_TIME: Duration = Duration::from_millis(200);
/// The timeout for the version of a node whose changes are fetched.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum ConvergenceError {
    #[error("gossip has ended")]
    GossipEnded,
    #[error("this node's records can't be gossiped: {0}")]
    Unpublished(#[from] ValueTooLong),
    #[error(transparent)]
    Behind(#[from] BarrierError),
}

#[derive(Clone)]
pub struct Convergence {
    pub number: NodeNumber,
    pub machines: Machines,
    pub gossip: Gossip,
    pub record: watch::Sender<NodeRecord>,
    pub cluster_store: ClusterStore,
    pub backhaul: Backhaul,
    pub reader: ClusterViewReader,
}

impl Convergence {
    /// The versions of gossip and the cluster store that this node has reached.
    ///
    /// # Errors
    /// When gossip has ended.
    pub async fn own_versions(&self) -> Result<NodeVersions, ConvergenceError> {
        // The tasks that do this may not have run since the last change.
        self.gossip.set_machines(&self.machines.records().borrow())?;
        self.gossip.set_node(&self.record.borrow())?;
        let (generation, version) =
            self.gossip.own_version().await.map_err(|_| ConvergenceError::GossipEnded)?;
        Ok(NodeVersions { node: self.number, generation, version, applied: self.cluster_store.applied() })
    }

    /// Returns once every live node has seen everything that this node and each of them knew at the time of the call.
    ///
    /// # Errors
    /// When `timeout` has passed; the error names the nodes that are behind.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), ConvergenceError> {
        let own = self.own_versions().await?;
        let peers = self.fetcher().among(&self.backhaul);
        barrier::run(&self.reader, own, &peers, Instant::now() + timeout).await?;
        Ok(())
    }

    /// As [`Self::barrier`], without the cluster store, so that a node which is behind it can be drained.
    ///
    /// # Errors
    /// As [`Self::barrier`].
    pub async fn gossip_barrier(&self, timeout: Duration) -> Result<(), ConvergenceError> {
        let own = NodeVersions { applied: 0, ..self.own_versions().await? };
        let peers = GossipOnly(self.backhaul.clone());
        barrier::run(&self.reader, own, &self.fetcher().among(&peers), Instant::now() + timeout).await?;
        Ok(())
    }

    /// In a large cluster, asks `node` for its latest changes, which relays may bring only seconds later.
    pub(crate) async fn fetch_from(&self, node: NodeNumber) {
        if node == self.number || !self.cluster_store.state().is_large_cluster() {
            return;
        }

        let deadline = Instant::now() + FETCH_TIMEOUT;
        let version = self.fetcher().among(&self.backhaul).version(node, deadline);
        if let Err(error) = version.await {
            tracing::debug!(%node, error, "the changes of a node were not fetched");
        }
    }

    fn fetcher(&self) -> Fetcher<'_> {
        Fetcher { gossip: &self.gossip, reader: &self.reader }
    }

    /// A barrier for what the `involved` nodes know. The other nodes only pass requests on, and hold those for which
    /// they know no Machine yet, so slow ones are not waited for. Returns those that were late, which are the next `laggards`.
    pub(crate) async fn barrier_among(
        &self,
        own: NodeVersions,
        peers: &dyn BarrierPeers,
        involved: &BTreeSet<NodeNumber>,
        laggards: &BTreeSet<NodeNumber>,
        timeout: Duration,
    ) -> Result<BTreeSet<NodeNumber>, ConvergenceError> {
        let others = Vec::from_iter(
            self.reader
                .load()
                .nodes
                .iter()
                .filter(|(number, node)| **number != self.number && node.alive)
                .map(|(number, _)| *number),
        );
        let (involved, mut bystanders): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|node| involved.contains(node));
        let peers = &self.fetcher().among(peers);
        let required =
            barrier::run_among(&self.reader, own, &involved, peers, Instant::now() + timeout).await?;
        let proximity = self.backhaul.proximity();
        bystanders.retain(|node| proximity.rtt(*node) < SLOW_ROUND_TRIP);
        let (slow, usual): (Vec<_>, Vec<_>) =
            bystanders.into_iter().partition(|node| laggards.contains(node));
        let inform =
            |nodes, time| barrier::inform(&self.reader, nodes, &required, peers, Instant::now() + time);
        let (slow, usual) = tokio::join!(inform(&slow, LAGGARD_TIME), inform(&usual, BYSTANDER_TIME));
        let late = [slow, usual].into_iter().filter_map(Result::err).flat_map(|error| error.behind);
        Ok(late.map(|late| late.node.number).collect())
    }
}
