//! Interim responses of Machines, such as `103 Early Hints`.

use std::sync::Arc;

use skein_model::facts::Command;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::backend::{Server, read_head, send_raw};
use crate::cluster::{HTTP, TestCluster};
use crate::http2;

const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n";
const GET: &str = "GET / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\n\r\n";

/// A server that sends hints, and its response when `gate` has a permit.
async fn hinting_server(gate: Arc<Semaphore>) -> Server {
    Server::with_connections(move |mut stream, _| {
        let gate = Arc::clone(&gate);
        Box::pin(async move {
            while read_head(&mut stream).await.is_some() {
                let hints = HINTS.replace("link", "keep-alive: timeout=5\r\nlink");
                stream.write_all(hints.as_bytes()).await.unwrap();
                let _passed = gate.acquire().await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
            }
        })
    })
    .await
}

async fn cluster(node: usize, server: &Server, level: u32) -> (TestCluster, std::net::SocketAddr) {
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    cluster.apply(Command::RaiseLevel { level });
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

#[tokio::test]
async fn early_hints_reach_an_http_1_1_client_before_the_machine_responds() {
    for node in [0, 1] {
        let gate = Arc::new(Semaphore::new(0));
        let server = hinting_server(Arc::clone(&gate)).await;
        let (_cluster, edge) = cluster(node, &server, 3).await;
        let mut client = TcpStream::connect(edge).await.unwrap();
        client.write_all(GET.as_bytes()).await.unwrap();
        assert_eq!(read_head(&mut client).await.unwrap(), HINTS, "node {node}");
        gate.add_permits(1);
        assert!(read_head(&mut client).await.unwrap().starts_with("HTTP/1.1 200 OK"));
        // The response follows the hints at once, on the second request of a connection too.
        let answer = send_raw(edge, (GET.replace("connection: close\r\n", "") + GET).as_bytes()).await;
        let responses: Vec<&str> = answer.split_inclusive("\r\n\r\nok").collect();
        let is_hinted = |response: &&str| response.starts_with(&format!("{HINTS}HTTP/1.1 200 OK"));
        assert!(responses.len() == 2 && responses.iter().all(is_hinted), "node {node}: {answer}");
    }
}

#[tokio::test]
async fn early_hints_are_dropped_for_other_clients_and_for_edges_of_older_releases() {
    let server = hinting_server(Arc::new(Semaphore::new(1))).await;
    let (_cluster, edge) = cluster(0, &server, 3).await;
    assert!(send_raw(edge, GET.replace("1.1", "1.0").as_bytes()).await.starts_with("HTTP/1.0 200 OK"));
    let (mut sender, _tasks) = http2::connect(edge).await;
    let response = sender.send_request(http2::request("GET", "/", "")).await.unwrap();
    assert_eq!(http2::receive_response(response).await.text(), "ok");
    let (_cluster, edge) = cluster(1, &server, 2).await;
    assert!(send_raw(edge, GET.as_bytes()).await.starts_with("HTTP/1.1 200 OK"));
}
