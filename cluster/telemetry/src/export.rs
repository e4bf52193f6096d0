//! Sends spans and log records to collectors on threads of the lowest priority.
//!
//! Encoding and sending spans takes milliseconds. On a computer with few cores, threads of normal priority would delay
//! the proxy for that time. So the exporters and their connections have threads of their own, which run when the proxy
//! is idle. Each collector has a queue of its own, so that an unreachable collector does not delay the others.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry_otlp::ExporterBuildError;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::{self, BatchLogProcessor, SdkLoggerProvider};
use opentelemetry_sdk::trace::{self, BatchSpanProcessor, Sampler, SdkTracerProvider};
use tokio::runtime::{Builder, Runtime};

use super::environment::{Environment, Signal};
use super::exporter::{LogRecords, Spans};

const LOWEST_PRIORITY: i32 = 19;

/// The providers of the SDK. Each has a queue and an exporter for each collector.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) traces: SdkTracerProvider,
    pub(super) logs: SdkLoggerProvider,
}

impl Export {
    pub(super) fn start(environment: Environment, resource: Resource) -> anyhow::Result<Self> {
        let start = move || {
            // New threads inherit the priority. If it cannot be set, the export still works but delays the proxy more.
            let _result = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
            let runtime =
                Builder::new_multi_thread().worker_threads(1).thread_name("telemetry").enable_all().build();
            let runtime = Arc::new(runtime.context("start the runtime for telemetry")?);
            Ok(Self {
                traces: tracer_provider(&environment, resource.clone(), &runtime)?,
                logs: logger_provider(&environment.logs, resource, &runtime)?,
            })
        };
        let starting = std::thread::Builder::new().spawn(start).context("start a thread for telemetry")?;
        starting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Sends what is left in the queues, and waits for at most `timeout` for each.
    pub(super) fn shutdown(&self, timeout: Duration) {
        if let Err(error) = self.traces.shutdown_with_timeout(timeout) {
            tracing::warn!(%error, "the last spans were not sent");
        }
        if let Err(error) = self.logs.shutdown_with_timeout(timeout) {
            tracing::warn!(%error, "the last log lines were not sent");
        }
    }
}

fn tracer_provider(
    environment: &Environment,
    resource: Resource,
    runtime: &Arc<Runtime>,
) -> Result<SdkTracerProvider, ExporterBuildError> {
    let signal = &environment.traces;
    // The edge decides about sampling, so every span is exported.
    let mut provider = SdkTracerProvider::builder()
        .with_sampler(Sampler::AlwaysOn)
        .with_span_limits(environment.span_limits)
        .with_resource(resource);
    for collector in &signal.collectors {
        let batches = trace::BatchConfigBuilder::default()
            .with_scheduled_delay(signal.batch_delay)
            .with_max_export_batch_size(signal.batch_size)
            .with_max_queue_size(signal.queue_size);
        let processor = BatchSpanProcessor::builder(Spans::new(collector, signal, runtime)?);
        provider = provider.with_span_processor(processor.with_batch_config(batches.build()).build());
    }
    Ok(provider.build())
}

fn logger_provider(
    signal: &Signal,
    resource: Resource,
    runtime: &Arc<Runtime>,
) -> Result<SdkLoggerProvider, ExporterBuildError> {
    let mut provider = SdkLoggerProvider::builder().with_resource(resource);
    for collector in &signal.collectors {
        let batches = logs::BatchConfigBuilder::default()
            .with_scheduled_delay(signal.batch_delay)
            .with_max_export_batch_size(signal.batch_size)
            .with_max_queue_size(signal.queue_size);
        let processor = BatchLogProcessor::builder(LogRecords::new(collector, signal, runtime)?);
        provider = provider.with_log_processor(processor.with_batch_config(batches.build()).build());
    }
    Ok(provider.build())
}
