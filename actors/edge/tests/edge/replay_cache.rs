//! The replay cache: an edge caches `fly-replay` instructions and applies them to later requests.

mod invalidation;
mod limits;
mod sessions;
mod targets;

use http::{HeaderValue, Request, Response};
use skein_routing::explain::lines;

use crate::backend::{Body, ReceivedRequest, ReceivedResponse, Server, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster};
use crate::explain::wait_for_explanation;
use crate::replays::json::json;

/// HTTP on port 80, with the cache rules from an example in Fly.io's documentation.
const SESSION_RULES: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},"ports":[{"port":80,"handlers":["http"],
    "http_options":{"replay_cache":[
        {"path_prefix":"/","ttl_seconds":300,"type":"cookie","name":"session_id"},
        {"path_prefix":"/api","ttl_seconds":600,"type":"header","name":"Authorization","allow_bypass":true}]}}]}"#;

/// A replay instruction that asks the edge to cache it.
fn cacheable_replay(instruction: &str, pattern: &str, ttl: &str) -> Response<Body> {
    let mut response = replay(instruction);
    let headers = response.headers_mut();
    headers.insert("fly-replay-cache", pattern.parse().unwrap());
    headers.insert("fly-replay-cache-ttl-secs", ttl.parse().unwrap());
    response
}

/// Three apps and three edges. `hello` runs in iad and answers with the test's closure. `target`
/// and `other` run in ewr and answer with their names, unless [`Self::with`] gets another answer for
/// `target`.
struct Apps {
    cluster: TestCluster,
    hello: Server,
    target: Server,
    other: Server,
}

impl Apps {
    async fn new(answer: impl Fn(&ReceivedRequest) -> Response<Body> + Send + Sync + 'static) -> Self {
        Self::with(HTTP, |_| text(200, "target"), answer, |_| {}).await
    }

    async fn with(
        services: &str,
        target: impl Fn(&ReceivedRequest) -> Response<Body> + Send + Sync + 'static,
        hello: impl Fn(&ReceivedRequest) -> Response<Body> + Send + Sync + 'static,
        configure: impl Fn(&mut skein_edge::EdgeConfig),
    ) -> Self {
        let hello = Server::with_handler(hello).await;
        let target = Server::with_handler(target).await;
        let other = Server::with_handler(|_| text(200, "other")).await;
        let mut cluster = TestCluster::with(&["iad", "ewr", "yyz"], configure);
        let app = cluster.app("hello");
        cluster.machine(0, app, hello.address, services);
        for (name, server) in [("target", &target), ("other", &other)] {
            let app = cluster.app(name);
            cluster.machine(1, app, server.address, HTTP);
        }
        cluster.publish();
        Self { cluster, hello, target, other }
    }

    /// Sends a GET request to the edge in iad and returns the response.
    async fn get(&self, target: &str) -> ReceivedResponse {
        self.send(request("GET", target, "")).await
    }

    async fn send(&self, request: Request<Body>) -> ReceivedResponse {
        send(self.cluster.map_shared(0, 80).await, request).await
    }

    /// The number of requests that `hello` and `target` received.
    fn request_counts(&self) -> (usize, usize) {
        (self.hello.requests().len(), self.target.requests().len())
    }

    /// The steps of the request's explanation that concern the replay cache.
    async fn cache_steps(&self, response: &ReceivedResponse) -> Vec<String> {
        let explanation =
            wait_for_explanation(&self.cluster.nodes[0].edge, response.header("fly-request-id").unwrap())
                .await;
        let lines = lines(&explanation, "");
        let about = |line: &String| line.contains("cache") || line.contains("remembered");
        lines.into_iter().filter(about).map(|line| line[5..].to_owned()).collect()
    }

    fn count(&self, node: usize, name: &str) -> u64 {
        let text = self.cluster.nodes[node].edge.metrics().text();
        let family = format!("skein_edge_replay_cache_{name}{{");
        let line = text.lines().find(|line| line.starts_with(&family)).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }
}

fn with_headers(mut request: Request<Body>, headers: &[(&'static str, &[u8])]) -> Request<Body> {
    for (name, value) in headers {
        request.headers_mut().insert(*name, HeaderValue::from_bytes(value).unwrap());
    }
    request
}

/// The cache status of the last request that a server received, and whether it had a
/// `fly-replay-src` header.
fn last_cache_status(server: &Server) -> (Option<String>, bool) {
    let received = server.requests();
    let received = received.last().unwrap();
    (
        received.header("fly-replay-cache-status").map(str::to_owned),
        received.header("fly-replay-src").is_some(),
    )
}

fn status(text: &str) -> Option<String> {
    Some(text.to_owned())
}

/// `fly-replay-cache-status` is "miss", "hit", "bypass" or absent, and a value sent by the client
/// is ignored. Fly.io's documentation says: "the `fly-replay-src` header will not be set for
/// requests replayed through the cache". The client's response has no `fly-replay` header.
#[tokio::test]
async fn cache_status_header_is_sent_to_the_target_but_not_to_the_client() {
    let apps = Apps::new(|received| {
        let mut response = match received.target.as_str() {
            "/plain" => text(200, "hello"),
            _ => cacheable_replay("app=target", "/x/*", "60"),
        };
        let headers = response.headers_mut();
        headers.insert("fly-replay-cache-allow-bypass", "yes".parse().unwrap());
        headers.insert("fly-replay-cache-ttl-secs", "60".parse().unwrap());
        headers.insert("fly-replay-cache", "/x/*".parse().unwrap());
        response
    })
    .await;
    let forged = [("fly-replay-cache-status", &b"hit"[..]), ("fly-replay-src", b"instance=1")];
    let skip = [forged[0], forged[1], ("fly-replay-cache-control", b"skip")];
    for (target, headers, answer, expected) in [
        ("/plain", &forged[..], "hello", (None, false)),
        ("/x/1", &forged, "target", (status("miss"), true)),
        ("/x/2?q", &forged, "target", (status("hit"), false)),
        ("/x", &skip, "target", (status("bypass"), true)),
        ("/x/3", &forged, "target", (status("hit"), false)),
        ("/plain", &skip, "hello", (None, false)),
    ] {
        let response = apps.send(with_headers(request("GET", target, ""), headers)).await;
        assert_eq!((response.status, response.text()), (200, answer), "{target}");
        assert!(
            !response.headers.keys().any(|name| name.as_str().starts_with("fly-replay")),
            "{:?}",
            response.headers
        );
        let server = if answer == "hello" { &apps.hello } else { &apps.target };
        assert_eq!(last_cache_status(server), expected, "{target}");
        assert_eq!(server.requests().last().unwrap().target, target);
    }
    assert_eq!(apps.request_counts(), (4, 4));
    let received = apps.hello.requests();
    assert!(received.iter().all(|received| received.header("fly-replay-cache-status").is_none()));
    let counts = ["hits_count", "misses_count", "bypasses_count", "kept_count", "entries"];
    assert_eq!(counts.map(|name| apps.count(0, name)), [2, 1, 1, 1, 1]);
    assert_eq!(apps.count(1, "entries"), 0, "each edge has its own cache");
}

/// Fly.io's documentation says: "This behavior is opt-in because enabling it by default could
/// make your app vulnerable".
#[tokio::test]
async fn client_cannot_bypass_the_cache_unless_the_app_allows_it() {
    let apps = Apps::new(|_| cacheable_replay("app=target", "/x", "60")).await;
    apps.get("/x").await;
    let response =
        apps.send(with_headers(request("GET", "/x", ""), &[("fly-replay-cache-control", b"skip")])).await;
    assert_eq!(response.text(), "target");
    assert_eq!((apps.request_counts(), last_cache_status(&apps.target)), ((1, 2), (status("hit"), false)));
}

/// A request that bypasses the cache neither replaces nor removes the cached instruction.
#[tokio::test]
async fn bypass_leaves_the_cached_instruction_unchanged() {
    let apps = Apps::new(|received| {
        let skips = received.header("fly-replay-cache-control").is_some();
        let app = if skips { "app=other" } else { "app=target" };
        let mut response = cacheable_replay(app, "/x", "60");
        response.headers_mut().insert("fly-replay-cache-allow-bypass", "yes".parse().unwrap());
        response
    })
    .await;
    // The first round sends the bypass before anything is cached, the second one after.
    for _ in 0..2 {
        let response =
            apps.send(with_headers(request("GET", "/x", ""), &[("fly-replay-cache-control", b"Skip")])).await;
        assert_eq!((response.text(), last_cache_status(&apps.other)), ("other", (status("bypass"), true)));
        assert_eq!(apps.get("/x").await.text(), "target");
    }
    assert_eq!(apps.request_counts(), (3, 2));
}

/// Also checks the cache steps in the request's explanation.
#[tokio::test]
async fn json_instruction_is_cached_and_explained() {
    let apps = Apps::new(|_| {
        json(r#"{"app":"target","cache":{"prefix":"/some/path/*","ttl":60,"allow_bypass":true}}"#)
    })
    .await;
    let first = apps.get("/some/path/1").await;
    assert_eq!(apps.cache_steps(&first).await, ["the replay was cached for /some/path/*, for 60 s"]);
    let second = apps.get("/some/path").await;
    assert_eq!(apps.cache_steps(&second).await, ["by the replay cache of /some/path/*: to app=target"]);
    assert_eq!((apps.request_counts(), last_cache_status(&apps.target)), ((1, 2), (status("hit"), false)));
    assert_eq!(apps.get("/some/pathology").await.text(), "target");
    assert_eq!(apps.request_counts(), (2, 3));
    let third = with_headers(request("GET", "/some/path", ""), &[("fly-replay-cache-control", b"skip")]);
    let third = apps.send(third).await;
    assert_eq!(apps.cache_steps(&third).await, ["the client bypassed the replay cache of /some/path/*"]);
    assert_eq!(last_cache_status(&apps.target), (status("bypass"), true));
}

/// Fly.io's documentation says: "The cached replay is unique to the request domain."
#[tokio::test]
async fn cache_entries_are_per_host_and_the_longest_path_pattern_wins() {
    let mut apps = Apps::new(|received| {
        let pattern = match received.target.as_str() {
            "/a/b/c" => "/a/b",
            "/a/other" => return cacheable_replay("app=other", "a.example/a/other", "60"),
            _ => "/a/*",
        };
        cacheable_replay("app=target", pattern, "60")
    })
    .await;
    let app = apps.cluster.cluster_view(0).app_by_name("hello").unwrap().app.id;
    let address = apps.cluster.dedicated(app);
    apps.cluster.publish();
    let edge = apps.cluster.map(0, address, 80).await;
    let fetch = async |host: &str, path: &str| {
        let mut request = request("GET", path, "");
        request.headers_mut().insert("host", host.parse().unwrap());
        send(edge, request).await.text().to_owned()
    };
    for (host, path, answer, request) in [
        ("a.example", "/a/x", "target", 1),
        ("A.Example.:8080", "/a/y", "target", 1),
        ("b.example", "/a/x", "target", 2),
        ("b.example", "/a/x", "target", 2),
        ("a.example", "/a/other", "target", 2),
        ("a.example", "/b", "target", 3),
    ] {
        assert_eq!(
            (&*fetch(host, path).await, apps.hello.requests().len()),
            (answer, request),
            "{host}{path}"
        );
    }
    // An entry for the longer path is cached for a host that has no entry for the shorter path yet.
    for (host, path, answer, request) in [
        ("c.example", "/a/b/c", "target", 4),
        ("c.example", "/a/x", "target", 5),
        ("c.example", "/a/b", "target", 5),
        ("a.example", "/a/other", "target", 5),
    ] {
        assert_eq!(
            (&*fetch(host, path).await, apps.hello.requests().len()),
            (answer, request),
            "{host}{path}"
        );
    }
}
