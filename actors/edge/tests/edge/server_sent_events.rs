//! Server-sent events: the proxy forwards each event immediately, and a truncated stream stays
//! truncated.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use skein_model::MachineId;
use skein_model::machine::MachineState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::backend::{Server, read_head};
use crate::cluster::{HTTP, TestCluster};
use crate::http2::{connect, request};

const HEAD: &[u8] =
    b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n8\r\ndata: 1\n\r\n";

/// A server that sends one event immediately, and a second one with a permit of the semaphore. Then
/// it ends the response to `/end` correctly, and truncates the response to `/cut`.
async fn cluster(node: usize) -> (TestCluster, SocketAddr, MachineId, Arc<Semaphore>, Server) {
    let gate = Arc::new(Semaphore::new(0));
    let server_gate = Arc::clone(&gate);
    let server = Server::with_connections(move |mut stream, _| {
        let gate = Arc::clone(&server_gate);
        Box::pin(async move {
            let Some(head) = read_head(&mut stream).await else { return };
            stream.write_all(HEAD).await.unwrap();
            gate.acquire().await.unwrap().forget();
            stream.write_all(b"8\r\ndata: 2\n\r\n").await.unwrap();
            if head.starts_with("GET /end ") {
                stream.write_all(b"0\r\n\r\n").await.unwrap();
            }
        })
    })
    .await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    let machine = cluster.machine(node, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge, machine, gate, server)
}

#[tokio::test]
async fn http1_events_arrive_immediately_and_truncation_stays_visible() {
    for (node, path) in [(0, "/end"), (1, "/end"), (0, "/cut"), (1, "/cut")] {
        let (mut cluster, edge, machine, gate, _server) = cluster(node).await;
        let mut client = TcpStream::connect(edge).await.unwrap();
        let client_request =
            format!("GET {path} HTTP/1.1\r\nhost: hello.localhost\r\naccept-encoding: gzip\r\n\r\n");
        client.write_all(client_request.as_bytes()).await.unwrap();
        let head = read_head(&mut client).await.unwrap();
        assert!(head.contains("content-type: text/event-stream\r\n"), "{head}");
        let mut first = [0; 13];
        client.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"8\r\ndata: 1\n\r\n");
        // The Machine begins to stop. Its responses in flight continue.
        cluster.change(machine, |machine| machine.state = MachineState::Stopping);
        cluster.publish();
        gate.add_permits(1);
        if path == "/end" {
            let mut rest = [0; 18];
            client.read_exact(&mut rest).await.unwrap();
            assert_eq!(&rest, b"8\r\ndata: 2\n\r\n0\r\n\r\n", "node {node}");
        } else {
            let mut rest = Vec::new();
            // The connection is closed or reset, possibly before the last event, but without the
            // final chunk.
            let end = tokio::time::timeout(Duration::from_secs(20), client.read_to_end(&mut rest)).await;
            let _reset = end.expect("the connection stays open");
            assert!(b"8\r\ndata: 2\n\r\n".starts_with(&rest), "node {node}: {rest:?}");
        }
    }
}

#[tokio::test]
async fn http2_events_arrive_immediately_and_truncation_stays_visible() {
    for (node, path) in [(0, "/end"), (1, "/end"), (0, "/cut"), (1, "/cut")] {
        let (mut cluster, edge, machine, gate, _server) = cluster(node).await;
        let (mut sender, _tasks) = connect(edge).await;
        let response = sender.send_request(request("GET", path, "")).await.unwrap();
        let mut body = response.into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "data: 1\n");
        cluster.change(machine, |machine| machine.state = MachineState::Stopping);
        cluster.publish();
        gate.add_permits(1);
        if path == "/end" {
            assert_eq!(body.collect().await.unwrap().to_bytes(), "data: 2\n", "node {node}");
        } else {
            let mut received: Vec<Bytes> = Vec::new();
            let error = loop {
                match tokio::time::timeout(Duration::from_secs(20), body.frame()).await.unwrap() {
                    Some(Ok(frame)) => received.extend(frame.into_data()),
                    ended => break ended,
                }
            };
            assert!(
                error.is_some_and(|error| error.is_err()),
                "the body looks complete on node {node}: {received:?}"
            );
        }
    }
}
