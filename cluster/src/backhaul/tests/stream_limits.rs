//! The number of streams that a peer may open.

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use skein_model::fault::LinkRule;

use super::setup::*;

/// Two connected nodes. The first one has dialled.
async fn nodes_connected_on_demand() -> [Node; 2] {
    let mut cluster = Cluster::new();
    let nodes = [1, 2].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |_| {})
    });
    for node in &nodes {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    nodes[0].echo(2, "connects").await.unwrap();
    nodes
}

/// Returns how many streams `node` can open to `peer` without waiting. The peer does not learn of them before the count.
fn room(node: &Node, peer: u32) -> usize {
    let mut streams = Vec::new();
    let mut context = Context::from_waker(Waker::noop());
    for conn in node.conns(peer) {
        while let Poll::Ready(halves) = pin!(conn.connection.open_bi()).poll(&mut context) {
            streams.push(halves.unwrap());
        }
    }
    streams.len()
}

#[tokio::test]
async fn connection_on_demand_begins_with_room_for_few_streams() {
    let [a, b] = nodes_connected_on_demand().await;
    b.echo(1, "answers").await.unwrap();

    for room in [room(&a, 2), room(&b, 1)] {
        assert!((15..=16).contains(&room), "room for {room} streams after one query");
    }
}

#[tokio::test]
async fn connection_of_a_small_cluster_has_room_for_a_burst_from_its_start() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    a.echo(2, "connects").await.unwrap();
    b.echo(1, "connects").await.unwrap();

    for room in [room(&a, 2), room(&b, 1)] {
        assert!(room >= 500, "room for {room} streams");
    }
}

#[tokio::test]
async fn connection_on_demand_grows_to_a_thousand_streams_in_each_direction() {
    let [mut a, mut b] = nodes_connected_on_demand().await;
    open_a_thousand_streams(&a, &mut b).await;
    open_a_thousand_streams(&b, &mut a).await;
}

#[tokio::test]
async fn connection_on_demand_grows_on_a_lossy_link() {
    let [a, mut b] = nodes_connected_on_demand().await;
    let lossy = LinkRule { loss: 0.1, ..LinkRule::default() };
    a.links.set_faults(BTreeMap::from([(number(2), lossy)]));
    b.links.set_faults(BTreeMap::from([(number(1), lossy)]));

    open_a_thousand_streams(&a, &mut b).await;
}

async fn open_a_thousand_streams(from: &Node, to: &mut Node) {
    let peer = to.identity.number();
    let burst = async {
        let mut open = Vec::new();
        for _ in 0..1_000 {
            open.push(from.backhaul.open(peer, preamble()).await.unwrap());
        }
        for _ in 0..1_000 {
            let (_, _, stream) = to.received.requests.recv().await.unwrap();
            open.push(stream);
        }
    };
    tokio::time::timeout(DEADLINE, burst).await.expect("all streams are open at once");
}
