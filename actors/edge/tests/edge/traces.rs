//! OpenTelemetry traces: each request is one trace, across nodes and replays.

use std::sync::{Arc, Mutex};

use opentelemetry::trace::{SpanKind, TracerProvider};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use skein_routing::explain::RequestRef;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt;

use crate::backend::{ReceivedRequest, Server, get, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::outages::until_overdue;
use crate::relays::cut_links;

#[derive(Debug, Clone, Default)]
struct SpanCollector(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for SpanCollector {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

impl SpanCollector {
    /// Collects the spans of this thread until the guard is dropped.
    fn collect_on_this_thread(&self) -> (SdkTracerProvider, tracing::subscriber::DefaultGuard) {
        let provider = SdkTracerProvider::builder().with_simple_exporter(self.clone()).build();
        let skein_spans = filter_fn(|span| span.target() == skein_model::attr::SPAN_TARGET);
        let layer =
            tracing_opentelemetry::layer().with_tracer(provider.tracer("test")).with_filter(skein_spans);
        // While only one subscriber exists, another test's thread can disable a call site for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
        (provider, guard)
    }

    fn spans_named(&self, name: &str, kind: SpanKind) -> Vec<SpanData> {
        let all = self.0.lock().unwrap().clone();
        all.into_iter().filter(|span| span.name == name && span.span_kind == kind).collect()
    }
}

fn attribute(span: &SpanData, key: &str) -> Option<String> {
    let found = span.attributes.iter().find(|pair| pair.key.as_str() == key);
    found.map(|pair| pair.value.to_string())
}

/// The trace has one span for each attempt.
#[tokio::test]
async fn trace_of_a_replay_loop_has_eleven_attempts() {
    let collected = SpanCollector::default();
    let _subscriber = collected.collect_on_this_thread();
    let ping = Server::with_handler(|_| replay("app=pong;state=s")).await;
    let pong = Server::with_handler(|_| {
        crate::replays::json::json(r#"{"app": "hello", "fallback": "prefer_self", "timeout": "30s"}"#)
    })
    .await;
    let mut cluster = TestCluster::new(&["iad"]);
    for (name, server) in [("hello", &ping), ("pong", &pong)] {
        let app = cluster.app(name);
        cluster.machine(0, app, server.address, HTTP);
    }
    cluster.publish();
    let mut client_request = request("GET", "/", "");
    client_request
        .headers_mut()
        .insert("traceparent", format!("00-{TRACE}-b7ad6b7169203331-01").parse().unwrap());
    let response = send(cluster.map_shared(0, 80).await, client_request).await;
    assert_eq!(response.header("skein-error"), Some("PA02"));
    eventually("the request has ended", || collected.spans_named("GET", SpanKind::Server).len() == 1).await;
    let attempts = collected.spans_named("GET", SpanKind::Client);
    let attributes =
        |key| attempts.iter().map(|span| attribute(span, key).unwrap_or_default()).collect::<Vec<_>>();
    let hops: Vec<String> =
        std::iter::once(String::new()).chain((1..=10).map(|hop: u32| hop.to_string())).collect();
    assert_eq!(attributes("skein.replay.hop"), hops, "eleven attempts");
    let alternating = |first: &str, second: &str| {
        let alternating = [first, second].into_iter().cycle().take(10).map(str::to_owned);
        std::iter::once(String::new()).chain(alternating).collect::<Vec<_>>()
    };
    assert_eq!(attributes("skein.replay.form"), alternating("header", "json"));
    assert_eq!(attributes("skein.replay.kind"), alternating("app", "app"));
    assert_eq!(attributes("skein.replay.fallback"), alternating("", "prefer_self"));
    assert_eq!(attributes("skein.replay.timeout_ms"), alternating("", "30000"));
    let root = &collected.spans_named("GET", SpanKind::Server)[0];
    assert_eq!(attribute(root, "skein.error.code").as_deref(), Some("PA02"));
}

/// The reason for a failed replay and the unavailable preferred Machine are attributes of the next
/// attempt.
#[tokio::test]
async fn trace_shows_a_failed_replay_and_an_unavailable_preferred_machine() {
    let collected = SpanCollector::default();
    let _subscriber = collected.collect_on_this_thread();
    let server =
        Server::with_handler(|received: &ReceivedRequest| match received.header("fly-replay-failed") {
            None => replay("region=nrt;fallback=force_self"),
            Some(_) => text(200, "back"),
        })
        .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish();
    let mut client_request = request("GET", "/", "");
    client_request
        .headers_mut()
        .insert("traceparent", format!("00-{TRACE}-b7ad6b7169203331-01").parse().unwrap());
    client_request.headers_mut().insert("fly-prefer-instance-id", "gone".parse().unwrap());
    assert_eq!(send(cluster.map_shared(0, 80).await, client_request).await.text(), "back");
    eventually("the request has ended", || collected.spans_named("GET", SpanKind::Server).len() == 1).await;
    let attempts = collected.spans_named("GET", SpanKind::Client);
    let attributes =
        |key| attempts.iter().map(|span| attribute(span, key).unwrap_or_default()).collect::<Vec<_>>();
    assert_eq!(attributes("skein.replay.failed"), ["", "no_candidate"]);
    assert_eq!(
        attributes("skein.route.preferred_unavailable"),
        ["gone", "gone"],
        "the fallback repeats the original request"
    );
}

#[tokio::test]
async fn replayed_request_is_one_trace_from_the_client_to_the_last_machine() {
    let collected = SpanCollector::default();
    let _subscriber = collected.collect_on_this_thread();
    let near = Server::with_handler(|received: &ReceivedRequest| match received.header("fly-replay-src") {
        None => replay("region=lhr"),
        Some(_) => text(200, "back?"),
    })
    .await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, near.address, HTTP);
    cluster.machine(1, app, far.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let sampled_request = |sampled: &str| {
        let mut request = request("POST", "/x", "body");
        let context = format!("00-{TRACE}-b7ad6b7169203331-{sampled}");
        request.headers_mut().insert("traceparent", context.parse().unwrap());
        request
    };

    assert_eq!(send(edge, sampled_request("00")).await.text(), "far");
    assert_eq!(far.requests()[0].header("traceparent"), Some(&*format!("00-{TRACE}-b7ad6b7169203331-00")));
    assert!(collected.0.lock().unwrap().is_empty(), "the client did not sample the request");

    assert_eq!(send(edge, sampled_request("01")).await.text(), "far");
    let all = || collected.0.lock().unwrap().clone();
    let named = |name: &str, kind: SpanKind| collected.spans_named(name, kind);
    eventually("all spans are exported", || {
        named("POST", SpanKind::Server).len() == 1
            && named("POST", SpanKind::Client).len() == 2
            && named("backhaul", SpanKind::Client).len() == 1
            && named("backhaul", SpanKind::Server).len() == 1
            && named("route", SpanKind::Internal).len() >= 2
    })
    .await;
    assert!(all().iter().all(|span| span.span_context.trace_id().to_string() == TRACE));
    let root = &named("POST", SpanKind::Server)[0];
    assert_eq!(root.parent_span_id.to_string(), "b7ad6b7169203331");
    let root_id = root.span_context.span_id();
    let out = &named("backhaul", SpanKind::Client)[0];
    let into = &named("backhaul", SpanKind::Server)[0];
    assert_eq!(out.parent_span_id, root_id);
    assert_eq!(into.parent_span_id, out.span_context.span_id());
    let to_machine = named("POST", SpanKind::Client);
    let first = to_machine.iter().find(|span| span.parent_span_id == root_id).unwrap();
    let last = to_machine.iter().find(|span| span.parent_span_id == into.span_context.span_id()).unwrap();
    for (server, span) in [(&near, first), (&far, last)] {
        let context = format!("00-{TRACE}-{}-01", span.span_context.span_id());
        assert_eq!(server.requests()[1].header("traceparent"), Some(&*context));
    }
    let is_after_replay = |span: &SpanData| {
        span.attributes
            .iter()
            .any(|pair| pair.key.as_str() == "skein.replay.hop" && pair.value.as_str() == "1")
    };
    assert!(is_after_replay(out) && !is_after_replay(first), "the attempt after the replay names it");
    let passed_over = named("route", SpanKind::Internal).into_iter().flat_map(|span| span.attributes);
    let passed_over = passed_over.filter(|pair| pair.key.as_str() == "skein.route.passed_over");
    let passed_over: Vec<_> = passed_over.map(|pair| pair.value.to_string()).collect();
    assert_eq!(passed_over, ["1 further away", "1 outside the region asked for"]);
    let explanation = cluster.nodes[0].edge.explain(RequestRef::Trace(TRACE.parse().unwrap())).unwrap();
    assert_eq!((explanation.steps.len(), explanation.trace_id.unwrap().to_string()), (3, TRACE.to_owned()));
    let has = |key: &str, value: &str| {
        root.attributes.iter().any(|pair| pair.key.as_str() == key && pair.value.as_str() == value)
    };
    assert!(
        has("http.response.status_code", "200")
            && has("server.address", "hello.localhost")
            && has("skein.app.name", "hello"),
        "{:?}",
        root.attributes
    );
}

#[tokio::test]
async fn wait_for_a_silent_link_is_one_span() {
    let collected = SpanCollector::default();
    let _subscriber = collected.collect_on_this_thread();
    let server = Server::with_handler(|_| text(200, "")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);

    cut_links(&cluster, &[(0, 1)]);
    until_overdue(&cluster, 0, 1).await;
    let mut post = request("POST", "/", "1");
    post.headers_mut().insert("traceparent", format!("00-{TRACE}-b7ad6b7169203331-01").parse().unwrap());
    assert_eq!(send(edge, post).await.status, 200);

    eventually("the request has ended", || collected.spans_named("POST", SpanKind::Server).len() == 1).await;
    let count = |name| {
        let spans = collected.spans_named(name, SpanKind::Internal);
        spans.iter().filter(|span| span.span_context.trace_id().to_string() == TRACE).count()
    };
    // On a busy host, the node can be suspect before the request arrives.
    assert!(matches!((count("route"), count("pause")), (2, 1) | (1, 0)), "{} decisions", count("route"));
}
