//! Sends an encoded message to one collector, once.

use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::write::GzEncoder;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper_util::client::legacy::ResponseFuture;
use skein_http::Body;
use skein_otlp::{Message, Signal};
use tonic::Status;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::response::{self, Accepted, SendError};
use crate::collector::{Collector, Transport};
use crate::connection::Connections;
use crate::environment::SignalSettings;

/// The longest body of a response, as the specification recommends and gRPC has it.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("skein/", env!("CARGO_PKG_VERSION")));

fn refused(error: impl std::fmt::Display) -> SendError {
    SendError::Refused(error.to_string())
}

#[derive(Debug)]
pub(super) struct Sender {
    signal: Signal,
    collector: Collector,
    uses_gzip: bool,
    /// `None` before the first request, and after a timeout.
    connections: Mutex<Option<Connections>>,
}

impl Sender {
    pub(super) fn new(signal: Signal, collector: &Collector, settings: &SignalSettings) -> Self {
        let timeout = collector.timeout.min(settings.export_timeout);
        Self {
            signal,
            collector: Collector { timeout, ..collector.clone() },
            uses_gzip: settings.uses_gzip,
            connections: Mutex::default(),
        }
    }

    fn connections(&self) -> MutexGuard<'_, Option<Connections>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn send(&self, encoded: Bytes) -> Result<Accepted, SendError> {
        let connections = self.connections().get_or_insert_with(|| Connections::new(&self.collector)).clone();
        let attempt = async {
            match connections {
                Connections::Grpc(channel) => self.call(channel, encoded).await,
                Connections::Http(client) => read(client.request(self.request(&encoded)?)).await,
                Connections::HttpToApp(client) => read(client.request(self.request(&encoded)?)).await,
            }
        };
        let timeout = self.collector.timeout;
        tokio::time::timeout(timeout, attempt).await.unwrap_or_else(|_| {
            // The collector may have moved, and each open connection would take a timeout to show that.
            *self.connections() = None;
            Err(SendError::Busy { cause: format!("no answer within {timeout:?}"), pause: None })
        })
    }

    async fn call(&self, channel: Channel, encoded: Bytes) -> Result<Accepted, SendError> {
        let channel = channel
            .map_err(|error: tonic::transport::Error| SendError::unreachable(&error))
            .map_result(reject_proxy_page);
        let mut client = tonic::client::Grpc::new(channel).accept_compressed(CompressionEncoding::Gzip);
        if self.uses_gzip {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        client.ready().await?;
        let mut request = tonic::Request::new(encoded);
        *request.metadata_mut() = MetadataMap::from_headers(self.collector.headers.clone());
        let response =
            client.unary(request, PathAndQuery::from_static(self.signal.grpc_path()), Encoded).await;
        Ok(Accepted::of_protobuf(response.map_err(|status| SendError::of_grpc(&status))?.get_ref()))
    }

    fn request(&self, encoded: &Bytes) -> Result<Request<Body>, SendError> {
        let collector = &self.collector;
        let (media, mut body) = if collector.transport == Transport::HttpJson {
            let message = Message::decode(self.signal, encoded).map_err(refused)?;
            ("application/json", message.to_json().map_err(refused)?.into())
        } else {
            ("application/x-protobuf", encoded.clone())
        };
        let mut headers = collector.headers.clone();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
        headers.entry(header::USER_AGENT).or_insert(USER_AGENT);
        if self.uses_gzip {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&body).map_err(refused)?;
            body = encoder.finish().map_err(refused)?.into();
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let mut request = Request::post(collector.url.clone()).body(Body::from(body)).map_err(refused)?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// tonic would read the error page of a proxy as a message, and report `INTERNAL`, which is not retried.
fn reject_proxy_page(
    result: Result<Response<tonic::body::Body>, SendError>,
) -> Result<Response<tonic::body::Body>, SendError> {
    let (head, body) = result?.into_parts();
    match response::of_grpc_proxy(&head, skein_events::now_us()) {
        Some(error) => Err(error),
        None => Ok(Response::from_parts(head, body)),
    }
}

async fn read(response: ResponseFuture) -> Result<Accepted, SendError> {
    let (head, body) = response.await.map_err(|error| SendError::unreachable(&error))?.into_parts();
    let body = match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            return Err(refused(format_args!("its response has more than {MAX_RESPONSE_BYTES} bytes")));
        }
        // The status decides. Otherwise a batch would be repeated that the collector has taken.
        Err(_) => Bytes::new(),
    };
    response::of_http(&head, &body, skein_events::now_us())
}

/// The codec for messages that are encoded and decoded elsewhere.
#[derive(Clone, Copy)]
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
