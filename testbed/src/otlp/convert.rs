//! Converts messages of the OpenTelemetry protocol (OTLP) to the spans of the store.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use serde_json::json;
use skein_model::attr;
use skein_otlp::proto::collector::trace::v1::ExportTraceServiceRequest;
use skein_otlp::proto::common::v1::any_value::Value;
use skein_otlp::proto::common::v1::{AnyValue, KeyValue};
use skein_otlp::proto::trace::v1::span::{Event, SpanKind};
use skein_otlp::proto::trace::v1::status::StatusCode;
use skein_otlp::proto::trace::v1::{Span, Status};

use crate::trace::{EventJson, LinkJson, SpanJson};

/// Each span gets a copy of some attributes of its resource, which are cut to this length.
const MAX_RESOURCE_CHARS: usize = 256;
/// About the memory of a value, an event or a link, and that of a map with a few entries.
const VALUE_BYTES: usize = 48;
const MAP_BYTES: usize = 512;

/// A span with its trace id.
pub(super) struct Received {
    pub(super) trace_id: String,
    pub(super) span: SpanJson,
    /// About the memory that it takes beyond that of any span.
    pub(super) bytes: usize,
}

/// Returns the valid spans of a message, and the number of invalid ones.
pub(super) fn spans(request: ExportTraceServiceRequest) -> (Vec<Received>, usize) {
    let mut accepted = Vec::new();
    let mut rejected = 0;
    for group in request.resource_spans {
        let resource = attributes(group.resource.map(|resource| resource.attributes).unwrap_or_default());
        for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            match convert(span, &resource) {
                Some(received) => accepted.push(received),
                None => rejected += 1,
            }
        }
    }
    (accepted, rejected)
}

fn convert(span: Span, resource: &BTreeMap<String, serde_json::Value>) -> Option<Received> {
    let trace_id = id(&span.trace_id, 16)?;
    let of_event = |event: &Event| VALUE_BYTES + map_overhead(&event.attributes);
    let bytes = prost::Message::encoded_len(&span)
        + span.attributes.iter().map(|pair| overhead(pair.value.as_ref())).sum::<usize>()
        + span.events.iter().map(of_event).sum::<usize>()
        + span.links.len() * VALUE_BYTES;
    let text =
        |name: &str| Some(resource.get(name)?.as_str()?.chars().take(MAX_RESOURCE_CHARS).collect::<String>());
    let events = span.events.into_iter().map(|event| EventJson {
        name: event.name,
        unix_ns: event.time_unix_nano,
        attributes: attributes(event.attributes),
    });
    let kind = match SpanKind::try_from(span.kind).unwrap_or(SpanKind::Unspecified) {
        SpanKind::Unspecified | SpanKind::Internal => "internal",
        SpanKind::Server => "server",
        SpanKind::Client => "client",
        SpanKind::Producer => "producer",
        SpanKind::Consumer => "consumer",
    };
    let links = span.links.into_iter().filter_map(|link| {
        let cause =
            attributes(link.attributes).get(attr::CAUSE).and_then(|cause| cause.as_str()).map(str::to_owned);
        Some(LinkJson { trace_id: id(&link.trace_id, 16)?, span_id: id(&link.span_id, 8)?, cause })
    });
    let mut span = SpanJson {
        span_id: id(&span.span_id, 8)?,
        parent_span_id: id(&span.parent_span_id, 8),
        name: span.name,
        kind: kind.into(),
        service: text(attr::SERVICE_NAME).unwrap_or_default(),
        instance: text(attr::SERVICE_INSTANCE_ID),
        region: text(attr::CLOUD_REGION),
        start_unix_ns: span.start_time_unix_nano,
        end_unix_ns: span.end_time_unix_nano,
        error: error(span.status),
        attributes: attributes(span.attributes),
        events: events.collect(),
        org: text(attr::ORG),
        sent_by: text(attr::APP),
        links: links.collect(),
    };
    if span.sent_by.is_none() {
        span.org = span.text(attr::ORG).map(str::to_owned);
    }
    Some(Received { trace_id, span, bytes })
}

/// The memory of a value beyond the length of its encoding, in which an empty one has two bytes.
fn overhead(value: Option<&AnyValue>) -> usize {
    let nested = match value.and_then(|value| value.value.as_ref()) {
        Some(Value::ArrayValue(array)) => array.values.iter().map(|value| overhead(Some(value))).sum(),
        Some(Value::KvlistValue(list)) => map_overhead(&list.values),
        _ => 0,
    };
    VALUE_BYTES + nested
}

fn map_overhead(pairs: &[KeyValue]) -> usize {
    let of_map = if pairs.is_empty() { 0 } else { MAP_BYTES };
    of_map + pairs.iter().map(|pair| overhead(pair.value.as_ref())).sum::<usize>()
}

fn id(bytes: &[u8], length: usize) -> Option<String> {
    (bytes.len() == length && bytes.iter().any(|byte| *byte != 0)).then(|| HEXLOWER.encode(bytes))
}

fn error(status: Option<Status>) -> Option<String> {
    let status = status.filter(|status| status.code == StatusCode::Error as i32)?;
    Some(status.message)
}

fn attributes(pairs: Vec<KeyValue>) -> BTreeMap<String, serde_json::Value> {
    pairs.into_iter().map(|pair| (pair.key, json(pair.value))).collect()
}

fn json(value: Option<AnyValue>) -> serde_json::Value {
    match value.and_then(|value| value.value) {
        None => serde_json::Value::Null,
        Some(Value::StringValue(text)) => json!(text),
        Some(Value::BoolValue(value)) => json!(value),
        Some(Value::IntValue(value)) => json!(value),
        Some(Value::DoubleValue(value)) => json!(value),
        Some(Value::BytesValue(bytes)) => json!(HEXLOWER.encode(&bytes)),
        Some(Value::ArrayValue(array)) => {
            array.values.into_iter().map(|value| json(Some(value))).collect::<Vec<_>>().into()
        }
        Some(Value::KvlistValue(list)) => list
            .values
            .into_iter()
            .map(|pair| (pair.key, json(pair.value)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
        Some(Value::StringValueStrindex(index)) => json!(index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_counts_by_its_memory_and_copies_little_of_its_resource() {
        let resource = BTreeMap::from([(attr::SERVICE_NAME.to_owned(), json!("a".repeat(1 << 20)))]);
        let events = vec![Event { attributes: vec![KeyValue::default()], ..Event::default() }; 1_000];
        let span = Span { trace_id: vec![1; 16], span_id: vec![1; 8], events, ..Span::default() };
        let received = convert(span, &resource).unwrap();
        assert_eq!(received.span.service.len(), MAX_RESOURCE_CHARS);
        assert!(received.bytes > 1_000 * MAP_BYTES, "{}", received.bytes);
    }
}
