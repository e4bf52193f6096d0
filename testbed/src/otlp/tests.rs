use std::io::Write as _;
use std::time::Duration;

use axum::http::request::Builder;
use axum::http::{Request, Response};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
use prost::Message as _;

use super::{Collector, StoreLimits, Viewer};

const REQUEST: &str = "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad";
const TIMEOUT: Duration = Duration::from_secs(30);

fn text(key: &str, value: &str) -> KeyValue {
    let value = Some(AnyValue { value: Some(Value::StringValue(value.into())) });
    KeyValue { key: key.into(), value, ..KeyValue::default() }
}

fn message(trace: u8, spans: &[(u8, Option<u8>)]) -> ExportTraceServiceRequest {
    let span = |&(id, parent): &(u8, Option<u8>)| Span {
        trace_id: vec![trace; 16],
        span_id: vec![id; 8],
        parent_span_id: parent.map(|id| vec![id; 8]).unwrap_or_default(),
        name: "GET".into(),
        kind: 2,
        start_time_unix_nano: 1_000,
        end_time_unix_nano: 2_000,
        attributes: vec![text("skein.request.id", &format!("{REQUEST}{trace}"))],
        ..Span::default()
    };
    let resource = Resource {
        attributes: vec![text("service.name", "skein"), text("service.instance.id", "iad-1")],
        ..Resource::default()
    };
    let scope = ScopeSpans { spans: spans.iter().map(span).collect(), ..ScopeSpans::default() };
    let group =
        ResourceSpans { resource: Some(resource), scope_spans: vec![scope], ..ResourceSpans::default() };
    ExportTraceServiceRequest { resource_spans: vec![group] }
}

async fn collector(limits: StoreLimits) -> Collector {
    Collector::start(limits).unwrap()
}

/// Sends a request on a connection of its own, and reads the whole response.
async fn exchange(request: Builder, body: impl Into<Bytes>) -> Response<Bytes> {
    let client = legacy::Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request.body(Full::new(body.into())).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    Response::from_parts(head, body.collect().await.unwrap().to_bytes())
}

fn post(collector: &Collector, media: &str) -> Builder {
    Request::post(format!("{}/v1/traces", collector.http_url())).header("content-type", media)
}

async fn add(collector: &Collector, message: &ExportTraceServiceRequest) -> ExportTraceServiceResponse {
    let response = exchange(post(collector, "application/x-protobuf"), message.encode_to_vec()).await;
    assert_eq!(response.status(), 200);
    ExportTraceServiceResponse::decode(response.into_body()).unwrap()
}

#[tokio::test]
async fn span_is_found_by_trace_id_and_request_id() {
    let collector = collector(StoreLimits::default()).await;
    let mut client = TraceServiceClient::connect(collector.grpc_url()).await.unwrap();
    client = client.send_compressed(tonic::codec::CompressionEncoding::Gzip);
    client.export(message(7, &[(1, None)])).await.unwrap();
    let by_trace = collector.store().get(&HEXLOWER.encode(&[7; 16])).unwrap();
    assert_eq!(by_trace.spans[0].instance.as_deref(), Some("iad-1"));
    assert_eq!(by_trace.spans[0].kind, "server");
    assert_eq!(collector.store().get(&format!("{REQUEST}7")), Some(by_trace));
    assert_eq!(collector.store().get("other"), None);
}

#[tokio::test]
async fn http_accepts_protobuf_json_and_gzip() {
    let collector = collector(StoreLimits::default()).await;
    assert_eq!(add(&collector, &message(1, &[(1, None)])).await.partial_success, None);

    let json = serde_json::to_vec(&message(2, &[(1, None)])).unwrap();
    let response = exchange(post(&collector, "application/json"), json).await;
    assert_eq!(response.status(), 200);

    let mut zipped = GzEncoder::new(Vec::new(), Compression::default());
    zipped.write_all(&message(3, &[(1, None)]).encode_to_vec()).unwrap();
    let request = post(&collector, "application/x-protobuf").header("content-encoding", "gzip");
    assert_eq!(exchange(request, zipped.finish().unwrap()).await.status(), 200);

    for trace in 1..=3 {
        assert!(collector.store().get(&HEXLOWER.encode(&[trace; 16])).is_some(), "trace {trace}");
    }
}

#[tokio::test]
async fn invalid_message_is_refused_and_the_collector_continues() {
    let collector = collector(StoreLimits::default()).await;
    let send = async |media: &str, body: &'static [u8]| {
        exchange(post(&collector, media), body).await.status().as_u16()
    };
    assert_eq!(send("application/x-protobuf", b"\xff\xff\xff").await, 400);
    assert_eq!(send("application/json", b"{").await, 400);
    assert_eq!(send("text/plain", b"hello").await, 415);
    let mut invalid = message(4, &[(1, None), (2, Some(1))]);
    invalid.resource_spans[0].scope_spans[0].spans[0].trace_id = vec![1, 2];
    let response = add(&collector, &invalid).await;
    assert_eq!(response.partial_success.unwrap().rejected_spans, 1);
    assert_eq!(collector.store().get(&HEXLOWER.encode(&[4; 16])).unwrap().spans.len(), 1);
}

#[tokio::test]
async fn oldest_traces_are_removed_when_the_store_is_full() {
    let limits = StoreLimits { traces: 2, spans: 100, spans_per_trace: 2 };
    let collector = collector(limits).await;
    for trace in 1..=3 {
        add(&collector, &message(trace, &[(1, None), (2, Some(1)), (3, Some(1))])).await;
    }
    assert_eq!(collector.store().get(&format!("{REQUEST}1")), None);
    let stored = collector.store().get(&format!("{REQUEST}3")).unwrap();
    assert_eq!((stored.spans.len(), stored.dropped_spans), (2, 1));
    add(&collector, &message(3, &[(1, None)])).await;
    assert_eq!(
        collector.store().get(&format!("{REQUEST}3")).unwrap().spans.len(),
        2,
        "sent twice, kept once"
    );
}

#[tokio::test]
async fn trace_is_complete_when_the_missing_parent_arrives() {
    let collector = collector(StoreLimits::default()).await;
    add(&collector, &message(5, &[(2, Some(1)), (4, Some(3))])).await;
    let store = collector.store().clone();
    let id = HEXLOWER.encode(&[5; 16]);
    let missing_spans = message(5, &[(1, None), (3, Some(1))]);
    let (trace, _) = tokio::join!(store.wait_until_complete(&id, TIMEOUT), add(&collector, &missing_spans));
    let trace = trace.unwrap();
    assert_eq!(trace.spans.len(), 4);
    assert_eq!(collector.store().wait_until_complete("unknown", Duration::ZERO).await, None);
}

/// A message with these spans, as a node forwards it for an app of `org`.
fn of_app(org: &str, trace: u8, spans: &[(u8, Option<u8>)]) -> ExportTraceServiceRequest {
    let mut message = message(trace, spans);
    let group = &mut message.resource_spans[0];
    group.resource.as_mut().unwrap().attributes = vec![text("skein.app.name", org), text("skein.org", org)];
    group.scope_spans[0].spans.iter_mut().for_each(|span| span.attributes.clear());
    message
}

#[tokio::test]
async fn organization_sees_only_its_own_spans_and_cannot_displace_others() {
    let collector = collector(StoreLimits { traces: 4, spans: 100, spans_per_trace: 3 }).await;
    let mut request = message(1, &[(1, None), (2, Some(1))]);
    request.resource_spans[0].scope_spans[0].spans[0].attributes.push(text("skein.org", "acme"));
    add(&collector, &of_app("evil", 1, &[(1, None), (7, Some(1)), (8, Some(1)), (9, Some(1))])).await;
    add(&collector, &request).await;
    add(&collector, &of_app("acme", 1, &[(3, Some(2))])).await;
    let senders = |org: &str| {
        let trace =
            Viewer::Orgs([org.to_owned()].into()).restrict(collector.store().get(&format!("{REQUEST}1"))?)?;
        let senders = trace.spans.iter().map(|span| span.sent_by.as_deref().unwrap_or("skein"));
        Some((senders.collect::<Vec<_>>().join(" "), trace.request_ids.len()))
    };
    assert_eq!(senders("acme"), Some(("skein skein acme".into(), 1)));
    assert_eq!(senders("evil"), Some(("evil evil evil".into(), 0)));
    assert_eq!(senders("other"), None);

    for trace in 2..50 {
        add(&collector, &of_app("evil", trace, &[(1, None)])).await;
    }

    assert_eq!(senders("acme"), Some(("skein skein acme".into(), 1)));
    let listed = |viewer| collector.store().list(&viewer, &Default::default()).len();
    assert_eq!([listed(Viewer::Operator), listed(Viewer::Orgs(["acme".to_owned()].into()))], [4, 1]);
}
