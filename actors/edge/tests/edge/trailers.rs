//! Trailers in both directions, over HTTP/1.1 and HTTP/2, to Machines on the same and on another
//! node.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::{Body, Server, read_head, send_raw, text};
use crate::cluster::{HTTP, TestCluster};
use crate::http2::{connect, receive_response, request};

pub fn trailers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

/// A body of unknown length that ends with trailers.
pub fn with_trailers(text: &'static str, trailers: HeaderMap) -> Body {
    FrameBody(vec![Frame::trailers(trailers), Frame::data(Bytes::from_static(text.as_bytes()))]).boxed()
}

/// A body that consists of these frames, in reverse order.
struct FrameBody(Vec<Frame<Bytes>>);

impl http_body::Body for FrameBody {
    type Data = Bytes;
    type Error = std::io::Error;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        Poll::Ready(self.0.pop().map(Ok))
    }
}

/// A server that responds with trailers, and records the headers and trailers of each request.
async fn server() -> (Server, Arc<Mutex<Vec<(HeaderMap, Option<HeaderMap>)>>>) {
    let received: Arc<Mutex<Vec<_>>> = Arc::default();
    let log = Arc::clone(&received);
    let server = Server::with_service(move |request| {
        let log = Arc::clone(&log);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let collected = body.collect().await.unwrap();
            log.lock().unwrap().push((head.headers, collected.trailers().cloned()));
            let late = trailers(&[("x-answer", "42"), ("x-other", "7"), ("fly-replay", "region=lhr")]);
            let mut response = Response::new(with_trailers("body", late));
            response.headers_mut().insert("trailer", "x-answer, x-other, fly-replay".parse().unwrap());
            response
        })
    })
    .await;
    (server, received)
}

async fn cluster(node: usize) -> (TestCluster, Server, Arc<Mutex<Vec<(HeaderMap, Option<HeaderMap>)>>>) {
    let (server, received) = server().await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(node, app, server.address, HTTP);
    cluster.publish();
    (cluster, server, received)
}

const POST: &str = "POST / HTTP/1.1\r\nhost: hello.localhost\r\n";
const CHUNKED: &str = "trailer: x-sum\r\ntransfer-encoding: chunked\r\n\r\n4\r\nwiki\r\n0\r\nx-sum: 9\r\nfly-client-ip: 6.6.6.6\r\n\r\n";

#[tokio::test]
async fn trailers_are_forwarded_in_both_directions_over_http1() {
    for node in [0, 1] {
        let (cluster, server, received) = cluster(node).await;
        let edge = cluster.map_shared(0, 80).await;
        let client_request = format!("{POST}te: trailers\r\nconnection: te, close\r\n{CHUNKED}");
        let answer = send_raw(edge, client_request.as_bytes()).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("trailer: x-answer, x-other, fly-replay"), "{head}");
        assert_eq!(body, "4\r\nbody\r\n0\r\nx-answer: 42\r\nx-other: 7\r\n\r\n");
        // A client without `TE: trailers` gets none.
        let client_request = format!("{POST}connection: close\r\n{CHUNKED}");
        let answer = send_raw(edge, client_request.as_bytes()).await;
        assert!(answer.ends_with("4\r\nbody\r\n0\r\n\r\n"), "{answer}");
        for (headers, late) in received.lock().unwrap().iter() {
            assert_eq!(headers["trailer"], "x-sum");
            assert_eq!(late, &Some(trailers(&[("x-sum", "9")])));
        }
        // The connection to the Machine is reused after trailers.
        assert_eq!(server.connections(), 1, "node {node}");
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_cut_off_count{region=\"iad\",host=\"iad-1\"} 0"), "{metrics}");
    }
}

#[tokio::test]
async fn trailers_are_forwarded_between_an_http2_client_and_an_http1_machine() {
    for node in [0, 1] {
        let (cluster, _server, received) = cluster(node).await;
        let (mut sender, _tasks) = connect(cluster.map_shared(0, 80).await).await;
        let late = trailers(&[("x-sum", "9"), ("host", "other.localhost")]);
        let mut request = request("POST", "/", "").map(|_| with_trailers("wiki", late));
        request.headers_mut().insert("te", "trailers".parse().unwrap());
        request.headers_mut().insert("trailer", "x-sum".parse().unwrap());
        let response = sender.send_request(request).await.unwrap();
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers(), Some(&trailers(&[("x-answer", "42"), ("x-other", "7")])));
        assert_eq!(collected.to_bytes(), "body");
        let received = received.lock().unwrap().clone();
        assert_eq!(received[0].0["te"], "trailers");
        assert_eq!(received[0].1, Some(trailers(&[("x-sum", "9")])));
    }
}

#[tokio::test]
async fn http2_request_with_too_many_trailers_is_refused() {
    for node in [0, 1] {
        let server = Server::with_handler(|_| text(200, "hello")).await;
        let mut cluster = TestCluster::with(&["iad", "lhr"], |config| config.max_fields = 20);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let (mut sender, _tasks) = connect(cluster.map_shared(0, 80).await).await;
        for (count, status) in [(20, 200), (21, 400)] {
            let mut late = HeaderMap::new();
            for _ in 0..count {
                late.append("x-sum", "9".parse().unwrap());
            }
            let request = request("POST", "/", "").map(|_| with_trailers("wiki", late));
            let response = receive_response(sender.send_request(request).await.unwrap()).await;
            assert_eq!(response.status, status, "{count} trailers, node {node}");
        }
    }
}

#[tokio::test]
async fn response_truncated_within_its_trailers_is_not_complete_for_the_client() {
    for node in [0, 1] {
        let server = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                read_head(&mut stream).await;
                let partial_response = b"HTTP/1.1 200 OK\r\ntrailer: x-answer\r\ntransfer-encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\nx-ans";
                stream.write_all(partial_response).await.unwrap();
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let (mut sender, _tasks) = connect(edge).await;
        // If the stream is reset immediately, the client library does not return the response head.
        if let Ok(response) = sender.send_request(request("GET", "/", "")).await {
            assert!(response.into_body().collect().await.is_err(), "over HTTP/2");
        }
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\nte: trailers\r\n\r\n").await.unwrap();
        let mut answer = Vec::new();
        // The connection may end with a reset.
        let _reset = stream.read_to_end(&mut answer).await;
        let answer = String::from_utf8(answer).unwrap();
        assert!(!answer.ends_with("0\r\n\r\n"), "{answer}");
    }
}
