//! What the response of a collector means (<https://opentelemetry.io/docs/specs/otlp/#failures>).

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::response::Parts;
use prost::Message as _;
use serde_json::Value;
use skein_otlp::proto::collector::trace::v1::ExportTraceServiceResponse;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The characters of a collector's message that are kept.
const MAX_MESSAGE: usize = 200;
const RETRYABLE_CODES: [Code; 6] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::Aborted,
    Code::OutOfRange,
    Code::Unavailable,
    Code::DataLoss,
];

/// A full or partial success. Neither is repeated.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Accepted {
    /// The number of spans, log records or data points that the collector has left out.
    pub(super) rejected: usize,
    /// Why, or else a warning.
    pub(super) message: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SendError {
    /// A collector for traces alone, such as Jaeger, answers so.
    #[error("the collector does not take the signal")]
    Unsupported,
    /// Another attempt may succeed, after the pause that the collector names.
    #[error("{cause}")]
    Busy { cause: String, pause: Option<Duration> },
    #[error("{0}")]
    Refused(String),
}

impl SendError {
    /// There is no response. The text of an error of hyper leaves its cause out.
    pub(super) fn unreachable(error: &dyn Error) -> Self {
        error.source().map_or_else(|| Self::Busy { cause: error.to_string(), pause: None }, Self::unreachable)
    }

    pub(super) fn of_grpc(status: &Status) -> Self {
        // tonic gives a broken connection one of several codes. Only a status of its own has a source.
        if let Some(error) = status.source() {
            return error.downcast_ref::<Self>().cloned().unwrap_or_else(|| Self::unreachable(error));
        }
        let code = status.code();
        let cause = answers(format_args!("{code:?}"), status.message());
        let retry = status.get_details_retry_info();
        // tonic refuses a response beyond its limit with a code that is retryable otherwise.
        let is_too_long = status.message().contains("decoded message length too large");
        // A proxy may end the stream without a status when the collector disconnects.
        let is_cut_off = code == Code::Unknown && status.message().contains("missing grpc-status trailer");
        if code == Code::Unimplemented {
            Self::Unsupported
        } else if is_cut_off
            || (RETRYABLE_CODES.contains(&code) && !is_too_long)
            || (code == Code::ResourceExhausted && retry.is_some())
        {
            Self::Busy { cause, pause: retry.and_then(|retry| retry.retry_delay) }
        } else {
            Self::Refused(cause)
        }
    }
}

impl Accepted {
    /// The responses of all signals have the same fields. The status decides, so a body that is none of them is ignored.
    pub(super) fn of_protobuf(body: &[u8]) -> Self {
        let partial =
            ExportTraceServiceResponse::decode(body).unwrap_or_default().partial_success.unwrap_or_default();
        Self { rejected: partial.rejected_spans.max(0) as usize, message: printable(&partial.error_message) }
    }

    fn of_json(body: &Value) -> Self {
        let partial = &body["partialSuccess"];
        let count = |key| partial[key].as_u64().or_else(|| partial[key].as_str()?.parse().ok());
        let rejected =
            ["rejectedSpans", "rejectedLogRecords", "rejectedDataPoints"].into_iter().find_map(count);
        Self {
            rejected: rejected.unwrap_or(0) as usize,
            message: printable(partial["errorMessage"].as_str().unwrap_or_default()),
        }
    }
}

/// `now_us` is in microseconds since 1970.
pub(super) fn of_http(head: &Parts, body: &[u8], now_us: u64) -> Result<Accepted, SendError> {
    let header =
        |name| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().trim();
    let is_json = header(CONTENT_TYPE).to_ascii_lowercase().starts_with("application/json");
    let json: Option<Value> = is_json.then(|| serde_json::from_slice(body).unwrap_or_default());
    if head.status.is_success() {
        return Ok(json.as_ref().map_or_else(|| Accepted::of_protobuf(body), Accepted::of_json));
    }
    let cause = match json {
        Some(status) => answers(head.status, status["message"].as_str().unwrap_or_default()),
        None => answers(head.status, &tonic_types::Status::decode(body).unwrap_or_default().message),
    };
    Err(match head.status.as_u16() {
        404 => SendError::Unsupported,
        429 | 502..=504 => SendError::Busy { cause, pause: retry_after(header(RETRY_AFTER), now_us) },
        _ => SendError::Refused(cause),
    })
}

/// The failure of a gRPC call that a proxy has answered with a status of HTTP. gRPC maps these statuses as OTLP over HTTP
/// does (<https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md>).
pub(super) fn of_grpc_proxy(head: &Parts, now_us: u64) -> Option<SendError> {
    if head.headers.contains_key("grpc-status") {
        return None;
    }
    of_http(head, &[], now_us).err()
}

/// Reads seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(value: &str, now_us: u64) -> Option<Duration> {
    let until_date = || {
        httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH + Duration::from_micros(now_us)).ok()
    };
    value.parse().ok().map(Duration::from_secs).or_else(until_date)
}

fn answers(status: impl std::fmt::Display, message: &str) -> String {
    let separator = if message.is_empty() { "" } else { ": " };
    format!("it answers {status}{separator}{}", printable(message))
}

/// A message can quote what an app has sent, and ends up in the log and in terminals.
fn printable(message: &str) -> String {
    message
        .chars()
        .take(MAX_MESSAGE)
        .map(|character| if character.is_control() { ' ' } else { character })
        .collect()
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    fn http(status: u16, (name, value): (&str, &str), body: &[u8]) -> Result<Accepted, SendError> {
        let (head, ()) =
            http::Response::builder().status(status).header(name, value).body(()).unwrap().into_parts();
        of_http(&head, body, 20_000_000)
    }

    #[test]
    fn only_the_codes_of_the_specification_are_retried() {
        let is_retried = |error| matches!(error, SendError::Busy { .. });
        let statuses = (300..600).filter(|status| is_retried(http(*status, ("a", "b"), b"").unwrap_err()));
        assert_eq!(Vec::from_iter(statuses), [429, 502, 503, 504]);
        let codes =
            (1..=16).filter(|code| is_retried(SendError::of_grpc(&Status::new(Code::from(*code), ""))));
        assert_eq!(Vec::from_iter(codes), [1, 4, 10, 11, 14, 15]);
    }

    #[test]
    fn pause_is_read_from_seconds_a_date_or_retry_info() {
        let seconds = |error| match error {
            SendError::Busy { pause, .. } => pause.map(|pause| pause.as_secs()),
            SendError::Unsupported | SendError::Refused(_) => panic!("{error}"),
        };
        for (value, expected) in [("7", Some(7)), ("Thu, 01 Jan 1970 00:01:00 GMT", Some(40)), ("soon", None)]
        {
            assert_eq!(seconds(http(429, ("retry-after", value), b"").unwrap_err()), expected);
        }
        let (head, ()) =
            http::Response::builder().status(503).header("retry-after", "7").body(()).unwrap().into_parts();
        assert_eq!(seconds(of_grpc_proxy(&head, 0).unwrap()), Some(7));
        for code in [Code::Unavailable, Code::ResourceExhausted] {
            let details = ErrorDetails::with_retry_info(Some(Duration::from_secs(7)));
            assert_eq!(seconds(SendError::of_grpc(&Status::with_error_details(code, "", details))), Some(7));
        }
    }

    #[test]
    fn messages_of_the_collector_are_read_in_both_encodings() {
        let json = ("content-type", "Application/JSON; charset=utf-8");
        let protobuf = ("content-type", "application/x-protobuf");
        let partial = Ok(Accepted { rejected: 2, message: "old".into() });
        assert_eq!(
            http(200, json, br#"{"partialSuccess":{"rejectedLogRecords":"2","errorMessage":"old"}}"#),
            partial
        );
        assert_eq!(http(200, protobuf, b"\x0a\x07\x08\x02\x12\x03old"), partial);
        let refused = Err(SendError::Refused("it answers 400 Bad Request: no id".into()));
        assert_eq!(http(400, json, br#"{"message":"no\nid"}"#), refused);
        assert_eq!(http(400, protobuf, b"\x12\x05no id"), refused);
    }
}
