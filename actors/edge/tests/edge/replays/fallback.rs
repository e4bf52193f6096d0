//! Replays that fail or time out, and the fallback to the app that requested them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use skein_cluster::BoxFuture;
use skein_edge::{EdgeConfig, MachineStarter};
use skein_model::code::ErrorCode;
use skein_model::fault::LinkRule;
use skein_model::machine::MachineState;
use skein_model::{MachineId, NodeNumber};
use skein_routing::autostop::start::{Demand, RegionalPort};
use skein_routing::explain::RecordedStep;
use skein_routing::replay::fallback::Reason;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

use super::json::json;
use super::{Body, ONE_REQUEST_LIMIT};
use crate::backend::{ReceivedRequest, Server, get, read_head, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::errors::full_backlog;
use crate::explain::explanation_of;

const FAILED_HEADER: &str = "fly-replay-failed";

/// A server that answers with `instruction`, and with status 418 when the request returns because
/// the replay failed.
async fn source_answering(instruction: impl Fn() -> Response<Body> + Send + Sync + 'static) -> Server {
    Server::with_handler(move |received: &ReceivedRequest| match received.header(FAILED_HEADER) {
        None => instruction(),
        Some(_) => text(418, "sorry, from the app itself"),
    })
    .await
}

async fn replaying_source(instruction: &'static str) -> Server {
    source_answering(move || replay(instruction)).await
}

/// Two apps: `hello` has Machine 1 on the first node, which requests the replay. `worker` has one
/// Machine per address on the second node.
async fn source_and_workers(
    source: &Server,
    targets: &[SocketAddr],
    services: &str,
    configure: impl Fn(&mut EdgeConfig),
) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::with(&["iad", "lhr"], configure);
    let hello = cluster.app("hello");
    let worker = cluster.app("worker");
    cluster.machine(0, hello, source.address, HTTP);
    for target in targets {
        cluster.machine(1, worker, *target, services);
    }
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

/// The fields of the header `fly-replay-failed`.
fn failure_fields(received: &ReceivedRequest) -> Vec<(String, String)> {
    let header = received.header(FAILED_HEADER).unwrap();
    let fields = header.split(';').map(|field| field.split_once('=').unwrap());
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn failure_field(received: &ReceivedRequest, name: &str) -> String {
    failure_fields(received).into_iter().find(|(other, _)| other == name).unwrap().1
}

fn order_request() -> Request<Body> {
    let mut request = request("POST", "/orders?id=7", "the order");
    request.headers_mut().insert("x-mine", "kept".parse().unwrap());
    request
}

/// The source receives the original request with all six fields of `fly-replay-failed`, and the
/// client receives the source's response.
#[tokio::test]
async fn failed_replay_returns_the_original_request_to_the_source() {
    let source = source_answering(|| {
        json(
            r#"{"app": "worker", "timeout": "10s", "fallback": "force_self", "state": "s",
                "transform": {"path": "/changed", "delete_headers": ["x-mine"]}}"#,
        )
    })
    .await;
    let (cluster, edge) = source_and_workers(&source, &[], HTTP, |_| {}).await;
    let response = send(edge, order_request()).await;
    assert_eq!((response.status, response.text()), (418, "sorry, from the app itself"));
    assert_eq!(response.header("skein-error"), None);
    let received = source.requests();
    assert_eq!(received.len(), 2);
    for received in &received {
        assert_eq!((received.method.as_str(), received.target.as_str()), ("POST", "/orders?id=7"));
        assert_eq!((&*received.body, received.header("x-mine")), (&b"the order"[..], Some("kept")));
        assert_eq!(received.header("fly-replay-src"), None, "the source gets the original request");
    }
    let names: Vec<String> = failure_fields(&received[1]).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["instance", "app", "region", "replay_source", "reason", "elapsed_ms"]);
    let field = |name| failure_field(&received[1], name);
    assert_eq!((&*field("app"), &*field("replay_source")), ("worker", "00000000000001"));
    assert_eq!((&*field("reason"), &*field("instance")), ("no_candidate", ""));
    assert!(field("elapsed_ms").parse::<u64>().is_ok());
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let fallback = explanation.steps.iter().find_map(|step| {
        if let RecordedStep::FellBack(fallback) = step {
            Some((fallback.machine, fallback.reason, fallback.code))
        } else {
            None
        }
    });
    assert_eq!(
        fallback,
        Some((MachineId::from_bits(1), Reason::NoCandidate, ErrorCode::PR01)),
        "{explanation:#?}"
    );
    assert_eq!((explanation.ended.status, explanation.ended.code), (Some(418), None));
    let metrics = cluster.nodes[0].edge.metrics().text();
    assert!(metrics.contains("skein_edge_replay_fallbacks_count{region=\"iad\",host=\"iad-1\"} 1"));
}

#[tokio::test]
async fn fallback_reason_is_retries_exhausted_when_connections_are_refused() {
    let source = replaying_source("app=worker;region=lhr;fallback=force_self").await;
    let (_cluster, edge) = source_and_workers(
        &source,
        &[skein_testing::unused_address(), skein_testing::unused_address()],
        HTTP,
        |_| {},
    )
    .await;
    assert_eq!(send(edge, order_request()).await.status, 418);
    let received = &source.requests()[1];
    assert_eq!(
        (&*failure_field(received, "reason"), &*failure_field(received, "region")),
        ("retries_exhausted", "lhr")
    );
    assert!(["00000000000002", "00000000000003"].contains(&&*failure_field(received, "instance")));
}

/// Fly.io's documentation says: "Without `fallback`, a timeout makes the replay error faster
/// instead of waiting for the default error timeout".
#[tokio::test]
async fn replay_timeout_limits_the_connection_attempts_to_the_target() {
    for node in [0, 1] {
        let (silent, _held, _socket) = full_backlog().await;
        let mut durations_us = Vec::new();
        for instruction in
            ["app=worker;timeout=300ms;fallback=force_self", "app=worker;timeout=300ms", "app=worker"]
        {
            let source = replaying_source(instruction).await;
            let mut cluster = TestCluster::with(&["iad", "lhr"], |config| {
                config.connect_timeout = Duration::from_millis(1_500);
            });
            let hello = cluster.app("hello");
            let worker = cluster.app("worker");
            cluster.machine(0, hello, source.address, HTTP);
            cluster.machine(node, worker, silent, HTTP);
            cluster.publish();
            let response = get(cluster.map_shared(0, 80).await, "/").await;
            let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
            durations_us.push(explanation.ended.took_us);
            if instruction.ends_with("force_self") {
                assert_eq!(response.status, 418, "{}", response.text());
                let received = &source.requests()[1];
                assert_eq!(
                    (&*failure_field(received, "reason"), &*failure_field(received, "instance")),
                    ("timeout", "00000000000002")
                );
                let elapsed: u64 = failure_field(received, "elapsed_ms").parse().unwrap();
                assert!((300..1_500).contains(&elapsed), "{elapsed} ms");
            } else {
                let code = if node == 1 && instruction.contains("timeout") { "PU03" } else { "PC05" };
                assert_eq!(response.header("skein-error"), Some(code), "{instruction} on node {node}");
            }
        }
        assert!(durations_us[1] < durations_us[2], "the replay timeout shortens the wait: {durations_us:?}");
    }
}

/// An app can choose a timeout that is too short for a healthy Machine.
#[tokio::test]
async fn machine_is_not_ejected_after_the_timeout_of_a_replay() {
    let (silent, _held, _socket) = full_backlog().await;
    let source = replaying_source("app=worker;timeout=300ms").await;
    let other = Server::with_handler(|_| text(200, "other")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let hello = cluster.app("hello");
    let worker = cluster.app("worker");
    cluster.machine(0, hello, source.address, HTTP);
    cluster.machine(0, worker, silent, HTTP);
    cluster.machine(1, worker, other.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    for request in ["first", "second"] {
        let response = get(edge, "/").await;
        assert_eq!(
            response.header("skein-error"),
            Some("PC05"),
            "the {request} request goes to the nearest Machine"
        );
    }
}

/// Accepts start requests, but starts no Machine.
#[derive(Debug)]
struct NoStarts;

impl MachineStarter for NoStarts {
    fn demand(&self, _: NodeNumber, _: RegionalPort, _: Demand) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
    fn start(&self, _: NodeNumber, _: MachineId) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// The replay timeout includes the time in the queue and the time that a Machine needs to start.
#[tokio::test]
async fn replay_timeout_includes_waiting_for_capacity_or_a_start() {
    for (instruction, statuses, codes) in [
        ("app=worker;timeout=2s", [503, 504], ["PR04", "PM03"]),
        ("app=worker;timeout=2s;fallback=prefer_self", [418, 418], ["", ""]),
    ] {
        for ((full, status), code) in [true, false].into_iter().zip(statuses).zip(codes) {
            let source = replaying_source(instruction).await;
            let held = Server::with_service(|_| Box::pin(std::future::pending())).await;
            let (mut cluster, edge) =
                source_and_workers(&source, &[held.address], ONE_REQUEST_LIMIT, |config| {
                    config.starts = Some(Arc::new(NoStarts));
                })
                .await;
            let target = MachineId::from_bits(2);
            let mut clients = JoinSet::new();
            if full {
                let mut request = request("GET", "/", "");
                request.headers_mut().insert("host", "worker.localhost".parse().unwrap());
                clients.spawn(send(edge, request));
                eventually("the Machine is full", || cluster.in_flight(target) == 1).await;
            } else {
                cluster.change(target, |machine| machine.state = MachineState::Stopped);
                cluster.publish();
            }
            let response = send(edge, order_request()).await;
            assert_eq!(response.status, status, "full {full}: {}", response.text());
            assert_eq!(response.header("skein-error").unwrap_or_default(), code);
            if status == 418 {
                assert_eq!(failure_field(&source.requests()[1], "reason"), "timeout", "full {full}");
            }
        }
    }
}

/// A request in the queue asks its Machine again and again, so on a long link a refusal is under way most of the time.
#[tokio::test]
async fn replay_falls_back_when_its_timeout_ends_while_a_refusal_is_under_way() {
    for instruction in
        ["app=worker;timeout=2s;fallback=prefer_self", "app=worker;timeout=2300ms;fallback=prefer_self"]
    {
        let source = replaying_source(instruction).await;
        let held = Server::with_service(|_| Box::pin(std::future::pending())).await;
        let (cluster, edge) = source_and_workers(&source, &[held.address], ONE_REQUEST_LIMIT, |_| {}).await;
        let mut request = request("GET", "/", "");
        request.headers_mut().insert("host", "worker.localhost".parse().unwrap());
        let mut clients = JoinSet::new();
        clients.spawn(send(edge, request));
        eventually("the Machine is full", || cluster.in_flight(MachineId::from_bits(2)) == 1).await;
        let long = LinkRule { delay_us: 500_000, ..LinkRule::default() };
        cluster.nodes[1].links.set_faults([(cluster.nodes[0].number, long)].into());

        let response = send(edge, order_request()).await;
        assert_eq!(response.status, 418, "{instruction}: {}", response.text());
        assert_eq!(failure_field(&source.requests()[1], "reason"), "timeout");
    }
}

/// The source accepts no request after its first response. Fly.io's documentation says of
/// `force_self`: "Returns a proxy error if that Machine is no longer available", and of
/// `prefer_self`: "fall back to any Machine in the original app if it is unavailable".
#[tokio::test]
async fn force_self_requires_the_source_machine_and_prefer_self_only_its_app() {
    for (fallback, status) in [("force_self", 502), ("prefer_self", 200)] {
        let source = Server::with_connections(move |mut stream, connection| {
            Box::pin(async move {
                if read_head(&mut stream).await.is_some() && connection == 0 {
                    let answer = format!(
                        "HTTP/1.1 409 Conflict\r\nfly-replay: app=worker;fallback={fallback}\r\n\
                         connection: close\r\ncontent-length: 0\r\n\r\n"
                    );
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            })
        })
        .await;
        let other = Server::with_handler(|_| text(200, "another of the app")).await;
        let (mut cluster, edge) = source_and_workers(&source, &[], HTTP, |_| {}).await;
        let hello = cluster.cluster_view(0).app_by_name("hello").unwrap().app.id;
        cluster.machine(1, hello, other.address, HTTP);
        cluster.publish();
        let response = get(edge, "/").await;
        assert_eq!(response.status, status, "{fallback}: {}", response.text());
        let received = other.requests();
        assert_eq!(received.len(), usize::from(status == 200));
        if let Some(received) = received.first() {
            assert_eq!(failure_field(received, "replay_source"), "00000000000001");
            assert_eq!(received.header("fly-preferred-instance-unavailable"), None);
        } else {
            assert_eq!(response.header("skein-error"), Some("PU02"));
        }
    }
}

/// A missing Machine counts as an unavailable target. A missing app or an invalid instruction is an
/// error, and has no fallback.
#[tokio::test]
async fn fallback_applies_to_a_missing_machine_but_not_to_an_invalid_replay() {
    for (instruction, status, code) in [
        ("app=worker;instance=00bb33ff;fallback=force_self", 418, None),
        ("instance=00bb33ff;fallback=prefer_self", 418, None),
        ("app=nobody;fallback=force_self", 502, Some("PA04")),
        ("region=zzz;fallback=force_self", 502, Some("PA03")),
    ] {
        let source = replaying_source(instruction).await;
        let (_cluster, edge) = source_and_workers(&source, &[], HTTP, |_| {}).await;
        let response = send(edge, order_request()).await;
        assert_eq!(
            (response.status, response.header("skein-error")),
            (status, code),
            "{instruction}: {}",
            response.text()
        );
        if code.is_none() {
            let received = &source.requests()[1];
            assert_eq!(
                (&*failure_field(received, "reason"), &*failure_field(received, "instance")),
                ("no_candidate", "00bb33ff")
            );
        }
    }
}

/// Fly.io's documentation says: "Fallback requests cannot themselves issue `fly-replay`
/// responses".
#[tokio::test]
async fn replay_instruction_in_the_answer_to_a_fallback_is_refused() {
    let source = Server::with_handler(|_| replay("app=worker;fallback=force_self")).await;
    let (cluster, edge) = source_and_workers(&source, &[], HTTP, |_| {}).await;
    let response = send(edge, order_request()).await;
    assert_eq!((response.status, response.header("skein-error")), (502, Some("PA03")));
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let Some(RecordedStep::NotReplayed(not_replayed)) = explanation.steps.last() else {
        panic!("{explanation:#?}")
    };
    assert!(not_replayed.why.as_deref().unwrap().contains("can't be replayed again"), "{not_replayed:?}");
    assert_eq!((source.requests().len(), response.header("fly-replay")), (2, None));
}

/// The target may have processed the request, so the source receives it only if the method is
/// idempotent.
#[tokio::test]
async fn request_that_reached_the_target_falls_back_only_if_idempotent() {
    for (method, status) in [("POST", 502), ("GET", 418)] {
        let source = replaying_source("app=worker;fallback=force_self").await;
        let closing = Server::with_connections(|mut stream, _| {
            Box::pin(async move { drop(read_head(&mut stream).await) })
        })
        .await;
        let (_cluster, edge) = source_and_workers(&source, &[closing.address], HTTP, |_| {}).await;
        let response = send(edge, request(method, "/", "")).await;
        assert_eq!(response.status, status, "{method}: {}", response.text());
        assert_eq!(source.requests().len(), usize::from(status == 418) + 1);
        assert_eq!(response.header("skein-error"), (status == 502).then_some("PU02"));
    }
}

#[tokio::test]
async fn body_too_large_to_buffer_is_pa01_without_a_fallback() {
    let source = replaying_source("app=worker;fallback=force_self").await;
    let (_cluster, edge) = source_and_workers(&source, &[], HTTP, |config| config.replay_buffer = 4).await;
    let response = send(edge, order_request()).await;
    assert_eq!((response.status, response.header("skein-error")), (413, Some("PA01")));
    let limit =
        "PA01: the request body is too large to be replayed: the limit is 4 bytes (`replay_buffer_bytes` in";
    assert!(response.text().starts_with(limit), "{}", response.text());
    assert_eq!(source.requests().len(), 1);
}

/// The second app of the chain receives the request as the first replay changed it, not as the
/// client sent it.
#[tokio::test]
async fn fallback_in_a_chain_restores_the_request_of_the_previous_replay() {
    let first =
        source_answering(|| json(r#"{"app": "worker", "state": "one", "transform": {"path": "/two"}}"#))
            .await;
    let second = replaying_source("app=worker;region=nrt;fallback=force_self;state=two").await;
    let (cluster, edge) = source_and_workers(&first, &[second.address], HTTP, |_| {}).await;
    let response = send(edge, order_request()).await;
    assert_eq!((response.status, first.requests().len()), (418, 1));
    let received = second.requests();
    assert_eq!(received.len(), 2);
    for received in &received {
        assert_eq!((received.target.as_str(), &*received.body), ("/two", &b"the order"[..]));
        let src = received.header("fly-replay-src").unwrap();
        assert!(src.starts_with("instance=00000000000001;") && src.ends_with(";state=one"), "{src}");
    }
    assert_eq!(
        (&*failure_field(&received[1], "replay_source"), &*failure_field(&received[1], "region")),
        ("00000000000002", "nrt")
    );
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let replays = explanation.steps.iter().filter(|step| matches!(step, RecordedStep::Replayed(_))).count();
    assert_eq!((replays, explanation.ended.machine), (2, Some(MachineId::from_bits(2))));
}
