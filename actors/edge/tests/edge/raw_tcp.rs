//! Raw TCP connections, without TLS and HTTP.

use skein_model::machine::MachineState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::Server;
use crate::cluster::{TestCluster, eventually};
use crate::queue::waiting;

const RAW_TCP_SERVICE: &str = r#"{"internal_port":7,"ports":[{"port":7}]}"#;

/// The server answers only after the client has closed its sending side, so the half-close has to
/// be forwarded.
#[tokio::test]
async fn raw_tcp_forwards_bytes_and_half_close_unchanged() {
    for node in [0, 1] {
        let server = Server::reversing().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(0, app, skein_testing::unused_address(), RAW_TCP_SERVICE);
        let machine = cluster.machine(node, app, server.address, RAW_TCP_SERVICE);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        let mut client = TcpStream::connect(cluster.map(0, dedicated, 7).await).await.unwrap();
        client.write_all(b"\0\xffabc").await.unwrap();
        client.shutdown().await.unwrap();
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, b"cba\xff\0", "node {node}");
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        // Raw TCP is not available on a shared address.
        let mut refused = TcpStream::connect(cluster.map_shared(0, 7).await).await.unwrap();
        assert_eq!(refused.read(&mut [0; 8]).await.unwrap(), 0);
    }
}

/// A connection that remained open after the Machine is suspended would hang.
#[tokio::test]
async fn raw_connection_closes_when_its_machine_is_suspended() {
    for node in [0, 1] {
        let server = Server::echoing().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, RAW_TCP_SERVICE);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        let mut client = TcpStream::connect(cluster.map(0, dedicated, 7).await).await.unwrap();
        client.write_u8(1).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 1);
        cluster.change(machine, |machine| machine.state = MachineState::Suspending);
        cluster.publish_local();
        client.write_u8(2).await.unwrap();
        assert_eq!(
            client.read_u8().await.unwrap(),
            2,
            "the connection stays open while the Machine suspends, node {node}"
        );
        cluster.change(machine, |machine| machine.state = MachineState::Suspended);
        cluster.publish_local();
        // The connection is closed or reset.
        assert!(!matches!(client.read(&mut [0; 8]).await, Ok(1..)), "node {node}");
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
    }
}

/// Connections above the concurrency limit wait in the queue, like requests.
#[tokio::test]
async fn raw_connection_above_the_hard_limit_waits_until_another_one_ends() {
    const ONE_CONNECTION_LIMIT: &str =
        r#"{"internal_port":7,"concurrency":{"type":"connections","hard_limit":1},"ports":[{"port":7}]}"#;
    for node in [0, 1] {
        let server = Server::echoing().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, ONE_CONNECTION_LIMIT);
        let dedicated = cluster.dedicated(app);
        cluster.publish();
        let edge = cluster.map(0, dedicated, 7).await;
        let mut first = TcpStream::connect(edge).await.unwrap();
        first.write_u8(1).await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), 1);
        let mut second = TcpStream::connect(edge).await.unwrap();
        second.write_u8(2).await.unwrap();
        eventually("the second connection is queued", || waiting(&cluster, 0) == 1).await;
        assert_eq!(cluster.in_flight(machine), 1);
        drop(first);
        assert_eq!(second.read_u8().await.unwrap(), 2, "node {node}");
        assert_eq!(waiting(&cluster, 0), 0);
    }
}
