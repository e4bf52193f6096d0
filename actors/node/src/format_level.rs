//! Raises the cluster's format level once every node runs a version that can read the next level.

use std::time::Duration;

use skein_cluster::backhaul::Backhaul;
use skein_model::facts::{Command, Facts, NEWEST_LEVEL};
use skein_model::wire::Query;
use skein_model::{NodeNumber, codec};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

/// The pause before nodes are asked again, and before a node checks again whether it is the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Raises the level whenever this node is the leader, until cancelled.
pub(super) async fn run(
    cluster_store: ClusterStore,
    own: NodeNumber,
    backhaul: Backhaul,
    cancel: CancellationToken,
) {
    let raising = async {
        let mut states = cluster_store.watch();
        loop {
            let state = states.borrow_and_update().1.clone();
            progress::pending(
                (state.level() < NEWEST_LEVEL).then_some("raise the level, once every node is upgraded"),
            );
            if state.level() >= NEWEST_LEVEL {
                return progress::succeeded();
            }
            if cluster_store.status().leader == Some(own) {
                let level = common_level(&state, own, &backhaul).await;
                if level > state.level() {
                    match progress::attempt(
                        "raise the level",
                        cluster_store.propose(Command::RaiseLevel { level }),
                    )
                    .await
                    {
                        Ok(_) => {
                            tracing::info!(level, "all nodes support this format level; it is now used")
                        }
                        Err(error) => {
                            tracing::warn!(%error, level, "the format level was not raised; it is retried")
                        }
                    }
                }
            }
            // A new leader does not change the cluster store's state, so `changed` does not report it. The timeout
            // repeats the check.
            if matches!(tokio::time::timeout(CHECK_INTERVAL, states.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => return,
        () = raising => {}
    }
    cancel.cancelled().await;
}

/// The newest level that every node of the cluster store can read. A node that does not answer, or whose version does not
/// know the request, counts as level 1.
async fn common_level(state: &Facts, own: NodeNumber, backhaul: &Backhaul) -> u32 {
    let mut level = NEWEST_LEVEL;
    for node in state.nodes().filter(|node| node.number != own) {
        let answer = backhaul.ask(node.number, Query::Level, RESPONSE_TIMEOUT).await.ok();
        let read = answer.and_then(|answer| codec::decode::<u32>(&answer).ok()).unwrap_or(1);
        if read < NEWEST_LEVEL {
            tracing::debug!(node = %node.name, read, "the format level is not raised before this node supports it");
        }
        level = level.min(read);
    }
    level
}
