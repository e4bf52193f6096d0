//! HTTP/2 clients without TLS (prior knowledge, RFC 9113 section 3.3).

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::backend::{Body, ReceivedResponse, Server, full, get, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::http2_frames::{
    CONTINUATION, Client, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, RST_STREAM, SETTINGS, StreamEnd,
    frame, header_block,
};

/// Opens a client connection, and returns it with the task that drives it.
pub async fn connect(address: SocketAddr) -> (SendRequest<Body>, JoinSet<hyper::Result<()>>) {
    let stream = TcpStream::connect(address).await.unwrap();
    let (sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    (sender, tasks)
}

pub fn request(method: &str, path: &str, body: impl Into<Bytes>) -> Request<Body> {
    let uri = format!("http://hello.localhost{path}");
    Request::builder().method(method).uri(uri).body(full(body)).unwrap()
}

pub async fn receive_response(response: Response<Incoming>) -> ReceivedResponse {
    let (head, body) = response.into_parts();
    assert_eq!(head.version, Version::HTTP_2);
    let body = body.collect().await.unwrap().to_bytes();
    ReceivedResponse { status: head.status.as_u16(), headers: head.headers, body }
}

/// A cluster with a Machine on the node with this index, which returns the request's method, target and body.
async fn cluster_with_hello_app(regions: &[&str], node: usize) -> (TestCluster, Server) {
    let server = Server::with_handler(|received| {
        let body =
            format!("{} {} {}", received.method, received.target, String::from_utf8_lossy(&received.body));
        text(200, body)
    })
    .await;
    let mut cluster = TestCluster::new(regions);
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, HTTP);
    cluster.publish();
    (cluster, server)
}

#[tokio::test]
async fn http2_requests_reach_machines_as_http1() {
    for node in [0, 1] {
        let (cluster, server) = cluster_with_hello_app(&["iad", "lhr"], node).await;
        let (mut sender, _tasks) = connect(cluster.map_shared(0, 80).await).await;
        let mut client_request = request("POST", "/x?y=z", "a body");
        for crumb in ["a=1", "b=2"] {
            client_request.headers_mut().append("cookie", crumb.parse().unwrap());
        }
        // Two concurrent requests on one connection.
        let (first, second) = tokio::join!(
            sender.clone().send_request(client_request),
            sender.send_request(request("GET", "/", ""))
        );
        let first = receive_response(first.unwrap()).await;
        let second = receive_response(second.unwrap()).await;
        assert_eq!((first.status, first.text()), (200, "POST /x?y=z a body"));
        assert_eq!(first.header("via"), Some("2 skein"));
        assert!(!first.headers.contains_key("connection") && first.headers.contains_key("fly-request-id"));
        assert_eq!((second.status, second.text()), (200, "GET / "));
        let received = server.requests().into_iter().find(|received| received.method == "POST").unwrap();
        assert_eq!(received.header("host"), Some("hello.localhost"));
        assert_eq!(received.headers.get_all("cookie").iter().collect::<Vec<_>>(), ["a=1; b=2"]);
        assert_eq!(received.header("via"), Some("2 skein"));
    }
}

#[tokio::test]
async fn proxy_errors_are_the_same_over_http2() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let address = cluster.map_shared(0, 80).await;
    let (mut sender, _tasks) = connect(address).await;
    let mut other_host = request("GET", "/", "");
    *other_host.uri_mut() = "http://other.localhost/".parse().unwrap();
    let response = receive_response(sender.send_request(other_host).await.unwrap()).await;
    assert_eq!((response.status, response.header("skein-error")), (404, Some("unknown-host")));
    let mut with_user_info = request("GET", "/", "");
    *with_user_info.uri_mut() = "http://u:p@hello.localhost/".parse().unwrap();
    let response = receive_response(sender.send_request(with_user_info).await.unwrap()).await;
    assert_eq!((response.status, response.header("skein-error")), (400, Some("bad-host")));
    let mut two_lengths = request("POST", "/", "four");
    for _ in 0..2 {
        two_lengths.headers_mut().append("content-length", "4".parse().unwrap());
    }
    let response = receive_response(sender.send_request(two_lengths).await.unwrap()).await;
    assert_eq!((response.status, response.header("skein-error")), (400, Some("bad-content-length")));
    let mut large = request("GET", "/", "");
    large.headers_mut().insert("x", "x".repeat(100_000).parse().unwrap());
    assert_eq!(receive_response(sender.send_request(large).await.unwrap()).await.status, 431);
    let connect_request = Request::connect("hello.localhost:80").body(full("")).unwrap();
    let response = sender.send_request(connect_request).await.unwrap();
    assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
    assert!(server.requests().is_empty());
    // The connection remains usable after these errors.
    assert_eq!(
        receive_response(sender.send_request(request("GET", "/", "")).await.unwrap()).await.status,
        200
    );
}

#[tokio::test]
async fn http2_request_with_too_many_header_fields_is_refused() {
    let server = Server::with_handler(|_| text(200, "hello")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| config.max_fields = 20);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let (mut sender, _tasks) = connect(cluster.map_shared(0, 80).await).await;
    for (name, count, status, code) in [
        ("x-a", 20, 200, None),
        ("x-a", 21, 431, Some("too-many-fields")),
        // Browsers send each cookie in a field of its own.
        ("cookie", 30, 200, None),
    ] {
        let mut client_request = request("GET", "/", "");
        for _ in 0..count {
            client_request.headers_mut().append(name, "b=c".parse().unwrap());
        }
        let response = receive_response(sender.send_request(client_request).await.unwrap()).await;
        assert_eq!((response.status, response.header("skein-error")), (status, code), "{count} of {name}");
    }
    assert_eq!(server.requests().len(), 2);
}

const PROTOCOL_ERROR: u32 = 1;
const ENHANCE_YOUR_CALM: u32 = 11;

/// Requests that RFC 9113 forbids, among them attempts to smuggle a second request.
#[tokio::test]
async fn malformed_http2_requests_never_reach_the_machine() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let address = cluster.map_shared(0, 80).await;
    let valid = [(":method", "GET"), (":scheme", "http"), (":authority", "hello.localhost"), (":path", "/")];
    let adding = |more: &[(&'static str, &'static str)]| [&valid[..], more].concat();
    let replacing = |name: &str, value: &'static str| {
        valid.map(|(valid, default)| if valid == name { (valid, value) } else { (valid, default) }).to_vec()
    };
    for malformed in [
        adding(&[("connection", "close")]),
        adding(&[("transfer-encoding", "chunked")]),
        adding(&[("upgrade", "websocket")]),
        adding(&[("keep-alive", "timeout=5")]),
        adding(&[("proxy-connection", "keep-alive")]),
        adding(&[("te", "gzip")]),
        adding(&[("x-a", "b\r\nx-c: d")]),
        adding(&[("x-a", "b\nx-c: d")]),
        adding(&[("x-a", "b\0")]),
        adding(&[("x-a\r\nx-c", "d")]),
        adding(&[("x-a: b\r\nx-c", "d")]),
        adding(&[("X-Upper", "d")]),
        adding(&[("content-length", "5")]),
        adding(&[("content-length", "+0")]),
        adding(&[(":path", "/other")]),
        adding(&[(":unknown", "x")]),
        replacing(":path", "/ HTTP/1.1\r\nhost: x\r\n\r\nGET /smuggled"),
        replacing(":path", "/a b"),
        replacing(":path", "no-slash"),
        replacing(":path", ""),
        replacing(":method", "GET / HTTP/1.1\r\nx: y\r\n\r\nGET"),
        replacing(":method", "GE T"),
        replacing(":method", ""),
        replacing(":authority", "hello.localhost\r\nx: y"),
        replacing(":authority", "hello.localhost x"),
        replacing(":authority", "u@hello.localhost"),
        replacing(":scheme", "http://x/?"),
        [&valid[1..], &[("x-a", "b"), (":method", "GET")]].concat(),
        [&valid[..1], &[(":protocol", "websocket")], &valid[1..]].concat(),
        vec![
            (":method", "CONNECT"),
            (":protocol", "websocket"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", "hello.localhost"),
        ],
    ] {
        let mut client = Client::connect(address).await;
        client.send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &header_block(&malformed))).await;
        let end = client.stream_end(1).await;
        let refused_by_the_proxy = malformed.contains(&(":path", "no-slash"))
            || malformed.contains(&(":authority", "u@hello.localhost"));
        let is_refused = match refused_by_the_proxy {
            true => end == StreamEnd::Answered || end == StreamEnd::Reset(PROTOCOL_ERROR),
            false => matches!(end, StreamEnd::Reset(PROTOCOL_ERROR) | StreamEnd::GoAway(PROTOCOL_ERROR)),
        };
        assert!(is_refused, "{malformed:?} ended with {end:?}");
    }
    assert!(server.requests().is_empty(), "{:?}", server.requests());
    // The same request without the malformed parts is answered.
    let mut client = Client::connect(address).await;
    client.send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &header_block(&valid))).await;
    assert_eq!(client.stream_end(1).await, StreamEnd::Answered);
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn http2_body_that_differs_from_its_content_length_resets_the_stream() {
    let (cluster, server) = cluster_with_hello_app(&["iad"], 0).await;
    let address = cluster.map_shared(0, 80).await;
    for (content_length, body) in [("3", "four"), ("5", "four")] {
        let head = header_block(&[
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "hello.localhost"),
            (":path", "/"),
            ("content-length", content_length),
        ]);
        let mut client = Client::connect(address).await;
        client.send(&frame(HEADERS, END_HEADERS, 1, &head)).await;
        client.send(&frame(DATA, END_STREAM, 1, body.as_bytes())).await;
        assert_eq!(
            client.stream_end(1).await,
            StreamEnd::Reset(PROTOCOL_ERROR),
            "{body:?} is not {content_length}"
        );
    }
    // The Machine may receive the request head, but never a complete request.
    assert!(server.requests().iter().all(|received| received.body.is_empty()), "{:?}", server.requests());
    assert_eq!(get(address, "/").await.status, 200);
}

#[tokio::test]
async fn http2_floods_close_only_their_own_connection() {
    let (cluster, _server) = cluster_with_hello_app(&["iad"], 0).await;
    let address = cluster.map_shared(0, 80).await;
    let (mut other, _tasks) = connect(address).await;
    let head = header_block(&[
        (":method", "GET"),
        (":scheme", "http"),
        (":authority", "hello.localhost"),
        (":path", "/"),
    ]);
    // Rapid reset (CVE-2023-44487).
    let mut flood = Vec::new();
    for stream in (1..2000).step_by(2) {
        flood.extend(frame(HEADERS, END_HEADERS | END_STREAM, stream, &head));
        flood.extend(frame(RST_STREAM, 0, stream, &8u32.to_be_bytes()));
    }
    let mut client = Client::connect(address).await;
    client.send(&flood).await;
    assert_eq!(client.stream_end(u32::MAX).await, StreamEnd::GoAway(ENHANCE_YOUR_CALM));
    // A header block that never ends (CONTINUATION flood).
    let mut client = Client::connect(address).await;
    client.send(&frame(HEADERS, END_STREAM, 1, &head)).await;
    for _ in 0..200 {
        client.send(&frame(CONTINUATION, 0, 1, &[0; 1 << 14])).await;
    }
    let end = client.stream_end(1).await;
    assert!(matches!(end, StreamEnd::GoAway(_) | StreamEnd::Closed), "{end:?}");
    // The 101st concurrent stream exceeds the limit and is reset with REFUSED_STREAM (7).
    let slow = header_block(&[
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "hello.localhost"),
        (":path", "/"),
    ]);
    let mut client = Client::connect(address).await;
    for stream in (1..=201).step_by(2) {
        client.send(&frame(HEADERS, END_HEADERS, stream, &slow)).await;
    }
    assert_eq!(client.stream_end(201).await, StreamEnd::Reset(7), "the 101st");
    assert_eq!(
        receive_response(other.send_request(request("GET", "/", "")).await.unwrap()).await.status,
        200
    );
    let metrics = cluster.nodes[0].edge.metrics().text();
    let counted = metrics.lines().find(|line| line.starts_with("skein_edge_malformed_count")).unwrap();
    assert!(!counted.ends_with(" 0"), "{counted}");
}

#[tokio::test]
async fn idle_or_incomplete_connections_time_out_but_pending_requests_do_not() {
    let gate = Arc::new(Semaphore::new(0));
    let server_gate = Arc::clone(&gate);
    let server = Server::with_service(move |_| {
        let gate = Arc::clone(&server_gate);
        Box::pin(async move {
            gate.acquire().await.unwrap().forget();
            text(200, "late")
        })
    })
    .await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.keep_alive = Duration::from_millis(300);
        config.head_timeout = Duration::from_millis(200);
    });
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let address = cluster.map_shared(0, 80).await;
    let (mut sender, _tasks) = connect(address).await;
    let mut http2_response = pin!(sender.send_request(request("GET", "/", "")));
    let mut http1_response = JoinSet::new();
    http1_response.spawn(async move { get(address, "/").await });
    tokio::select! {
        biased;
        response = &mut http2_response => panic!("answered too early: {response:?}"),
        () = eventually("both requests are at the Machine", || cluster.in_flight(machine) == 2) => {}
    }
    let head = b"GET / HTTP/1.1\r\nhost: hello.localhost\r\nx-a:";
    let settings = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for partial in [&b""[..], b"P", &PREFACE[..20], PREFACE, &settings, head] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(partial).await.unwrap();
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "{partial:?}: the connection stays open");
    }
    gate.add_permits(2);
    assert_eq!(receive_response(http2_response.await.unwrap()).await.text(), "late");
    assert_eq!(http1_response.join_next().await.unwrap().unwrap().text(), "late");
}

#[tokio::test]
async fn drain_sends_goaway_and_finishes_requests_in_flight() {
    let gate = Arc::new(Semaphore::new(0));
    let server_gate = Arc::clone(&gate);
    let server = Server::with_service(move |_| {
        let gate = Arc::clone(&server_gate);
        Box::pin(async move {
            gate.acquire().await.unwrap().forget();
            text(200, "late")
        })
    })
    .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let address = cluster.map_shared(0, 80).await;
    let (mut sender, mut tasks) = connect(address).await;
    let mut waiting = JoinSet::new();
    let mut first = sender.clone();
    waiting.spawn(async move {
        receive_response(first.send_request(request("GET", "/", "")).await.unwrap()).await
    });
    eventually("the request is at the Machine", || cluster.in_flight(machine) == 1).await;
    let edge = cluster.nodes[0].edge.clone();
    let mut draining = JoinSet::new();
    draining.spawn(async move { edge.drain(Duration::from_secs(30)).await });
    // A client sends no new request on a connection after it has received GOAWAY.
    let refused = async { while sender.send_request(request("GET", "/", "")).await.is_ok() {} };
    gate.add_permits(1);
    assert_eq!(waiting.join_next().await.unwrap().unwrap().text(), "late");
    refused.await;
    assert_eq!(draining.join_next().await.unwrap().unwrap(), 0);
    tasks.join_next().await.unwrap().unwrap().unwrap();

    // A connection that is opened during the drain gets one response, then GOAWAY.
    let (mut sender, mut tasks) = connect(address).await;
    let response = receive_response(sender.send_request(request("GET", "/", "")).await.unwrap()).await;
    assert_eq!((response.status, response.header("skein-error")), (503, Some("PR01")));
    assert!(!response.headers.contains_key("connection"));
    let ended = tokio::time::timeout(Duration::from_secs(20), tasks.join_next()).await;
    ended.expect("the edge did not close the connection").unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn unused_connection_opened_during_a_drain_ends_with_the_next_drain() {
    let server = Server::with_service(|_| Box::pin(async { text(200, "") })).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let address = cluster.map_shared(0, 80).await;
    let edge = &cluster.nodes[0].edge;
    assert_eq!(edge.drain(Duration::from_secs(30)).await, 0);
    let mut client = Client::connect(address).await;
    let (kind, ..) = client.next().await.unwrap();
    assert_eq!(kind, SETTINGS, "the edge serves the connection");
    edge.undrain();
    assert_eq!(edge.drain(Duration::from_secs(30)).await, 0, "the drain aborted no connection");
}

#[tokio::test]
async fn request_reset_by_its_client_never_looks_complete_to_the_machine() {
    const NO_ERROR: u32 = 0;
    const CANCEL: u32 = 8;
    for (node, reason) in [(0, NO_ERROR), (1, NO_ERROR), (0, CANCEL), (1, CANCEL)] {
        let (body_result, mut body_results) = tokio::sync::mpsc::channel(1);
        let body_began = Arc::new(Semaphore::new(0));
        let began = Arc::clone(&body_began);
        let server = Server::with_service(move |request| {
            let body_result = body_result.clone();
            let body_began = Arc::clone(&began);
            Box::pin(async move {
                let mut body = request.into_body();
                body.frame().await.unwrap().unwrap();
                body_began.add_permits(1);
                body_result.send(body.collect().await.is_ok()).await.unwrap();
                text(200, "")
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let mut client = Client::connect(cluster.map_shared(0, 80).await).await;
        let head = header_block(&[
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "hello.localhost"),
            (":path", "/"),
        ]);
        client.send(&frame(HEADERS, END_HEADERS, 1, &head)).await;
        client.send(&frame(DATA, 0, 1, b"half")).await;
        body_began.acquire().await.unwrap().forget();
        client.send(&frame(RST_STREAM, 0, 1, &reason.to_be_bytes())).await;
        // The channel closes without a message if the server's task is dropped together with its
        // connection. Otherwise the message says whether the body ended normally.
        let complete = tokio::time::timeout(Duration::from_secs(20), body_results.recv())
            .await
            .expect("the request body neither ends nor fails");
        assert_ne!(complete, Some(true), "reason {reason} on node {node}");
    }
}
