//! Decides which requests are traced, and creates their spans. There is a span for the request itself, each routing
//! decision, each wait in the queue and each attempt, but never one for a frame. For an untraced request, setting an
//! attribute costs one comparison.

use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderMap, HeaderValue, Method};
use opentelemetry::trace::{SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState};
use opentelemetry::{Context, KeyValue, Value};
use skein_model::attr::{self, SPAN_TARGET};
use skein_model::event::{self, Link, SpanRef, TraceKind};
use skein_model::facts::Facts;
use skein_model::sampling::Sampler;
use skein_model::{AppId, NodeNumber, Random};
use skein_routing::headers::TRACEPARENT;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The trace of a request or of one attempt.
#[derive(Debug, Clone)]
pub(crate) enum Trace {
    /// The request is not traced here. The Machine gets the context that the client sent. Without one it gets none: an
    /// SDK would follow a context that says "not sampled", and record nothing.
    Untraced(Option<HeaderValue>),
    /// The request is traced. Further spans are children of this one.
    Sampled(Span),
}

/// The name of a request's span, and its attribute for the method. The conventions limit both to the known methods.
pub fn method_names(method: &str) -> (&str, &str) {
    let known = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE", "QUERY"];
    if known.contains(&method) { (method, method) } else { ("HTTP", "_OTHER") }
}

impl Trace {
    /// Starts the trace of a client's request.
    pub(crate) fn begin(
        headers: &HeaderMap,
        method: &Method,
        sampler: &Sampler,
        now_ms: u64,
        rng: &mut impl Random,
    ) -> Self {
        let header = single_traceparent(headers);
        let client_context = header.and_then(parse);
        let forwarded = client_context.as_ref().and(header);
        if sampler.decide(client_context.as_ref().map(SpanContext::is_sampled), now_ms, rng)
            && let Some(trace) =
                Self::root(method_names(method.as_str()).0, TraceKind::Request, client_context)
        {
            trace.set_method(method);
            return trace;
        }
        Self::Untraced(forwarded.cloned())
    }

    /// Starts the trace of a TCP connection or a UDP flow, whose clients send no context.
    pub(crate) fn begin_raw(
        name: &str,
        kind: TraceKind,
        sampler: &Sampler,
        now_ms: u64,
        rng: &mut impl Random,
    ) -> Self {
        let trace = sampler.decide(None, now_ms, rng).then(|| Self::root(name, kind, None));
        trace.flatten().unwrap_or(Self::Untraced(None))
    }

    /// `None` if the node has no collector.
    fn root(name: &str, kind: TraceKind, parent: Option<SpanContext>) -> Option<Self> {
        let span = tracing::info_span!(target: SPAN_TARGET, parent: None, "request", otel.name = name, otel.kind = "server");
        let trace = start_span(&span, parent).then_some(Self::Sampled(span))?;
        trace.set(attr::KIND, || kind.as_str());
        Some(trace)
    }

    /// Continues a trace that another node has started. `None` if tracing is disabled on this node or the
    /// context is invalid.
    pub(crate) fn resume(traceparent: &str) -> Option<Self> {
        let context = parse(&HeaderValue::from_str(traceparent).ok()?)?;
        let span = tracing::info_span!(target: SPAN_TARGET, parent: None, "backhaul", otel.kind = "server");
        start_span(&span, Some(context)).then_some(Self::Sampled(span))
    }

    pub(crate) fn is_sampled(&self) -> bool {
        matches!(self, Self::Sampled(_))
    }

    /// Whether the request is not traced, and its client has sent a valid context.
    pub(crate) fn forwards_context(&self) -> bool {
        matches!(self, Self::Untraced(Some(_)))
    }

    /// The client's span, for a request that is not traced.
    pub(crate) fn client_span(&self) -> Option<SpanRef> {
        let Self::Untraced(Some(header)) = self else { return None };
        parse(header).as_ref().map(span_ref)
    }

    /// The span of a routing decision.
    pub(crate) fn route(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "route", otel.kind = "internal"))
    }

    /// The span of the time in the queue.
    pub(crate) fn queue(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "queue", otel.kind = "internal"))
    }

    /// The span of consecutive pauses between routing decisions.
    pub(crate) fn pause(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "pause", otel.kind = "internal"))
    }

    /// The span of a request to another node.
    pub(crate) fn backhaul(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "backhaul", otel.kind = "client"))
    }

    pub(crate) fn machine(&self, method: &Method) -> Self {
        let span = self.child(|parent| {
            let name = method_names(method.as_str()).0;
            tracing::info_span!(target: SPAN_TARGET, parent: parent, "machine", otel.name = name, otel.kind = "client")
        });
        span.set_method(method);
        span
    }

    fn child(&self, make: impl FnOnce(&Span) -> Span) -> Self {
        match self {
            Self::Untraced(context) => Self::Untraced(context.clone()),
            Self::Sampled(span) => Self::Sampled(make(span)),
        }
    }

    /// Sets an attribute. The value is computed only if the request is traced.
    pub(crate) fn set<V: Into<Value>>(&self, key: &'static str, value: impl FnOnce() -> V) {
        if let Self::Sampled(span) = self {
            span.set_attribute(key, value());
        }
    }

    fn set_method(&self, method: &Method) {
        let Self::Sampled(span) = self else { return };
        let value = method_names(method.as_str()).1;
        span.set_attribute(attr::METHOD, value.to_owned());
        if value != method.as_str() {
            span.set_attribute(attr::METHOD_ORIGINAL, skein_routing::explain::method(method));
        }
    }

    /// Names the app of the span, and its organization, which may see the span and those below it.
    pub(crate) fn set_app(&self, facts: &Facts, app: AppId) {
        if let Self::Sampled(span) = self
            && let Some(label) = facts.app_label(app)
        {
            span.set_attribute(attr::APP, label.name.to_string());
            span.set_attribute(attr::ORG, label.org.to_string());
        }
    }

    /// Names the node to which a client span goes.
    pub(crate) fn set_peer(&self, facts: &Facts, node: NodeNumber) {
        self.set(attr::PEER_SERVICE, || facts.node_label(node).to_string());
    }

    /// Marks the span as failed.
    pub(crate) fn fail(&self, why: &str) {
        if let Self::Sampled(span) = self {
            span.set_status(Status::error(why.to_owned()));
            span.set_attribute(attr::ERROR_TYPE, why.to_owned());
        }
    }

    /// The value of `traceparent` for the next hop.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        match self {
            Self::Untraced(context) => context.clone(),
            Self::Sampled(span) => HeaderValue::from_str(&text(span)?).ok(),
        }
    }

    /// The trace id; `None` if the request is not traced.
    pub(crate) fn id(&self) -> Option<skein_model::TraceId> {
        let Self::Sampled(span) = self else { return None };
        let context = span.context();
        let span = context.span();
        let context = span.span_context();
        context.is_valid().then(|| span_ref(context).trace_id)
    }

    /// The context for another node; `None` if the request is not traced.
    pub(crate) fn traceparent(&self) -> Option<String> {
        match self {
            Self::Untraced(_) => None,
            Self::Sampled(span) => text(span),
        }
    }
}

/// The span of a request that has ended. It is exported when this is dropped or ended.
#[derive(Debug)]
pub struct OpenSpan(pub(super) Span);

impl OpenSpan {
    pub fn id(&self) -> SpanRef {
        span_ref(self.0.context().span().span_context())
    }

    /// `end_us` is the end of the request, in microseconds since 1970.
    pub fn end(self, causes: Vec<Link>, end_us: u64) {
        let context = self.0.context();
        let span = context.span();
        let end = UNIX_EPOCH + Duration::from_micros(end_us);
        span.set_attributes(Link::summary(&causes).map(|summary| KeyValue::new(attr::CAUSE, summary)));
        for Link { to, text } in causes {
            let linked = SpanContext::new(
                to.trace_id.0.into(),
                to.span_id.0.into(),
                TraceFlags::SAMPLED,
                true,
                TraceState::default(),
            );
            let cause = KeyValue::new(attr::CAUSE, text);
            let trace = KeyValue::new(attr::CAUSE_TRACE, to.trace_id.to_string());
            span.add_event_with_timestamp(attr::CAUSE_EVENT, end, vec![cause.clone(), trace]);
            span.add_link(linked, vec![cause]);
        }
        span.end_with_timestamp(end);
    }
}

fn span_ref(context: &SpanContext) -> SpanRef {
    SpanRef {
        trace_id: skein_model::TraceId(u128::from_be_bytes(context.trace_id().to_bytes())),
        span_id: event::SpanId(u64::from_be_bytes(context.span_id().to_bytes())),
    }
}

/// Sets the parent of a span. Returns false if the span is not collected.
fn start_span(span: &Span, parent: Option<SpanContext>) -> bool {
    if span.is_disabled() {
        return false;
    }
    match parent {
        Some(parent) => span.set_parent(Context::new().with_remote_span_context(parent)).is_ok(),
        None => text(span).is_some(),
    }
}

fn text(span: &Span) -> Option<String> {
    let context = span.context();
    let span = context.span();
    let context = span.span_context();
    context.is_valid().then(|| {
        format!("00-{}-{}-{:02x}", context.trace_id(), context.span_id(), context.trace_flags().to_u8())
    })
}

/// Whether a request has a valid `traceparent`.
pub(crate) fn has_traceparent(headers: &HeaderMap) -> bool {
    single_traceparent(headers).and_then(parse).is_some()
}

/// The `traceparent` of a request. `None` if the header is repeated: such a request starts a new trace (W3C
/// Trace Context, section 4.3).
fn single_traceparent(headers: &HeaderMap) -> Option<&HeaderValue> {
    let mut values = headers.get_all(TRACEPARENT).iter();
    let first = values.next()?;
    values.next().is_none().then_some(first)
}

fn parse(value: &HeaderValue) -> Option<SpanContext> {
    let text = value.to_str().ok()?;
    let mut parts = text.split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    let lower_hex = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    let valid = version.len() == 2
        && version != "ff"
        && trace.len() == 32
        && span.len() == 16
        && flags.len() == 2
        && [version, trace, span, flags].into_iter().all(lower_hex)
        // Version 00 has exactly four parts; later versions may have more.
        && (version != "00" || parts.next().is_none());
    if !valid {
        return None;
    }
    let context = SpanContext::new(
        TraceId::from_hex(trace).ok()?,
        SpanId::from_hex(span).ok()?,
        TraceFlags::new(u8::from_str_radix(flags, 16).ok()? & 1),
        true,
        TraceState::default(),
    );
    context.is_valid().then_some(context)
}

#[cfg(test)]
mod tests {
    use skein_model::random::Seed;
    use skein_model::sampling::Sampling;

    use super::*;

    /// Traces only requests whose client has sampled them.
    const ONLY_SAMPLED_BY_CLIENT: Sampling = Sampling { per_second: 0, ratio: 0.0, follows_client: true };

    fn context(text: &'static str) -> Option<SpanContext> {
        parse(&HeaderValue::from_static(text))
    }

    #[test]
    fn invalid_trace_contexts_are_rejected() {
        let read = context("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01").unwrap();
        assert!(read.is_sampled() && read.is_remote());
        for bad in [
            "",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
        ] {
            assert!(context(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn untraced_request_passes_on_only_the_single_context_of_its_client() {
        let sampler = Sampler::new(ONLY_SAMPLED_BY_CLIENT);
        let sent = |headers: &HeaderMap| {
            Trace::begin(headers, &Method::GET, &sampler, 0, &mut Seed::new(1)).header()
        };
        let mut headers = HeaderMap::new();
        assert_eq!(sent(&headers), None);
        let given = HeaderValue::from_static("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00");
        headers.insert(TRACEPARENT, given.clone());
        assert_eq!(sent(&headers), Some(given.clone()));
        headers.append(TRACEPARENT, given);
        assert_eq!(sent(&headers), None);
    }
}
