//! Responses that the proxy generates itself. [`Reply`] maps each error to a status, headers and one line of
//! help. The client gets the error code and the request id; details are in the log and the trace.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, LOCATION, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, Version};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use skein_model::code::ErrorCode;
use skein_routing::headers;
use skein_routing::headers::SKEIN_ERROR;

use crate::protocol::grpc;
use crate::protocol::http_validation::InvalidRequest;

/// Seconds after which a client may retry (`Retry-After`).
const RETRY_AFTER_SECONDS: &str = "1";

/// A response that the proxy generates itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// An error with a documented code. The text adds details to the help of the code.
    Code(ErrorCode, Option<String>),
    /// The host belongs to no app at this address.
    UnknownHost(String),
    /// The app has no HTTP service on the port.
    NoService(u16),
    /// A plain HTTP request on a port that expects TLS.
    PlainHttp(u16),
    /// The host belongs to another app than the certificate of the connection.
    Misdirected,
    /// The `Host` header is missing, repeated or invalid.
    BadHost,
    /// The method `CONNECT`, which is not supported.
    Connect,
    /// The client sent a malformed or incomplete body.
    BadBody,
    /// The client sent no data of the body for too long.
    SlowBody,
    /// A request that hyper accepts and the proxy refuses, or a target that is too long for hyper.
    InvalidRequest(InvalidRequest),
    /// A head that hyper cannot parse.
    BadHead,
    /// A head that exceeds one of these limits. hyper does not tell which one.
    LargeHead { max_bytes: usize, max_fields: usize },
    /// The request has passed this cluster too often; the field is the number of passes.
    Loop(usize),
    /// A redirect to HTTPS; the field is the location.
    Https(String),
    /// The answer to an HTTP-01 challenge of a certificate authority.
    Challenge(String),
}

/// The attempts that were made before the proxy gave up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AttemptSummary {
    pub(crate) attempts: u32,
    pub(crate) last: ErrorCode,
}

impl Reply {
    /// Redirects a plain HTTP request to the same URL over HTTPS. A request without a host is redirected to
    /// the address that it was sent to.
    pub(crate) fn https(host: &str, public: IpAddr, port: Option<u16>, target: &Uri) -> Self {
        let host = match (host, public) {
            ("", IpAddr::V4(address)) => address.to_string(),
            ("", IpAddr::V6(address)) => format!("[{address}]"),
            (host, _) => host.to_owned(),
        };
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        // The URL of `OPTIONS *` has an empty path (RFC 9112 section 3.3).
        let path = if target == "*" { String::new() } else { percent_encode(&target.to_string()) };
        Self::Https(format!("https://{host}{port}{path}"))
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Code(code, _) => {
                StatusCode::from_u16(code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
            }
            Self::UnknownHost(_) | Self::NoService(_) => StatusCode::NOT_FOUND,
            Self::PlainHttp(_)
            | Self::BadHost
            | Self::BadBody
            | Self::BadHead
            | Self::InvalidRequest(
                InvalidRequest::TransferEncoding | InvalidRequest::ContentLength | InvalidRequest::Target,
            ) => StatusCode::BAD_REQUEST,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::SlowBody => StatusCode::REQUEST_TIMEOUT,
            Self::InvalidRequest(InvalidRequest::LongTarget { .. }) => StatusCode::URI_TOO_LONG,
            Self::InvalidRequest(InvalidRequest::TooManyFields { .. }) | Self::LargeHead { .. } => {
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE
            }
            Self::Connect => StatusCode::METHOD_NOT_ALLOWED,
            Self::Loop(_) => StatusCode::LOOP_DETECTED,
            Self::Https(_) => StatusCode::MOVED_PERMANENTLY,
            Self::Challenge(_) => StatusCode::OK,
        }
    }

    /// The value of the header `skein-error`; `None` if the response is not an error.
    pub(crate) fn code(&self) -> Option<&'static str> {
        Some(match self {
            Self::Code(code, _) => code.as_str(),
            Self::UnknownHost(_) => "unknown-host",
            Self::NoService(_) => "no-service",
            Self::PlainHttp(_) => "not-https",
            Self::Misdirected => "misdirected",
            Self::BadHost => "bad-host",
            Self::Connect => "connect-refused",
            Self::BadBody => "bad-body",
            Self::SlowBody => "slow-body",
            Self::InvalidRequest(InvalidRequest::TransferEncoding) => "bad-transfer-encoding",
            Self::InvalidRequest(InvalidRequest::ContentLength) => "bad-content-length",
            Self::InvalidRequest(InvalidRequest::Target) => "bad-target",
            Self::InvalidRequest(InvalidRequest::LongTarget { .. }) => "target-too-long",
            Self::InvalidRequest(InvalidRequest::TooManyFields { .. }) => "too-many-fields",
            Self::BadHead => "bad-request",
            Self::LargeHead { .. } => "head-too-large",
            Self::Loop(_) => "loop",
            Self::Https(_) | Self::Challenge(_) => return None,
        })
    }

    pub(crate) fn help(&self) -> String {
        match self {
            Self::Code(code, None) => code.help().to_owned(),
            Self::Code(code, Some(details)) => {
                let help = code.help();
                // A question mark needs no colon after it.
                let colon = if help.ends_with('?') { "" } else { ":" };
                format!("{help}{colon} {details}")
            }
            Self::UnknownHost(host) => format!(
                "no app answers at {host:?}; use <app>.<base domain>, or the app's own address; `skein apps list` names the apps"
            ),
            Self::NoService(port) => {
                format!(
                    "the app has no HTTP service on port {port}; see [http_service] or [[services]] in its fly.toml"
                )
            }
            Self::PlainHttp(port) => {
                format!("port {port} accepts only HTTPS, and this request was sent without TLS; use https://")
            }
            Self::Misdirected => {
                "the requested host does not belong to the app whose certificate this connection uses; open \
                 a new connection for this host"
                    .to_owned()
            }
            Self::BadHost => "exactly one Host header with a valid name is needed".to_owned(),
            Self::Connect => "CONNECT is not proxied".to_owned(),
            Self::BadBody => "the request body does not match its headers or has malformed chunks".to_owned(),
            Self::SlowBody => "the client sent no data of the request body for too long".to_owned(),
            Self::InvalidRequest(refusal) => refusal.to_string(),
            Self::BadHead => "the request line, a header field or the length of the body is malformed; see \
                              \"Malformed requests\" in docs/reference/http.md"
                .to_owned(),
            Self::LargeHead { max_bytes, max_fields } => format!(
                "the request's head is longer than {max_bytes} bytes or has more than {max_fields} header \
                 fields; see \"Limits\" in docs/reference/http.md"
            ),
            Self::Loop(passes) => {
                format!("the request passed this cluster {passes} times; does an app call itself?")
            }
            Self::Https(location) => format!("moved to {location}"),
            Self::Challenge(answer) => answer.clone(),
        }
    }

    /// Builds the response. `request_headers` are the client's headers, whose `Accept` selects the format.
    /// A gRPC call gets the text as its status.
    pub(crate) fn response(
        &self,
        request_headers: &HeaderMap,
        version: Version,
        server: &HeaderValue,
        request_id: &str,
        summary: Option<AttemptSummary>,
    ) -> Response<Bytes> {
        let status = self.status();
        let code = self.code();
        let help = self.help();
        let is_grpc = version == Version::HTTP_2 && grpc::is_grpc(request_headers);
        let json = code.is_some() && !is_grpc && wants_json(request_headers);
        let body = match (code, summary) {
            _ if matches!(self, Self::Challenge(_)) => help,
            (None, _) => format!("{help}\n"),
            (Some(code), _) if json => {
                let mut json = serde_json::json!({
                    "error": code, "status": status.as_u16(), "message": help, "request_id": request_id,
                    "explain": format!("skein explain {request_id}"),
                });
                if let Some(AttemptSummary { attempts, last }) = summary {
                    json["tried"] = attempts.into();
                    json["last"] = last.as_str().into();
                }
                format!("{json}\n")
            }
            (Some(code), None) => {
                format!("{code}: {help} (request {request_id}; skein explain {request_id})\n")
            }
            (Some(code), Some(AttemptSummary { attempts, last })) => {
                let request = format!("request {request_id}; skein explain {request_id}");
                format!("{code}: {help} (tried={attempts}; last={last}; {request})\n")
            }
        };
        let mut response =
            if is_grpc { grpc_response(status, &body) } else { text_response(status, body, json) };
        let map = response.headers_mut();
        if let Some(code) = code {
            map.insert(SKEIN_ERROR, HeaderValue::from_static(code));
            map.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        if let Self::Code(code, _) = self
            && code.has_retry_after()
        {
            map.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        if let Self::Https(location) = self
            && let Ok(location) = HeaderValue::from_str(location)
        {
            map.insert(LOCATION, location);
        }
        // The id is always ASCII.
        let id = HeaderValue::from_str(request_id).unwrap_or(HeaderValue::from_static(""));
        headers::to_client(map, version, server, &id, None);
        let unreadable = matches!(
            self,
            Self::BadHost
                | Self::BadBody
                | Self::Connect
                | Self::InvalidRequest(_)
                | Self::BadHead
                | Self::LargeHead { .. }
                | Self::Code(ErrorCode::PA01, _)
        );
        if unreadable && version != Version::HTTP_2 {
            // The bytes after such a request may not be a valid request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

fn text_response(status: StatusCode, body: String, is_json: bool) -> Response<Bytes> {
    let kind = if is_json { "application/json" } else { "text/plain; charset=utf-8" };
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// A response that consists only of the status of a gRPC call ("Trailers-Only").
fn grpc_response(status: StatusCode, message: &str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(grpc::MEDIA_TYPE));
    grpc::Status::of(status).add_to(response.headers_mut(), message);
    response
}

/// Percent-encodes the characters of a path and query that a URI may not contain (RFC 3986). The `http` crate
/// accepts more.
fn percent_encode(target: &str) -> String {
    const ENCODED: &AsciiSet = &CONTROLS
        .add(b' ')
        .add(b'"')
        .add(b'#')
        .add(b'<')
        .add(b'>')
        .add(b'[')
        .add(b'\\')
        .add(b']')
        .add(b'^')
        .add(b'`')
        .add(b'{')
        .add(b'|')
        .add(b'}');
    let mut text = String::with_capacity(target.len());
    for (index, part) in target.split('%').enumerate() {
        if index > 0 {
            let is_escape =
                part.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
            text.push_str(if is_escape { "%" } else { "%25" });
        }
        text.extend(utf8_percent_encode(part, ENCODED));
    }
    text
}

/// Whether the client accepts JSON.
fn wants_json(request_headers: &HeaderMap) -> bool {
    let accept = request_headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accept.flat_map(|value| value.split(',')).any(|kind| {
        let kind = kind.split(';').next().unwrap_or_default().trim();
        kind.eq_ignore_ascii_case("application/json") || kind.to_ascii_lowercase().ends_with("+json")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(reply: &Reply, accept: Option<&'static str>) -> Response<Bytes> {
        let mut request_headers = HeaderMap::new();
        if let Some(accept) = accept {
            request_headers.insert(ACCEPT, HeaderValue::from_static(accept));
        }
        let has_attempts = matches!(reply, Reply::Code(ErrorCode::PR03, _));
        let summary = has_attempts.then_some(AttemptSummary { attempts: 3, last: ErrorCode::PC01 });
        reply.response(
            &request_headers,
            Version::HTTP_11,
            &HeaderValue::from_static("Skein/1"),
            "id-iad",
            summary,
        )
    }

    #[test]
    fn error_response_names_code_request_and_explain_command() {
        let answer = response(&Reply::Code(ErrorCode::PR01, None), None);
        assert_eq!(answer.status(), 503);
        assert_eq!(answer.headers()["skein-error"], "PR01");
        assert_eq!(answer.headers()["retry-after"], "1");
        assert_eq!(answer.headers()["fly-request-id"], "id-iad");
        let text = std::str::from_utf8(answer.body()).unwrap();
        assert!(
            text.starts_with("PR01: ") && text.ends_with("(request id-iad; skein explain id-iad)\n"),
            "{text}"
        );
        assert_eq!(text.lines().count(), 1);
    }

    #[test]
    fn error_response_reports_the_attempts_and_the_last_failure() {
        let reply = Reply::Code(ErrorCode::PR03, None);
        let text = response(&reply, None).into_body();
        assert!(text.ends_with(b" (tried=3; last=PC01; request id-iad; skein explain id-iad)\n"), "{text:?}");
        let json = response(&reply, Some("application/json")).into_body();
        let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
        assert_eq!((json["tried"].as_u64(), json["last"].as_str()), (Some(3), Some("PC01")));
        assert_eq!(json["explain"], "skein explain id-iad");
        let json = response(&Reply::BadHost, Some("application/json")).into_body();
        assert!(serde_json::from_slice::<serde_json::Value>(&json).unwrap().get("tried").is_none());
    }

    #[test]
    fn error_response_is_json_if_the_client_accepts_it() {
        let answer = response(
            &Reply::Code(ErrorCode::PA01, Some("limit".into())),
            Some("text/html, application/json"),
        );
        assert_eq!(answer.headers()["content-type"], "application/json");
        let json: serde_json::Value = serde_json::from_slice(answer.body()).unwrap();
        assert_eq!((json["error"].as_str(), json["status"].as_u64()), (Some("PA01"), Some(413)));
        assert!(response(&Reply::BadHost, Some("*/*")).body().starts_with(b"bad-host: "));
    }

    #[test]
    fn redirect_location_is_a_valid_uri() {
        let to = |host: &str, target: &str| {
            let reply = Reply::https(host, "::1".parse().unwrap(), None, &target.parse().unwrap());
            let Reply::Https(location) = reply else { panic!("{reply:?}") };
            location
        };
        assert_eq!(to("a.localhost", "/x%20y?z=1&q=a'b"), "https://a.localhost/x%20y?z=1&q=a'b");
        assert_eq!(
            to("a.localhost", "/{\"a\"}|%2?q=^ü"),
            "https://a.localhost/%7B%22a%22%7D%7C%252?q=%5E%C3%BC"
        );
        assert_eq!(to("", "/"), "https://[::1]/");
        assert_eq!(to("a.localhost", "*"), "https://a.localhost");
    }

    #[test]
    fn redirect_has_no_error_header() {
        let answer = response(&Reply::Https("https://a.localhost/x?y".into()), None);
        assert_eq!(
            (answer.status().as_u16(), &answer.headers()["location"]),
            (301, &HeaderValue::from_static("https://a.localhost/x?y"))
        );
        assert!(!answer.headers().contains_key("skein-error"));
    }
}
