//! Replays by the `fly-replay` response header. `docs/guides/replay.md` lists the rules, which follow Fly.io's page
//! [Dynamic request routing](https://fly.io/docs/networking/dynamic-request-routing/).

mod fallback;
pub mod json;
mod preferred_targets;
mod replay_limits;

use std::net::SocketAddr;

use bytes::Bytes;
use skein_model::machine::MachineState;

use crate::backend::{Body, ReceivedRequest, Server, get, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster};

/// Like [`HTTP`], with a limit of one concurrent request.
const ONE_REQUEST_LIMIT: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests","hard_limit":1},
    "ports":[{"port":80,"handlers":["http"]}]}"#;

/// A Machine on the first node and one on the second, and the address of the first node's edge.
async fn near_and_far(near: &Server, far: &Server) -> (TestCluster, SocketAddr) {
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, near.address, HTTP);
    cluster.machine(1, app, far.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    (cluster, edge)
}

/// A server that answers with `instruction`. If that is empty or the request was replayed already, it
/// answers with `name`.
async fn replaying_server(instruction: &'static str, name: &'static str) -> Server {
    Server::with_handler(move |received: &ReceivedRequest| match received.header("fly-replay-src") {
        None if !instruction.is_empty() => replay(instruction),
        _ => text(200, name),
    })
    .await
}

/// Two nodes with one Machine each. The Machine on the first node answers with `instruction`.
async fn replaying_and_target(instruction: &'static str) -> (TestCluster, Server, Server) {
    let near = replaying_server(instruction, "near").await;
    let far = replaying_server("", "far").await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, near.address, HTTP);
    cluster.machine(1, app, far.address, HTTP);
    cluster.publish();
    (cluster, near, far)
}

#[tokio::test]
async fn replay_sends_the_whole_request_to_the_region_and_hides_the_instruction() {
    let (cluster, near, far) = replaying_and_target("region=lhr;state=captured_write").await;
    let edge = cluster.map_shared(0, 80).await;
    let mut client_request = request("POST", "/orders?id=7", "body of the order");
    client_request.headers_mut().insert("x-mine", "kept".parse().unwrap());
    let response = send(edge, client_request).await;
    assert_eq!((response.status, response.text()), (200, "far"));
    assert!(
        response.headers.keys().all(|name| !name.as_str().starts_with("fly-replay")),
        "{:?}",
        response.headers
    );
    let first = &near.requests()[0];
    let second = &far.requests()[0];
    for received in [first, second] {
        assert_eq!((received.method.as_str(), received.target.as_str()), ("POST", "/orders?id=7"));
        assert_eq!(received.body, Bytes::from_static(b"body of the order"));
        assert_eq!(received.header("x-mine"), Some("kept"));
        assert_eq!(received.header("fly-region"), Some("iad"), "the edge's region, on each hop");
    }
    assert_eq!(first.header("fly-replay-src"), None);
    let src = second.header("fly-replay-src").unwrap();
    assert!(src.starts_with("instance=00000000000001;region=iad;t="), "{src}");
    assert!(src.ends_with(";state=captured_write"), "{src}");
    assert_eq!(first.header("fly-request-id"), second.header("fly-request-id"));
}

#[tokio::test]
async fn replay_target_can_be_a_region_a_machine_or_elsewhere() {
    for instruction in
        ["region=lhr", "region=\"nrt,lhr\"", "region=eu", "instance=00000000000002", "elsewhere=true"]
    {
        let (cluster, _near, _far) = replaying_and_target(instruction).await;
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.text()), (200, "far"), "{instruction}");
    }
}

#[tokio::test]
async fn replay_with_an_invalid_or_unknown_target_gets_its_error_code() {
    for (instruction, status, code) in [
        ("region=zzz", 502, "PA03"),
        ("donuts=1", 502, "PA03"),
        ("region=nrt", 503, "PR01"),
        ("instance=no-such-machine", 502, "PR02"),
        ("app=nobody", 502, "PA04"),
    ] {
        let (cluster, near, far) = replaying_and_target(instruction).await;
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (status, Some(code)), "{instruction}");
        assert_eq!((near.requests().len(), far.requests().len()), (1, 0), "{instruction}");
        assert_eq!(response.header("fly-replay"), None);
    }
}

/// Fly.io's documentation says: "Route to one of the given regions, in order of preference", and
/// of `any`: "Route to a preferred region, or fallback to any available machine".
#[tokio::test]
async fn replay_regions_are_tried_in_the_given_order() {
    for (instruction, first, second) in [
        // The nearer region is the second choice.
        ("region=\"nrt,lhr\"", "nrt", Some("lhr")),
        ("region=\"apac,eu\"", "nrt", Some("lhr")),
        ("region=nrt", "nrt", None),
        ("region=\"nrt,any\"", "nrt", Some("near")),
        ("region=\"syd,usa,eu\"", "near", Some("near")),
    ] {
        let near = replaying_server(instruction, "near").await;
        let lhr = replaying_server("", "lhr").await;
        let nrt = replaying_server("", "nrt").await;
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let app = cluster.app("hello");
        cluster.machine(0, app, near.address, HTTP);
        cluster.machine(1, app, lhr.address, HTTP);
        let farthest = cluster.machine(2, app, nrt.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        assert_eq!(get(edge, "/").await.text(), first, "{instruction}");
        cluster.change(farthest, |machine| machine.state = MachineState::Stopped);
        cluster.publish();
        let response = get(edge, "/").await;
        match second {
            Some(name) => assert_eq!(response.text(), name, "{instruction}"),
            None => assert_eq!(response.header("skein-error"), Some("PR01"), "{instruction}"),
        }
    }
}

/// Fly.io's documentation says: "don't specify both app and instance if instance isn't in that
/// app".
#[tokio::test]
async fn replay_to_an_instance_outside_the_named_app_is_pr02() {
    let near = replaying_server("app=friend;instance=00000000000001", "near").await;
    let other = replaying_server("", "other").await;
    let mut cluster = TestCluster::new(&["iad"]);
    let hello = cluster.app("hello");
    let friend = cluster.app("friend");
    cluster.machine(0, hello, near.address, HTTP);
    cluster.machine(0, friend, other.address, HTTP);
    cluster.publish();
    let response = get(cluster.map_shared(0, 80).await, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (502, Some("PR02")));
    assert_eq!((near.requests().len(), other.requests().len()), (1, 0));
}

/// Fly.io's documentation says: "Your app must use the http handler".
#[tokio::test]
async fn replay_header_is_ignored_without_the_http_handler() {
    let near = Server::with_handler(|_| replay("region=lhr")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, near.address, r#"{"internal_port":7,"ports":[{"port":7}]}"#);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let response = get(cluster.map(0, dedicated, 7).await, "/").await;
    assert_eq!(
        (response.status, response.header("fly-replay")),
        (409, Some("region=lhr")),
        "the response is forwarded unchanged"
    );
}

/// Several field lines with the same name are one list (RFC 9110 section 5.3).
#[tokio::test]
async fn replay_instruction_can_span_several_header_lines() {
    let near = Server::with_handler(|received: &ReceivedRequest| match received.header("fly-replay-src") {
        None => {
            let mut answer = replay("region=nrt");
            answer.headers_mut().append("fly-replay", "region=lhr".parse().unwrap());
            answer.headers_mut().append("fly-replay", "state=s".parse().unwrap());
            answer
        }
        Some(_) => text(200, "near"),
    })
    .await;
    let far = replaying_server("", "far").await;
    let (_cluster, edge) = near_and_far(&near, &far).await;
    assert_eq!(get(edge, "/").await.text(), "far");
    assert!(far.requests()[0].header("fly-replay-src").unwrap().ends_with(";state=s"));
}

/// Replays between networks or organizations need a permission, which is not given here.
#[tokio::test]
async fn replay_to_another_app_needs_the_same_organization_and_network() {
    for (name, status, answer) in
        [("friend", 200, None), ("stranger", 502, Some("PA05")), ("apart", 502, Some("PA05"))]
    {
        let other = replaying_server("", "other").await;
        let near = Server::with_handler(move |_| replay(&format!("app={name}"))).await;
        let mut cluster = TestCluster::new(&["iad"]);
        let app = cluster.app("hello");
        cluster.machine(0, app, near.address, HTTP);
        for (name, org, network) in
            [("friend", 1, "default"), ("stranger", 2, "default"), ("apart", 1, "another")]
        {
            let app = cluster.app_of(name, org, network);
            cluster.machine(0, app, other.address, HTTP);
        }
        cluster.publish();
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (status, answer), "{name}");
        assert_eq!(other.requests().len(), usize::from(status == 200), "{name}");
    }
}

#[tokio::test]
async fn eleventh_replay_of_a_request_is_pa02() {
    let server = Server::with_handler(|_| replay("region=any")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let response = get(cluster.map_shared(0, 80).await, "/").await;
    assert_eq!((response.status, response.header("skein-error")), (502, Some("PA02")));
    assert_eq!(server.requests().len(), 11);
}

/// The body has a `Content-Length` or is chunked.
#[tokio::test]
async fn body_at_the_replay_limit_is_replayed_and_one_byte_more_is_pa01() {
    for chunked in [false, true] {
        let (cluster, _near, far) = replaying_and_target("region=lhr").await;
        let edge = cluster.map_shared(0, 80).await;
        for (length, status) in [(1 << 20, 200), ((1 << 20) + 1, 413)] {
            let body = Bytes::from(vec![b'x'; length]);
            let mut request = request("POST", "/", body.clone());
            if chunked {
                request.headers_mut().insert("transfer-encoding", "chunked".parse().unwrap());
            }
            let response = send(edge, request).await;
            assert_eq!(response.status, status, "{length} bytes, chunked {chunked}: {}", response.text());
            if status == 413 {
                assert_eq!(response.header("skein-error"), Some("PA01"));
                assert!(response.text().contains("1048576"), "{}", response.text());
            }
        }
        assert_eq!(far.requests().len(), 1);
        assert_eq!(far.requests()[0].body.len(), 1 << 20);
        let budget_is_free = || cluster.nodes[0].edge.counts().replay_budget_left == 256 << 20;
        crate::cluster::eventually("the buffer budget is free again", budget_is_free).await;
    }
}

#[tokio::test]
async fn exhausted_replay_buffer_budget_fails_only_requests_that_are_replayed() {
    let near = replaying_server("region=lhr", "near").await;
    let plain = replaying_server("", "plain").await;
    let mut cluster = TestCluster::with(&["iad"], |config| config.replay_budget = 10);
    for (name, server) in [("hello", &near), ("plain", &plain)] {
        let app = cluster.app(name);
        cluster.machine(0, app, server.address, HTTP);
    }
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let response = send(edge, request("POST", "/", "eleven byte")).await;
    assert_eq!((response.status, response.header("skein-error")), (413, Some("PA01")));
    assert!(response.text().contains("(budget)"), "{}", response.text());
    let mut client_request = request("POST", "/", "eleven byte");
    client_request.headers_mut().insert("host", "plain.localhost".parse().unwrap());
    assert_eq!(send(edge, client_request).await.status, 200);
    assert_eq!(plain.requests()[0].body, "eleven byte");
}

/// Fly.io's documentation of `fly-prefer-region` says: "Useful for large uploads that can't be
/// replayed".
#[tokio::test]
async fn body_too_large_for_a_replay_goes_directly_to_the_preferred_region() {
    let near = replaying_server("region=lhr", "near").await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let (_cluster, edge) = near_and_far(&near, &far).await;
    let mut request = request("POST", "/", vec![b'x'; (1 << 20) + 1]);
    request.headers_mut().insert("fly-prefer-region", "lhr".parse().unwrap());
    let response = send(edge, request).await;
    assert_eq!(
        (response.text(), far.requests()[0].body.len(), near.requests().len()),
        ("far", (1 << 20) + 1, 0)
    );
}

#[tokio::test]
async fn preferred_region_is_tried_first_but_not_required() {
    let (mut cluster, _near, far) = replaying_and_target("").await;
    let edge = cluster.map_shared(0, 80).await;
    let preferring_request = || {
        let mut request = request("GET", "/", "");
        request.headers_mut().insert("fly-prefer-region", "lhr".parse().unwrap());
        request
    };
    assert_eq!(send(edge, preferring_request()).await.text(), "far");
    assert_eq!(get(edge, "/").await.text(), "near");
    cluster.change(skein_model::MachineId::from_bits(2), |machine| machine.state = MachineState::Stopped);
    cluster.publish();
    assert_eq!(send(edge, preferring_request()).await.text(), "near");
    assert_eq!(far.requests().len(), 1);
}
