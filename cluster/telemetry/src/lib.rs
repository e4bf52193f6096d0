//! Logs, traces and exported metrics of a node.
//!
//! Logs go to standard error, as text or JSON. Spans with the target [`skein_model::attr::SPAN_TARGET`] go to OTLP
//! collectors. The proxy creates such spans only for sampled requests, so other requests have no tracing overhead.
//! Events, the output of Machines and the telemetry of apps go to the same collectors, through an [`Exporter`].

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::trace::SdkTracerProvider;
use serde::{Deserialize, Serialize};
use skein_model::attr::{self, SPAN_TARGET};
pub use skein_otlp::Signal;
use tracing_subscriber::filter::{EnvFilter, FilterExt as _, Targets};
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
mod receiver;
mod records;
mod span_export;
mod tracer;

use collector::Collector;
pub use collector::collector_url;
use environment::Environment;
pub use environment::sampling_of_environment;
pub use exporter::Exporter;
use line_limit::LineLimit;
use log_queue::LogQueue;
use machine_logs::MachineLogs;
pub use receiver::{MACHINE_HEADER, Receiver, Sender, Senders};
pub use records::{Span, SpanKind};

/// How long the shutdown of a node waits for the last spans, and again for the last log lines.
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
}

/// Owns the exporter. [`Telemetry::shutdown`] sends the remaining spans, and dropping it writes the remaining log lines.
#[derive(Debug)]
pub struct Telemetry {
    exporter: Option<Exporter>,
    tracer: Option<SdkTracerProvider>,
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
        environment.logs.collectors.clear();
    }
    let warnings = std::mem::take(&mut environment.warnings);
    let exporter = start_exporter(environment, &config.node, Some(&config.region))?;
    let exporter_of = |signal| exporter.as_ref().filter(|exporter| exporter.takes(signal));
    let tracer = exporter_of(Signal::Traces).map(tracer::provider).transpose()?;
    let of_machines = Targets::new().with_target(machine_logs::TARGET, tracing::Level::INFO);
    let output =
        exporter_of(Signal::Logs).map(|exporter| MachineLogs(exporter.clone()).with_filter(of_machines));
    tracing_subscriber::registry()
        .with(logs)
        .with(tracer.as_ref().map(spans))
        .with(output)
        .try_init()
        .context("install the subscriber")?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(Telemetry { exporter, tracer, log })
}

/// Starts the export of a process that is no node, to these collectors and that of the environment. `None` if there is
/// none.
///
/// # Errors
/// When the address of a collector is not valid, or no thread can be started.
pub fn exporter(instance: &str, otlp: &[String]) -> anyhow::Result<Option<Exporter>> {
    start_exporter(environment(otlp)?, instance, None)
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
    Ok(lines.with_filter(filter.and(no_spans).and(limit)))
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

/// The resource has the attributes of the environment and of the process. Those of the process take precedence, except
/// for the service name.
fn start_exporter(
    environment: Environment,
    instance: &str,
    region: Option<&str>,
) -> anyhow::Result<Option<Exporter>> {
    let mut resource = BTreeMap::from([(attr::SERVICE_NAME, "skein")]);
    resource.extend(environment.resource.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    resource
        .extend([(attr::SERVICE_VERSION, env!("CARGO_PKG_VERSION")), (attr::SERVICE_INSTANCE_ID, instance)]);
    resource.extend(region.map(|region| (attr::CLOUD_REGION, region)));
    let resource = resource.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    Exporter::start(environment, resource)
}

/// Reads the variables of this process, and adds the configured collectors.
fn environment(otlp: &[String]) -> anyhow::Result<Environment> {
    let configured = otlp.iter().map(|url| Collector::parse(url));
    let configured =
        configured.collect::<Result<Vec<_>, _>>().map_err(|error| anyhow::anyhow!("`otlp`: {error}"))?;
    Ok(Environment::of_process(&configured))
}

impl Telemetry {
    /// `None` if the node has no collector.
    pub fn exporter(&self) -> Option<&Exporter> {
        self.exporter.as_ref()
    }

    /// Sends the remaining spans of the proxy and then everything else, for at most two seconds each.
    pub fn shutdown(self) {
        self.shutdown_within(FLUSH_TIMEOUT);
    }

    /// For a process whose end others wait for.
    pub fn shutdown_within(self, timeout: Duration) {
        if let Some(Err(error)) = self.tracer.as_ref().map(|tracer| tracer.shutdown_with_timeout(timeout)) {
            tracing::warn!(%error, "the last spans were not sent");
        }
        if let Some(exporter) = &self.exporter {
            exporter.flush(timeout);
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
