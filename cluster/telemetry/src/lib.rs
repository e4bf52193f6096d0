//! Logs, traces and exported metrics of a node.
//!
//! Logs go to standard error, as text or JSON. Spans with the target [`skein_model::attr::SPAN_TARGET`] go to OTLP
//! collectors. The proxy creates such spans only for sampled requests, so other requests have no tracing overhead.
//! Events, the output of Machines and the telemetry of apps go to the same collectors, through an [`Exporter`].

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry::trace::TracerProvider as _;
use serde::{Deserialize, Serialize};
use skein_model::attr::{DROPPED_LINE_TARGET, SPAN_TARGET, UNLOGGED_LINE_TARGET};
pub use skein_otlp::Signal;
use tracing_subscriber::filter::{EnvFilter, FilterExt as _, LevelFilter, Targets, filter_fn};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, fmt};

mod collector;
mod connection;
mod environment;
mod exporter;
mod failure_log;
mod forward;
pub mod journal;
mod line_limit;
mod log_queue;
mod losses;
mod machine_logs;
mod metrics;
mod priority;
mod receiver;
mod records;
mod resource;
mod span_export;
mod tracer;

use collector::Collector;
pub use collector::{AppConnector, CollectorApp, SharedCollector, collector_url};
use environment::Environment;
pub use environment::sampling_of_environment;
pub use exporter::Exporter;
pub use forward::Collectors;
use line_limit::LineLimit;
use log_queue::LogQueue;
use machine_logs::MachineLogs;
pub use priority::Priority;
pub use receiver::{MACHINE_HEADER, Receiver, Sender, Senders};
pub use records::{Span, SpanKind};

/// How long the shutdown of a node waits for its collectors, and again for standard error.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The target of the lines about requests.
const ACCESS_TARGET: &str = "skein::access";

/// The paths by which filters of earlier versions name modules, and the present paths of these modules.
const RELEASED_PATHS: [(&str, &str); 6] = [
    ("skein::node", "skein_node"),
    ("skein::api", "skein_api_server"),
    ("skein::telemetry", "skein_telemetry"),
    ("skein_cluster::descriptors", "skein_descriptors"),
    ("skein_node::chores", "skein_node::local_tasks"),
    ("skein_storage::registry", "skein_storage::cluster_store"),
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
    /// Whether the collectors get log records.
    pub otlp_logs: bool,
    /// Whether the log has a line for each request.
    pub access_log: bool,
    /// The priority of the threads that export.
    pub priority: Priority,
}

/// Owns the exporter. [`Telemetry::shutdown`] sends the remaining spans, and dropping it writes the remaining log lines.
#[derive(Debug)]
pub struct Telemetry {
    exporter: Exporter,
    log: Arc<LogQueue>,
}

/// Installs the process-wide subscriber. Only the binary calls this, once, and never a library.
///
/// # Errors
/// When the filter or the collector's address is not valid, or a subscriber is installed already.
pub fn init(config: &TelemetryConfig) -> anyhow::Result<Telemetry> {
    let limit = line_limit(config);
    let of_thread = limit.clone();
    let on_written = move |dropped| {
        if dropped > 0 {
            tracing::warn!(lines = dropped, "log lines were dropped, because standard error took none");
        }
        if let Some(lines) = of_thread.take_left_out() {
            tracing::warn!(lines, "log lines were left out, because the same ones came too often");
        }
    };
    let log = LogQueue::start(std::io::stderr(), on_written).context("start the thread for the log")?;
    let logs = logs(config, Arc::clone(&log), limit)?;
    let mut environment = environment(&config.otlp)?;
    if !config.otlp_logs {
        environment.logs.is_enabled = false;
        environment.logs.collectors.clear();
    }
    let warnings = std::mem::take(&mut environment.warnings);
    let exporter = Exporter::start(environment, &config.node, Some(&config.region), config.priority)?;
    tracing_subscriber::registry()
        .with(logs)
        .with(spans(&exporter)?)
        .with(output(exporter.clone()))
        .try_init()
        .context("install the subscriber")?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(Telemetry { exporter, log })
}

/// Starts the export of a process that is no node, to these collectors and that of the environment.
///
/// # Errors
/// When the address of a collector is not valid, or no thread can be started.
pub fn exporter(instance: &str, otlp: &[String]) -> anyhow::Result<Exporter> {
    Exporter::start(environment(otlp)?, instance, None, Priority::Normal)
}

/// Reads a filter. A directive that begins with one of [`RELEASED_PATHS`] also applies to the present path.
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

fn line_limit(config: &TelemetryConfig) -> LineLimit {
    let names_access = |targets: Targets| targets.would_enable(ACCESS_TARGET, &tracing::Level::DEBUG);
    let has_access_log = config.access_log || config.log.parse().is_ok_and(names_access);
    LineLimit::new(
        [machine_logs::TARGET].into_iter().chain(has_access_log.then_some(ACCESS_TARGET)).collect(),
    )
}

/// The layer that writes log lines. It disables spans that no log line would show, because the libraries below create
/// one for each packet.
fn logs<S>(
    config: &TelemetryConfig,
    queue: Arc<LogQueue>,
    limit: LineLimit,
) -> anyhow::Result<impl Layer<S> + use<S>>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    let mut filter = log_filter(&config.log)?;
    if config.access_log {
        filter = filter.add_directive(format!("{ACCESS_TARGET}=debug").parse()?);
    }
    // Exported spans are left out of the log: they would repeat the access log.
    let no_spans = Targets::new().with_default(tracing::Level::TRACE).with_targets(
        [SPAN_TARGET, UNLOGGED_LINE_TARGET, DROPPED_LINE_TARGET].map(|target| (target, LevelFilter::OFF)),
    );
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
    Ok(lines.with_filter(filter.and(no_spans).and(limit)))
}

/// The layer that exports spans with the target [`SPAN_TARGET`], and no others. Each call site remembers the result of
/// the filter until the collectors change.
fn spans<S>(exporter: &Exporter) -> anyhow::Result<impl Layer<S> + use<S>>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    let takes_spans = exporter.takes_spans();
    let filter = filter_fn(move |site| site.target() == SPAN_TARGET && takes_spans.load(Ordering::Relaxed));
    Ok(tracing_opentelemetry::layer()
        .with_tracer(exporter.tracer()?.tracer("skein"))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false)
        .with_filter(filter.with_max_level_hint(LevelFilter::INFO)))
}

/// The layer that exports the output of Machines.
fn output<S>(exporter: Exporter) -> impl Layer<S> + use<S>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    let layer = MachineLogs(exporter.clone());
    let targets = [machine_logs::TARGET, UNLOGGED_LINE_TARGET, DROPPED_LINE_TARGET];
    let filter = filter_fn(move |site| targets.contains(&site.target()) && exporter.takes(Signal::Logs));
    layer.with_filter(filter.with_max_level_hint(LevelFilter::INFO))
}

/// Reads the variables of this process, and adds the configured collectors.
fn environment(otlp: &[String]) -> anyhow::Result<Environment> {
    let configured = otlp.iter().map(|url| Collector::parse(url));
    let configured =
        configured.collect::<Result<Vec<_>, _>>().map_err(|error| anyhow::anyhow!("`otlp`: {error}"))?;
    Ok(Environment::of_process(&configured))
}

impl Telemetry {
    pub fn exporter(&self) -> &Exporter {
        &self.exporter
    }

    /// Sends what is left, for at most two seconds.
    pub fn shutdown(self) {
        self.shutdown_within(FLUSH_TIMEOUT);
    }

    /// For a process whose end others wait for.
    pub fn shutdown_within(self, timeout: Duration) {
        self.exporter.finish(timeout);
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
