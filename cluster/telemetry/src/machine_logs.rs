//! Sends the output of Machines to collectors, as log records of OTLP.
//!
//! Each collector has a queue of its own. One that answers that it takes no logs, as Jaeger does, gets no more.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_client::LogsServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message as _;
use skein_cluster::clock;
use skein_model::attr;
use tokio::sync::mpsc;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tracing::field::{Field, Visit};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::collector::{Collector, Transport};
use super::export::{BATCH_DELAY, Sender, connector};
use super::failure_log::FailureLog;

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
    ) -> anyhow::Result<(Self, Vec<impl Future<Output = ()> + use<>>)> {
        let attributes =
            resource.iter().map(|(key, value)| attribute(key.as_str(), value.to_string())).collect();
        let (resource, mut queues, mut tasks) =
            (Resource { attributes, ..Resource::default() }, Vec::new(), Vec::new());
        for collector in collectors {
            let (queue, lines) = mpsc::channel(QUEUE_LINES);
            queues.push(queue);
            tasks.push(Exporter::new(collector)?.run(lines, resource.clone()));
        }
        Ok((Self(queues), tasks))
    }
}

enum Connection {
    Grpc(LogsServiceClient<Channel>),
    Http(Box<Sender>),
}

struct Exporter {
    collector: Collector,
    connection: Connection,
    log: Arc<FailureLog>,
}

impl Exporter {
    fn new(collector: Collector) -> anyhow::Result<Self> {
        let log = Arc::new(FailureLog::new(collector.origin(), "log lines"));
        let connection = if collector.transport == Transport::Grpc {
            let endpoint = Endpoint::from(collector.url.clone()).timeout(collector.timeout);
            let channel = endpoint.connect_with_connector_lazy(connector(true, collector.roots.clone())?);
            Connection::Grpc(LogsServiceClient::new(channel))
        } else {
            Connection::Http(Box::new(Sender::new(&collector, Arc::clone(&log))?))
        };
        Ok(Self { collector, connection, log })
    }

    async fn run(mut self, mut lines: mpsc::Receiver<LogRecord>, resource: Resource) {
        let mut batch = Vec::new();
        while lines.recv_many(&mut batch, BATCH_LINES).await > 0 {
            let pause = if batch.len() < BATCH_LINES { BATCH_DELAY } else { Duration::ZERO };
            let scope_logs =
                vec![ScopeLogs { log_records: std::mem::take(&mut batch), ..ScopeLogs::default() }];
            let logs =
                ResourceLogs { resource: Some(resource.clone()), scope_logs, ..ResourceLogs::default() };
            match self.send(ExportLogsServiceRequest { resource_logs: vec![logs] }).await {
                Ok(false) => {
                    return tracing::info!(collector = %self.collector.origin(), "the collector takes no logs");
                }
                result => self.log.add(result.err().map(|error| format!("{error:#}"))),
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns `false` if the collector takes no logs.
    async fn send(&mut self, logs: ExportLogsServiceRequest) -> anyhow::Result<bool> {
        let sender = match &mut self.connection {
            Connection::Http(sender) => sender,
            Connection::Grpc(client) => {
                let mut request = tonic::Request::new(logs);
                *request.metadata_mut() = MetadataMap::from_headers(self.collector.headers.clone());
                return match client.export(request).await {
                    Err(status) if status.code() == tonic::Code::Unimplemented => Ok(false),
                    result => Ok(result.map(|_| true)?),
                };
            }
        };
        let (kind, body) = match self.collector.transport {
            Transport::HttpJson => ("application/json", serde_json::to_vec(&logs)?),
            Transport::Http | Transport::Grpc => ("application/x-protobuf", logs.encode_to_vec()),
        };
        let request =
            Request::post(self.collector.url.clone()).header(CONTENT_TYPE, kind).body(Bytes::from(body))?;
        let status = sender.send(request).await.map_err(anyhow::Error::from_boxed)?.status();
        anyhow::ensure!(
            status.is_success() || status == StatusCode::NOT_FOUND,
            "the collector answered {status}"
        );
        Ok(status.is_success())
    }
}
