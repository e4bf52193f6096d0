//! Machines and regions that a replay instruction or a client prefers or requires.

use std::net::SocketAddr;

use http::Request;
use skein_model::MachineId;
use skein_model::machine::MachineState;
use skein_routing::balance::PassedOver;
use skein_routing::explain::{RecordedStep, Verdict};
use tokio::task::JoinSet;

use super::{Body, ONE_REQUEST_LIMIT, near_and_far};
use crate::backend::{ReceivedRequest, Server, get, read_head, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::explain::explanation_of;

const UNAVAILABLE_HEADER: &str = "fly-preferred-instance-unavailable";

fn request_with(headers: &[(&'static str, &str)]) -> Request<Body> {
    let mut request = request("GET", "/", "");
    for (name, value) in headers {
        request.headers_mut().append(*name, value.parse().unwrap());
    }
    request
}

/// Three Machines in two regions. The first one answers with `instruction`, unless that is empty.
async fn three_machines(instruction: &'static str, services: &str) -> (TestCluster, Vec<Server>, SocketAddr) {
    let mut servers = Vec::new();
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    for (node, name) in [(0, "1"), (1, "2"), (1, "3")] {
        let server =
            Server::with_handler(move |received: &ReceivedRequest| match received.header("fly-replay-src") {
                None if name == "1" && !instruction.is_empty() => replay(instruction),
                _ => text(200, name),
            })
            .await;
        cluster.machine(node, app, server.address, services);
        servers.push(server);
    }
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, servers, edge)
}

#[tokio::test]
async fn preferred_machine_gets_the_replay_without_an_unavailable_header() {
    let (_cluster, servers, edge) = three_machines("region=lhr;prefer_instance=00000000000003", HTTP).await;
    for _ in 0..4 {
        assert_eq!(get(edge, "/").await.text(), "3");
    }
    assert!(servers[2].requests().iter().all(|received| received.header(UNAVAILABLE_HEADER).is_none()));
}

/// Fly.io's documentation says: "the Machine may not be found", and then "a different Machine
/// that matches the remaining fields in your replay" is used.
#[tokio::test]
async fn missing_preferred_machine_is_replaced_by_one_that_matches_the_rest() {
    for (named, instruction) in [
        ("00bb33ff", "region=lhr;prefer_instance=00bb33ff"),
        // This Machine exists, but in another region.
        ("00000000000001", "region=lhr;prefer_instance=00000000000001"),
    ] {
        let (cluster, servers, edge) = three_machines(instruction, HTTP).await;
        let response = get(edge, "/").await;
        assert!(["2", "3"].contains(&response.text()), "{}", response.text());
        let received: Vec<ReceivedRequest> = servers[1..].iter().flat_map(Server::requests).collect();
        assert_eq!((received.len(), received[0].header(UNAVAILABLE_HEADER)), (1, Some(named)));
        assert!(received[0].header("fly-replay-src").is_some());
        let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
        let is_unavailable = |step: &RecordedStep| matches!(step, RecordedStep::PreferredUnavailable(unavailable) if &*unavailable.machine == named);
        assert!(explanation.steps.iter().any(is_unavailable), "{explanation:#?}");
        let metrics = cluster.nodes[0].edge.metrics().text();
        assert!(metrics.contains("skein_edge_preferred_missed_count{region=\"iad\",host=\"iad-1\"} 1"));
    }
}

/// Fly.io's documentation says: "found but at its configured hard_limit". The edge either knows
/// this itself or learns it from the worker.
#[tokio::test]
async fn preferred_machine_at_its_hard_limit_is_replaced() {
    for through in [0, 1] {
        let held = Server::with_service(|_| Box::pin(std::future::pending())).await;
        let free = Server::with_handler(|_| text(200, "free")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let full = cluster.machine(1, app, held.address, ONE_REQUEST_LIMIT);
        cluster.machine(1, app, free.address, ONE_REQUEST_LIMIT);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let other = cluster.map_shared(through, 80).await;
        let mut clients = JoinSet::new();
        clients.spawn(send(other, request_with(&[("fly-force-instance-id", &full.to_string())])));
        eventually("the Machine is full", || cluster.in_flight(full) == 1).await;
        let response = send(edge, request_with(&[("fly-prefer-instance-id", &full.to_string())])).await;
        assert_eq!((response.status, response.text()), (200, "free"));
        assert_eq!(
            free.requests()[0].header(UNAVAILABLE_HEADER),
            Some(&*full.to_string()),
            "full through node {through}"
        );
    }
}

#[tokio::test]
async fn preferred_machine_that_is_unreachable_or_stopped_is_replaced() {
    for stopped in [false, true] {
        let free = Server::with_handler(|_| text(200, "free")).await;
        let mut cluster = TestCluster::new(&["iad"]);
        let app = cluster.app("hello");
        let unavailable = cluster.machine(0, app, skein_testing::unused_address(), HTTP);
        cluster.machine(0, app, free.address, HTTP);
        if stopped {
            cluster.change(unavailable, |machine| machine.state = MachineState::Stopped);
        }
        cluster.publish();
        let client_request = request_with(&[("fly-prefer-instance-id", &unavailable.to_string())]);
        assert_eq!(send(cluster.map_shared(0, 80).await, client_request).await.text(), "free");
        assert_eq!(
            free.requests()[0].header(UNAVAILABLE_HEADER),
            Some(&*unavailable.to_string()),
            "stopped: {stopped}"
        );
    }
}

#[tokio::test]
async fn client_can_prefer_or_force_a_machine_and_a_region() {
    let (_cluster, servers, edge) = three_machines("", HTTP).await;
    for (headers, answers) in [
        (&[("fly-prefer-instance-id", "00000000000003")][..], &["3"][..]),
        (&[("fly-force-instance-id", "00000000000003")], &["3"]),
        (&[("fly-force-region", "nrt,lhr")], &["2", "3"]),
        (&[("fly-prefer-region", "nrt,lhr")], &["2", "3"]),
        (&[("fly-prefer-region", "nrt")], &["1"]),
        (&[("fly-prefer-instance-id", "gone"), ("fly-prefer-region", "lhr")], &["2", "3"]),
        (&[("fly-prefer-instance-id", "00000000000001"), ("fly-force-region", "lhr")], &["2", "3"]),
        (&[("fly-force-instance-id", "00000000000002"), ("fly-force-region", "iad")], &["2"]),
    ] {
        let response = send(edge, request_with(headers)).await;
        assert!(
            response.status == 200 && answers.contains(&response.text()),
            "{headers:?}: {}",
            response.text()
        );
    }
    let received: Vec<ReceivedRequest> = servers.iter().flat_map(Server::requests).collect();
    let unavailable: Vec<&str> =
        received.iter().filter_map(|received| received.header(UNAVAILABLE_HEADER)).collect();
    assert_eq!(unavailable.len(), 2, "{unavailable:?}");
}

/// Fly.io's documentation says of `fly-force-region`: "Unlike fly-prefer-region, the Fly Proxy
/// will not fall back", and of `fly-force-instance-id`: "No fallback if Machine is ultimately
/// unavailable".
#[tokio::test]
async fn forced_region_or_machine_is_not_replaced() {
    let (mut cluster, servers, edge) = three_machines("", HTTP).await;
    cluster.change(MachineId::from_bits(3), |machine| machine.state = MachineState::Stopped);
    cluster.publish();
    for (name, value, status, code) in [
        ("fly-force-region", "nrt", 503, "PR01"),
        ("fly-force-region", "nowhere", 503, "PR01"),
        ("fly-force-instance-id", "00000000000009", 502, "PR02"),
        ("fly-force-instance-id", "no id", 502, "PR02"),
        ("fly-force-instance-id", "00000000000003", 503, "PR01"),
    ] {
        let response = send(edge, request_with(&[(name, value)])).await;
        assert_eq!(
            (response.status, response.header("skein-error")),
            (status, Some(code)),
            "{name}: {value}"
        );
    }
    assert!(servers.iter().all(|server| server.requests().is_empty()));
}

/// Fly.io's documentation says: "The Fly Proxy will attempt to reach the Machine multiple times
/// if the Machine is unhealthy".
#[tokio::test]
async fn forced_machine_is_tried_up_to_five_times() {
    // This server closes its first two connections without a response.
    let late = Server::with_connections(|mut stream, connection| {
        Box::pin(async move {
            if connection >= 2 && read_head(&mut stream).await.is_some() {
                let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nlate";
                tokio::io::AsyncWriteExt::write_all(&mut stream, answer).await.unwrap();
            }
        })
    })
    .await;
    let (mut cluster, _servers, edge) = three_machines("", HTTP).await;
    let app = cluster.cluster_view(0).app_by_name("hello").unwrap().app.id;
    let flaky = cluster.machine(1, app, late.address, HTTP).to_string();
    let refusing = cluster.machine(1, app, skein_testing::unused_address(), HTTP).to_string();
    let unhealthy_machine = cluster.machine(1, app, late.address, HTTP);
    cluster.change(unhealthy_machine, |machine| machine.healthy = false);
    cluster.publish();

    let response = send(edge, request_with(&[("fly-force-instance-id", &flaky)])).await;
    assert_eq!((response.status, response.text(), late.connections()), (200, "late", 3));
    let response = send(edge, request_with(&[("fly-force-instance-id", &refusing)])).await;
    assert_eq!(response.header("skein-error"), Some("PC01"));
    assert!(response.text().contains("(tried=5; last=PC01;"), "{}", response.text());
    let response =
        send(edge, request_with(&[("fly-force-instance-id", &unhealthy_machine.to_string())])).await;
    assert_eq!(response.header("skein-error"), Some("PR01"));
    let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
    let unhealthy = Verdict::PassedOver(PassedOver::Unhealthy);
    let attempts = explanation.steps.iter().filter(|step| {
        let RecordedStep::Decided(decided) = step else { return false };
        decided
            .machines
            .iter()
            .any(|judged| judged.machine == unhealthy_machine && judged.verdict == unhealthy)
    });
    assert_eq!(attempts.count(), 5, "{explanation:#?}");
}

/// Apps trust these headers, because only the proxy sets them.
#[tokio::test]
async fn proxy_headers_about_replays_are_removed_from_client_requests() {
    let near = Server::with_handler(|received: &ReceivedRequest| match received.header("fly-replay-src") {
        None => replay("region=lhr"),
        Some(_) => text(200, "the forged header was accepted"),
    })
    .await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let (_cluster, edge) = near_and_far(&near, &far).await;
    let forged = [
        ("fly-replay-src", "instance=00000000000002;region=lhr;t=1;state=forged"),
        ("fly-replay-failed", "instance=a;app=b;region=c;replay_source=d;reason=timeout;elapsed_ms=1"),
        ("fly-replay-cache-status", "hit"),
        (UNAVAILABLE_HEADER, "00000000000009"),
    ];
    assert_eq!(send(edge, request_with(&forged)).await.text(), "far");
    for (name, _) in forged {
        assert_eq!(near.requests()[0].header(name), None, "{name}");
    }
    let src = far.requests()[0].header("fly-replay-src").unwrap().to_owned();
    assert!(src.starts_with("instance=00000000000001;region=iad;") && !src.contains("forged"), "{src}");
    assert_eq!(far.requests()[0].header("fly-replay-failed"), None);
    assert_eq!(far.requests()[0].header(UNAVAILABLE_HEADER), None);
}
