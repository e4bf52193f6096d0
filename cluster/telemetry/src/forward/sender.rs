//! Sends an encoded message to one collector, and repeats it as the specification of OTLP says.

use std::io::Write as _;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::write::GzEncoder;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, header};
use http_body_util::{BodyExt as _, Limited};
use skein_http::{Body, Client};
use skein_otlp::{Message, Signal};
use tokio::time::Instant;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::collector::{Collector, Transport};
use crate::connection::{Connection, MAX_RESPONSE_BYTES, innermost_cause};
use crate::environment::SignalSettings;

/// The pauses before a message is sent again, unless the collector names one.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(200), Duration::from_millis(400)];

#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// A collector for traces alone, such as Jaeger, answers so.
    #[error("the collector does not take the signal")]
    Unsupported,
    /// Another attempt may succeed.
    #[error("{cause}")]
    Busy { cause: String, pause: Option<Duration> },
    #[error("{0}")]
    Refused(String),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

fn refused(error: impl std::fmt::Display) -> SendError {
    SendError::Refused(error.to_string())
}

pub(super) struct Sender {
    signal: Signal,
    connection: Connection,
    way: OtlpTransport,
}

enum OtlpTransport {
    Grpc(Channel),
    Http(Client),
}

impl Sender {
    pub(super) fn new(signal: Signal, collector: &Collector, settings: &SignalSettings) -> Self {
        let timeout = collector.timeout.min(settings.export_timeout);
        let connection = Connection::new(Collector { timeout, ..collector.clone() }, settings.uses_gzip);
        let way = match collector.transport {
            Transport::Grpc => OtlpTransport::Grpc(connection.channel()),
            Transport::Http | Transport::HttpJson => OtlpTransport::Http(connection.client()),
        };
        Self { signal, connection, way }
    }

    pub(super) async fn send(&self, encoded: Bytes) -> Result<(), SendError> {
        let timeout = self.connection.collector.timeout;
        let deadline = Instant::now() + timeout;
        let mut pauses = PAUSES.into_iter();
        loop {
            let attempt = async {
                match &self.way {
                    OtlpTransport::Grpc(channel) => self.call(channel, encoded.clone()).await,
                    OtlpTransport::Http(client) => self.post(client, &encoded).await,
                }
            };
            let result =
                tokio::time::timeout_at(deadline, attempt).await.unwrap_or(Err(SendError::Timeout(timeout)));
            let (Err(SendError::Busy { pause, .. }), Some(usual_pause)) = (&result, pauses.next()) else {
                return result;
            };
            let pause = pause.unwrap_or(usual_pause);
            if pause >= deadline.saturating_duration_since(Instant::now()) {
                return result;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn call(&self, channel: &Channel, encoded: Bytes) -> Result<(), SendError> {
        let mut client = tonic::client::Grpc::new(channel.clone());
        if self.connection.uses_gzip {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        let busy = |error: &dyn std::error::Error| SendError::Busy {
            cause: innermost_cause(error).to_string(),
            pause: None,
        };
        client.ready().await.map_err(|error| busy(&error))?;
        let mut request = tonic::Request::new(encoded);
        *request.metadata_mut() = MetadataMap::from_headers(self.connection.collector.headers.clone());
        let Err(status) =
            client.unary(request, PathAndQuery::from_static(self.signal.grpc_path()), Encoded).await
        else {
            return Ok(());
        };
        let passing = [
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Aborted,
            Code::OutOfRange,
            Code::Unavailable,
            Code::DataLoss,
        ];
        let code = status.code();
        Err(if code == Code::Unimplemented {
            SendError::Unsupported
        } else if passing.contains(&code) {
            busy(&status)
        } else {
            refused(format_args!("{code:?}: {}", status.message()))
        })
    }

    async fn post(&self, client: &Client, encoded: &Bytes) -> Result<(), SendError> {
        let collector = &self.connection.collector;
        let (media, mut body) = if collector.transport == Transport::HttpJson {
            let message = Message::decode(self.signal, encoded).map_err(refused)?;
            ("application/json", message.to_json().map_err(refused)?.into())
        } else {
            ("application/x-protobuf", encoded.clone())
        };
        let mut headers = collector.headers.clone();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
        if self.connection.uses_gzip {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&body).map_err(refused)?;
            body = encoder.finish().map_err(refused)?.into();
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let mut request = Request::post(collector.url.clone()).body(Body::from(body)).map_err(refused)?;
        *request.headers_mut() = headers;
        let unreachable = |error| SendError::Busy { cause: innermost_cause(&error).to_string(), pause: None };
        let (head, body) = client.request(request).await.map_err(unreachable)?.into_parts();
        // The status decides. The body is read only so that the connection can be used again.
        let _read = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let cause = format!("it answers {}", head.status);
        match head.status.as_u16() {
            200..300 => Ok(()),
            404 => Err(SendError::Unsupported),
            429 | 502..=504 => {
                let seconds =
                    head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
                Err(SendError::Busy { cause, pause: seconds.map(Duration::from_secs) })
            }
            _ => Err(SendError::Refused(cause)),
        }
    }
}

/// The codec for a request that is encoded already, and a response whose content does not matter.
#[derive(Clone, Copy)]
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = ();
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
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}
