//! The connections to one collector.
//!
//! `opentelemetry-otlp` sends the headers of `OTEL_EXPORTER_OTLP_HEADERS` to every collector. They usually hold the credentials of
//! one, so a connection replaces them with those of its own collector.

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Limited};
use hyper_rustls::HttpsConnectorBuilder;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Compression, Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig};
use skein_http::{Body, Client, ClientOptions, Proxies, TcpConnector};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

use super::collector::{Collector, Transport};

/// The longest body of a response that is read.
pub(super) const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) collector: Collector,
    pub(super) uses_gzip: bool,
    /// Why the last request over HTTP got no response. The exporter's error leaves that out.
    network_error: Arc<Mutex<Option<String>>>,
}

impl Connection {
    pub(super) fn new(collector: Collector, uses_gzip: bool) -> Self {
        Self { collector, uses_gzip, network_error: Arc::default() }
    }

    /// A channel for gRPC. It connects with its first batch.
    pub(super) fn channel(&self) -> Channel {
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(self.collector.tls())
            .https_or_http()
            .enable_http2()
            .wrap_connector(TcpConnector::new(Proxies::from_environment(), None));
        // The channel keeps an attempt to connect beyond its batch, so a handshake that hangs would hold up all later ones.
        let endpoint = Endpoint::from(self.collector.url.clone()).connect_timeout(self.collector.timeout);
        endpoint.connect_with_connector_lazy(connector)
    }

    pub(super) fn client(&self) -> Client {
        let options = ClientOptions { proxies: Proxies::from_environment(), ..ClientOptions::default() };
        Client::new(self.collector.tls(), options)
    }

    /// Configures an exporter for gRPC.
    pub(super) fn grpc<B: WithExportConfig + WithTonicConfig>(&self, builder: B) -> B {
        let this = self.clone();
        let builder = builder
            .with_channel(self.channel())
            .with_timeout(self.collector.timeout)
            .with_interceptor(move |mut request: tonic::Request<()>| {
                *request.metadata_mut() =
                    MetadataMap::from_headers(this.headers(request.metadata().as_ref()));
                Ok(request)
            });
        if self.uses_gzip { builder.with_compression(Compression::Gzip) } else { builder }
    }

    /// Configures an exporter for HTTP.
    pub(super) fn http<B: WithExportConfig + WithHttpConfig>(&self, builder: B) -> B {
        let client = self.client();
        let is_json = self.collector.transport == Transport::HttpJson;
        let builder = builder
            .with_http_client(CollectorClient { client, connection: self.clone() })
            .with_endpoint(self.collector.url.to_string())
            .with_protocol(if is_json { Protocol::HttpJson } else { Protocol::HttpBinary })
            .with_timeout(self.collector.timeout);
        if self.uses_gzip { builder.with_compression(Compression::Gzip) } else { builder }
    }

    /// The collector's headers, and those of the exporter that belong to the protocol.
    fn headers(&self, of_exporter: &HeaderMap) -> HeaderMap {
        let mut headers = self.collector.headers.clone();
        for name in [CONTENT_TYPE, CONTENT_ENCODING, USER_AGENT] {
            if let Some(value) = of_exporter.get(&name) {
                headers.insert(name, value.clone());
            }
        }
        headers
    }

    pub(super) fn take_network_error(&self) -> Option<String> {
        self.network_error.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

#[derive(Debug)]
struct CollectorClient {
    client: Client,
    connection: Connection,
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        *request.headers_mut() = self.connection.headers(request.headers());
        let response = self.client.request(request.map(Body::from)).await;
        let cause = response.as_ref().err().map(|error| innermost_cause(error).to_string());
        *self.connection.network_error.lock().unwrap_or_else(PoisonError::into_inner) = cause;
        let (head, body) = response?.into_parts();
        // The status decides. After an error here, the exporter would repeat a batch that the collector has taken.
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.unwrap_or_default();
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

/// The text of an error of hyper leaves its cause out.
pub(super) fn innermost_cause(error: &dyn Error) -> &dyn Error {
    error.source().map_or(error, innermost_cause)
}
