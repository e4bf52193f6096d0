//! The barrier: waits until every live node has seen everything that any live node knew when the
//! barrier began. Drains and several commands use it, so that their change has reached all nodes when
//! they return.
//!
//! It has two rounds. First each live node reports its version; then each node waits until its
//! cluster view includes all reported versions. A node that dies meanwhile is left out. A node that
//! does not answer is asked again until the deadline and is then named in the error.

mod fetching;

use std::fmt;
use std::time::Duration;

pub use fetching::Fetcher;
use skein_model::cluster_view::ClusterView;
use skein_model::wire::{NodeVersions, Query};
use skein_model::{NodeLabel, NodeNumber, codec};
use tokio::task::JoinSet;
use tokio::time::{self, Instant};

use crate::BoxFuture;
use crate::backhaul::Backhaul;
use crate::published_view::ClusterViewReader;

/// How long a node that answers `Query::Barrier` waits before it reports what it has not seen. The
/// caller then asks again, so it knows the reason before its own deadline.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a node is asked again after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Sends the queries of the barrier to other nodes. A node sends them over its backhaul, as `Query::Version`
/// and `Query::Barrier`. Answers after the deadline are ignored.
pub trait BarrierPeers: Send + Sync {
    /// Returns the node's version, or the reason why the query failed.
    fn version(
        &self,
        node: NodeNumber,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<NodeVersions, String>>;
    /// Returns once the node has seen `required`, or the reason why it has not or why the query
    /// failed.
    fn barrier(
        &self,
        node: NodeNumber,
        required: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>>;
}

impl BarrierPeers for Backhaul {
    fn version(
        &self,
        node: NodeNumber,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let backhaul = self.clone();
        Box::pin(async move {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let answer =
                backhaul.ask(node, Query::Version, remaining).await.map_err(|error| error.to_string())?;
            codec::decode(&answer).map_err(|error| error.to_string())
        })
    }

    fn barrier(
        &self,
        node: NodeNumber,
        versions: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        let backhaul = self.clone();
        Box::pin(async move {
            let remaining = deadline.saturating_duration_since(Instant::now());
            backhaul
                .ask(node, Query::Barrier(versions), remaining)
                .await
                .map_err(|error| error.to_string())?;
            Ok(())
        })
    }
}

/// The peers of a barrier that requires no entry of the cluster store.
pub struct GossipOnly(pub Backhaul);

impl BarrierPeers for GossipOnly {
    fn version(
        &self,
        node: NodeNumber,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let versions = self.0.version(node, deadline);
        Box::pin(async move { Ok(NodeVersions { applied: 0, ..versions.await? }) })
    }

    fn barrier(
        &self,
        node: NodeNumber,
        versions: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        self.0.barrier(node, versions, deadline)
    }
}

/// The state that a node has not seen yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct NotSeen {
    /// The nodes whose latest state is missing in the cluster view.
    pub nodes: Vec<NodeLabel>,
    /// If the cluster store is behind: the last entry that the node has applied, and the entry that it
    /// needs.
    pub cluster_store: Option<(u64, u64)>,
}

impl fmt::Display for NotSeen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("has not seen")?;
        for (index, node) in self.nodes.iter().enumerate() {
            write!(f, "{} {node}'s latest state", if index == 0 { "" } else { "," })?;
        }
        if let Some((applied, required)) = self.cluster_store {
            let conjunction = if self.nodes.is_empty() { "" } else { " nor" };
            write!(f, "{conjunction} cluster store entry {required} (it is at {applied})")?;
        }
        Ok(())
    }
}

/// A node that has not passed the barrier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaggingNode {
    pub node: NodeLabel,
    /// The reason from the node, or the reason why the query failed.
    pub reason: String,
}

/// The error when some nodes are still behind at the deadline.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct BarrierError {
    pub behind: Vec<LaggingNode>,
}

impl fmt::Display for BarrierError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not every node has seen everything:")?;
        for (index, LaggingNode { node, reason }) in self.behind.iter().enumerate() {
            write!(f, "{} {node}: {reason}", if index == 0 { "" } else { ";" })?;
        }
        Ok(())
    }
}

/// Checks whether a cluster view includes all of `required`. Removed nodes are skipped.
///
/// # Errors
/// [`NotSeen`] with the missing state.
pub fn check_seen(cluster_view: &ClusterView, required: &[NodeVersions]) -> Result<(), NotSeen> {
    let reached = |versions: &NodeVersions| {
        let node = cluster_view.nodes.get(&versions.node);
        node.is_some_and(|node| (node.generation, node.version) >= (versions.generation, versions.version))
            || cluster_view.cluster_store.was_removed(versions.node)
    };
    let nodes: Vec<_> = required
        .iter()
        .filter(|versions| !reached(versions))
        .map(|versions| cluster_view.cluster_store.node_label(versions.node))
        .collect();
    let applied = required.iter().map(|versions| versions.applied).max().unwrap_or_default();
    let cluster_store = (cluster_view.applied < applied).then_some((cluster_view.applied, applied));
    if nodes.is_empty() && cluster_store.is_none() { Ok(()) } else { Err(NotSeen { nodes, cluster_store }) }
}

/// Waits until this node's cluster view includes all of `required`.
///
/// # Errors
/// [`NotSeen`] with the state that is missing at the deadline or when no more cluster views are
/// published.
pub async fn wait_until_seen(
    reader: &ClusterViewReader,
    required: &[NodeVersions],
    deadline: Instant,
) -> Result<(), NotSeen> {
    let mut cluster_views = reader.watch();
    loop {
        let Err(missing) = check_seen(&reader.load(), required) else { return Ok(()) };
        match time::timeout_at(deadline, cluster_views.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(missing),
            // The newest cluster view decides, even if it arrived together with the deadline.
            Err(_) => return check_seen(&reader.load(), required),
        }
    }
}

/// Runs both rounds. `own` is the version of this node. Returns the versions that the nodes reported.
///
/// # Errors
/// [`BarrierError`] with the nodes that are behind at the deadline.
pub async fn run(
    reader: &ClusterViewReader,
    own: NodeVersions,
    peers: &dyn BarrierPeers,
    deadline: Instant,
) -> Result<Vec<NodeVersions>, BarrierError> {
    let cluster_view = reader.load();
    let others = cluster_view.nodes.iter().filter(|(number, node)| **number != own.node && node.alive);
    let others: Vec<NodeNumber> = others.map(|(number, _)| *number).collect();
    drop(cluster_view);
    run_among(reader, own, &others, peers, deadline).await
}

/// Waits until these nodes have seen `required`, which is the result of a barrier among others.
///
/// # Errors
/// As [`run`].
pub async fn inform(
    reader: &ClusterViewReader,
    nodes: &[NodeNumber],
    required: &[NodeVersions],
    peers: &dyn BarrierPeers,
    deadline: Instant,
) -> Result<(), BarrierError> {
    round(reader, nodes, deadline, |node| peers.barrier(node, required.to_vec(), deadline)).await.map(drop)
}

/// As [`run`], for this node and `others` only.
///
/// # Errors
/// As [`run`].
pub async fn run_among(
    reader: &ClusterViewReader,
    own: NodeVersions,
    others: &[NodeNumber],
    peers: &dyn BarrierPeers,
    deadline: Instant,
) -> Result<Vec<NodeVersions>, BarrierError> {
    // The other nodes get a shorter deadline, so that their reasons arrive before this node's
    // deadline.
    let peer_deadline = deadline - deadline.saturating_duration_since(Instant::now()) / 8;
    let answers = round(reader, others, deadline, |node| peers.version(node, peer_deadline)).await?;
    let required: Vec<NodeVersions> = std::iter::once(own).chain(answers).collect();

    let remaining = || without_dead_nodes(&reader.load(), own.node, &required);
    let own_result = async {
        loop {
            let until = deadline.min(Instant::now() + ANSWER_TIMEOUT);
            match wait_until_seen(reader, &remaining(), until).await {
                Err(_) if until < deadline => time::sleep_until(until).await,
                result => return result,
            }
        }
    };
    let peer_results =
        round(reader, others, deadline, |node| peers.barrier(node, remaining(), peer_deadline));
    let (own_result, peer_results) = tokio::join!(own_result, peer_results);
    let mut behind = peer_results.err().map(|error| error.behind).unwrap_or_default();
    behind.extend(own_result.err().map(|missing| LaggingNode {
        node: reader.load().cluster_store.node_label(own.node),
        reason: missing.to_string(),
    }));
    behind.sort_by_key(|behind| behind.node.number);
    if behind.is_empty() { Ok(required) } else { Err(BarrierError { behind }) }
}

/// A node that has died after its answer may never gossip the version that it reported. Its entries of the cluster store
/// are still required.
fn without_dead_nodes(
    cluster_view: &ClusterView,
    own: NodeNumber,
    required: &[NodeVersions],
) -> Vec<NodeVersions> {
    let applied = required.iter().map(|versions| versions.applied).max().unwrap_or_default();
    let lives = |node| node == own || cluster_view.nodes.get(&node).is_some_and(|node| node.alive);
    let living = required.iter().filter(|versions| lives(versions.node));
    living.map(|versions| NodeVersions { applied, ..*versions }).collect()
}

/// Asks all nodes concurrently. Each is asked until it answers, dies, or the deadline passes.
/// Returns the answers in the order of the nodes' numbers, without the nodes that died.
async fn round<T: Send + 'static>(
    reader: &ClusterViewReader,
    nodes: &[NodeNumber],
    deadline: Instant,
    ask: impl Fn(NodeNumber) -> BoxFuture<'static, Result<T, String>>,
) -> Result<Vec<T>, BarrierError> {
    let mut queries: JoinSet<(NodeNumber, Result<T, String>)> = JoinSet::new();
    let start_query = |queries: &mut JoinSet<_>, node, pause: Option<Duration>| {
        let answer = ask(node);
        queries.spawn(async move {
            if let Some(pause) = pause {
                time::sleep(pause).await;
            }
            (node, answer.await)
        });
    };
    let mut pending: Vec<LaggingNode> = nodes
        .iter()
        .map(|node| LaggingNode {
            node: reader.load().cluster_store.node_label(*node),
            reason: "did not answer".to_owned(),
        })
        .collect();
    let mut answers = Vec::new();
    let mut cluster_views = reader.watch();
    for node in nodes {
        start_query(&mut queries, *node, None);
    }
    loop {
        let cluster_view = reader.load();
        pending.retain(|behind| cluster_view.nodes.get(&behind.node.number).is_some_and(|node| node.alive));
        if pending.is_empty() {
            break;
        }
        tokio::select! {
            () = time::sleep_until(deadline) => return Err(BarrierError { behind: pending }),
            changed = cluster_views.changed() => if changed.is_err() {
                return Err(BarrierError { behind: pending });
            },
            Some(answered) = queries.join_next() => match answered {
                Ok((node, Ok(answer))) => {
                    pending.retain(|behind| behind.node.number != node);
                    answers.push((node, answer));
                }
                Ok((node, Err(reason))) => {
                    if let Some(behind) = pending.iter_mut().find(|behind| behind.node.number == node) {
                        behind.reason = reason;
                        start_query(&mut queries, node, Some(RETRY_PAUSE));
                    }
                }
                // The implementation of `BarrierPeers` panicked. The node stays in the list of
                // nodes that are behind.
                Err(_) => {}
            },
        }
    }
    answers.sort_by_key(|(node, _)| *node);
    Ok(answers.into_iter().map(|(_, answer)| answer).collect())
}

#[cfg(test)]
mod tests;
