//! Sends batches of spans and log records to one collector, in each transport of OTLP.
//!
//! The crate `opentelemetry-otlp` would compile the SDK's metrics too, and send the headers of its environment
//! variables to every collector.

use std::time::Duration;

use http::Request;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt as _, Limited};
use hyper_rustls::HttpsConnectorBuilder;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_client::LogsServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use prost::Message as _;
use rustls::RootCertStore;
use skein_cluster::clock;
use skein_http::{Client, ClientOptions};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

use super::collector::{Collector, Transport};
use super::failure::{Failure, Retry};

/// The largest accepted response of a collector.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The pauses before further attempts. A random part of the first is added to each, so that nodes come back apart.
const PAUSES_MS: [u64; 3] = [100, 200, 400];

pub(super) enum Batch {
    Spans(ExportTraceServiceRequest),
    Logs(ExportLogsServiceRequest),
}

#[derive(Debug)]
enum Connection {
    Grpc(Channel),
    Http(Client),
}

#[derive(Debug)]
pub(super) struct Sender {
    collector: Collector,
    connection: Connection,
}

impl Sender {
    /// Connects with the first batch. Trusts the collector's root certificates, or the public ones if it has none.
    pub(super) fn new(collector: Collector) -> Self {
        let roots = RootCertStore { roots: collector.roots.clone() };
        let tls = skein_http::trusting(if roots.is_empty() { skein_http::public_roots() } else { roots });
        let connection = if collector.transport == Transport::Grpc {
            let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http2();
            Connection::Grpc(
                Endpoint::from(collector.url.clone()).connect_with_connector_lazy(connector.build()),
            )
        } else {
            Connection::Http(Client::new(tls, ClientOptions::default()))
        };
        Self { collector, connection }
    }

    /// Repeats the request after failures that may pass, within the collector's timeout.
    pub(super) async fn send(&self, batch: &Batch) -> Result<(), Failure> {
        let (deadline, mut pauses) = (Instant::now() + self.collector.timeout, PAUSES_MS.into_iter());
        loop {
            let sent = match &self.connection {
                Connection::Grpc(channel) => timeout_at(deadline, self.call(channel.clone(), batch)).await,
                Connection::Http(client) => timeout_at(deadline, self.post(client, batch)).await,
            };
            let Err(failure) = sent.map_err(|late| Failure::of(&late, Retry::No))? else { return Ok(()) };
            let (Retry::After(asked), Some(ms)) = (failure.retry, pauses.next()) else { return Err(failure) };
            let pause = asked.max(Duration::from_millis(ms + fastrand::u64(..PAUSES_MS[0])));
            if pause >= deadline - Instant::now() {
                return Err(failure);
            }
            sleep(pause).await;
        }
    }

    async fn call(&self, channel: Channel, batch: &Batch) -> Result<(), Failure> {
        let mut request = tonic::Request::new(());
        *request.metadata_mut() = MetadataMap::from_headers(self.collector.headers.clone());
        let answer = match batch {
            Batch::Spans(spans) => {
                TraceServiceClient::new(channel).export(request.map(|()| spans.clone())).await.map(drop)
            }
            Batch::Logs(logs) => {
                LogsServiceClient::new(channel).export(request.map(|()| logs.clone())).await.map(drop)
            }
        };
        answer.map_err(|status| Failure::of_grpc(&status))
    }

    async fn post(&self, client: &Client, batch: &Batch) -> Result<(), Failure> {
        let is_json = self.collector.transport == Transport::HttpJson;
        let body = match batch {
            Batch::Spans(spans) if is_json => serde_json::to_vec(spans),
            Batch::Logs(logs) if is_json => serde_json::to_vec(logs),
            Batch::Spans(spans) => Ok(spans.encode_to_vec()),
            Batch::Logs(logs) => Ok(logs.encode_to_vec()),
        };
        let mut request = Request::new(body.map_err(|error| Failure::of(&error, Retry::No))?.into());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = self.collector.url.clone();
        *request.headers_mut() = self.collector.headers.clone();
        let kind = if is_json { "application/json" } else { "application/x-protobuf" };
        request.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static(kind));
        let response = client.request(request).await.map_err(|error| Failure::of(&error, Retry::SOON))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        if !head.status.is_success() {
            return Err(Failure::of_http(head.status, &head.headers, clock::unix_ms()));
        }
        body.map(drop).map_err(|error| Failure::of(&*error, Retry::No))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn batch_is_repeated_only_while_that_can_help() {
        for (answers, is_sent) in [
            (&["503 Busy", "502 Gone", "200 OK"][..], true),
            (&["503 Busy"; 4], false),
            (&["400 Wrong"], false),
            (&["429 Later\r\nretry-after: 600"], false),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/v1/traces", listener.local_addr().unwrap());
            let (sender, batch) =
                (Sender::new(Collector::parse(&url).unwrap()), Batch::Spans(Default::default()));
            let mut answers = answers.iter();
            let collector = async {
                loop {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    assert!(stream.read(&mut [0; 4_096]).await.unwrap() > 0);
                    let answer = answers.next().expect("a request too many");
                    let head = format!("HTTP/1.1 {answer}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                    stream.write_all(head.as_bytes()).await.unwrap();
                }
            };
            let sent = tokio::select! { sent = sender.send(&batch) => sent, never = collector => never };
            assert_eq!((sent.is_ok(), answers.next()), (is_sent, None), "{sent:?}");
        }
    }
}
