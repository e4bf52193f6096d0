//! Informs the other nodes through gossip while this node can't follow the cluster store or trust its copy of it,
//! or while its cluster view is stale.
//!
//! A node with a stale cluster view keeps serving, because all nodes may be stuck on the same change. It only asks its
//! clients to connect again, so that they can reach another node.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::STALE_VIEW;
use skein_clock as clock;
use skein_cluster::gossip::Gossip;
use skein_cluster::publish::PublishStatus;
use skein_edge::Edge;
use skein_progress as progress;
use skein_storage::cluster_store::{ClusterStore, Outdated};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The interval between two checks of a fold that is running, and of a copy of the cluster store that is outdated.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
struct Problems {
    /// Why the node can't follow the cluster store.
    cluster_store: Option<String>,
    outdated: Option<Outdated>,
    is_stale: bool,
}

impl Problems {
    fn trouble(&self) -> Option<String> {
        if self.is_stale {
            return Some(STALE_VIEW.to_owned());
        }
        self.cluster_store.clone().or(self.outdated.as_ref().map(Outdated::to_string))
    }
}

/// The parts of a node that can have problems, and those that react to them.
#[derive(Clone)]
pub(crate) struct HealthSources {
    pub(crate) cluster_store: ClusterStore,
    pub(crate) publish_status: Arc<PublishStatus>,
    pub(crate) edge: Edge,
    pub(crate) gossip: Gossip,
}

/// Follows the node's problems until cancelled.
pub(super) async fn run(node: HealthSources, cancel: CancellationToken) {
    let problems = watch::Sender::new(Problems::default());
    tokio::select! {
        () = cancel.cancelled() => {}
        never = follow_cluster_store(&node.cluster_store, &problems) => match never {},
        never = follow_outdated(&node.cluster_store, &problems) => match never {},
        never = follow_cluster_views(&node, &problems) => match never {},
        () = publish(&node, problems.subscribe()) => {}
    }
}

async fn follow_cluster_store(
    cluster_store: &ClusterStore,
    problems: &watch::Sender<Problems>,
) -> Infallible {
    loop {
        let trouble = cluster_store.until_trouble().await;
        tracing::warn!(%trouble, "this node can't follow the cluster store; until it can, it refuses tokens, unless it is the only node");
        problems.send_modify(|problems| problems.cluster_store = Some(trouble.to_string()));
        cluster_store.until_caught_up().await;
        tracing::info!("this node follows the cluster store again");
        problems.send_modify(|problems| problems.cluster_store = None);
    }
}

async fn follow_outdated(cluster_store: &ClusterStore, problems: &watch::Sender<Problems>) -> Infallible {
    loop {
        let outdated = cluster_store.outdated().filter(|outdated| *outdated != Outdated::Starting);
        let interval = if outdated.is_some() { CHECK_INTERVAL } else { clock::IDLE_TICK };
        if problems.borrow().outdated != outdated {
            match &outdated {
                Some(outdated) => tracing::error!(
                    reason = cluster_store.explain(outdated),
                    "this node can't trust its cluster store; until it can, it refuses the tokens of organizations"
                ),
                None => tracing::info!("this node's cluster store is up to date again"),
            }
            problems.send_modify(|problems| problems.outdated = outdated);
        }
        clock::next_tick(interval).await;
    }
}

async fn follow_cluster_views(node: &HealthSources, problems: &watch::Sender<Problems>) -> Infallible {
    loop {
        clock::next_tick(if node.publish_status.is_folding() { CHECK_INTERVAL } else { clock::IDLE_TICK })
            .await;
        let is_stale = node.publish_status.is_stale(clock::monotonic_ms());
        problems.borrow().trouble().map_or_else(progress::succeeded, progress::failed);
        if !problems
            .send_if_modified(|problems| std::mem::replace(&mut problems.is_stale, is_stale) != is_stale)
        {
            continue;
        }
        if is_stale {
            tracing::error!(
                "the update of this node's view of the cluster is stuck; requests use the last view; restart the node if this lasts"
            );
            node.edge.disable_keep_alive();
        } else {
            tracing::info!("this node's view of the cluster is updated again");
            node.edge.enable_keep_alive();
        }
    }
}

async fn publish(node: &HealthSources, mut problems: watch::Receiver<Problems>) {
    while problems.changed().await.is_ok() {
        let trouble = problems.borrow_and_update().trouble();
        if let Err(error) = node.gossip.set_trouble(trouble) {
            tracing::warn!(%error, "the other nodes were not informed");
        }
    }
}
