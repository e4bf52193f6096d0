//! The standard environment variables of OpenTelemetry, as its specification defines them on the pages "Environment
//! Variable Specification" and "OpenTelemetry Protocol Exporter".
//!
//! OpenTelemetry's crates read only a part of them, with other defaults, and for a single collector. A node can have
//! several, so it reads the variables here and configures each exporter itself.

mod endpoint;
mod variables;

use std::time::Duration;

use opentelemetry_sdk::trace::SpanLimits;
use skein_model::attr;
use skein_model::sampling::Sampling;
use skein_otlp::Signal;

use self::variables::{MAX_NUMBER, Variables};
use super::collector::Collector;

/// How long a span or a log record may wait for the rest of its batch.
const BATCH_DELAY_MS: u32 = 200;
/// Spans or log records of one source that wait for a collector. This covers ten seconds without an answer, at 50 traces of 8 spans
/// per second.
const QUEUE_SIZE: usize = 4_096;
/// A queue is allocated at once, and takes about 360 bytes per span.
const MAX_QUEUE_SIZE: usize = 1 << 20;
/// The specification's default for the time between two exports of metrics.
const METRICS_INTERVAL_MS: u32 = 60_000;
/// The specification's default for the numbers of attributes, events and links.
const COUNT_LIMIT: u32 = 128;

/// The words for a signal in the names of variables, and its default size of a batch.
struct SignalKind {
    name: &'static str,
    processor: &'static str,
    item: &'static str,
    batch_size: usize,
}

/// A batch takes about 40 KB.
const TRACES: SignalKind = SignalKind { name: "TRACES", processor: "BSP", item: "SPAN", batch_size: 64 };
/// A batch takes about 100 KB.
const LOGS: SignalKind = SignalKind { name: "LOGS", processor: "BLRP", item: "LOGRECORD", batch_size: 256 };
/// Metrics have no variables for batches, and share those of spans.
const METRICS: SignalKind = SignalKind { name: "METRICS", processor: "BSP", item: "SPAN", batch_size: 64 };

/// The settings from the variables.
#[derive(Debug, Clone)]
pub(super) struct Environment {
    pub(super) traces: SignalSettings,
    pub(super) logs: SignalSettings,
    /// Apps' metrics go to these collectors in any case.
    pub(super) metrics: SignalSettings,
    /// How often the node exports its own metrics; `None` if it does not.
    pub(super) metrics_interval: Option<Duration>,
    pub(super) span_limits: SpanLimits,
    /// Resource attributes, `service.name` included.
    pub(super) resource: Vec<(String, String)>,
    /// Which requests are traced.
    pub(super) sampling: Option<Sampling>,
    /// Warnings about invalid variables.
    pub(super) warnings: Vec<String>,
}

/// How a signal is exported.
#[derive(Debug, Clone)]
pub(super) struct SignalSettings {
    pub(super) is_enabled: bool,
    /// Those of the node itself; none if the signal is turned off.
    pub(super) collectors: Vec<Collector>,
    pub(super) uses_gzip: bool,
    pub(super) batch_delay: Duration,
    pub(super) batch_size: usize,
    pub(super) queue_size: usize,
    /// The time for a request, if the collector's timeout is not shorter.
    pub(super) export_timeout: Duration,
    pub(super) max_attributes: u32,
    /// In characters.
    pub(super) max_value_length: usize,
}

impl Environment {
    pub(super) fn of_process(configured: &[Collector]) -> Self {
        #[expect(clippy::disallowed_methods, reason = "OpenTelemetry defines these for all programs")]
        Self::read(configured, |name| std::env::var(name).ok())
    }

    /// `configured` are the collectors of the node's own settings.
    pub(super) fn read(configured: &[Collector], source: impl Fn(&str) -> Option<String>) -> Self {
        let mut variables = Variables { source: &source, warnings: Vec::new() };
        let collectors = |signal| configured.iter().map(|collector| collector.for_signal(signal)).collect();
        let traces = signal(&mut variables, &TRACES, collectors(Signal::Traces));
        let logs = signal(&mut variables, &LOGS, collectors(Signal::Logs));
        let metrics = signal(&mut variables, &METRICS, collectors(Signal::Metrics));
        let interval_ms = variables.number("OTEL_METRIC_EXPORT_INTERVAL", 100..=MAX_NUMBER);
        let metrics_interval = exporters(&mut variables, METRICS.name)
            .contains(&Exporter::Otlp)
            .then(|| Duration::from_millis(interval_ms.unwrap_or(METRICS_INTERVAL_MS).into()));
        let span_limits = SpanLimits {
            max_attributes_per_span: traces.max_attributes,
            max_attributes_per_event: attribute_limit(&mut variables, "EVENT", "COUNT")
                .unwrap_or(COUNT_LIMIT),
            max_attributes_per_link: attribute_limit(&mut variables, "LINK", "COUNT").unwrap_or(COUNT_LIMIT),
            max_events_per_span: variables
                .number("OTEL_SPAN_EVENT_COUNT_LIMIT", 0..=MAX_NUMBER)
                .unwrap_or(COUNT_LIMIT),
            max_links_per_span: variables
                .number("OTEL_SPAN_LINK_COUNT_LIMIT", 0..=MAX_NUMBER)
                .unwrap_or(COUNT_LIMIT),
        };
        let mut resource = variables.pairs("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        if let Some(name) = variables.text("OTEL_SERVICE_NAME") {
            resource.retain(|(key, _)| key != attr::SERVICE_NAME);
            resource.push((attr::SERVICE_NAME.to_owned(), name));
        }
        let sampling = sampling(&mut variables);
        // A node has no alternatives to these values, so others only cause a warning.
        variables.list("OTEL_PROPAGATORS", &[("tracecontext", ()), ("baggage", ())]);
        let warnings = variables.warnings;
        Self { traces, logs, metrics, metrics_interval, span_limits, resource, sampling, warnings }
    }

    pub(super) fn of(&self, signal: Signal) -> &SignalSettings {
        match signal {
            Signal::Traces => &self.traces,
            Signal::Logs => &self.logs,
            Signal::Metrics => &self.metrics,
        }
    }
}

/// Which requests are traced, from the environment of this process.
pub fn sampling_of_environment() -> Option<Sampling> {
    Environment::of_process(&[]).sampling
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exporter {
    Otlp,
    None,
    /// A node always serves `/metrics`.
    Prometheus,
}

fn exporters(variables: &mut Variables<'_>, signal: &str) -> Vec<Exporter> {
    let mut choices = vec![("otlp", Exporter::Otlp), ("none", Exporter::None)];
    if signal == METRICS.name {
        choices.push(("prometheus", Exporter::Prometheus));
    }
    variables.list(&format!("OTEL_{signal}_EXPORTER"), &choices)
}

fn signal(
    variables: &mut Variables<'_>,
    kind: &SignalKind,
    mut collectors: Vec<Collector>,
) -> SignalSettings {
    let SignalKind { name, processor, item, batch_size } = *kind;
    let exporters = exporters(variables, name);
    let has_default = exporters.contains(&Exporter::Otlp) && collectors.is_empty();
    collectors.extend(endpoint::collector(variables, name, has_default));
    let is_enabled =
        variables.flag("OTEL_SDK_DISABLED") != Some(true) && !exporters.contains(&Exporter::None);
    if !is_enabled {
        collectors.clear();
    }
    let uses_gzip = variables.otlp(name, "COMPRESSION", |variables, name| {
        variables.choice(name, &[("gzip", true), ("none", false)])
    });
    let of_processor = |setting: &str| format!("OTEL_{processor}_{setting}");
    let delay_ms =
        variables.number(&of_processor("SCHEDULE_DELAY"), 0..=MAX_NUMBER).unwrap_or(BATCH_DELAY_MS);
    SignalSettings {
        collectors,
        is_enabled,
        uses_gzip: uses_gzip.unwrap_or(false),
        // Without any delay, the SDK's thread would never sleep.
        batch_delay: Duration::from_millis(delay_ms.max(1).into()),
        batch_size: variables
            .number(&of_processor("MAX_EXPORT_BATCH_SIZE"), 1..=MAX_QUEUE_SIZE)
            .unwrap_or(batch_size),
        queue_size: variables
            .number(&of_processor("MAX_QUEUE_SIZE"), 1..=MAX_QUEUE_SIZE)
            .unwrap_or(QUEUE_SIZE),
        export_timeout: variables.timeout(&of_processor("EXPORT_TIMEOUT")).unwrap_or(Duration::MAX),
        max_attributes: attribute_limit(variables, item, "COUNT").unwrap_or(COUNT_LIMIT),
        max_value_length: attribute_limit(variables, item, "VALUE_LENGTH").unwrap_or(MAX_NUMBER) as usize,
    }
}

/// The limit for the attributes of one kind of item, or else that for all.
fn attribute_limit(variables: &mut Variables<'_>, item: &str, limit: &str) -> Option<u32> {
    let names = [format!("OTEL_{item}_ATTRIBUTE_{limit}_LIMIT"), format!("OTEL_ATTRIBUTE_{limit}_LIMIT")];
    names.iter().find_map(|name| variables.number(name, 0..=MAX_NUMBER))
}

/// The beginning of a value, if the value has more than `max_length` characters.
pub(super) fn shortened(value: &str, max_length: usize) -> Option<&str> {
    if value.len() <= max_length {
        return None;
    }
    value.char_indices().nth(max_length).map(|(end, _)| &value[..end])
}

fn sampling(variables: &mut Variables<'_>) -> Option<Sampling> {
    let samplers = [
        ("always_on", (Some(1.0), false)),
        ("always_off", (Some(0.0), false)),
        ("traceidratio", (None, false)),
        ("parentbased_always_on", (Some(1.0), true)),
        ("parentbased_always_off", (Some(0.0), true)),
        ("parentbased_traceidratio", (None, true)),
    ];
    let (ratio, follows_client) = variables.choice("OTEL_TRACES_SAMPLER", &samplers)?;
    let ratio = ratio.or_else(|| variables.number("OTEL_TRACES_SAMPLER_ARG", 0.0..=1.0)).unwrap_or(1.0);
    Some(Sampling { per_second: 0, ratio, follows_client })
}

#[cfg(test)]
pub(crate) mod tests;
