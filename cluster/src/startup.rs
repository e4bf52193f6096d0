//! Waits until a node that has just started knows the state of all live nodes.
//!
//! Gossip delivers the Machines of each node, and their owners deliver the configurations. Until
//! both have arrived, the proxy would refuse requests for apps that run on other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_model::cluster_view::ClusterView;
use skein_model::wire::NodeVersions;
use skein_model::{ConfigHash, NodeNumber};
use tokio::task::JoinSet;
use tokio::time::{self, Instant};

use crate::BoxFuture;
use crate::barrier::{BarrierPeers, NotSeen, wait_until_seen};
use crate::published_view::ClusterViewReader;

/// The pause before a node that did not answer is asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// The number of nodes that are asked first in a large cluster.
const WITNESSES: usize = 3;

/// Queries the versions of other nodes and detects dead nodes.
pub trait StartupPeers: BarrierPeers {
    /// Returns once the node has left a query unanswered for too long.
    fn until_suspect(&self, node: NodeNumber) -> BoxFuture<'static, ()>;
}

impl StartupPeers for crate::backhaul::Backhaul {
    fn until_suspect(&self, node: NodeNumber) -> BoxFuture<'static, ()> {
        let peers = self.proximity();
        Box::pin(async move { peers.until_suspect(node).await })
    }
}

/// The state that was missing at the deadline.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Incomplete {
    /// The cluster store does not list this node yet, because the node has just joined.
    #[error("the cluster store has not arrived")]
    ClusterStore,
    /// Some node neither answered nor became suspect.
    #[error("some nodes have not reported their versions")]
    Nodes,
    /// Gossip or the cluster store is behind.
    #[error("this node {0}")]
    NotSeen(NotSeen),
    /// Some configurations were not received from their owners.
    #[error("{0} configurations of Machines have not arrived")]
    Configurations(usize),
}

/// Waits until the cluster view of node `own` includes the Machines of every live node, with their
/// configurations, as of some time after the call. Nodes that do not answer are left out, so a node
/// without live peers hardly waits.
///
/// # Errors
/// [`Incomplete`] at the deadline.
pub async fn until_complete(
    own: NodeNumber,
    reader: &ClusterViewReader,
    peers: &Arc<dyn StartupPeers>,
    deadline: Instant,
) -> Result<(), Incomplete> {
    let joined = |cluster_view: &ClusterView| cluster_view.cluster_store.node(own).is_some().then_some(());
    reader.until(deadline, joined).await.ok_or(Incomplete::ClusterStore)?;
    let mut queried = BTreeSet::from([own]);
    let mut live = BTreeSet::from([own]);
    loop {
        // Facts that arrive meanwhile may add more nodes.
        let unqueried = next_to_ask(&reader.load(), own, &queried);
        if unqueried.is_empty() {
            break;
        }
        let answers = time::timeout_at(deadline, versions(&unqueried, peers, deadline)).await;
        let answers = answers.map_err(|_| Incomplete::Nodes)?;
        wait_until_seen(reader, &answers, deadline).await.map_err(Incomplete::NotSeen)?;
        live.extend(answers.iter().map(|node_versions| node_versions.node));
        queried.extend(unqueried);
    }
    // Configurations that are first named after this point are ignored; otherwise the wait might
    // never end.
    let awaited = missing(&reader.load(), &live);
    let still_missing =
        |cluster_view: &ClusterView| missing(cluster_view, &live).intersection(&awaited).count();
    let arrived =
        reader.until(deadline, |cluster_view| (still_missing(cluster_view) == 0).then_some(())).await;
    arrived.ok_or_else(|| Incomplete::Configurations(still_missing(&reader.load())))
}

/// The nodes that are asked for their versions next. In a large cluster, a few nodes tell what the others have, and of
/// those only the ones with Machines are asked: all pairs of nodes would connect otherwise.
fn next_to_ask(
    cluster_view: &ClusterView,
    own: NodeNumber,
    queried: &BTreeSet<NodeNumber>,
) -> Vec<NodeNumber> {
    let mut nodes: Vec<_> =
        cluster_view.cluster_store.nodes().filter(|node| !queried.contains(&node.number)).collect();
    if cluster_view.cluster_store.is_large_cluster() && queried.len() == 1 {
        let region = cluster_view.cluster_store.node(own).map(|node| node.region);
        nodes.sort_by_key(|node| (Some(node.region) != region, node.number));
        nodes.truncate(WITNESSES);
    } else if cluster_view.cluster_store.is_large_cluster() {
        // A node can be missing although the others know it, if their messages were filled by Machines.
        let may_lack_nodes = cluster_view.nodes.len() == 1
            || cluster_view.nodes.values().any(|view| !view.machines.is_empty());
        nodes.retain(|node| {
            cluster_view.nodes.get(&node.number).map_or(may_lack_nodes, |view| !view.machines.is_empty())
        });
    }
    nodes.into_iter().map(|node| node.number).collect()
}

/// Returns the versions of these nodes, without the nodes that are dead.
async fn versions(
    nodes: &[NodeNumber],
    peers: &Arc<dyn StartupPeers>,
    deadline: Instant,
) -> Vec<NodeVersions> {
    let mut queries = JoinSet::new();
    for node in nodes.iter().copied() {
        let peers = Arc::clone(peers);
        queries.spawn(async move {
            let answer = async {
                loop {
                    match peers.version(node, deadline).await {
                        Ok(node_versions) => return node_versions,
                        Err(reason) => tracing::debug!(%node, reason, "the node did not report its versions"),
                    }
                    time::sleep(PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                node_versions = answer => Some(node_versions),
                () = peers.until_suspect(node) => None,
            }
        });
    }
    queries.join_all().await.into_iter().flatten().collect()
}

/// Returns the configurations that Machines of these nodes use and that the cluster view lacks.
fn missing(cluster_view: &ClusterView, nodes: &BTreeSet<NodeNumber>) -> BTreeSet<ConfigHash> {
    let missing = cluster_view.missing_configs().into_iter();
    missing.filter(|(_, node)| nodes.contains(node)).map(|(hash, _)| hash).collect()
}

#[cfg(test)]
mod tests;
