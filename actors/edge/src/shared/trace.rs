//! Decides which requests are traced, and creates their spans. There is a span for the request itself, each routing
//! decision, each wait in the queue and each attempt, but never one for a frame. For an untraced request, setting an
//! attribute costs one comparison.

use std::sync::atomic::{AtomicU64, Ordering};

use http::{HeaderMap, HeaderValue};
use opentelemetry::trace::{SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState};
use opentelemetry::{Context, Value};
use skein_model::Random;
use skein_model::attr::{SPAN_TARGET, Sampling};
use skein_routing::headers::TRACEPARENT;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Decides which requests are traced.
#[derive(Debug)]
pub(crate) struct Sampler {
    sampling: Sampling,
    /// The current second (upper 31 bits), [`SPREADS`], and the number of requests that were sampled in that second
    /// (lower 32 bits).
    window: AtomicU64,
}

/// Set if the second before has used up its traces. They are then spread over the second: all at its beginning, they
/// would keep the thread from other requests for milliseconds.
const SPREADS: u64 = 1 << 32;

impl Sampler {
    pub(crate) fn new(sampling: Sampling) -> Self {
        Self { sampling, window: AtomicU64::new(0) }
    }

    /// Whether a request is traced whose client sent this trace context.
    fn decide(&self, client_context: Option<&SpanContext>, now_ms: u64, rng: &mut impl Random) -> bool {
        match client_context {
            Some(context) if self.sampling.follows_client => context.is_sampled(),
            Some(_) | None => self.sample(now_ms, rng),
        }
    }

    fn sample(&self, now_ms: u64, rng: &mut impl Random) -> bool {
        let (second, limit) = ((now_ms / 1000) & 0x7fff_ffff, u64::from(self.sampling.per_second));
        let rate_slot = self.window.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |window| {
            let (taken, spreads) = match (second.wrapping_sub(window >> 33), window & 0xffff_ffff) {
                (0, taken) => (taken, window & SPREADS),
                (1, taken) if taken == limit => (0, SPREADS),
                _ => (0, 0),
            };
            let allowed = if spreads == 0 { limit } else { (limit * (now_ms % 1000 + 1)).div_ceil(1000) };
            (taken < allowed).then_some((second << 33) | spreads | (taken + 1))
        });
        rate_slot.is_ok() || (self.sampling.ratio > 0.0 && rng.fraction() < self.sampling.ratio)
    }
}

/// The trace of a request or of one attempt.
#[derive(Debug, Clone)]
pub(crate) enum Trace {
    /// The request is not traced here. The Machine gets this context.
    Untraced(UntracedContext),
    /// The request is traced. Further spans are children of this one.
    Sampled(Span),
}

/// The context of a request that is not traced here.
#[derive(Debug, Clone)]
pub(crate) enum UntracedContext {
    /// The context that the client sent.
    Given(HeaderValue),
    /// A new context without the sampled flag. The random numbers are formatted only when the context is
    /// sent.
    Unsampled([u64; 3]),
}

impl Trace {
    /// Starts the trace of a client's request.
    pub(crate) fn begin(
        headers: &HeaderMap,
        method: &str,
        sampler: &Sampler,
        now_ms: u64,
        rng: &mut impl Random,
    ) -> Self {
        let header = single_traceparent(headers);
        let client_context = header.and_then(parse);
        if sampler.decide(client_context.as_ref(), now_ms, rng) {
            let span = tracing::info_span!(target: SPAN_TARGET, parent: None, "request", otel.name = method, otel.kind = "server");
            if start_span(&span, client_context.clone()) {
                return Self::Sampled(span);
            }
        }
        let forwarded = header.filter(|_| client_context.is_some());
        Self::Untraced(match forwarded {
            Some(header) => UntracedContext::Given(header.clone()),
            None => UntracedContext::Unsampled([rng.next_u64(), rng.next_u64(), rng.next_u64()]),
        })
    }

    /// Continues a trace that another node has started. `None` if tracing is disabled on this node or the
    /// context is invalid.
    pub(crate) fn resume(traceparent: &str) -> Option<Self> {
        let context = parse(&HeaderValue::from_str(traceparent).ok()?)?;
        let span = tracing::info_span!(target: SPAN_TARGET, parent: None, "backhaul", otel.kind = "server");
        start_span(&span, Some(context)).then_some(Self::Sampled(span))
    }

    /// The trace for raw TCP connections, which are never traced.
    pub(crate) fn none() -> Self {
        Self::Untraced(UntracedContext::Unsampled([0; 3]))
    }

    pub(crate) fn is_sampled(&self) -> bool {
        matches!(self, Self::Sampled(_))
    }

    /// The span of a routing decision.
    pub(crate) fn route(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "route", otel.kind = "internal"))
    }

    /// The span of the time in the queue.
    pub(crate) fn queue(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "queue", otel.kind = "internal"))
    }

    /// The span of a request to another node.
    pub(crate) fn backhaul(&self) -> Self {
        self.child(|parent| tracing::info_span!(target: SPAN_TARGET, parent: parent, "backhaul", otel.kind = "client"))
    }

    pub(crate) fn machine(&self, method: &str) -> Self {
        self.child(|parent| {
            tracing::info_span!(target: SPAN_TARGET, parent: parent, "machine", otel.name = method, otel.kind = "client")
        })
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

    /// Marks the span as failed.
    pub(crate) fn fail(&self, why: &'static str) {
        if let Self::Sampled(span) = self {
            span.set_status(Status::error(why));
            span.set_attribute(skein_model::attr::ERROR_TYPE, why);
        }
    }

    /// The value of `traceparent` for the next hop.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        match self {
            Self::Untraced(UntracedContext::Given(context)) => Some(context.clone()),
            Self::Untraced(UntracedContext::Unsampled(random)) => Some(unsampled(*random)),
            Self::Sampled(span) => HeaderValue::from_str(&text(span)?).ok(),
        }
    }

    /// The trace id; `None` if the request is not traced.
    pub(crate) fn id(&self) -> Option<skein_model::TraceId> {
        let Self::Sampled(span) = self else { return None };
        let context = span.context();
        let span = context.span();
        let context = span.span_context();
        context.is_valid().then(|| skein_model::TraceId(u128::from_be_bytes(context.trace_id().to_bytes())))
    }

    /// The context for another node; `None` if the request is not traced.
    pub(crate) fn traceparent(&self) -> Option<String> {
        match self {
            Self::Untraced(_) => None,
            Self::Sampled(span) => text(span),
        }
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
    let (version, trace, span, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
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

/// Formats a trace context without the sampled flag.
fn unsampled([high, low, span]: [u64; 3]) -> HeaderValue {
    let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
    hex(&mut text[3..19], high);
    // An id of only zeros is invalid.
    hex(&mut text[19..35], low | 1);
    hex(&mut text[36..52], span | 1);
    HeaderValue::from_bytes(&text)
        .unwrap_or(HeaderValue::from_static("00-00000000000000000000000000000001-0000000000000001-00"))
}

/// Writes a number as hexadecimal digits. Almost every untraced request needs this, and `format!` takes twice as
/// long.
fn hex(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(number & 15) as usize];
        number >>= 4;
    }
}

#[cfg(test)]
mod tests {
    use skein_model::random::Seed;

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
    fn hex_agrees_with_standard_formatting() {
        for number in [0, 1, 0x0123_4567_89ab_cdef, u64::MAX] {
            let mut digits = [0; 16];
            hex(&mut digits, number);
            assert_eq!(std::str::from_utf8(&digits).unwrap(), format!("{number:016x}"));
        }
    }

    #[test]
    fn sampler_applies_the_rate_and_then_the_ratio() {
        let mut rng = Seed::new(1);
        let sampler = Sampler::new(Sampling { per_second: 3, ..ONLY_SAMPLED_BY_CLIENT });
        let taken = (0..10).filter(|_| sampler.sample(5_000, &mut rng)).count();
        assert_eq!(taken, 3);
        assert!(sampler.sample(6_000, &mut rng), "a new second resets the limit");
        let all = Sampler::new(Sampling { ratio: 1.0, ..ONLY_SAMPLED_BY_CLIENT });
        assert!((0..10).all(|_| all.sample(1, &mut rng)));
        let none = Sampler::new(ONLY_SAMPLED_BY_CLIENT);
        assert!(!(0..10).any(|_| none.sample(1, &mut rng)));
    }

    #[test]
    fn client_context_decides_only_if_the_sampler_follows_it() {
        let mut rng = Seed::new(1);
        let sampled = context("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let unsampled = context("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00");
        for ratio in [0.0, 1.0] {
            let follows = Sampler::new(Sampling { ratio, ..ONLY_SAMPLED_BY_CLIENT });
            assert!(follows.decide(sampled.as_ref(), 1, &mut rng));
            assert!(!follows.decide(unsampled.as_ref(), 1, &mut rng));
            let ignores = Sampler::new(Sampling { ratio, follows_client: false, ..ONLY_SAMPLED_BY_CLIENT });
            for client_context in [&sampled, &unsampled, &None] {
                assert_eq!(ignores.decide(client_context.as_ref(), 1, &mut rng), ratio == 1.0);
            }
        }
    }

    #[test]
    fn untraced_request_sends_an_unsampled_context() {
        let mut rng = Seed::new(1);
        let sampler = Sampler::new(ONLY_SAMPLED_BY_CLIENT);
        let mut headers = HeaderMap::new();
        let generated = Trace::begin(&headers, "GET", &sampler, 0, &mut rng).header().unwrap();
        assert!(!parse(&generated).unwrap().is_sampled());
        let given = HeaderValue::from_static("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00");
        headers.insert(TRACEPARENT, given.clone());
        assert_eq!(Trace::begin(&headers, "GET", &sampler, 0, &mut rng).header(), Some(given));
    }

    #[test]
    fn repeated_traceparent_starts_a_new_trace() {
        let (mut rng, mut headers) = (Seed::new(1), HeaderMap::new());
        let sampler = Sampler::new(ONLY_SAMPLED_BY_CLIENT);
        let given = ["11", "12"].map(|end| format!("123456789012345678901234567890{end}"));
        for trace in &given {
            let context = format!("00-{trace}-1234567890123456-00");
            headers.append(TRACEPARENT, HeaderValue::from_str(&context).unwrap());
        }
        assert!(!has_traceparent(&headers));
        let new = Trace::begin(&headers, "GET", &sampler, 0, &mut rng).header().unwrap();
        let new = parse(&new).unwrap().trace_id().to_string();
        assert!(!given.contains(&new), "{new}");
    }

    #[test]
    fn traces_of_a_busy_edge_are_spread_over_the_second() {
        let sampler = Sampler::new(Sampling { per_second: 4, ..ONLY_SAMPLED_BY_CLIENT });
        let traced: Vec<_> =
            (5_000..7_000).chain(8_000..9_000).filter(|ms| sampler.sample(*ms, &mut Seed::new(1))).collect();
        assert_eq!(
            traced,
            [5_000, 5_001, 5_002, 5_003, 6_000, 6_250, 6_500, 6_750, 8_000, 8_001, 8_002, 8_003]
        );
    }
}
