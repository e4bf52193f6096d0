//! Logs and traces of a node.
//!
//! Logs go to standard error, as text or JSON. Spans with the target [`skein_model::attr::SPAN_TARGET`] go to OTLP
//! collectors. The proxy creates such spans only for sampled requests, so other requests have no tracing overhead.
//! The output of Machines goes to the same collectors.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use serde::{Deserialize, Serialize};
use skein_model::attr::SPAN_TARGET;
use tracing_subscriber::filter::{EnvFilter, FilterExt as _, Targets};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, fmt};

mod collector;
mod connection;
mod environment;
mod export;
mod exporter;
mod failure_log;
pub mod journal;
mod log_queue;
mod machine_logs;

use collector::Collector;
pub use collector::collector_url;
use environment::Environment;
pub use environment::sampling_of_environment;
use export::Export;
use log_queue::LogQueue;
use machine_logs::MachineLogs;

/// How long the shutdown of a node waits for the last spans, and again for the last log lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The paths by which filters of earlier releases name modules, and the crates that hold these modules.
const RELEASED_PATHS: [(&str, &str); 3] = [
    ("skein::node", "skein_node"),
    ("skein::api", "skein_api_server"),
    ("skein::telemetry", "skein_telemetry"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line, for programs.
    Json,
}

/// The settings for logs and traces of a node.
#[derive(Debug, Clone)]
pub struct TelemetryConfig {
    /// The log filter, in the syntax of `RUST_LOG`.
    pub log: String,
    pub log_format: LogFormat,
    /// The node's name: `service.instance.id`.
    pub node: String,
    /// Its region: `cloud.region`.
    pub region: String,
    /// Addresses of collectors, in addition to the one from OpenTelemetry's environment variables. OTLP over HTTP at
    /// port 4318 and for paths that end in `/v1/traces`, otherwise over gRPC.
    pub otlp: Vec<String>,
    /// Whether the collectors get the output of Machines.
    pub otlp_logs: bool,
}

/// Owns the exporter. [`Telemetry::shutdown`] sends the remaining spans, and dropping it writes the remaining log lines.
#[derive(Debug)]
pub struct Telemetry {
    export: Option<Export>,
    log: Arc<LogQueue>,
}

/// Installs the process-wide subscriber. Only the program calls this, once, and never a library.
///
/// # Errors
/// When the filter or the collector's address is not valid, or a subscriber is installed already.
pub fn init(config: &TelemetryConfig) -> anyhow::Result<Telemetry> {
    let on_loss = |lines| tracing::warn!(lines, "log lines were dropped, because standard error took none");
    let log = LogQueue::start(std::io::stderr(), on_loss).context("start the thread for the log")?;
    let logs = logs(config, Arc::clone(&log))?;
    let environment = environment(config)?;
    let export = export(config, &environment)?;
    let spans = match &export {
        Some(export) if !environment.traces.collectors.is_empty() => Some(spans(&export.traces)),
        Some(_) | None => None,
    };
    let of_machines = Targets::new().with_target(machine_logs::TARGET, tracing::Level::INFO);
    let output = export
        .as_ref()
        .map(|export| MachineLogs::new(&export.logs, &environment.logs).with_filter(of_machines));
    tracing_subscriber::registry()
        .with(logs)
        .with(spans)
        .with(output)
        .try_init()
        .context("install the subscriber")?;
    environment.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(Telemetry { export, log })
}

/// Reads a filter. A directive that begins with one of [`RELEASED_PATHS`] also applies to the crate.
fn log_filter(filter: &str) -> anyhow::Result<EnvFilter> {
    let copies = filter.split(',').flat_map(|directive| {
        let copy = move |(released, current)| {
            Some(format!(",{current}{}", directive.trim().strip_prefix(released)?))
        };
        RELEASED_PATHS.into_iter().filter_map(copy)
    });
    let parsed = EnvFilter::try_new(filter.to_owned() + &copies.collect::<String>())
        .with_context(|| format!("`log` is not a filter: {filter:?}; write for example \"info\""))?;
    if filter.contains("hickory_server") {
        return Ok(parsed);
    }
    // It warns of each unsupported query, so any client could fill the log.
    Ok(parsed.add_directive("hickory_server=off".parse()?))
}

/// The layer that writes log lines. It disables spans that no log line would show, because the libraries below create
/// one for each packet.
fn logs<S>(config: &TelemetryConfig, queue: Arc<LogQueue>) -> anyhow::Result<impl Layer<S> + use<S>>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    let filter = log_filter(&config.log)?;
    // Exported spans are left out of the log: they would repeat the access log.
    let no_spans = Targets::new()
        .with_default(tracing::Level::TRACE)
        .with_target(SPAN_TARGET, tracing::level_filters::LevelFilter::OFF);
    let writer = if journal::is_connected() {
        BoxMakeWriter::new(journal::Journal(queue))
    } else {
        BoxMakeWriter::new(queue)
    };
    // The layer would report its own errors directly to standard error, and panic there if the disk is full.
    let lines = fmt::layer().with_writer(writer).log_internal_errors(false);
    let lines = match config.log_format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    // A single combined filter: with two nested filters, a span would be created if either of them enabled it.
    Ok(lines.with_filter(filter.and(no_spans)))
}

/// The layer that exports spans with the target [`SPAN_TARGET`], and no others.
fn spans<S>(provider: &SdkTracerProvider) -> impl Layer<S> + use<S>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("skein"))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false)
        .with_filter(Targets::new().with_target(SPAN_TARGET, tracing::Level::TRACE))
}

/// The resource of all spans: the attributes of the environment and of the node. Those of the node take precedence,
/// except for the service name.
fn resource(config: &TelemetryConfig, environment: &Environment) -> Resource {
    let attributes =
        environment.resource.iter().map(|(name, value)| KeyValue::new(name.clone(), value.clone()));
    Resource::builder_empty()
        .with_attribute(KeyValue::new("service.name", "skein"))
        .with_attributes(attributes)
        .with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", config.node.clone()),
            KeyValue::new("cloud.region", config.region.clone()),
        ])
        .build()
}

/// Reads the variables of this process, and adds the node's own settings.
fn environment(config: &TelemetryConfig) -> anyhow::Result<Environment> {
    let configured = config.otlp.iter().map(|url| Collector::parse(url));
    let configured =
        configured.collect::<Result<Vec<_>, _>>().map_err(|error| anyhow::anyhow!("`otlp`: {error}"))?;
    let mut environment = Environment::of_process(&configured);
    if !config.otlp_logs {
        environment.logs.collectors.clear();
    }
    Ok(environment)
}

/// Starts the export to all collectors; `None` if there are none.
fn export(config: &TelemetryConfig, environment: &Environment) -> anyhow::Result<Option<Export>> {
    if environment.traces.collectors.is_empty() && environment.logs.collectors.is_empty() {
        return Ok(None);
    }
    Export::start(environment.clone(), resource(config, environment)).map(Some)
}

impl Telemetry {
    /// Sends the remaining spans and log records, for at most two seconds each.
    pub fn shutdown(self) {
        self.shutdown_within(FLUSH_TIMEOUT);
    }

    /// For a process whose end others wait for.
    pub fn shutdown_within(self, timeout: Duration) {
        if let Some(export) = &self.export {
            export.shutdown(timeout);
        }
    }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        self.log.wait_until_written(FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod test_collector;
#[cfg(test)]
mod tests;
