//! Builds the messages of OTLP for spans that have ended, and for log records.

use opentelemetry::Value;
use opentelemetry_sdk::trace::SpanLimits;
use skein_model::attr;
use skein_model::event::{AppLabel, Event, Link, SpanId, SpanRef};
use skein_otlp::Message;
use skein_otlp::proto::collector::logs::v1::ExportLogsServiceRequest;
use skein_otlp::proto::collector::trace::v1::ExportTraceServiceRequest;
use skein_otlp::proto::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use skein_otlp::proto::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use skein_otlp::proto::resource::v1::Resource;
pub use skein_otlp::proto::trace::v1::span::SpanKind;
use skein_otlp::proto::trace::v1::status::StatusCode;
use skein_otlp::proto::trace::v1::{self as trace, ResourceSpans, ScopeSpans, Status};

use crate::environment::{SignalSettings, shortened};

/// The flag of a span or link that says that its trace is sampled (W3C Trace Context).
const SAMPLED: u32 = 1;

pub(crate) type Attributes = Vec<(&'static str, Value)>;

/// A span that has ended.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    pub id: SpanRef,
    pub parent: Option<SpanId>,
    pub name: String,
    pub kind: SpanKind,
    /// In microseconds since 1970.
    pub start_us: u64,
    pub end_us: u64,
    pub error: Option<String>,
    pub attributes: Attributes,
    pub links: Vec<Link>,
}

impl Span {
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.attributes.push((key, value.into()));
    }

    pub(crate) fn of_event(event: &Event, app: Option<&AppLabel>) -> Self {
        let mut attributes = event_attributes(event, app);
        attributes.push((attr::EVENT, event.text.clone().into()));
        if event.error.is_some() {
            attributes.push((attr::ERROR_TYPE, "_OTHER".into()));
        }
        Self {
            id: event.id,
            parent: event.parent,
            name: event.kind.name().to_owned(),
            kind: SpanKind::Internal,
            start_us: event.start_us,
            end_us: event.end_us,
            error: event.error.clone(),
            attributes,
            links: event.links.clone(),
        }
    }

    pub(crate) fn into_proto(mut self, settings: &SignalSettings, limits: &SpanLimits) -> trace::Span {
        self.attributes.extend(Link::summary(&self.links).map(|summary| (attr::CAUSE, summary.into())));
        let event = |link: &Link| {
            let attributes = vec![
                (attr::CAUSE, link.text.clone().into()),
                (attr::CAUSE_TRACE, link.to.trace_id.to_string().into()),
            ];
            trace::span::Event {
                time_unix_nano: self.end_us.saturating_mul(1_000),
                name: attr::CAUSE_EVENT.to_owned(),
                attributes: limited(attributes, settings),
                ..trace::span::Event::default()
            }
        };
        let link = |link: &Link| trace::span::Link {
            trace_id: link.to.trace_id.0.to_be_bytes().into(),
            span_id: link.to.span_id.0.to_be_bytes().into(),
            attributes: vec![pair(attr::CAUSE, link.text.clone())],
            flags: SAMPLED,
            ..trace::span::Link::default()
        };
        trace::Span {
            trace_id: self.id.trace_id.0.to_be_bytes().into(),
            span_id: self.id.span_id.0.to_be_bytes().into(),
            parent_span_id: self.parent.map(|parent| parent.0.to_be_bytes().into()).unwrap_or_default(),
            flags: SAMPLED,
            name: self.name,
            kind: self.kind.into(),
            start_time_unix_nano: self.start_us.saturating_mul(1_000),
            end_time_unix_nano: self.end_us.saturating_mul(1_000),
            attributes: limited(self.attributes, settings),
            links: self.links.iter().take(limits.max_links_per_span as usize).map(link).collect(),
            events: self.links.iter().take(limits.max_events_per_span as usize).map(event).collect(),
            status: self.error.map(|message| Status { message, code: StatusCode::Error.into() }),
            ..trace::Span::default()
        }
    }
}

fn event_attributes(event: &Event, app: Option<&AppLabel>) -> Attributes {
    let mut attributes: Attributes = vec![(attr::KIND, event.kind.trace_kind().as_str().into())];
    if let Some(app) = app {
        attributes
            .extend([(attr::APP, app.name.to_string().into()), (attr::ORG, app.org.to_string().into())]);
    }
    attributes.extend(event.machine.map(|machine| (attr::MACHINE, machine.to_string().into())));
    if !event.nodes.is_empty() {
        let names: Vec<&str> = event.nodes.iter().map(|node| node.as_str()).collect();
        attributes.push((attr::EVENT_NODES, names.join(",").into()));
    }
    attributes
}

/// The log record of an event, which names the event's span.
pub(crate) fn event_record(event: &Event, app: Option<&AppLabel>, settings: &SignalSettings) -> LogRecord {
    let (number, text) = match event.error {
        Some(_) => (SeverityNumber::Error, "ERROR"),
        None => (SeverityNumber::Info, "INFO"),
    };
    LogRecord {
        event_name: format!("{}{}", attr::PREFIX, event.kind.name().replace(' ', ".")),
        severity_number: number.into(),
        severity_text: text.to_owned(),
        trace_id: event.id.trace_id.0.to_be_bytes().into(),
        span_id: event.id.span_id.0.to_be_bytes().into(),
        flags: SAMPLED,
        ..record(event.message(), event.end_us, limited(event_attributes(event, app), settings))
    }
}

pub(crate) fn record(body: String, at_us: u64, attributes: Vec<KeyValue>) -> LogRecord {
    LogRecord {
        time_unix_nano: at_us.saturating_mul(1_000),
        observed_time_unix_nano: at_us.saturating_mul(1_000),
        body: Some(Value::from(body).into()),
        attributes,
        ..LogRecord::default()
    }
}

pub(crate) fn pair(key: &str, value: impl Into<Value>) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue::from(value.into())), ..KeyValue::default() }
}

/// Applies the limits for the number of attributes and the length of their values.
pub(crate) fn limited(attributes: Attributes, settings: &SignalSettings) -> Vec<KeyValue> {
    let limit = |(key, value): (&str, Value)| {
        if let Value::String(text) = &value
            && let Some(start) = shortened(text.as_str(), settings.max_value_length)
        {
            return pair(key, start.to_owned());
        }
        pair(key, value)
    };
    attributes.into_iter().take(settings.max_attributes as usize).map(limit).collect()
}

pub(crate) fn scope() -> Option<InstrumentationScope> {
    Some(InstrumentationScope { name: "skein".to_owned(), ..InstrumentationScope::default() })
}

pub(crate) fn traces(resource: Resource, spans: Vec<trace::Span>) -> Message {
    let scope_spans = vec![ScopeSpans { scope: scope(), spans, ..ScopeSpans::default() }];
    let group = ResourceSpans { resource: Some(resource), scope_spans, ..ResourceSpans::default() };
    Message::Traces(ExportTraceServiceRequest { resource_spans: vec![group] })
}

pub(crate) fn logs(resource: Resource, record: LogRecord) -> Message {
    let scope_logs = vec![ScopeLogs { scope: scope(), log_records: vec![record], ..ScopeLogs::default() }];
    let group = ResourceLogs { resource: Some(resource), scope_logs, ..ResourceLogs::default() };
    Message::Logs(ExportLogsServiceRequest { resource_logs: vec![group] })
}
