//! The `idle_timeout` of an app while a request is in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::BodyExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::backend::{Server, read_head, request, send, send_raw, text};
use crate::cluster::{TestCluster, eventually};

const ONE_SECOND_IDLE_TIMEOUT: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},
    "ports":[{"port":80,"handlers":["http"],"http_options":{"idle_timeout":1}}]}"#;

#[tokio::test]
async fn unanswered_request_ends_with_pc05_after_idle_timeout_without_a_retry() {
    for node in [0, 1] {
        let request_count = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&request_count);
        let silent_server = Server::with_service(move |_| {
            count.fetch_add(1, Ordering::SeqCst);
            Box::pin(std::future::pending())
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machines =
            [(); 2].map(|()| cluster.machine(node, app, silent_server.address, ONE_SECOND_IDLE_TIMEOUT));
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        for (turn, method, body) in [(1, "GET", ""), (2, "POST", "a body")] {
            let response = send(edge, request(method, "/", body)).await;
            assert_eq!(
                (response.status, response.header("skein-error")),
                (504, Some("PC05")),
                "{method} on node {node}"
            );
            assert!(response.text().contains("idle_timeout"), "{}", response.text());
            assert_eq!(request_count.load(Ordering::SeqCst), turn, "{method} on node {node}");
        }
        eventually("the slots are free", || machines.iter().all(|id| cluster.in_flight(*id) == 0)).await;
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_idle_count{region=\"iad\",host=\"iad-1\"} 2"), "{metrics}");
    }
}

/// GET requests that do reach the timeout show that enough time has passed.
#[tokio::test]
async fn pause_in_the_request_body_does_not_count_towards_idle_timeout() {
    for node in [0, 1] {
        let server = Server::with_service(|request| {
            Box::pin(async move {
                if request.method() == "GET" {
                    return std::future::pending().await;
                }
                let body = request.into_body().collect().await.unwrap().to_bytes();
                text(200, body)
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, ONE_SECOND_IDLE_TIMEOUT);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut client = TcpStream::connect(edge).await.unwrap();
        client
            .write_all(b"POST / HTTP/1.1\r\nhost: hello.localhost\r\ncontent-length: 8\r\n\r\nhalf")
            .await
            .unwrap();
        for _ in 0..2 {
            let response = send(edge, request("GET", "/", "")).await;
            assert_eq!(response.header("skein-error"), Some("PC05"), "node {node}");
        }
        client.write_all(b"half").await.unwrap();
        let head = read_head(&mut client).await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "node {node}: {head}");
    }
}

#[tokio::test]
async fn idle_timeout_of_0_means_no_timeout() {
    let server = Server::with_handler(|_| text(200, "ok")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, &ONE_SECOND_IDLE_TIMEOUT.replace(":1}", ":0}"));
    cluster.publish();
    assert_eq!(send(cluster.map_shared(0, 80).await, request("GET", "/", "")).await.status, 200);
}

#[tokio::test]
async fn stalled_response_is_aborted_after_idle_timeout() {
    for node in [0, 1] {
        let server = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                if read_head(&mut stream).await.is_some() {
                    let partial_response =
                        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n";
                    stream.write_all(partial_response).await.unwrap();
                    std::future::pending().await
                }
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, ONE_SECOND_IDLE_TIMEOUT);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let response = send_raw(edge, b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await;
        assert!(
            response.contains("2\r\nhi\r\n") && !response.ends_with("0\r\n\r\n"),
            "node {node}: {response}"
        );
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_idle_count{region=\"iad\",host=\"iad-1\"} 1"), "{metrics}");
    }
}
