//! Sends spans to collectors on threads of the lowest priority.
//!
//! Encoding and sending spans takes milliseconds. On a computer with few cores, threads of normal priority would delay
//! the proxy for that time. So the exporters and their connections have threads of their own, which run when the proxy
//! is idle. Each collector has a queue of its own, so that an unreachable collector does not delay the others.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData, SpanExporter,
};
use skein_tasks::TaskSet;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::collector::Collector;
use super::failure_log::FailureLog;
use super::machine_logs::MachineLogs;
use super::sender::{Batch, Sender};

/// How long a span may wait for the rest of its batch.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Spans per batch, which take about 40 KB.
const BATCH_SPANS: usize = 64;
/// Spans in the queue of a collector. Further spans are dropped, and the exporter counts them. The size covers ten
/// seconds without an answer, at 50 traces of 8 spans per second. The queue is allocated at once and takes about 360
/// bytes per span.
const QUEUE_SPANS: usize = 4_096;
const LOWEST_PRIORITY: i32 = 19;

/// The exporters, and the thread that runs their connections until this is dropped.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) provider: SdkTracerProvider,
    pub(super) logs: MachineLogs,
    _running: oneshot::Sender<()>,
}

impl Export {
    /// Starts the export to these collectors.
    pub(super) fn start(
        collectors: Vec<Collector>,
        for_logs: Vec<Collector>,
        resource: Resource,
    ) -> anyhow::Result<Self> {
        let (provider_sender, provider_receiver) = mpsc::channel();
        let (running, ended) = oneshot::channel::<()>();
        let serve = move || {
            // New threads inherit the priority. If it cannot be set, the export still works but delays the proxy more.
            let _result = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(provider_sender.send(Err(error.into()))),
            };
            let _entered = runtime.enter();
            let (logs, exporters) = MachineLogs::new(for_logs, &resource);
            let _tasks = TaskSet::from_iter(exporters);
            // `start` waits for this message, so sending it cannot fail.
            drop(provider_sender.send(anyhow::Ok((provider(collectors, resource), logs))));
            // The loop ends when the sender is dropped.
            let _ended = runtime.block_on(ended);
        };
        std::thread::Builder::new()
            .name("telemetry".to_owned())
            .spawn(serve)
            .context("start a thread for traces")?;
        let (provider, logs) = provider_receiver.recv().context("the thread for traces ended")??;
        Ok(Self { provider, logs, _running: running })
    }
}

fn provider(collectors: Vec<Collector>, resource: Resource) -> SdkTracerProvider {
    // The edge decides about sampling, so every span is exported.
    let mut provider = SdkTracerProvider::builder().with_sampler(Sampler::AlwaysOn).with_resource(resource);
    for collector in collectors {
        let exporter = Exporter::new(collector);
        let batches = BatchConfigBuilder::default()
            .with_scheduled_delay(BATCH_DELAY)
            .with_max_export_batch_size(BATCH_SPANS)
            .with_max_queue_size(QUEUE_SPANS)
            .build();
        provider = provider
            .with_span_processor(BatchSpanProcessor::builder(exporter).with_batch_config(batches).build());
    }
    provider.build()
}

#[derive(Debug)]
struct Exporter {
    sender: Arc<Sender>,
    resource: ResourceAttributesWithSchema,
    /// Runs the requests. The SDK waits for them on a thread without a runtime.
    runtime: Handle,
    log: FailureLog,
}

impl Exporter {
    fn new(collector: Collector) -> Self {
        Self {
            log: FailureLog::new(collector.origin(), "spans"),
            sender: Arc::new(Sender::new(collector)),
            resource: ResourceAttributesWithSchema::default(),
            runtime: Handle::current(),
        }
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(spans, &self.resource);
        let (batch, sender) =
            (Batch::Spans(ExportTraceServiceRequest { resource_spans }), Arc::clone(&self.sender));
        let sent =
            self.runtime.spawn(async move { sender.send(&batch).await.map_err(|failure| failure.cause) });
        let sent = sent.await.unwrap_or_else(|error| Err(error.to_string()));
        self.log.add(sent.clone().err());
        sent.map_err(OTelSdkError::InternalFailure)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use rustls::crypto::ring;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection, StreamOwned};

    use super::super::environment::Environment;
    use super::*;

    /// Starts a collector with this certificate, and returns its URL.
    fn start_https_collector(key: &rcgen::CertifiedKey<rcgen::KeyPair>) -> String {
        let private_key = PrivateKeyDer::Pkcs8(key.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![key.cert.der().clone()], private_key)
            .unwrap();
        let config = Arc::new(config);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}/v1/traces", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
                let mut stream = StreamOwned::new(connection, stream.unwrap());
                // Fails when the client does not trust the certificate.
                if let Ok(1..) = stream.read(&mut [0; 4_096]) {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
                }
            }
        });
        url
    }

    #[tokio::test]
    async fn certificate_of_the_environment_is_trusted() {
        let key = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let url = start_https_collector(&key);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), key.cert.pem()).unwrap();
        for (certificate, is_trusted) in [(None, false), (file.path().to_str(), true)] {
            let environment = Environment::read(|name| match name {
                "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" => Some(url.clone()),
                "OTEL_EXPORTER_OTLP_CERTIFICATE" => certificate.map(str::to_owned),
                _ => None,
            });
            let exporter = Exporter::new(environment.collector.unwrap());
            let result = exporter.export(Vec::new()).await;
            assert_eq!(result.is_ok(), is_trusted, "{result:?}");
        }
    }

    #[tokio::test]
    async fn failed_export_is_logged_with_its_cause() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        // While only one subscriber exists, another test's thread can disable a call site for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let _default = tracing::subscriber::set_default(lines);
        let address = skein_testing::unused_address();
        for path in ["", "/v1/traces"] {
            let collector = Collector::parse(&format!("http://{address}{path}")).unwrap();
            Exporter::new(collector).export(Vec::new()).await.unwrap_err();
        }
        let log = std::fs::read_to_string(log.path()).unwrap();
        let warnings = log.lines().filter(|line| line.contains("can't be sent"));
        assert_eq!(warnings.filter(|line| line.contains("Connection refused")).count(), 2, "{log}");
    }
}
