//! Timeouts for slow clients, and slow Machines for which the client must not be disconnected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use skein_edge::EdgeConfig;
use skein_model::MachineId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::backend::{Server, get, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::http2;
use crate::streaming::channel_body;

const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

async fn cluster(
    server: &Server,
    configure: impl Fn(&mut EdgeConfig),
) -> (TestCluster, MachineId, SocketAddr) {
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.keep_alive = LONG_TIMEOUT;
        config.head_timeout = LONG_TIMEOUT;
        config.body_timeout = LONG_TIMEOUT;
        config.write_timeout = LONG_TIMEOUT;
        configure(config);
    });
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, machine, edge)
}

/// Reads until the proxy closes or resets the connection.
async fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut answer)).await;
    drop(ended.expect("the connection stays open"));
    answer
}

fn slow_client_was_counted(cluster: &TestCluster) -> bool {
    cluster.nodes[0]
        .edge
        .metrics()
        .text()
        .contains("skein_edge_slow_count{region=\"iad\",host=\"iad-1\"} 1\n")
}

#[tokio::test]
async fn slow_request_head_is_cut_off_at_the_head_timeout() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let (cluster, _, edge) = cluster(&server, |config| config.head_timeout = SHORT_TIMEOUT).await;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    let began = Instant::now();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n").await.unwrap();
    let (mut reader, mut writer) = stream.into_split();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut tick = tokio::time::interval(SHORT_TIMEOUT / 20);
        // The write fails after the proxy has closed the connection.
        while writer.write_all(b"x: y\r\n").await.is_ok() {
            tick.tick().await;
        }
    });
    let mut answer = Vec::new();
    // The connection may end with a reset.
    let _reset =
        tokio::time::timeout(Duration::from_secs(30), reader.read_to_end(&mut answer)).await.unwrap();
    assert!(began.elapsed() >= SHORT_TIMEOUT && answer.is_empty(), "{answer:?}");
    assert!(slow_client_was_counted(&cluster) && server.requests().is_empty());
    assert_eq!(get(edge, "/").await.status, 200);
}

#[tokio::test]
async fn incomplete_request_head_times_out_and_reaches_no_machine() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let (_cluster, _, edge) = cluster(&server, |config| config.head_timeout = SHORT_TIMEOUT).await;
    for partial_head in ["", "G", "GET / HTTP/1.1\r\nhost: hello.localhost\r\nx: "] {
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(partial_head.as_bytes()).await.unwrap();
        assert_eq!(read_until_closed(&mut stream).await, b"", "{partial_head:?}");
    }
    assert!(server.requests().is_empty());
    assert_eq!(get(edge, "/").await.status, 200);
}

/// Only the port's own timeout can end these connections, because the other timeouts for heads are
/// 10 minutes. The short `body_timeout` only makes the edge check its timeouts often.
#[tokio::test]
async fn port_can_have_its_own_headers_read_timeout() {
    const PORT_WITH_HEAD_TIMEOUT: &str = r#"{"internal_port":8080,
        "ports":[{"port":80,"handlers":["http"],"http_options":{"headers_read_timeout":1}}]}"#;
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.keep_alive = LONG_TIMEOUT;
        config.head_timeout = LONG_TIMEOUT;
        config.body_timeout = SHORT_TIMEOUT;
    });
    let app = cluster.app("hello");
    let own = cluster.dedicated(app);
    cluster.machine(0, app, server.address, PORT_WITH_HEAD_TIMEOUT);
    cluster.publish();
    // At a dedicated address the edge knows the app immediately, at the shared address after the
    // first request.
    for (edge, before) in [
        (cluster.map(0, own, 80).await, ""),
        (cluster.map_shared(0, 80).await, "GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n"),
    ] {
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(before.as_bytes()).await.unwrap();
        if !before.is_empty() {
            let head = crate::backend::read_head(&mut stream).await.unwrap();
            assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        }
        stream.write_all(b"GET / HTTP/1.1\r\nhost: he").await.unwrap();
        let rest = String::from_utf8(read_until_closed(&mut stream).await).unwrap();
        assert!(["", "hello"].contains(&rest.as_str()), "{rest}");
    }
}

/// The timeout for heads is 10 minutes, so only `keep_alive` can end the connection.
#[tokio::test]
async fn idle_connection_is_closed_after_the_keep_alive_timeout() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let (cluster, _, edge) = cluster(&server, |config| config.keep_alive = SHORT_TIMEOUT).await;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
    let began = Instant::now();
    let answer = String::from_utf8(read_until_closed(&mut stream).await).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("hello"), "{answer}");
    assert!(began.elapsed() >= SHORT_TIMEOUT);
    assert!(!slow_client_was_counted(&cluster), "an idle client does not count as slow");
}

#[tokio::test]
async fn stalled_request_body_times_out_and_frees_the_slot() {
    for framing in ["content-length: 10\r\n\r\nabc", "transfer-encoding: chunked\r\n\r\n5\r\nabcde\r\n5"] {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let (cluster, machine, edge) = cluster(&server, |config| config.body_timeout = SHORT_TIMEOUT).await;
        let mut stream = TcpStream::connect(edge).await.unwrap();
        let head = format!("POST / HTTP/1.1\r\nhost: hello.localhost\r\n{framing}");
        stream.write_all(head.as_bytes()).await.unwrap();
        eventually("the Machine has the request", || cluster.in_flight(machine) == 1).await;
        assert_eq!(read_until_closed(&mut stream).await, b"", "{framing:?}");
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        assert!(
            slow_client_was_counted(&cluster)
                && server.requests().iter().all(|received| received.body.len() < 10)
        );
        assert_eq!(send(edge, request("POST", "/", "whole")).await.status, 200);
    }
}

/// The timeout must not count the time in which the Machine processes the request, or in which the
/// Machine does not read the body.
#[tokio::test]
async fn slow_machine_does_not_cause_a_client_body_timeout() {
    for length in [5, 8 << 20] {
        let requests_read = Arc::new(AtomicUsize::new(0));
        let may_answer = Arc::new(Notify::new());
        let count = Arc::clone(&requests_read);
        let gate = Arc::clone(&may_answer);
        let server = Server::with_service(move |request| {
            let count = Arc::clone(&count);
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                count.fetch_add(1, Ordering::SeqCst);
                gate.notified().await;
                let body = request.into_body().collect().await.unwrap().to_bytes();
                text(200, body.len().to_string())
            })
        })
        .await;
        let (_cluster, _, edge) = cluster(&server, |config| config.body_timeout = SHORT_TIMEOUT).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { send(edge, request("POST", "/", Bytes::from(vec![b'x'; length]))).await });
        eventually("the Machine has the request", || requests_read.load(Ordering::SeqCst) == 1).await;
        let since = Instant::now();
        eventually("the body timeout has passed", || since.elapsed() > SHORT_TIMEOUT * 3).await;
        may_answer.notify_one();
        let response = tasks.join_next().await.unwrap().unwrap();
        assert_eq!((response.status, response.text()), (200, &*length.to_string()));
    }
}

/// Other requests on the same HTTP/2 connection continue.
#[tokio::test]
async fn stalled_http2_request_body_is_408_and_other_streams_continue() {
    for node in [0, 1] {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let mut cluster = TestCluster::with(&["iad", "lhr"], |config| config.body_timeout = SHORT_TIMEOUT);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let (mut sender, _tasks) = http2::connect(edge).await;
        let (feed, body) = channel_body();
        feed.send(Bytes::from_static(b"first")).await.unwrap();
        let response = sender.send_request(http2::request("POST", "/", "").map(|_| body)).await.unwrap();
        let response = http2::receive_response(response).await;
        assert_eq!(
            (response.status, response.header("skein-error")),
            (408, Some("slow-body")),
            "node {node}"
        );
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        assert!(
            server.requests().iter().all(|received| received.body == "first" || received.body.is_empty())
        );
        let response = sender.send_request(http2::request("POST", "/", "whole")).await.unwrap();
        assert_eq!(http2::receive_response(response).await.status, 200);
        drop(feed);
    }
}

/// The Machine is slow to answer, or does not read a large body, as in the test for HTTP/1.1.
#[tokio::test]
async fn slow_machine_does_not_cause_a_body_timeout_over_http2() {
    for length in [5, 8 << 20] {
        let requests_read = Arc::new(AtomicUsize::new(0));
        let may_answer = Arc::new(Notify::new());
        let count = Arc::clone(&requests_read);
        let gate = Arc::clone(&may_answer);
        let server = Server::with_service(move |request| {
            let count = Arc::clone(&count);
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                count.fetch_add(1, Ordering::SeqCst);
                gate.notified().await;
                let body = request.into_body().collect().await.unwrap().to_bytes();
                text(200, body.len().to_string())
            })
        })
        .await;
        let (_cluster, _, edge) = cluster(&server, |config| config.body_timeout = SHORT_TIMEOUT).await;
        let (mut sender, _tasks) = http2::connect(edge).await;
        let client_request = http2::request("POST", "/", Bytes::from(vec![b'x'; length]));
        let late = async {
            eventually("the Machine has the request", || requests_read.load(Ordering::SeqCst) == 1).await;
            let since = Instant::now();
            eventually("the body timeout has passed", || since.elapsed() > SHORT_TIMEOUT * 3).await;
            may_answer.notify_one();
        };
        let (response, ()) = tokio::join!(sender.send_request(client_request), late);
        let response = http2::receive_response(response.unwrap()).await;
        assert_eq!((response.status, response.text()), (200, &*length.to_string()));
    }
}

/// After the response has begun, the client may pause within its request body.
#[tokio::test]
async fn request_body_may_pause_after_the_response_has_begun() {
    let server = Server::with_service(|request| {
        Box::pin(
            async move { http::Response::new(request.into_body().map_err(std::io::Error::other).boxed()) },
        )
    })
    .await;
    let (_cluster, _, edge) = cluster(&server, |config| config.body_timeout = SHORT_TIMEOUT).await;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    let head =
        "POST / HTTP/1.1\r\nhost: hello.localhost\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";
    stream.write_all(format!("{head}5\r\nfirst\r\n").as_bytes()).await.unwrap();
    let mut response_start = Vec::new();
    while !response_start.ends_with(b"first\r\n") {
        response_start.push(stream.read_u8().await.unwrap());
    }
    let since = Instant::now();
    eventually("the body timeout has passed", || since.elapsed() > SHORT_TIMEOUT * 3).await;
    stream.write_all(b"6\r\nsecond\r\n0\r\n\r\n").await.unwrap();
    let rest = String::from_utf8(read_until_closed(&mut stream).await).unwrap();
    assert_eq!(rest, "6\r\nsecond\r\n0\r\n\r\n");
}

#[tokio::test]
async fn client_that_stops_reading_the_response_is_disconnected() {
    let server = Server::with_handler(|_| text(200, vec![b'x'; 32 << 20])).await;
    let (cluster, machine, edge) = cluster(&server, |config| config.write_timeout = SHORT_TIMEOUT).await;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
    eventually("the client is disconnected", || slow_client_was_counted(&cluster)).await;
    eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
    assert!(read_until_closed(&mut stream).await.len() < 32 << 20);
}
