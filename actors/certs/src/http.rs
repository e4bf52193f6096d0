//! The HTTP client for certificate authorities. It has a timeout, limits the size of responses, and records
//! `Retry-After`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use rustls::pki_types::CertificateDer;
use skein_clock as clock;
use skein_http::{Body, Client, ClientOptions, Proxies};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a response in bytes. A certificate chain has about 5 KB.
const MAX_BODY: usize = 1 << 20;
/// The upper limit for the wait that `Retry-After` requests.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

/// An HTTP client for certificate authorities.
#[derive(Clone)]
pub(crate) struct Http {
    client: Client,
    /// The time at which the CA accepts further requests, in milliseconds since the Unix epoch, or
    /// 0.
    retry_at_ms: Arc<AtomicU64>,
}

impl Http {
    /// Returns a client that trusts the public root certificates and those in `extra`.
    pub(crate) fn new(extra: &[CertificateDer<'static>]) -> Result<Self, String> {
        let mut roots = skein_http::public_roots();
        for root in extra {
            roots.add(root.clone()).map_err(|error| error.to_string())?;
        }
        let options = ClientOptions {
            https_only: true,
            proxies: Proxies::from_environment(),
            ..ClientOptions::default()
        };
        let client = Client::new(skein_http::trusting(roots), options);
        Ok(Self { client, retry_at_ms: Arc::default() })
    }

    /// Returns the time at which the CA accepts further requests, if a response has specified one
    /// since the last call, and clears it.
    pub(crate) fn take_retry_at_ms(&self) -> Option<u64> {
        Some(self.retry_at_ms.swap(0, Ordering::Relaxed)).filter(|at| *at > clock::unix_ms())
    }
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.client.request(request.map(Body::new));
        let retry_at_ms = Arc::clone(&self.retry_at_ms);
        let exchange = async move {
            let (head, body) = response.await.map_err(|error| Error::Other(Box::new(error)))?.into_parts();
            // In other responses `Retry-After` is the polling interval, which `instant_acme` handles.
            if matches!(head.status.as_u16(), 429 | 503)
                && let Some(wait) =
                    head.headers.get(RETRY_AFTER).and_then(|value| parse_retry_after(value, clock::unix_ms()))
            {
                retry_at_ms.store(clock::unix_ms() + wait.as_millis() as u64, Ordering::Relaxed);
            }
            let body = Limited::new(body, MAX_BODY).collect().await.map_err(Error::Other)?.to_bytes();
            if let Some(problem) = rate_limit_problem(head.status, &body) {
                return Err(Error::Api(problem));
            }
            Ok(BytesResponse::from(Response::from_parts(head, Full::new(body))))
        };
        Box::pin(async move {
            let timeout_error = |_| Error::Other(format!("no answer within {} s", TIMEOUT.as_secs()).into());
            tokio::time::timeout(TIMEOUT, exchange).await.map_err(timeout_error)?
        })
    }
}

/// Returns a rate-limit problem for a 429 response without an ACME problem document. Responses to nonce
/// requests have no body, and proxies in front of a CA do not use ACME. Without this,
/// `instant_acme` would only report a missing field.
fn rate_limit_problem(status: StatusCode, body: &[u8]) -> Option<Problem> {
    let is_429_without_problem =
        status == StatusCode::TOO_MANY_REQUESTS && serde_json::from_slice::<Problem>(body).is_err();
    is_429_without_problem.then(|| Problem {
        r#type: Some("urn:ietf:params:acme:error:rateLimited".into()),
        detail: None,
        status: Some(status.as_u16()),
        subproblems: Vec::new(),
    })
}

/// Returns the wait that `Retry-After` requests, in seconds or as a date (RFC 9110, section 10.2.3). It is
/// at most a week.
fn parse_retry_after(value: &HeaderValue, now_ms: u64) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    let wait = if let Ok(seconds) = text.parse() {
        Duration::from_secs(seconds)
    } else {
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
        httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default()
    };
    Some(wait.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_429_without_a_problem_document_is_a_rate_limit() {
        let kind = |status, body: &str| {
            rate_limit_problem(status, body.as_bytes()).and_then(|problem| problem.r#type)
        };
        let limit = Some("urn:ietf:params:acme:error:rateLimited".to_owned());
        assert_eq!(kind(StatusCode::TOO_MANY_REQUESTS, ""), limit);
        assert_eq!(kind(StatusCode::TOO_MANY_REQUESTS, "<html>slow down"), limit);
        let own = r#"{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many orders"}"#;
        assert_eq!(
            kind(StatusCode::TOO_MANY_REQUESTS, own),
            None,
            "the CA's own problem document has more details"
        );
        assert_eq!(kind(StatusCode::SERVICE_UNAVAILABLE, ""), None);
    }

    #[test]
    fn retry_after_is_parsed_as_seconds_or_as_a_date() {
        /// Sun, 06 Nov 1994 08:49:37 GMT.
        const NOW_MS: u64 = 784_111_777_000;
        let parse = |text: &'static str| parse_retry_after(&HeaderValue::from_static(text), NOW_MS);
        assert_eq!(parse("120"), Some(Duration::from_secs(120)));
        assert_eq!(parse("Sun, 06 Nov 1994 08:50:37 GMT"), Some(Duration::from_secs(60)));
        assert_eq!(parse("Sun, 06 Nov 1994 08:00:00 GMT"), Some(Duration::ZERO), "the date has passed");
        assert_eq!(parse("18446744073709551615"), Some(MAX_RETRY_AFTER));
        for bad in ["", "soon", "-1", "1.5"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn invalid_extra_root_is_an_error() {
        assert!(Http::new(&[]).is_ok());
        assert!(Http::new(&[CertificateDer::from(vec![1, 2, 3])]).is_err());
    }
}
