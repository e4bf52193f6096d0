//! The time limits of gRPC calls, and the status with which the proxy ends them.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio::time::Instant;

use crate::backend::{Body, Server, full, replay};
use crate::cluster::{TestCluster, eventually};
use crate::grpc::{H2C, grpc};
use crate::http2::connect;
use crate::streaming::channel_body;

const BODY_TIMEOUT: Duration = Duration::from_millis(100);

fn with_idle_timeout() -> String {
    H2C.replace(r#""h2_backend":true"#, r#""h2_backend":true,"idle_timeout":1"#)
}

async fn cluster(node: usize, machine: SocketAddr, services: &str) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::with(&["iad", "lhr"], |config| config.body_timeout = BODY_TIMEOUT);
    let app = cluster.app("hello");
    cluster.machine(node, app, machine, services);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

fn grpc_response(body: Body) -> Response<Body> {
    Response::builder().header("content-type", "application/grpc").body(body).unwrap()
}

/// A server that answers with the whole request when it has ended.
async fn collecting_server() -> Server {
    Server::with_h2_service(|request| {
        Box::pin(async move {
            grpc_response(full(
                request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default(),
            ))
        })
    })
    .await
}

async fn let_pass(time: Duration) {
    let since = Instant::now();
    eventually("the time has passed", || since.elapsed() > time).await;
}

fn status(fields: &HeaderMap) -> &str {
    fields["grpc-status"].to_str().unwrap()
}

#[tokio::test]
async fn error_before_the_response_is_only_a_status() {
    let refusing = skein_testing::unused_address();
    let redirecting = H2C.replace(r#""port":80"#, r#""port":80,"force_https":true"#);
    for (services, host, expected, text) in [
        (H2C, "hello", "14", "PC01: "),
        (H2C, "other", "12", "unknown-host: "),
        (&redirecting, "hello", "7", "moved to https://hello.localhost/"),
    ] {
        let (_cluster, edge) = cluster(0, refusing, services).await;
        let (mut sender, _tasks) = connect(edge).await;
        let mut call = grpc(full("question"));
        *call.uri_mut() = format!("http://{host}.localhost/hello.Hello/Say").parse().unwrap();
        let (head, body) = sender.send_request(call).await.unwrap().into_parts();
        assert_eq!(
            (head.status.as_u16(), status(&head.headers), body.is_end_stream()),
            (200, expected, true)
        );
        assert_eq!(head.headers["content-type"], "application/grpc");
        assert!(head.headers["grpc-message"].to_str().unwrap().starts_with(text), "{:?}", head.headers);
    }
}

#[tokio::test]
async fn client_stream_may_pause_for_longer_than_the_body_timeout() {
    let machine = collecting_server().await;
    let (_cluster, edge) = cluster(1, machine.address, H2C).await;
    let (mut sender, _tasks) = connect(edge).await;
    let (feed, body) = channel_body();
    let feeding = async move {
        feed.send("one".into()).await.unwrap();
        let_pass(BODY_TIMEOUT * 5).await;
        feed.send("two".into()).await.unwrap();
    };
    let (response, ()) = tokio::join!(sender.send_request(grpc(body)), feeding);
    assert_eq!(response.unwrap().into_body().collect().await.unwrap().to_bytes(), "onetwo");
}

#[tokio::test]
async fn client_stream_that_pauses_for_the_idle_timeout_is_unavailable() {
    let machine = collecting_server().await;
    let (_cluster, edge) = cluster(0, machine.address, &with_idle_timeout()).await;
    let (mut sender, _tasks) = connect(edge).await;
    let (_feed, body) = channel_body();
    let began = Instant::now();
    let response = sender.send_request(grpc(body)).await.unwrap();
    assert_eq!((status(response.headers()), began.elapsed() >= Duration::from_secs(1)), ("14", true));
}

#[tokio::test]
async fn call_is_idle_only_when_both_directions_are() {
    // The Machine sends its head at once, and nothing more. The flow control of HTTP/2 lets the client send on.
    let open = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let machine = Server::with_h2_service(move |request| {
        let (feed, body) = channel_body();
        open.lock().unwrap().push((request, feed));
        Box::pin(async { grpc_response(body) })
    })
    .await;
    let (_cluster, edge) = cluster(0, machine.address, &with_idle_timeout()).await;
    let (mut sender, _tasks) = connect(edge).await;
    let (feed, body) = channel_body();
    let response = sender.send_request(grpc(body)).await.unwrap().into_body();
    let feeding = async {
        for _ in 0..15 {
            let_pass(BODY_TIMEOUT).await;
            feed.send("message".into()).await.unwrap();
        }
        Instant::now()
    };
    let ending = async { (response.collect().await.unwrap(), Instant::now()) };
    let (fed_until, (body, ended)) = tokio::join!(feeding, ending);
    assert!(ended > fed_until, "the call ended while the client was sending");
    let trailers = body.trailers().unwrap();
    assert_eq!(status(trailers), "14");
    assert!(trailers["grpc-message"].to_str().unwrap().contains("idle_timeout"), "{trailers:?}");
}

#[tokio::test]
async fn response_that_breaks_off_ends_with_unavailable() {
    for node in [0, 1] {
        let streams = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let open = std::sync::Arc::clone(&streams);
        let machine = Server::with_h2_responses(move |_, _, mut respond| {
            let head =
                Response::builder().header("content-type", "application/grpc").header("content-length", "99");
            let mut sending = respond.send_response(head.body(()).unwrap(), false).unwrap();
            sending.send_data(Bytes::from_static(b"first"), false).unwrap();
            open.lock().unwrap().push(sending);
            false
        })
        .await;
        let (_cluster, edge) = cluster(node, machine.address, H2C).await;
        let (mut sender, _tasks) = connect(edge).await;
        let mut body = sender.send_request(grpc(full(""))).await.unwrap().into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "first");
        drop(machine);
        assert_eq!(status(body.collect().await.unwrap().trailers().unwrap()), "14", "node {node}");
    }
}

#[tokio::test]
async fn stream_that_waits_for_a_response_is_replayed() {
    let near = Server::with_h2_service(|_| Box::pin(async { replay("region=lhr") })).await;
    let far = Server::with_h2_service(|request| {
        Box::pin(async move { grpc_response(request.into_body().map_err(std::io::Error::other).boxed()) })
    })
    .await;
    let (mut cluster, edge) = cluster(0, near.address, H2C).await;
    let app = *cluster.cluster_view(0).apps.keys().next().unwrap();
    cluster.machine(1, app, far.address, H2C);
    cluster.publish();
    let (mut sender, _tasks) = connect(edge).await;
    let (feed, body) = channel_body();
    feed.send("before".into()).await.unwrap();
    let mut echoed = sender.send_request(grpc(body)).await.unwrap().into_body();
    feed.send(" and after".into()).await.unwrap();
    drop(feed);
    assert_eq!((&mut echoed).collect().await.unwrap().to_bytes(), "before and after");
}
