//! A collector outside of Skein: it receives OTLP over HTTP, and decodes it with the official definitions.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::Uri;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use prost::Message as _;
use tokio::runtime::Runtime;

use super::{TIMEOUT, eventually};

/// A span, a log record or a metric.
#[derive(Debug, Clone, Default)]
pub(crate) struct Item {
    /// The name; of a log record, the body.
    pub(crate) name: String,
    pub(crate) trace: String,
    pub(crate) id: String,
    pub(crate) parent: String,
    pub(crate) failed: bool,
    /// The ids of the linked spans.
    pub(crate) links: Vec<String>,
    /// Its own, and then those of its resource.
    pub(crate) attributes: Vec<(String, String)>,
}

impl Item {
    fn new(name: String, attributes: &[KeyValue], resource: Option<&Resource>) -> Self {
        let all = attributes.iter().chain(resource.into_iter().flat_map(|resource| &resource.attributes));
        let attributes = all.map(|pair| (pair.key.clone(), text(pair.value.as_ref()))).collect();
        Self { name, attributes, ..Self::default() }
    }

    /// The value of an attribute; empty if it is missing.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.attributes.iter().find(|(own, _)| own == key).map_or("", |(_, value)| value)
    }

    /// Whether this is the span of an event whose sentence contains `words`.
    pub(crate) fn is_event(&self, name: &str, words: &str) -> bool {
        self.name == name && self.get("skein.event").contains(words)
    }
}

#[derive(Debug, Default)]
struct Received {
    spans: Mutex<Vec<Item>>,
    logs: Mutex<Vec<Item>>,
    metrics: Mutex<Vec<Item>>,
    is_stalled: AtomicBool,
}

pub(crate) struct Collector {
    pub(crate) url: String,
    received: Arc<Received>,
    _runtime: Runtime,
}

impl Collector {
    pub(crate) fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}/v1/traces", listener.local_addr().unwrap());
        let received = Arc::<Received>::default();
        let router = axum::Router::new().fallback(receive).layer(DefaultBodyLimit::disable());
        runtime.spawn(axum::serve(listener, router.with_state(Arc::clone(&received))).into_future());
        Self { url, received, _runtime: runtime }
    }

    /// A stalled collector never answers the requests that arrive in that time.
    pub(crate) fn stall(&self, is_stalled: bool) {
        self.received.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(crate) fn spans(&self) -> Vec<Item> {
        self.received.spans.lock().unwrap().clone()
    }

    /// Waits for a span.
    #[track_caller]
    pub(crate) fn span(&self, what: &str, is_wanted: impl Fn(&Item) -> bool) -> Item {
        wait_for(&self.received.spans, what, is_wanted)
    }

    /// Waits for the span of an event whose sentence contains `words`.
    #[track_caller]
    pub(crate) fn event(&self, name: &str, words: &str) -> Item {
        self.span(&format!("the event {name}: {words}"), |span| span.is_event(name, words))
    }

    /// Waits for the first span of a request.
    #[track_caller]
    pub(crate) fn request(&self, id: &str) -> Item {
        self.span(id, |span| span.get("skein.request.id") == id && span.get("skein.kind") == "request")
    }

    /// Waits for a child of a span.
    #[track_caller]
    pub(crate) fn child(&self, parent: &Item, name: &str) -> Item {
        self.span(name, |span| (&span.trace, &span.parent, &*span.name) == (&parent.trace, &parent.id, name))
    }

    /// Waits for the spans to which a span links.
    #[track_caller]
    pub(crate) fn linked(&self, from: &Item) -> Vec<Item> {
        from.links.iter().map(|id| self.span("the target of a link", |span| span.id == *id)).collect()
    }

    #[track_caller]
    pub(crate) fn log(&self, words: &str) -> Item {
        wait_for(&self.received.logs, words, |record| record.name.contains(words))
    }

    #[track_caller]
    pub(crate) fn metric(&self, name: &str) -> Item {
        wait_for(&self.received.metrics, name, |metric| metric.name == name)
    }
}

#[track_caller]
fn wait_for(items: &Mutex<Vec<Item>>, what: &str, is_wanted: impl Fn(&Item) -> bool) -> Item {
    eventually(what, TIMEOUT, || {
        let items = items.lock().unwrap();
        let line = |item: &Item| format!("{:.200} {}", item.name, item.get("skein.event"));
        let latest = || items.iter().rev().take(60).map(line).collect::<Vec<_>>();
        items.iter().find(|item| is_wanted(item)).cloned().ok_or_else(latest)
    })
}

async fn receive(State(received): State<Arc<Received>>, uri: Uri, body: Bytes) {
    if received.is_stalled.load(Ordering::Relaxed) {
        return std::future::pending().await;
    }
    match uri.path() {
        "/v1/traces" => received.spans.lock().unwrap().extend(spans(&body)),
        "/v1/logs" => received.logs.lock().unwrap().extend(logs(&body)),
        "/v1/metrics" => received.metrics.lock().unwrap().extend(metrics(&body)),
        other => panic!("OTLP has no path {other}"),
    }
}

fn spans(body: &[u8]) -> Vec<Item> {
    let mut items = Vec::new();
    for group in ExportTraceServiceRequest::decode(body).unwrap().resource_spans {
        items.extend(group.scope_spans.into_iter().flat_map(|scope| scope.spans).map(|span| Item {
            trace: hex(&span.trace_id),
            id: hex(&span.span_id),
            parent: hex(&span.parent_span_id),
            failed: span.status.is_some_and(|status| status.code() == StatusCode::Error),
            links: span.links.iter().map(|link| hex(&link.span_id)).collect(),
            ..Item::new(span.name, &span.attributes, group.resource.as_ref())
        }));
    }
    items
}

fn logs(body: &[u8]) -> Vec<Item> {
    let mut items = Vec::new();
    for group in ExportLogsServiceRequest::decode(body).unwrap().resource_logs {
        items.extend(group.scope_logs.into_iter().flat_map(|scope| scope.log_records).map(|record| Item {
            trace: hex(&record.trace_id),
            id: hex(&record.span_id),
            ..Item::new(text(record.body.as_ref()), &record.attributes, group.resource.as_ref())
        }));
    }
    items
}

fn metrics(body: &[u8]) -> Vec<Item> {
    let mut items = Vec::new();
    for group in ExportMetricsServiceRequest::decode(body).unwrap().resource_metrics {
        let metrics = group.scope_metrics.into_iter().flat_map(|scope| scope.metrics);
        items.extend(metrics.map(|metric| Item::new(metric.name, &[], group.resource.as_ref())));
    }
    items
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn text(value: Option<&AnyValue>) -> String {
    match value.and_then(|value| value.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        Some(Value::BoolValue(flag)) => flag.to_string(),
        other => format!("{other:?}"),
    }
}
