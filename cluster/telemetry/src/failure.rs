//! Decides whether a batch that a collector did not take is sent again (OTLP, "Failures" and "Throttling").

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use prost::Message;
use tonic::Code;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// No earlier than after this time.
    After(Duration),
    No,
    /// The collector takes no batch of this kind.
    Unsupported,
}

impl Retry {
    pub(super) const SOON: Self = Self::After(Duration::ZERO);
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: String,
    pub(super) retry: Retry,
}

impl Failure {
    /// Names the innermost cause, which the text of an error of hyper leaves out.
    pub(super) fn of(error: &(dyn Error + 'static), retry: Retry) -> Self {
        let cause = std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error);
        Self { cause: cause.to_string(), retry }
    }

    pub(super) fn of_http(status: StatusCode, headers: &HeaderMap, now_ms: u64) -> Self {
        let now = UNIX_EPOCH + Duration::from_millis(now_ms);
        let asked = headers.get(RETRY_AFTER).and_then(|value| {
            let text = value.to_str().ok()?;
            let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
            text.parse().ok().map(Duration::from_secs).or_else(until_date)
        });
        let retry = match status.as_u16() {
            429 | 502..=504 => Retry::After(asked.unwrap_or_default()),
            404 => Retry::Unsupported,
            _ => Retry::No,
        };
        Self { cause: format!("the collector answered {status}"), retry }
    }

    pub(super) fn of_grpc(status: &tonic::Status) -> Self {
        let retry = match (status.code(), asked_delay(status.details())) {
            (Code::Unavailable | Code::ResourceExhausted, Some(delay)) => Retry::After(delay),
            (Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded, _)
            | (Code::Aborted | Code::OutOfRange | Code::DataLoss, _) => Retry::SOON,
            (Code::Unimplemented, _) => Retry::Unsupported,
            _ => Retry::No,
        };
        Self::of(status, retry)
    }
}

/// The delay of a `google.rpc.RetryInfo` among the details of a `google.rpc.Status`.
fn asked_delay(status: &[u8]) -> Option<Duration> {
    #[derive(Message)]
    struct Details(#[prost(message, repeated, tag = 3)] Vec<Detail>);
    #[derive(Message)]
    struct Detail(#[prost(string)] String, #[prost(bytes)] Vec<u8>);
    #[derive(Message)]
    struct RetryInfo(#[prost(message, required)] Delay);
    #[derive(Message)]
    struct Delay(#[prost(uint32)] u32, #[prost(uint32)] u32);

    let Details(details) = Details::decode(status).ok()?;
    let Detail(_, info) = details.iter().find(|Detail(kind, _)| kind.ends_with("/google.rpc.RetryInfo"))?;
    let RetryInfo(Delay(seconds, nanoseconds)) = RetryInfo::decode(&info[..]).ok()?;
    Some(Duration::new(seconds.into(), nanoseconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_can_ask_for_a_pause_over_http() {
        for (asked, seconds) in [("7", 7), ("Thu, 01 Jan 1970 00:00:09 GMT", 8), ("soon", 0)] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, asked.parse().unwrap())]);
            let failure = Failure::of_http(StatusCode::TOO_MANY_REQUESTS, &headers, 1_000);
            assert_eq!(failure.retry, Retry::After(Duration::from_secs(seconds)), "{asked}");
        }
    }

    #[test]
    fn exhausted_collector_is_called_again_only_if_it_names_a_pause() {
        let retry = |details: &'static [u8]| {
            Failure::of_grpc(&tonic::Status::with_details(Code::ResourceExhausted, "", details.into())).retry
        };
        let details = b"\x08\x08\x1a\x32\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x06\x0a\x04\x08\x02\x10\x05";
        assert_eq!(retry(details), Retry::After(Duration::new(2, 5)));
        assert_eq!((retry(b""), retry(&details[..20])), (Retry::No, Retry::No));
    }
}
