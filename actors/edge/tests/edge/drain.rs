//! Draining a node: its edge continues to serve clients, but its Machines get no new requests.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use skein_model::MachineId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::backend::{ReceivedResponse, Server, get, read_head, request, text, try_send};
use crate::cluster::{HTTP, TestCluster, eventually};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const RAW_TCP_SERVICE: &str = r#"{"internal_port":7,"ports":[{"port":7}]}"#;

/// Creates one Machine per node. Each answers with the index of its node, and answers `/slow` only
/// with a permit of the semaphore.
async fn cluster(regions: &[&str]) -> (TestCluster, Vec<Server>, Arc<Semaphore>) {
    let mut cluster = TestCluster::new(regions);
    let app = cluster.app("hello");
    let gate = Arc::new(Semaphore::new(0));
    let mut servers = Vec::new();
    for node in 0..regions.len() {
        let gate = Arc::clone(&gate);
        let server = Server::with_service(move |request| {
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                if request.uri() == "/slow" {
                    gate.acquire().await.unwrap().forget();
                }
                text(200, node.to_string())
            })
        })
        .await;
        cluster.machine(node, app, server.address, HTTP);
        servers.push(server);
    }
    cluster.publish();
    (cluster, servers, gate)
}

fn closes_connection(response: &ReceivedResponse) -> bool {
    response.header("connection") == Some("close")
}

/// Polls a drain once, so that it has started.
pub async fn start_drain(drain: &mut (impl Future<Output = usize> + Unpin)) {
    tokio::select! {
        biased;
        left = drain => panic!("the drain ended at once with {left} open connections"),
        () = std::future::ready(()) => {}
    }
}

/// Sends a request that stays in flight at the first node's Machine.
async fn start_slow_request(
    cluster: &TestCluster,
    address: SocketAddr,
) -> JoinSet<Result<ReceivedResponse, hyper::Error>> {
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { try_send(address, request("GET", "/slow", "")).await });
    eventually("the request is at the Machine", || cluster.in_flight(MachineId::from_bits(1)) == 1).await;
    tasks
}

#[tokio::test]
async fn draining_edge_uses_other_nodes_and_closes_after_each_response() {
    let (cluster, _servers, gate) = cluster(&["iad", "lhr"]).await;
    let address = cluster.map_shared(0, 80).await;
    let edge = &cluster.nodes[0].edge;
    let response = get(address, "/").await;
    assert_eq!((response.text(), closes_connection(&response)), ("0", false), "the nearest Machine");
    let mut waiting = start_slow_request(&cluster, address).await;

    let mut drain = pin!(edge.drain(DRAIN_TIMEOUT));
    start_drain(&mut drain).await;
    let response = get(address, "/").await;
    assert_eq!(
        (response.status, response.text(), closes_connection(&response)),
        (200, "1", true),
        "a new client while it drains"
    );
    gate.add_permits(1);
    let response = waiting.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(
        (response.status, response.text(), closes_connection(&response)),
        (200, "0", true),
        "the request that was in flight"
    );
    assert_eq!(drain.await, 0);
    let response = get(address, "/").await;
    assert_eq!(
        (response.status, response.text(), closes_connection(&response)),
        (200, "1", true),
        "a new client after the drain"
    );

    edge.undrain();
    let response = get(address, "/").await;
    assert_eq!(
        (response.status, response.text(), closes_connection(&response)),
        (200, "0", false),
        "after the undrain"
    );
}

#[tokio::test]
async fn keep_alive_connection_gets_one_more_response_during_a_drain() {
    let (cluster, _servers, _gate) = cluster(&["iad", "lhr"]).await;
    let address = cluster.map_shared(0, 80).await;
    let edge = &cluster.nodes[0].edge;
    let mut client = TcpStream::connect(address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n";
    client.write_all(request).await.unwrap();
    read_head(&mut client).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'0');

    let mut drain = pin!(edge.drain(DRAIN_TIMEOUT));
    start_drain(&mut drain).await;
    client.write_all(request).await.unwrap();
    let head = read_head(&mut client).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 ") && head.contains("connection: close\r\n"), "{head}");
    let mut body = Vec::new();
    client.read_to_end(&mut body).await.unwrap();
    assert_eq!(body, b"1");
    assert_eq!(drain.await, 0);
}

#[tokio::test]
async fn drain_closes_idle_connections_and_an_app_without_other_nodes_is_pr01() {
    let (cluster, _servers, _gate) = cluster(&["iad"]).await;
    let address = cluster.map_shared(0, 80).await;
    let edge = &cluster.nodes[0].edge;
    let mut idle = TcpStream::connect(address).await.unwrap();
    eventually("the idle connection is open", || edge.counts().open == 1).await;
    assert_eq!(edge.drain(DRAIN_TIMEOUT).await, 0);
    assert_eq!(idle.read(&mut [0; 8]).await.unwrap(), 0);
    let response = get(address, "/").await;
    assert_eq!(
        (response.status, response.header("skein-error"), closes_connection(&response)),
        (503, Some("PR01"), true)
    );
    edge.undrain();
    assert_eq!(get(address, "/").await.status, 200);
}

#[tokio::test]
async fn drain_aborts_old_connections_at_its_deadline_and_ignores_new_ones() {
    let (cluster, _servers, _gate) = cluster(&["iad", "lhr"]).await;
    let address = cluster.map_shared(0, 80).await;
    let edge = &cluster.nodes[0].edge;
    let earlier = TcpStream::connect(address).await.unwrap();
    eventually("the earlier connection is open", || edge.counts().open == 1).await;
    {
        let mut drain = pin!(edge.drain(DRAIN_TIMEOUT));
        start_drain(&mut drain).await;
        let _later = TcpStream::connect(address).await.unwrap();
        eventually("the later connection is open", || edge.counts().open == 2).await;
        drop(earlier);
        assert_eq!(drain.await, 0, "the drain does not wait for the later connection");
    }
    eventually("all connections are closed", || edge.counts().open == 0).await;
    edge.undrain();
    let mut waiting = JoinSet::new();
    waiting.spawn(async move { try_send(address, request("GET", "/slow", "")).await });
    eventually("the slow request is open", || edge.counts().open == 1).await;
    assert_eq!(edge.drain(Duration::from_millis(20)).await, 1);
    waiting.join_next().await.unwrap().unwrap().unwrap_err();
}

#[tokio::test]
async fn raw_connections_survive_a_drain_and_new_ones_go_to_other_nodes() {
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    let mut servers = Vec::new();
    for node in 0..2u8 {
        let server = Server::with_connections(move |mut stream, _| {
            Box::pin(async move {
                // Answers each byte with the index of the node.
                while stream.read_u8().await.is_ok() {
                    stream.write_u8(node).await.unwrap();
                }
            })
        })
        .await;
        cluster.machine(usize::from(node), app, server.address, RAW_TCP_SERVICE);
        servers.push(server);
    }
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let address = cluster.map(0, dedicated, 7).await;
    let edge = &cluster.nodes[0].edge;
    let mut before = TcpStream::connect(address).await.unwrap();
    let mut drain = pin!(edge.drain(DRAIN_TIMEOUT));
    let answering_node = async |client: &mut TcpStream| {
        client.write_u8(9).await.unwrap();
        client.read_u8().await.unwrap()
    };
    assert_eq!(answering_node(&mut before).await, 0);
    start_drain(&mut drain).await;
    let mut later = TcpStream::connect(address).await.unwrap();
    assert_eq!((answering_node(&mut later).await, answering_node(&mut before).await), (1, 0));
    drop(before);
    assert_eq!(drain.await, 0);
    assert_eq!(answering_node(&mut later).await, 1, "the later connection stays open");
}

/// The operating system has completed the TCP handshake of these clients, but the edge has not
/// accepted them yet.
#[tokio::test]
async fn clients_that_connect_just_before_the_shutdown_are_served() {
    let (cluster, _servers, _gate) = cluster(&["iad", "lhr"]).await;
    let address = cluster.map_shared(0, 80).await;
    // The test's runtime has one thread, so the edge cannot accept a connection in this loop.
    let clients: Vec<_> = (0..10).map(|_| std::net::TcpStream::connect(address).unwrap()).collect();
    let mut requests = JoinSet::new();
    for client in clients {
        client.set_nonblocking(true).unwrap();
        let mut client = TcpStream::from_std(client).unwrap();
        requests.spawn(async move {
            client.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
            read_head(&mut client).await.unwrap()
        });
    }
    cluster.nodes[0].edge.shutdown(DRAIN_TIMEOUT).await;
    for head in requests.join_all().await {
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    }
    assert!(TcpStream::connect(address).await.is_err(), "the port is closed");
}
