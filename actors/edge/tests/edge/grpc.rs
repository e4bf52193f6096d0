//! Machines that use HTTP/2 without TLS (`h2_backend`), including gRPC servers.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::backend::{Body, Server, Service, full, read_head, send_raw, text};
use crate::cluster::{TestCluster, eventually};
use crate::http2::{connect, request};
use crate::streaming::channel_body;
use crate::trailers::{trailers, with_trailers};

pub const H2C: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},
    "ports":[{"port":80,"handlers":["http"],"http_options":{"h2_backend":true}}]}"#;

type BoxFuture<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

/// Servers that speak HTTP/2.
impl Server {
    pub async fn with_h2_service(
        answer: impl Fn(Request<Incoming>) -> BoxFuture<Response<Body>> + Send + Sync + 'static,
    ) -> Self {
        Self::serving_h2(Arc::new(answer)).await
    }

    async fn serving_h2(answer: Service) -> Self {
        Self::with_connections(move |stream, _| {
            let answer = Arc::clone(&answer);
            Box::pin(async move {
                let service = service_fn(move |request| {
                    let answered = answer(request);
                    async move { Ok::<_, Infallible>(answered.await) }
                });
                let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service);
                // The proxy may close the connection at any time.
                let _closed = served.await;
            })
        })
        .await
    }

    /// A server built on the `h2` crate directly. `serve` receives the number of the connection,
    /// the number of the request, and the response handle; it returns whether to send GOAWAY.
    pub async fn with_h2_responses(
        serve: impl Fn(usize, usize, h2::server::SendResponse<Bytes>) -> bool + Send + Sync + 'static,
    ) -> Self {
        let serve = Arc::new(serve);
        Self::with_connections(move |stream, connection| {
            let serve = Arc::clone(&serve);
            Box::pin(async move {
                let Ok(mut requests) = h2::server::handshake(stream).await else { return };
                let mut count = 0;
                while let Some(Ok((_, respond))) = requests.accept().await {
                    if serve(connection, count, respond) {
                        requests.graceful_shutdown();
                    }
                    count += 1;
                }
            })
        })
        .await
    }
}

/// Two nodes, with the Machine on the node with this index. The client connects to the first node.
async fn cluster(node: usize, address: SocketAddr) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(node, app, address, H2C);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

pub fn grpc(body: Body) -> Request<Body> {
    let mut request = request("POST", "/hello.Hello/Say", "").map(|_| body);
    request.headers_mut().insert("content-type", "application/grpc+proto".parse().unwrap());
    request.headers_mut().insert("te", "trailers".parse().unwrap());
    request
}

#[tokio::test]
async fn unary_grpc_call_reaches_the_machine() {
    for node in [0, 1] {
        let received: Arc<Mutex<Vec<(Version, String, HeaderMap)>>> = Arc::default();
        let log = Arc::clone(&received);
        let machine = Server::with_h2_service(move |request| {
            let log = Arc::clone(&log);
            Box::pin(async move {
                let (head, body) = request.into_parts();
                log.lock().unwrap().push((head.version, head.uri.to_string(), head.headers));
                let body = body.collect().await.unwrap().to_bytes();
                assert_eq!(body, "question");
                let status = trailers(&[("grpc-status", "0"), ("grpc-message", "fine")]);
                let mut response = Response::new(with_trailers("answer", status));
                response.headers_mut().insert("content-type", "application/grpc+proto".parse().unwrap());
                response
            })
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (mut sender, _tasks) = connect(edge).await;
        let response = sender.send_request(grpc(full("question"))).await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/grpc+proto");
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers(), Some(&trailers(&[("grpc-status", "0"), ("grpc-message", "fine")])));
        assert_eq!(body.to_bytes(), "answer");
        let (version, uri, headers) = received.lock().unwrap()[0].clone();
        assert_eq!((version, &*uri), (Version::HTTP_2, "http://hello.localhost/hello.Hello/Say"));
        assert_eq!(headers["te"], "trailers");
        assert!(!headers.contains_key("connection") && !headers.contains_key("host"), "{headers:?}");
        // An HTTP/1.1 client that accepts trailers gets them too.
        let client_request = "POST / HTTP/1.1\r\nhost: hello.localhost\r\nte: trailers\r\nconnection: te, close\r\ncontent-length: 8\r\n\r\nquestion";
        let answer = send_raw(edge, client_request.as_bytes()).await;
        let status = "6\r\nanswer\r\n0\r\ngrpc-status: 0\r\ngrpc-message: fine\r\n\r\n";
        assert!(answer.ends_with(status), "{answer}");
        assert_eq!(machine.connections(), 1);
    }
}

#[tokio::test]
async fn grpc_streams_in_both_directions_at_once() {
    for node in [0, 1] {
        let machine = Server::with_h2_service(|request| {
            Box::pin(async move {
                // The server echoes the body, so each message returns before the client sends the
                // next one.
                Response::new(request.into_body().map_err(std::io::Error::other).boxed())
            })
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (mut sender, _tasks) = connect(edge).await;
        let (feed, body) = channel_body();
        let response = sender.send_request(grpc(body)).await.unwrap();
        let mut body = response.into_body();
        for word in ["one", "two", "three"] {
            feed.send(Bytes::from_static(word.as_bytes())).await.unwrap();
            let frame = body.frame().await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap(), word, "node {node}");
        }
        drop(feed);
        assert_eq!(body.collect().await.unwrap().to_bytes(), "");
    }
}

fn upload_expecting_continue(more_fields: &str) -> Vec<u8> {
    let head = "POST / HTTP/1.1\r\nhost: hello.localhost\r\nexpect: 100-continue\r\ncontent-length: 5\r\n";
    format!("{head}{more_fields}\r\n").into_bytes()
}

#[tokio::test]
async fn http2_machine_can_refuse_an_upload_before_the_client_sends_it() {
    for node in [0, 1] {
        let machine = Server::with_h2_service(|request| {
            Box::pin(async move {
                assert_eq!(request.headers()["expect"], "100-continue");
                if !request.headers().contains_key("authorization") {
                    return text(401, "no");
                }
                text(200, request.into_body().collect().await.unwrap().to_bytes())
            })
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let answer = send_raw(edge, &upload_expecting_continue("")).await;
        assert!(answer.starts_with("HTTP/1.1 401"), "node {node}: {answer}");

        // The server sends no `100 Continue`, so the proxy sends it after a second.
        let client_request = upload_expecting_continue("authorization: yes\r\nconnection: close\r\n");
        let mut client = TcpStream::connect(edge).await.unwrap();
        client.write_all(&client_request).await.unwrap();
        assert_eq!(read_head(&mut client).await.unwrap(), "HTTP/1.1 100 Continue\r\n\r\n", "node {node}");
        client.write_all(b"later").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("later"), "node {node}: {answer}");
    }
}

/// The Machine neither reads the body nor resets the stream, so only the proxy can end the upload.
#[tokio::test]
async fn client_connection_closes_after_an_upload_that_was_refused_and_never_sent() {
    for node in [0, 1] {
        let machine = Server::with_connections(|stream, _| {
            Box::pin(async move {
                let Ok(mut requests) = h2::server::handshake(stream).await else { return };
                // The `h2` crate resets the stream of a request that is dropped.
                let mut unread = Vec::new();
                while let Some(Ok((request, mut respond))) = requests.accept().await {
                    unread.push(request);
                    let refusal = Response::builder().status(401).body(()).unwrap();
                    let mut sending = respond.send_response(refusal, false).unwrap();
                    sending.send_data(Bytes::from_static(b"no"), true).unwrap();
                }
            })
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let answer = send_raw(edge, &upload_expecting_continue("")).await;
        assert!(answer.starts_with("HTTP/1.1 401"), "node {node}: {answer}");
    }
}

#[tokio::test]
async fn http2_requests_share_connections_of_100_streams() {
    let gate = Arc::new(Semaphore::new(0));
    let server_gate = Arc::clone(&gate);
    let in_flight: Arc<AtomicUsize> = Arc::default();
    let count = Arc::clone(&in_flight);
    let machine = Server::with_h2_service(move |_| {
        let gate = Arc::clone(&server_gate);
        let count = Arc::clone(&count);
        Box::pin(async move {
            count.fetch_add(1, Ordering::SeqCst);
            gate.acquire().await.unwrap().forget();
            Response::new(full("late"))
        })
    })
    .await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.upstream_idle = std::time::Duration::from_millis(100);
        config.http2.streams = 200;
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, machine.address, H2C);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let (sender, _tasks) = connect(edge).await;
    let mut calls = JoinSet::new();
    for _ in 0..90 {
        let mut sender = sender.clone();
        calls.spawn(async move { sender.send_request(request("GET", "/", "")).await.unwrap().status() });
    }
    eventually("all requests are at the Machine at once", || in_flight.load(Ordering::SeqCst) == 90).await;
    assert_eq!(machine.connections(), 1);
    for _ in 0..60 {
        let mut sender = sender.clone();
        calls.spawn(async move { sender.send_request(request("GET", "/", "")).await.unwrap().status() });
    }
    eventually("the other requests are there too", || in_flight.load(Ordering::SeqCst) == 150).await;
    assert_eq!(machine.connections(), 2, "a connection carries 100 streams");
    gate.add_permits(150);
    while let Some(status) = calls.join_next().await {
        assert_eq!(status.unwrap(), 200);
    }
    assert_eq!(cluster.in_flight(skein_model::MachineId::from_bits(1)), 0);
}

#[tokio::test]
async fn requests_continue_on_a_new_connection_after_goaway() {
    for node in [0, 1] {
        // Each connection sends GOAWAY after its third request, which is still answered.
        let machine = Server::with_h2_responses(|_, count, mut respond| {
            let mut sending = respond.send_response(Response::new(()), false).unwrap();
            sending.send_data(Bytes::from_static(b"hello"), true).unwrap();
            count == 2
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (sender, _tasks) = connect(edge).await;
        for turn in 0..20 {
            let mut calls = JoinSet::new();
            for _ in 0..5 {
                let mut sender = sender.clone();
                calls.spawn(async move {
                    let response = sender.send_request(request("POST", "/", "x")).await.unwrap();
                    (response.status().as_u16(), response.into_body().collect().await.unwrap().to_bytes())
                });
            }
            while let Some(call) = calls.join_next().await {
                assert_eq!(call.unwrap(), (200, Bytes::from_static(b"hello")), "turn {turn}, node {node}");
            }
        }
        assert!(machine.connections() > 10, "{}", machine.connections());
    }
}

#[tokio::test]
async fn refused_stream_is_retried_for_any_method_but_a_reset_stream_is_not() {
    for node in [0, 1] {
        let machine = Server::with_h2_responses(|_, count, mut respond| {
            if count == 0 {
                respond.send_reset(h2::Reason::REFUSED_STREAM);
            } else {
                let mut sending = respond.send_response(Response::new(()), false).unwrap();
                sending.send_data(Bytes::from_static(b"second"), true).unwrap();
            }
            false
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (mut sender, _tasks) = connect(edge).await;
        let response = sender.send_request(request("POST", "/", "once")).await.unwrap();
        assert_eq!(response.status(), 200, "node {node}");
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "second");

        let received: Arc<AtomicUsize> = Arc::default();
        let count = Arc::clone(&received);
        let machine = Server::with_h2_responses(move |_, _, mut respond| {
            count.fetch_add(1, Ordering::SeqCst);
            respond.send_reset(h2::Reason::INTERNAL_ERROR);
            false
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (mut sender, _tasks) = connect(edge).await;
        let response = sender.send_request(request("POST", "/", "once")).await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.headers()["skein-error"].to_str().unwrap()),
            (502, "PU02")
        );
        assert_eq!(received.load(Ordering::SeqCst), 1, "the request may have been processed");
    }
}

/// A reset with the code NO_ERROR truncates the response, too.
#[tokio::test]
async fn response_truncated_by_a_reset_is_not_complete_for_the_client() {
    for (node, reason) in [(0, h2::Reason::CANCEL), (0, h2::Reason::NO_ERROR), (1, h2::Reason::NO_ERROR)] {
        let machine = Server::with_h2_responses(move |_, _, mut respond| {
            let mut sending = respond.send_response(Response::new(()), false).unwrap();
            sending.send_data(Bytes::from_static(b"half"), false).unwrap();
            sending.send_reset(reason);
            false
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address).await;
        let (mut sender, _tasks) = connect(edge).await;
        if let Ok(response) = sender.send_request(request("POST", "/", "")).await {
            assert_eq!(
                response.status(),
                if response.headers().contains_key("skein-error") { 502 } else { 200 }
            );
            let complete = response.status() == 200 && response.into_body().collect().await.is_ok();
            assert!(!complete, "{reason:?} on node {node}");
        }
    }
}

#[tokio::test]
async fn http2_to_a_machine_that_speaks_http1_is_502() {
    let server = Server::with_handler(|_| text(200, "HTTP/1")).await;
    let (_cluster, edge) = cluster(0, server.address).await;
    let (mut sender, _tasks) = connect(edge).await;
    let response = sender.send_request(request("GET", "/", "")).await.unwrap();
    assert_eq!(response.status(), 502);
    assert!(response.headers().contains_key("skein-error"));
}
