//! Sends spans to collectors on threads of the lowest priority.
//!
//! Encoding and sending spans takes milliseconds. On a computer with few cores, threads of normal priority would delay
//! the proxy for that time. So the exporters and their connections have threads of their own, which run when the proxy
//! is idle. Each collector has a queue of its own, so that an unreachable collector does not delay the others.

use std::error::Error;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider};
use rustls::crypto::ring;
use rustls::pki_types::TrustAnchor;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use super::collector::{Collector, Transport};
use super::failure_log::{FailureLog, LoggedExporter};
use super::machine_logs::MachineLogs;

/// How long a span may wait for the rest of its batch.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Spans per batch, which take about 40 KB.
const BATCH_SPANS: usize = 64;
/// Spans in the queue of a collector. Further spans are dropped, and the exporter counts them. The size covers ten
/// seconds without an answer, at 50 traces of 8 spans per second. The queue is allocated at once and takes about 360
/// bytes per span.
const QUEUE_SPANS: usize = 4_096;
const LOWEST_PRIORITY: i32 = 19;
/// The largest accepted response of a collector.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The exporters, and the thread that runs their connections until this is dropped.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) provider: SdkTracerProvider,
    pub(super) logs: MachineLogs,
    _running: oneshot::Sender<()>,
}

impl Export {
    /// Starts the export to these collectors.
    ///
    /// # Errors
    /// If an exporter or its thread cannot be started.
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
            let mut tasks = JoinSet::new();
            let provider = runtime.block_on(async {
                let (logs, exporters) = MachineLogs::new(for_logs, &resource)?;
                tasks.extend(exporters);
                anyhow::Ok((provider(collectors, resource)?, logs))
            });
            // `start` waits for this message, so sending it cannot fail.
            drop(provider_sender.send(provider));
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

fn provider(collectors: Vec<Collector>, resource: Resource) -> anyhow::Result<SdkTracerProvider> {
    // The edge decides about sampling, so every span is exported.
    let mut provider = SdkTracerProvider::builder().with_sampler(Sampler::AlwaysOn).with_resource(resource);
    for collector in collectors {
        let url = collector.url.to_string();
        let exporter = exporter(collector).with_context(|| format!("send traces to {url}"))?;
        let batches = BatchConfigBuilder::default()
            .with_scheduled_delay(BATCH_DELAY)
            .with_max_export_batch_size(BATCH_SPANS)
            .with_max_queue_size(QUEUE_SPANS)
            .build();
        provider = provider
            .with_span_processor(BatchSpanProcessor::builder(exporter).with_batch_config(batches).build());
    }
    Ok(provider.build())
}

fn exporter(collector: Collector) -> anyhow::Result<LoggedExporter<SpanExporter>> {
    let log = Arc::new(FailureLog::new(collector.origin(), "spans"));
    let Collector { url, transport, headers, timeout, roots } = collector.clone();
    let protocol = match transport {
        Transport::Grpc => {
            let channel =
                Endpoint::from(url).timeout(timeout).connect_with_connector_lazy(connector(true, roots)?);
            // The library adds the headers of its environment variables to the requests of every exporter.
            let replace_headers = move |mut request: tonic::Request<()>| {
                *request.metadata_mut() = MetadataMap::from_headers(headers.clone());
                Ok(request)
            };
            let exporter =
                SpanExporter::builder().with_tonic().with_channel(channel).with_interceptor(replace_headers);
            return Ok(LoggedExporter::new(exporter.with_timeout(timeout).build()?, log));
        }
        Transport::Http => Protocol::HttpBinary,
        Transport::HttpJson => Protocol::HttpJson,
    };
    let sender = Sender::new(&collector, Arc::clone(&log))?;
    let exporter = SpanExporter::builder().with_http().with_http_client(sender).with_protocol(protocol);
    let exporter = exporter.with_endpoint(url.to_string()).with_timeout(timeout).build()?;
    Ok(LoggedExporter::new(exporter, log))
}

/// Connects by HTTP or HTTPS. Trusts these root certificates, or the public ones if there are none.
pub(super) fn connector(
    http2: bool,
    mut roots: Vec<TrustAnchor<'static>>,
) -> anyhow::Result<HttpsConnector<HttpConnector>> {
    if roots.is_empty() {
        roots = webpki_roots::TLS_SERVER_ROOTS.to_vec();
    }
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore { roots })
        .with_no_client_auth();
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    Ok(if http2 { connector.enable_http2().build() } else { connector.enable_http1().build() })
}

/// The HTTP/1.1 client of an exporter.
#[derive(Debug)]
pub(super) struct Sender {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    headers: HeaderMap,
    timeout: Duration,
    /// Runs the connections. The exporters block on threads without a runtime.
    runtime: Handle,
    log: Arc<FailureLog>,
}

#[async_trait]
impl HttpClient for Sender {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.send(request).await;
        self.log.set_cause(response.as_ref().err().map(|error| &**error as &(dyn Error + 'static)));
        response
    }
}

impl Sender {
    pub(super) fn new(collector: &Collector, log: Arc<FailureLog>) -> anyhow::Result<Self> {
        let client = Client::builder(TokioExecutor::new()).build(connector(false, collector.roots.clone())?);
        Ok(Self {
            client,
            headers: collector.headers.clone(),
            timeout: collector.timeout,
            runtime: Handle::current(),
            log,
        })
    }

    pub(super) async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (mut head, body) = request.into_parts();
        // Removes headers from the library's environment variables: only the content type and the collector's own
        // headers are sent.
        let mut headers = self.headers.clone();
        for name in [CONTENT_TYPE, CONTENT_ENCODING] {
            if let Some(value) = head.headers.remove(&name) {
                headers.insert(name, value);
            }
        }
        head.headers = headers;
        let response = self.client.request(Request::from_parts(head, Full::new(body)));
        let response_with_body = async move {
            let (head, body) = response.await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
            Ok::<_, HttpError>(Response::from_parts(head, body))
        };
        let timeout = self.timeout;
        self.runtime.spawn(async move { tokio::time::timeout(timeout, response_with_body).await }).await??
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use opentelemetry_sdk::trace::SpanExporter as _;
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
            let exporter = exporter(environment.collector.unwrap()).unwrap();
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
            exporter(collector).unwrap().export(Vec::new()).await.unwrap_err();
        }
        let log = std::fs::read_to_string(log.path()).unwrap();
        let warnings = log.lines().filter(|line| line.contains("can't be sent"));
        assert_eq!(warnings.filter(|line| line.contains("Connection refused")).count(), 2, "{log}");
    }
}
