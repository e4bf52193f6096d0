//! Runs the exporter of `opentelemetry-otlp` for the spans of the proxy, each batch with a deadline, and logs its failures.
//!
//! A failure concerns only its batch: the next one is sent in the same way.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::Value;
use opentelemetry_otlp::{self as otlp, ExporterBuildError};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use skein_otlp::Signal;
use tokio::runtime::Runtime;

use super::collector::{Collector, Transport};
use super::connection::Connection;
use super::environment::{SignalSettings, shortened};
use super::failure_log::FailureLog;
use super::losses::{Loss, Losses};

/// The way to one collector.
#[derive(Debug)]
struct Delivery {
    connection: Connection,
    /// The SDK exports on a thread without a runtime.
    runtime: Arc<Runtime>,
    log: FailureLog,
}

impl Delivery {
    fn new(collector: &Collector, signal: &SignalSettings, runtime: &Arc<Runtime>) -> Self {
        let timeout = Duration::min(collector.timeout, signal.export_timeout);
        Self {
            connection: Connection::new(Collector { timeout, ..collector.clone() }, signal.uses_gzip),
            runtime: Arc::clone(runtime),
            log: FailureLog::new(collector.origin(), "spans"),
        }
    }

    /// Blocks until the export has ended. The exporter itself checks its timeout only between attempts.
    fn run(&self, export: impl Future<Output = OTelSdkResult>) -> OTelSdkResult {
        let timeout = self.connection.collector.timeout;
        let result = self.runtime.block_on(async { tokio::time::timeout(timeout, export).await });
        let result = result.unwrap_or(Err(OTelSdkError::Timeout(timeout)));
        match self.connection.take_network_error() {
            Some(cause) => Err(OTelSdkError::InternalFailure(cause)),
            None => result,
        }
    }
}

#[derive(Debug)]
pub(super) struct Spans {
    exporter: otlp::SpanExporter,
    delivery: Delivery,
    max_value_length: usize,
    losses: Arc<Losses>,
}

impl Spans {
    pub(super) fn new(
        collector: &Collector,
        signal: &SignalSettings,
        runtime: &Arc<Runtime>,
        losses: Arc<Losses>,
    ) -> Result<Self, ExporterBuildError> {
        let _entered = runtime.enter();
        let delivery = Delivery::new(collector, signal, runtime);
        let builder = otlp::SpanExporter::builder();
        let exporter = match collector.transport {
            Transport::Grpc => delivery.connection.grpc(builder.with_tonic()).build()?,
            Transport::Http | Transport::HttpJson => delivery.connection.http(builder.with_http()).build()?,
        };
        Ok(Self { exporter, delivery, max_value_length: signal.max_value_length, losses })
    }

    /// The SDK has no limit for the length of values.
    fn shorten_values(&self, span: &mut SpanData) {
        let of_events = span.events.events.iter_mut().flat_map(|event| &mut event.attributes);
        for attribute in span.attributes.iter_mut().chain(of_events) {
            if let Value::String(text) = &attribute.value
                && let Some(start) = shortened(text.as_str(), self.max_value_length)
            {
                attribute.value = start.to_owned().into();
            }
        }
    }
}

impl SpanExporter for Spans {
    async fn export(&self, mut spans: Vec<SpanData>) -> OTelSdkResult {
        spans.iter_mut().for_each(|span| self.shorten_values(span));
        let count = spans.len();
        let result = self.delivery.run(self.exporter.export(spans));
        if result.is_err() {
            self.losses.add(Signal::Traces, Loss::Collector, count);
        }
        self.delivery.log.add(result.as_ref().err().map(ToString::to_string));
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests;
