//! One export: reads its message, and answers in its protocol (<https://opentelemetry.io/docs/specs/otlp/>).

use std::io::Read as _;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceResponse,
};
use prost::Message as _;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::fields::{self, Unfit};
use crate::message::{Message, Signal};

const PROTOBUF: &str = "application/x-protobuf";
const INVALID_FIELD: &str = "a field of Protobuf is invalid, cut off or nested too deeply";
/// The flag for compression and the length, before a message of gRPC.
const GRPC_PREFIX: usize = 5;
/// How long a sender above its rate is asked to wait.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Of a message, also after decompression.
    pub bytes: usize,
    /// Its spans, attributes, values and so on together.
    pub fields: usize,
}

/// Why a message is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the sender is not known; send the headers of OTEL_EXPORTER_OTLP_HEADERS")]
    UnknownSender,
    #[error("this receiver does not take that signal, or the path is not one of OTLP")]
    Unsupported,
    #[error("send application/x-protobuf or application/json, plain or as gzip")]
    Encoding,
    #[error("the message can't be read: {0}")]
    Malformed(String),
    #[error("a message has at most {limit} {unit}; send smaller batches")]
    TooLarge { limit: usize, unit: &'static str },
    #[error("the sender is above its rate; send less, or later")]
    TooFast,
}

impl Refusal {
    /// A word for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::UnknownSender => "unknown",
            Self::Unsupported => "unsupported",
            Self::Encoding | Self::Malformed(_) => "malformed",
            Self::TooLarge { .. } => "size",
            Self::TooFast => "rate",
        }
    }

    fn codes(&self) -> (StatusCode, Code) {
        match self {
            Self::UnknownSender => (StatusCode::UNAUTHORIZED, Code::Unauthenticated),
            Self::Unsupported => (StatusCode::NOT_FOUND, Code::Unimplemented),
            Self::Encoding => (StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument),
            Self::Malformed(_) => (StatusCode::BAD_REQUEST, Code::InvalidArgument),
            Self::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, Code::ResourceExhausted),
            Self::TooFast => (StatusCode::TOO_MANY_REQUESTS, Code::Unavailable),
        }
    }
}

fn malformed(error: impl std::fmt::Display) -> Refusal {
    Refusal::Malformed(error.to_string().chars().take(200).collect())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Grpc,
    Protobuf,
    Json,
}

/// What the head of a request says.
#[derive(Debug)]
pub struct Call {
    signal: Option<Signal>,
    protocol: Option<Protocol>,
    encoding: String,
}

impl Call {
    pub fn new(head: &Parts) -> Self {
        let text = |name: HeaderName| {
            let value = head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
        };
        let protocol = match text(header::CONTENT_TYPE).as_str() {
            "application/grpc" | "application/grpc+proto" => Some(Protocol::Grpc),
            PROTOBUF => Some(Protocol::Protobuf),
            "application/json" => Some(Protocol::Json),
            _ => None,
        };
        let is_grpc = protocol == Some(Protocol::Grpc);
        let has_path = |signal: &Signal| {
            head.method == Method::POST
                && head.uri.path() == if is_grpc { signal.grpc_path() } else { signal.http_path() }
        };
        let encoding =
            text(if is_grpc { HeaderName::from_static("grpc-encoding") } else { header::CONTENT_ENCODING });
        Self { signal: Signal::ALL.into_iter().find(has_path), protocol, encoding }
    }

    pub fn signal(&self) -> Result<Signal, Refusal> {
        self.signal.ok_or(Refusal::Unsupported)
    }

    /// Reads the message. `cost` grows by the bytes that were received and decompressed, also after an error.
    pub async fn read(&self, body: Body, limits: Limits, cost: &mut usize) -> Result<Message, Refusal> {
        let bytes = self.read_bytes(body, limits, cost).await?;
        self.decode(&bytes, limits)
    }

    /// Reads a message that may have been joined from those of many senders, and gives `take` one resource at a time.
    /// In Protobuf, the limit of fields is that of each resource. After an error, some may have been taken.
    pub async fn read_resources(
        &self,
        body: Body,
        limits: Limits,
        mut take: impl FnMut(Message),
    ) -> Result<(), Refusal> {
        let bytes = self.read_bytes(body, limits, &mut 0).await?;
        if self.protocol == Some(Protocol::Json) {
            return self.decode(&bytes, limits).map(take);
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let resource = fields::split_off_resource(&mut rest).ok_or_else(|| malformed(INVALID_FIELD))?;
            take(self.decode(resource, limits)?);
        }
        Ok(())
    }

    async fn read_bytes(&self, mut body: Body, limits: Limits, cost: &mut usize) -> Result<Bytes, Refusal> {
        self.signal()?;
        let protocol = self.protocol.ok_or(Refusal::Encoding)?;
        let too_long = Refusal::TooLarge { limit: limits.bytes, unit: "bytes" };
        // The frames are not kept: each takes memory of its own, and may have a single byte.
        let mut received = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(malformed)?.into_data() else { continue };
            *cost += data.len();
            if received.len() + data.len() > limits.bytes {
                return Err(too_long);
            }
            received.extend_from_slice(&data);
        }
        let mut bytes = Bytes::from(received);
        let is_compressed = match protocol {
            Protocol::Grpc => take_grpc_prefix(&mut bytes)?,
            Protocol::Protobuf | Protocol::Json => !matches!(self.encoding.as_str(), "" | "identity"),
        };
        if is_compressed {
            if self.encoding != "gzip" {
                return Err(Refusal::Encoding);
            }
            let mut plain = Vec::new();
            let read = flate2::read::GzDecoder::new(&bytes[..])
                .take(limits.bytes as u64 + 1)
                .read_to_end(&mut plain);
            *cost += plain.len().saturating_sub(bytes.len());
            if read.map_err(|error| malformed(format_args!("gzip: {error}")))? > limits.bytes {
                return Err(too_long);
            }
            bytes = plain.into();
        }
        Ok(bytes)
    }

    fn decode(&self, bytes: &[u8], limits: Limits) -> Result<Message, Refusal> {
        let signal = self.signal()?;
        let too_many = Refusal::TooLarge { limit: limits.fields, unit: "fields" };
        if self.protocol == Some(Protocol::Json) {
            if fields::json_exceeds(bytes, limits.fields) {
                return Err(too_many);
            }
            return Message::from_json(signal, bytes).map_err(malformed);
        }
        match fields::check_protobuf(signal, bytes, limits.fields) {
            Ok(()) => Message::decode(signal, bytes).map_err(malformed),
            Err(Unfit::TooManyFields) => Err(too_many),
            Err(Unfit::Malformed) => Err(malformed(INVALID_FIELD)),
        }
    }

    /// A failure is described by a `google.rpc.Status`, in the encoding of the request.
    fn refuse(&self, refusal: &Refusal) -> Response {
        let (http_status, code) = refusal.codes();
        let details = match refusal {
            Refusal::TooFast => ErrorDetails::with_retry_info(Some(RETRY_DELAY)),
            Refusal::Malformed(problem) => ErrorDetails::with_bad_request_violation("", problem),
            Refusal::UnknownSender | Refusal::Unsupported | Refusal::Encoding | Refusal::TooLarge { .. } => {
                ErrorDetails::new()
            }
        };
        let status = Status::with_error_details(code, refusal.to_string(), details);
        let mut response = match self.protocol {
            Some(Protocol::Grpc) => return status.into_http(),
            Some(Protocol::Protobuf) => {
                ([(header::CONTENT_TYPE, PROTOBUF)], status.details().to_vec()).into_response()
            }
            Some(Protocol::Json) | None => {
                axum::Json(serde_json::json!({ "code": code as i32, "message": status.message() }))
                    .into_response()
            }
        };
        *response.status_mut() = http_status;
        if *refusal == Refusal::TooFast {
            response.headers_mut().insert(header::RETRY_AFTER, RETRY_DELAY.as_secs().into());
        }
        response
    }

    /// The response. A success has the number of spans that were left out because of their ids.
    pub fn respond(&self, result: Result<usize, Refusal>) -> Response {
        let is_grpc = self.protocol == Some(Protocol::Grpc);
        let rejected = match result {
            Ok(rejected) => rejected,
            Err(refusal) => return self.refuse(&refusal),
        };
        // Without a partial success, the responses of all signals are empty.
        let partial_success = (rejected > 0).then(|| ExportTracePartialSuccess {
            rejected_spans: rejected as i64,
            error_message: "a trace id has 16 bytes, a span id 8, and neither is zero".into(),
        });
        let answer = ExportTraceServiceResponse { partial_success };
        if self.protocol == Some(Protocol::Json) {
            return axum::Json(answer).into_response();
        }
        let encoded = answer.encode_to_vec();
        if !is_grpc {
            return ([(header::CONTENT_TYPE, PROTOBUF)], encoded).into_response();
        }
        let framed = [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat();
        let trailers = [(HeaderName::from_static("grpc-status"), HeaderValue::from(0))].into_iter().collect();
        let body = Full::new(Bytes::from(framed)).with_trailers(async { Some(Ok(trailers)) });
        ([(header::CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
    }
}

/// Removes the prefix of the only message of a call, and returns whether the message is compressed.
fn take_grpc_prefix(bytes: &mut Bytes) -> Result<bool, Refusal> {
    let Some(([flag, length @ ..], message)) = bytes.split_first_chunk::<GRPC_PREFIX>() else {
        return Err(malformed("the call has no message"));
    };
    if u32::from_be_bytes(*length) as usize != message.len() {
        return Err(malformed("the call does not have exactly one whole message"));
    }
    let is_compressed = *flag != 0;
    *bytes = bytes.slice(GRPC_PREFIX..);
    Ok(is_compressed)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const LIMITS: Limits = Limits { bytes: 1_000, fields: 10 };

    async fn read(media: &str, encoding: &str, body: Vec<u8>) -> (Result<usize, &'static str>, usize) {
        let path = if media.contains("grpc") { Signal::Logs.grpc_path() } else { Signal::Logs.http_path() };
        let request =
            http::Request::post(path).header("content-type", media).header("content-encoding", encoding);
        let (head, body) = request.body(Body::from(body)).unwrap().into_parts();
        let mut cost = 0;
        let result = Call::new(&head).read(body, LIMITS, &mut cost).await;
        (result.map(|message| message.resources()).map_err(|refusal| refusal.reason()), cost)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[tokio::test]
    async fn message_is_read_in_any_encoding_and_refused_beyond_a_limit() {
        let resources = |count| [0x0a, 0].repeat(count);
        let json = |count| format!("{{\"resourceLogs\":[{}]}}", vec!["{}"; count].join(",")).into_bytes();
        for (media, encoding, body, expected) in [
            (PROTOBUF, "", resources(10), Ok(10)),
            ("Application/X-Protobuf", "GZIP", gzip(&resources(2)), Ok(2)),
            ("application/json; charset=utf-8", "", json(2), Ok(2)),
            ("application/grpc", "", [vec![0, 0, 0, 0, 4], resources(2)].concat(), Ok(2)),
            (PROTOBUF, "", Vec::new(), Ok(0)),
            (PROTOBUF, "", resources(11), Err("size")),
            ("application/json", "", json(11), Err("size")),
            (PROTOBUF, "", vec![0; 1_001], Err("size")),
            (PROTOBUF, "gzip", gzip(&[0; 100_000]), Err("size")),
            (PROTOBUF, "gzip", resources(1), Err("malformed")),
            (PROTOBUF, "br", resources(1), Err("malformed")),
            ("application/grpc", "", vec![0, 0, 0, 0, 9, 1], Err("malformed")),
            ("text/plain", "", resources(1), Err("malformed")),
        ] {
            assert_eq!(read(media, encoding, body.clone()).await.0, expected, "{media} {encoding} {body:?}");
        }
    }

    #[tokio::test]
    async fn refused_message_costs_what_was_decompressed() {
        assert!(read(PROTOBUF, "gzip", gzip(&[0; 100_000])).await.1 >= LIMITS.bytes);
    }

    #[tokio::test]
    async fn refusal_is_a_status_in_the_encoding_of_the_request() {
        let refuse = |media| {
            let (head, ()) =
                http::Request::post("/").header("content-type", media).body(()).unwrap().into_parts();
            Call::new(&head).respond(Err(Refusal::TooFast))
        };
        let body = async |media| {
            let response = refuse(media);
            assert_eq!(response.status(), 429);
            assert_eq!(
                [&response.headers()["content-type"], &response.headers()["retry-after"]],
                [media, "1"]
            );
            response.into_body().collect().await.unwrap().to_bytes()
        };
        let message = Refusal::TooFast.to_string();
        assert_eq!(tonic_types::Status::decode(body(PROTOBUF).await).unwrap().message, message);
        let json: serde_json::Value = serde_json::from_slice(&body("application/json").await).unwrap();
        assert_eq!(json["message"], message);
        let status = Status::from_header_map(refuse("application/grpc").headers()).unwrap();
        assert_eq!(status.get_details_retry_info().unwrap().retry_delay, Some(RETRY_DELAY));
    }
}
