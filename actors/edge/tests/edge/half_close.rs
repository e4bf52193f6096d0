//! HTTP/1 clients that close their sending direction after the request, as `nc -N` does.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::backend::{Server, text};
use crate::cluster::{HTTP, TestCluster, eventually};

const GET: &str = "GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n";

async fn send_and_close(edge: std::net::SocketAddr, requests: &str) -> TcpStream {
    let mut client = TcpStream::connect(edge).await.unwrap();
    client.write_all(requests.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    client
}

#[tokio::test]
async fn client_that_closes_its_direction_gets_all_its_responses() {
    let server = Server::with_handler(|received| text(200, format!("<{}>", received.body.len()))).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let post = "POST / HTTP/1.1\r\nhost: hello.localhost\r\n";
    for (requests, count, end) in [
        (GET.to_owned(), 1, "<0>"),
        (GET.replace("1.1", "1.0"), 1, "<0>"),
        (format!("{post}content-length: 3\r\n\r\nabc"), 1, "<3>"),
        (format!("{post}transfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n"), 1, "<2>"),
        (GET.repeat(3), 3, "<0>"),
    ] {
        let mut answer = String::new();
        send_and_close(edge, &requests).await.read_to_string(&mut answer).await.unwrap();
        let responses: Vec<&str> = answer.split_inclusive(end).collect();
        assert_eq!(responses.len(), count, "{requests:?}: {answer}");
        let is_whole =
            |response: &&str| response.starts_with("HTTP/1.") && response[8..].starts_with(" 200 OK");
        assert!(responses.iter().all(is_whole) && answer.ends_with(end), "{requests:?}: {answer}");
    }
}

#[tokio::test]
async fn request_is_cancelled_only_if_the_client_is_gone() {
    let gate = Arc::new(Semaphore::new(0));
    let server_gate = Arc::clone(&gate);
    let server = Server::with_service(move |_| {
        let gate = Arc::clone(&server_gate);
        Box::pin(async move {
            let _passed = gate.acquire().await.unwrap();
            text(200, "late")
        })
    })
    .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut waiting = send_and_close(edge, GET).await;
    let mut leaving = TcpStream::connect(edge).await.unwrap();
    leaving.write_all(GET.as_bytes()).await.unwrap();
    eventually("both requests are at the Machine", || cluster.in_flight(machine) == 2).await;
    drop(leaving);
    eventually("one request is cancelled", || cluster.in_flight(machine) == 1).await;
    gate.add_permits(1);
    let mut answer = String::new();
    waiting.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("late"), "{answer}");
}
