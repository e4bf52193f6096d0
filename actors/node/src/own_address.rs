//! Keeps the cluster store's address of this node up to date, and detects a second process with the same identity, as a
//! copied data directory causes. Of two such processes, one ends.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use skein_cluster::backhaul::PeerReport;
use skein_cluster::{Backhaul, DuplicateProcess};
use skein_model::facts::{Command, Entrance, Facts, OPERATIONS_LEVEL};
use skein_model::wire::Query;
use skein_model::{NodeName, NodeNumber, codec};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio_util::sync::CancellationToken;

/// The pause before a failed update of the cluster store is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which another node is asked for the address that its cluster store has for this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const POLLED_IN_LARGE_CLUSTER: usize = 3;

/// Fails if another process with this node's identity answers at the address that the cluster store has for this node.
///
/// # Errors
/// When there is such a process.
pub(super) async fn check_no_duplicate(
    cluster_store: &ClusterStore,
    backhaul: &Backhaul,
    (number, own): (NodeNumber, SocketAddr),
    name: &NodeName,
) -> anyhow::Result<()> {
    let registered = cluster_store.state().node(number).map(|node| node.backhaul);
    match registered.filter(|registered| *registered != own) {
        Some(other_address) if backhaul.find_duplicate(other_address).await.is_some() => anyhow::bail!(
            "the node {name} runs already: a process with its identity answers at {other_address}; a copy of its data \
             directory is no node of its own: give this one an empty directory and `--join`, or end the other first"
        ),
        Some(_) | None => Ok(()),
    }
}

/// Keeps this node's address in the cluster store up to date. Returns when another process has taken over the identity,
/// with the address of that process.
///
/// This detects copies that could not reach each other when the later one started. A process whose registered address
/// differs from its own contacts that address. Only the older process ends, so the two never both end.
pub(super) async fn run(
    cluster_store: ClusterStore,
    backhaul: Backhaul,
    number: NodeNumber,
    own: SocketAddr,
) -> SocketAddr {
    tokio::select! {
        other_address = update_cluster_store(&cluster_store, &backhaul, number, own) => other_address,
        other_address = poll_other_nodes(&cluster_store, &backhaul, number, own) => other_address,
        // The two processes displace each other's connections, so the other one may never get its address into the
        // cluster store.
        address = backhaul.until_replaced() => address,
    }
}

/// Keeps in the cluster store where clients reach this node, until cancelled. A node that they can't reach has no entry.
pub(super) async fn publish_entrance(
    cluster_store: ClusterStore,
    entrance: Entrance,
    cancel: CancellationToken,
) {
    let is_due = |facts: &Facts| {
        let is_empty = entrance.addresses.is_empty()
            && entrance.name_server.is_empty()
            && entrance.api.or(entrance.wireguard).is_none();
        let is_known = facts.entrance(entrance.node).map_or(is_empty, |known| **known == entrance);
        !is_known && facts.level() >= OPERATIONS_LEVEL && facts.node(entrance.node).is_some()
    };
    let publishing = async {
        let mut states = cluster_store.watch();
        if !is_due(&cluster_store.state()) {
            progress::succeeded();
        }
        while states.wait_for(|(_, facts)| is_due(facts)).await.is_ok() {
            let storing = cluster_store.propose(Command::SetEntrance { entrance: entrance.clone() });
            if let Err(error) = progress::attempt("store the addresses", storing).await {
                tracing::warn!(%error, "this node's addresses for clients were not stored in the cluster store");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        pending::<()>().await;
    };
    cancel.run_until_cancelled(publishing).await;
}

/// Asks the other nodes in turn, because a copy with this node's identity may keep cluster store updates from arriving
/// here.
async fn poll_other_nodes(
    cluster_store: &ClusterStore,
    backhaul: &Backhaul,
    number: NodeNumber,
    own: SocketAddr,
) -> SocketAddr {
    let mut last = number;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let others = nodes_to_poll(backhaul.proximity().report(), cluster_store.state().is_large_cluster());
        let Some(next) = others.iter().find(|other| **other > last).or(others.first()).copied() else {
            continue;
        };
        last = next;

        // A node that does not answer is asked again in a later round.
        let Ok(answer) = backhaul.ask(next, Query::ListenAddress, CHECK_INTERVAL).await else { continue };
        if let Ok(other_address) = codec::decode::<SocketAddr>(&answer)
            && other_address != own
            && backhaul.find_duplicate(other_address).await == Some(DuplicateProcess::StartedLater)
        {
            return other_address;
        }
    }
}

/// In a large cluster, these are a few near nodes that are connected anyway. Otherwise all pairs of nodes would connect.
fn nodes_to_poll(mut peers: Vec<PeerReport>, is_large_cluster: bool) -> BTreeSet<NodeNumber> {
    if is_large_cluster {
        peers.retain(|peer| peer.connected);
        peers.sort_by_key(|peer| (peer.rtt, peer.node));
        peers.truncate(POLLED_IN_LARGE_CLUSTER);
    }
    peers.into_iter().map(|peer| peer.node).collect()
}

async fn update_cluster_store(
    cluster_store: &ClusterStore,
    backhaul: &Backhaul,
    number: NodeNumber,
    own: SocketAddr,
) -> SocketAddr {
    let mut states = cluster_store.watch();
    // [`check_no_duplicate`] has just checked the address.
    let mut is_checked = true;
    loop {
        let (_, state) = states.borrow_and_update().clone();
        let registered = state.node(number).map(|node| node.backhaul);
        if let Some(other_address) = registered.filter(|registered| *registered != own) {
            if !is_checked
                && backhaul.find_duplicate(other_address).await == Some(DuplicateProcess::StartedLater)
            {
                return other_address;
            }
            if let Err(error) = cluster_store.propose(Command::MoveNode { number, backhaul: own }).await {
                tracing::warn!(%error, "this node's address was not stored in the cluster store");
            }
        }
        is_checked = false;
        let changed = states.changed();
        let changed = match registered {
            Some(registered) if registered == own => changed.await,
            // The update failed: it is retried after the pause.
            Some(_) | None => tokio::time::timeout(RETRY_INTERVAL, changed).await.unwrap_or(Ok(())),
        };
        if changed.is_err() {
            return pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cluster_polls_the_nearest_connected_nodes_and_a_small_one_all() {
        let peer = |node: u32| PeerReport {
            node: NodeNumber(node),
            rtt: Duration::from_millis(100 - u64::from(node)),
            measured: false,
            heard_ago: None,
            connected: node.is_multiple_of(2),
            suspect: false,
            refused_requests: 0,
        };
        let peers = Vec::from_iter((1..=9).map(peer));

        assert_eq!(nodes_to_poll(peers.clone(), true), [4, 6, 8].map(NodeNumber).into());
        assert_eq!(nodes_to_poll(peers, false).len(), 9);
    }
}
