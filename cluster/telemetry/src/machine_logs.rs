//! Sends the output of Machines to collectors, as log records of OTLP.
//!
//! Each collector has a queue of its own. One that answers that it takes no logs, as Jaeger does, gets no more.

use std::fmt::Debug;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use opentelemetry_proto::tonic::resource::v1::Resource;
use skein_cluster::clock;
use skein_model::attr;
use tokio::sync::mpsc;
use tracing::field::{Field, Visit};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::collector::Collector;
use super::export::BATCH_DELAY;
use super::failure::Retry;
use super::failure_log::FailureLog;
use super::sender::{Batch, Sender};

/// The target of the events with which a node logs the output of Machines.
pub(super) const TARGET: &str = "machine";
/// Lines in the queue of a collector. Further ones are dropped.
const QUEUE_LINES: usize = 4_096;
/// Lines per request. With the longest lines, that is half of the 4 MiB that a server of gRPC accepts by default.
const BATCH_LINES: usize = 256;

/// Puts the lines into the queues of the collectors.
#[derive(Debug, Clone)]
pub(super) struct MachineLogs(Vec<mpsc::Sender<LogRecord>>);

fn text(text: String) -> Option<AnyValue> {
    Some(AnyValue { value: Some(any_value::Value::StringValue(text)) })
}

fn attribute(key: &str, value: String) -> KeyValue {
    KeyValue { key: key.to_owned(), value: text(value), ..KeyValue::default() }
}

struct Record(LogRecord);

impl Visit for Record {
    fn record_str(&mut self, field: &Field, value: &str) {
        let key = match field.name() {
            "app" => attr::APP,
            "machine" => attr::MACHINE,
            "region" => attr::REGION,
            "stream" => "log.iostream",
            _ => return self.0.body = text(value.to_owned()),
        };
        self.0.attributes.push(attribute(key, value.to_owned()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl<S: tracing::Subscriber> Layer<S> for MachineLogs {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        for place in self.0.iter().filter_map(|queue| queue.try_reserve().ok()) {
            let now_ns = clock::unix_us() * 1_000;
            let mut record = Record(LogRecord {
                time_unix_nano: now_ns,
                observed_time_unix_nano: now_ns,
                ..LogRecord::default()
            });
            event.record(&mut record);
            place.send(record.0);
        }
    }
}

impl MachineLogs {
    /// Returns the layer, and the work of each collector, which ends when the layer is dropped.
    pub(super) fn new(
        collectors: Vec<Collector>,
        resource: &opentelemetry_sdk::Resource,
    ) -> (Self, Vec<impl Future<Output = ()> + use<>>) {
        let attributes =
            resource.iter().map(|(key, value)| attribute(key.as_str(), value.to_string())).collect();
        let (resource, mut queues, mut tasks) =
            (Resource { attributes, ..Resource::default() }, Vec::new(), Vec::new());
        for collector in collectors {
            let (queue, lines) = mpsc::channel(QUEUE_LINES);
            queues.push(queue);
            tasks.push(export(collector, lines, resource.clone()));
        }
        (Self(queues), tasks)
    }
}

async fn export(collector: Collector, mut lines: mpsc::Receiver<LogRecord>, resource: Resource) {
    let origin = collector.origin();
    let (sender, log) = (Sender::new(collector), FailureLog::new(origin.clone(), "log lines"));
    let mut batch = Vec::new();
    while lines.recv_many(&mut batch, BATCH_LINES).await > 0 {
        let pause = if batch.len() < BATCH_LINES { BATCH_DELAY } else { Duration::ZERO };
        let scope_logs = vec![ScopeLogs { log_records: std::mem::take(&mut batch), ..ScopeLogs::default() }];
        let logs = ResourceLogs { resource: Some(resource.clone()), scope_logs, ..ResourceLogs::default() };
        match sender.send(&Batch::Logs(ExportLogsServiceRequest { resource_logs: vec![logs] })).await {
            Err(failure) if failure.retry == Retry::Unsupported => {
                return tracing::info!(collector = %origin, "the collector takes no logs");
            }
            sent => log.add(sent.err().map(|failure| failure.cause)),
        }
        tokio::time::sleep(pause).await;
    }
}
