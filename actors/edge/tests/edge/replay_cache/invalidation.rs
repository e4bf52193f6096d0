//! Invalidation: the target of a cached instruction removes it from the caches of all edges.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::Response;
use skein_model::wire::{Invalidation, Route};
use skein_model::{AppId, MachineId};
use tokio::sync::Semaphore;

use super::{Apps, SESSION_RULES, cacheable_replay, last_cache_status, status, with_headers};
use crate::backend::{Body, ReceivedRequest, Server, get, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::relays::cut_links;
use crate::replays::json::json;

/// `hello` answers a replayed request itself, and any other request with an instruction to cache.
fn caching_app(received: &ReceivedRequest) -> Response<Body> {
    match received.header("fly-replay-src") {
        Some(_) => text(200, "hello"),
        None => cacheable_replay("app=target", "/x", "60"),
    }
}

/// A target that replays requests with an `x-drop` header back; the header's value selects whether
/// and how the instruction invalidates the cache.
fn invalidating_target(received: &ReceivedRequest) -> Response<Body> {
    match received.header("x-drop") {
        Some("header") => {
            let mut response = replay("app=hello");
            response.headers_mut().insert("fly-replay-cache", "invalidate".parse().unwrap());
            response
        }
        Some("json") => json(r#"{"app":"hello","cache":{"invalidate":true}}"#),
        Some("elsewhere") => {
            let mut response = replay("app=other");
            response.headers_mut().insert("fly-replay-cache", "invalidate".parse().unwrap());
            response
        }
        Some(_) => replay("app=hello"),
        None => text(200, "target"),
    }
}

/// Fly.io's documentation says: "The replay target may proactively invalidate the cache". All
/// edges drop the entry.
#[tokio::test]
async fn invalidation_reaches_all_edges() {
    for form in ["header", "json"] {
        let apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
        let mut edges = Vec::new();
        for node in [0, 1, 2] {
            edges.push(apps.cluster.map_shared(node, 80).await);
        }
        for edge in edges.clone() {
            for _ in 0..2 {
                assert_eq!(get(edge, "/x/1").await.text(), "target");
            }
        }
        let entries = || [0, 1, 2].map(|node| apps.count(node, "entries"));
        assert_eq!((apps.request_counts(), entries()), ((3, 6), [1, 1, 1]));
        let response =
            send(edges[0], with_headers(request("GET", "/x/2", ""), &[("x-drop", form.as_bytes())])).await;
        assert_eq!((response.text(), apps.request_counts()), ("hello", (4, 7)), "{form}");
        assert_eq!(
            last_cache_status(&apps.hello),
            (status("miss"), true),
            "the target replayed the request back"
        );
        assert_eq!(entries()[0], 0, "this edge drops its entry before the replay");
        eventually("the other edges receive the invalidation", || entries() == [0, 0, 0]).await;
        for edge in edges {
            assert_eq!(get(edge, "/x/1").await.text(), "target");
        }
        assert_eq!(apps.request_counts(), (7, 10));
        assert_eq!(apps.count(1, "invalidations_count"), 1);
    }
}

/// The link between the first and the third edge is cut; the second edge relays the invalidation.
#[tokio::test]
async fn invalidation_is_relayed_around_a_cut_link() {
    let apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
    for node in [0, 1, 2] {
        get(apps.cluster.map_shared(node, 80).await, "/x").await;
    }
    cut_links(&apps.cluster, &[(0, 2)]);
    apps.send(with_headers(request("GET", "/x", ""), &[("x-drop", b"header")])).await;
    eventually("both edges receive the invalidation", || {
        [1, 2].map(|node| apps.count(node, "entries")) == [0, 0]
    })
    .await;
}

/// An unreachable edge keeps its entries until they expire. The other edges still receive
/// invalidations.
#[tokio::test]
async fn unreachable_edge_does_not_delay_invalidations_for_others() {
    let apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
    for node in [0, 1, 2] {
        get(apps.cluster.map_shared(node, 80).await, "/x").await;
    }
    cut_links(&apps.cluster, &[(0, 2), (1, 2)]);
    for times in 1..=3 {
        apps.send(with_headers(request("GET", "/x", ""), &[("x-drop", b"header")])).await;
        eventually("the other edge receives the invalidation", || {
            apps.count(1, "invalidations_count") == times
        })
        .await;
        apps.get("/x").await;
    }
    eventually("the invalidation for the unreachable edge is abandoned", || {
        apps.count(0, "untold_count") == 1
    })
    .await;
    assert_eq!([1, 2].map(|node| apps.count(node, "entries")), [0, 1]);
    cut_links(&apps.cluster, &[]);
    apps.send(with_headers(request("GET", "/x", ""), &[("x-drop", b"header")])).await;
    eventually("the edge receives the next invalidation", || apps.count(2, "entries") == 0).await;
}

/// A host name over 255 bytes is never cached. An invalidation with such a host would exceed the
/// message's bounds, and the other edges would refuse the whole message.
#[tokio::test]
async fn replays_for_a_host_name_over_255_bytes_are_not_cached() {
    let mut apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
    let app = apps.cluster.cluster_view(0).app_by_name("hello").unwrap().app.id;
    let address = apps.cluster.dedicated(app);
    apps.cluster.publish();
    let edges = [apps.cluster.map(0, address, 80).await, apps.cluster.map(1, address, 80).await];
    let ask = async |edge: usize, length: usize, drop: bool| {
        let headers: &[_] = if drop { &[("x-drop", &b"header"[..])] } else { &[] };
        let mut client_request = with_headers(request("GET", "/x", ""), headers);
        client_request.headers_mut().insert("host", "a".repeat(length).parse().unwrap());
        send(edges[edge], client_request).await.text().to_owned()
    };
    for (length, expected) in [(256, status("miss")), (255, status("hit"))] {
        for edge in [0, 1] {
            ask(edge, length, false).await;
            assert_eq!(ask(edge, length, false).await, "target");
            assert_eq!(last_cache_status(&apps.target).0, expected, "{length}");
        }
    }
    assert_eq!(ask(0, 256, true).await, "hello");
    assert_eq!(apps.count(0, "invalidations_count"), 0);
    assert_eq!(ask(0, 255, true).await, "hello");
    eventually("the other edge receives the invalidation", || apps.count(1, "entries") == 0).await;
}

/// No edge sends a message of this size.
#[tokio::test]
async fn invalidation_message_beyond_its_bounds_is_refused() {
    let cluster = TestCluster::new(&["iad"]);
    let app = AppId(ulid::Ulid(1));
    let route =
        |path: usize| Arc::new(Route { host: "a".into(), path: vec![b'x'; path].into(), session: None });
    let forget = |routes| {
        cluster.nodes[0].edge.invalidate_cached_replays(vec![Invalidation { app, routes: Some(routes) }])
    };
    assert_eq!(forget(vec![route(1_025)]), Ok(()));
    assert!(forget(vec![route(1_026)]).is_err());
    assert!(forget(vec![route(1); 4_097]).is_err());
}

/// Fly.io's documentation says: "This works for invalidating both the path-based cache, and the
/// session-based cache."
#[tokio::test]
async fn invalidation_affects_only_the_session_of_its_request() {
    let caching_app = |received: &ReceivedRequest| match received.header("fly-replay-src") {
        Some(_) => text(200, "hello"),
        None => replay("app=target"),
    };
    let apps = Apps::with(SESSION_RULES, invalidating_target, caching_app, |_| {}).await;
    let edges = [apps.cluster.map_shared(0, 80).await, apps.cluster.map_shared(1, 80).await];
    let session_request =
        |session: &'static [u8]| with_headers(request("GET", "/", ""), &[("cookie", session)]);
    for edge in edges {
        for session in [&b"session_id=a"[..], b"session_id=b"] {
            send(edge, session_request(session)).await;
        }
    }
    assert_eq!((apps.count(0, "entries"), apps.count(1, "entries")), (2, 2));
    send(edges[0], with_headers(session_request(b"session_id=a"), &[("x-drop", b"header")])).await;
    eventually("the other edge receives the invalidation", || apps.count(1, "entries") == 1).await;
    assert_eq!(apps.count(0, "entries"), 1);
    let before = apps.hello.requests().len();
    for edge in edges {
        send(edge, session_request(b"session_id=b")).await;
        assert_eq!(last_cache_status(&apps.target).0, status("hit"));
    }
    assert_eq!(apps.hello.requests().len(), before);
    send(edges[1], session_request(b"session_id=a")).await;
    assert_eq!(last_cache_status(&apps.target).0, status("miss"));
}

/// An entry is invalidated only by an instruction that asks for it and replays the request to the
/// app that created the entry.
#[tokio::test]
async fn replay_to_another_app_or_without_invalidate_keeps_the_entry() {
    for variant in ["elsewhere", "no"] {
        let apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
        apps.get("/x").await;
        let response =
            apps.send(with_headers(request("GET", "/x", ""), &[("x-drop", variant.as_bytes())])).await;
        assert_eq!(response.text(), if variant == "no" { "hello" } else { "other" });
        let steps = apps.cache_steps(&response).await;
        let refused = "the cached replays of such requests were kept: the instruction goes to another app";
        assert_eq!(steps.last().is_some_and(|line| line == refused), variant == "elsewhere", "{steps:?}");
        apps.get("/x").await;
        assert_eq!(last_cache_status(&apps.target).0, status("hit"), "{variant}");
        assert_eq!((apps.count(0, "invalidations_count"), apps.count(1, "invalidations_count")), (0, 0));
    }
}

/// The app receives the replayed request after the invalidation, so its new instruction is cached.
#[tokio::test]
async fn new_instruction_after_an_invalidation_is_cached() {
    let caching_app = |received: &ReceivedRequest| {
        cacheable_replay(
            if received.header("fly-replay-src").is_some() { "app=other" } else { "app=target" },
            "/x",
            "60",
        )
    };
    let apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
    apps.get("/x").await;
    let response = apps.send(with_headers(request("GET", "/x", ""), &[("x-drop", b"header")])).await;
    assert_eq!((response.text(), apps.request_counts()), ("other", (2, 2)));
    assert_eq!(apps.get("/x").await.text(), "other");
    assert_eq!((apps.request_counts(), last_cache_status(&apps.other)), ((2, 2), (status("hit"), false)));
}

/// The app's answer was requested before another edge invalidated the entry, so the answer is
/// outdated.
#[tokio::test]
async fn instruction_requested_before_an_invalidation_is_not_cached() {
    let held = Arc::new(AtomicBool::new(false));
    let free = Arc::new(Semaphore::new(0));
    let is_held = Arc::clone(&held);
    let release = Arc::clone(&free);
    let hello = Server::with_service(move |request| {
        let held = Arc::clone(&held);
        let free = Arc::clone(&free);
        Box::pin(async move {
            if request.headers().contains_key("x-slow") {
                held.store(true, Ordering::SeqCst);
                drop(free.acquire().await);
            }
            let back = request.headers().contains_key("fly-replay-src");
            if back { text(200, "hello") } else { cacheable_replay("app=target", "/x", "60") }
        })
    })
    .await;
    let mut apps = Apps::with(HTTP, invalidating_target, caching_app, |_| {}).await;
    let address = hello.address;
    apps.cluster.change(MachineId::from_bits(1), |machine| machine.address = address);
    apps.cluster.publish();
    let edges = [apps.cluster.map_shared(0, 80).await, apps.cluster.map_shared(1, 80).await];
    let slow = tokio::task::JoinSet::from_iter([send(
        edges[0],
        with_headers(request("GET", "/x", ""), &[("x-slow", b"1")]),
    )]);
    eventually("the app has the request", || is_held.load(Ordering::SeqCst)).await;
    get(edges[1], "/x").await;
    send(edges[1], with_headers(request("GET", "/x", ""), &[("x-drop", b"header")])).await;
    eventually("the first edge receives the invalidation", || apps.count(0, "invalidations_count") == 1)
        .await;
    release.add_permits(1);
    let response = &slow.join_all().await[0];
    assert_eq!(response.text(), "target");
    let steps = apps.cache_steps(response).await;
    assert_eq!(steps, ["the replay was not cached for /x/*: it was invalidated meanwhile"]);
    assert_eq!(apps.count(0, "entries"), 0);
}
