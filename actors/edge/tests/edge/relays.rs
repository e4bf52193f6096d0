//! Relays: requests that reach a Machine through a third node while the direct link is cut.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::backhaul::BackhaulConfig;
use skein_model::fault::LinkRule;
use skein_model::suspicion::{Proximity as _, RELAY_RETRY};
use skein_model::wire::{Frame, Preamble, Protocol, RefuseReason, Target};
use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::budget;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Server, get, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};

/// Cuts the links between these pairs of nodes, and restores all others.
pub fn cut_links(cluster: &TestCluster, pairs: &[(usize, usize)]) {
    for (index, node) in cluster.nodes.iter().enumerate() {
        let others = pairs.iter().filter_map(|pair| match *pair {
            (a, b) if a == index => Some(b),
            (a, b) if b == index => Some(a),
            _ => None,
        });
        let rule = LinkRule { cut: true, ..LinkRule::default() };
        node.links.set_faults(others.map(|other| (cluster.nodes[other].number, rule)).collect());
    }
}

/// The number of requests that an edge has sent through another node.
pub fn relayed_requests(cluster: &TestCluster, node: usize) -> u64 {
    let metrics = cluster.nodes[node].edge.metrics().text();
    let line = metrics.lines().find(|line| line.starts_with("skein_edge_relayed_count{")).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Sends requests until one succeeds; panics after `max_requests` failed requests.
async fn wait_for_success(edge: SocketAddr, max_requests: usize) {
    for _ in 0..max_requests {
        if get(edge, "/").await.status == 200 {
            return;
        }
    }
    panic!("no request was answered");
}

#[tokio::test]
async fn edge_relays_through_another_node_while_the_direct_link_is_cut() {
    let server = Server::with_handler(|received| text(200, format!("{} bytes", received.body.len()))).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(2, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!((get(edge, "/").await.status, relayed_requests(&cluster, 0)), (200, 0));
    cut_links(&cluster, &[(0, 2)]);
    // The retry of an idempotent request uses the relay, so that not even the first request fails.
    wait_for_success(edge, 1).await;
    assert!(relayed_requests(&cluster, 0) >= 1);
    let before = relayed_requests(&cluster, 0);
    for size in [10, 3_000_000] {
        let response = send(edge, request("POST", "/", vec![b'x'; size])).await;
        assert_eq!((response.status, response.text()), (200, format!("{size} bytes").as_str()));
    }
    assert_eq!(relayed_requests(&cluster, 0), before + 2);
    cut_links(&cluster, &[]);
    let deadline = clock::now() + Duration::from_secs(30);
    loop {
        let before = relayed_requests(&cluster, 0);
        assert_eq!(get(edge, "/").await.status, 200);
        if relayed_requests(&cluster, 0) == before {
            break;
        }
        assert!(clock::now() < deadline, "requests are still relayed 30 seconds after the link was restored");
    }
}

/// The nearest possible relay, the other node in the edge's region, cannot reach the Machine
/// either.
#[tokio::test]
async fn relay_in_a_third_region_connects_two_separated_regions() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::new(&["iad", "iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(3, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);
    cut_links(&cluster, &[(0, 3), (1, 3)]);
    for _ in 0..5 {
        assert_eq!(get(edge, "/").await.status, 200);
    }
    assert!(relayed_requests(&cluster, 0) >= 5);
}

/// The preamble of a request for the first Machine.
fn preamble(app: AppId) -> Preamble {
    Preamble {
        app,
        port: 80,
        protocol: Protocol::Http,
        target: Target::Machine(MachineId::from_bits(1)),
        deadline_ms: 5_000,
        relay_to: None,
        hops: 0,
        edge: NodeNumber(1),
        edge_region: "iad".parse().unwrap(),
        client: "192.0.2.1:9".parse().unwrap(),
        public: "203.0.113.1:80".parse().unwrap(),
        request_id: "one".to_owned(),
        traceparent: None,
    }
}

#[tokio::test]
async fn request_is_relayed_only_once_and_only_to_a_reachable_node() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster =
        TestCluster::with(&["iad", "lhr", "nrt"], |config| config.route_timeout = Duration::from_secs(8));
    let app = cluster.app("hello");
    cluster.machine(2, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);
    let first_frame = async |relay: Option<NodeNumber>, hops: u8| -> Frame {
        let preamble = Preamble { relay_to: relay, hops, ..preamble(app) };
        let to = if relay.is_some() { NodeNumber(2) } else { NodeNumber(3) };
        let stream = cluster.nodes[0].backhaul.open(to, preamble).await.unwrap();
        let (_sender, mut receiver) = stream.split();
        receiver.next().await.unwrap().unwrap()
    };
    let reason = |frame: Frame| {
        let Frame::Refused(refused) = frame else { panic!("a refusal was expected: {frame:?}") };
        refused.reason
    };
    assert_eq!(
        reason(first_frame(Some(NodeNumber(3)), 1).await),
        RefuseReason::Hops,
        "the request was relayed already"
    );
    assert_eq!(reason(first_frame(None, 2).await), RefuseReason::Hops, "the request passed two nodes");
    cut_links(&cluster, &[(0, 2), (1, 2)]);
    let mut codes = BTreeMap::new();
    for _ in 0..3 {
        let response = get(edge, "/").await;
        *codes.entry(response.header("skein-error").map(str::to_owned)).or_insert(0) += 1;
    }
    assert_eq!(codes, BTreeMap::from([(Some("PU03".to_owned()), 3)]));
    eventually("the edge tries the relay, which refuses", || relayed_requests(&cluster, 0) > 0).await;
    assert_eq!(reason(first_frame(Some(NodeNumber(3)), 0).await), RefuseReason::Unreachable);
}

/// No node seems to reach the Machine's node, but that node is only slow. Requests that exceed the
/// retry budget wait for it, and only a few of them try the relay that failed before.
#[tokio::test]
async fn requests_wait_for_a_slow_node_when_no_relay_reaches_it() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let long_answer_timeout = |config: &mut BackhaulConfig| config.answer_timeout = Duration::from_secs(60);
    let mut cluster = TestCluster::with_backhaul(&["iad", "lhr", "nrt"], |_| {}, long_answer_timeout);
    let app = cluster.app("hello");
    let machine = cluster.machine(2, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);
    cut_links(&cluster, &[(0, 2), (1, 2)]);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(get(edge, "/"));
    let suspects = |node: usize| cluster.nodes[node].backhaul.proximity().suspect(NodeNumber(3));
    eventually("both nodes suspect the third one", || suspects(0) && suspects(1)).await;
    eventually("the relay has refused", || {
        let has_relay = cluster.nodes[0].backhaul.proximity().has_relay(NodeNumber(3));
        if has_relay {
            tasks.spawn(get(edge, "/"));
        }
        !has_relay
    })
    .await;
    let before = relayed_requests(&cluster, 0);
    let began = clock::now();
    let total = tasks.len() + budget::MIN_RETRIES as usize * 3;
    while tasks.len() < total {
        tasks.spawn(get(edge, "/"));
    }
    let in_flight = || cluster.nodes[0].edge.in_flight(machine);
    eventually("all requests wait for the Machine", || in_flight() as usize == total).await;
    let intervals = clock::now().saturating_duration_since(began).as_secs_f64() / RELAY_RETRY.as_secs_f64();
    // Two requests can try the relay at the boundary between two intervals.
    assert!(
        relayed_requests(&cluster, 0) <= before + 2 * (1 + intervals as u64),
        "only a few requests try the relay"
    );
    cut_links(&cluster, &[]);
    while let Some(response) = tasks.join_next().await {
        let response = response.unwrap();
        assert_eq!((response.status, response.text()), (200, "hello"));
    }
}

/// Gossip may be wrong, so the edge tries a node that counts as dead. One connection attempt serves
/// all requests in that time, and no request waits for the whole timeout of a connection attempt.
#[tokio::test]
async fn node_that_counts_as_dead_is_tried_without_a_long_wait() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.nodes[1].alive = false;
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    // The node is alive, contrary to gossip. One of the first requests discovers this.
    wait_for_success(edge, 20).await;
    cut_links(&cluster, &[(0, 1)]);
    let backhaul = &cluster.nodes[0].backhaul;
    eventually("the connection is lost", || backhaul.proximity().report().iter().all(|peer| !peer.connected))
        .await;
    let connection_attempts = async {
        // The first call may join a connection attempt that began much earlier.
        for _ in 0..2 {
            assert!(backhaul.open(NodeNumber(2), preamble(app)).await.is_err());
        }
    };
    let requests = async {
        for _ in 0..100 {
            let response = get(edge, "/").await;
            assert_eq!((response.status, response.header("skein-error")), (502, Some("PU03")));
        }
    };
    tokio::select! {
        () = requests => {}
        () = connection_attempts => panic!("the requests waited for whole connection attempts"),
    }
}

/// Even the first connection after the link was cut is relayed.
#[tokio::test]
async fn raw_connection_is_relayed_around_a_cut_link() {
    let server = Server::echoing().await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(2, app, server.address, r#"{"internal_port":7,"ports":[{"port":7}]}"#);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let edge = cluster.map(0, dedicated, 7).await;
    for (links, relayed) in [(vec![], 0), (vec![(0, 2)], 1), (vec![(0, 2)], 2)] {
        cut_links(&cluster, &links);
        let mut client = TcpStream::connect(edge).await.unwrap();
        client.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7, "{links:?}");
        assert_eq!(relayed_requests(&cluster, 0), relayed);
    }
}
