//! Rejects messages that are valid HTTP but that proxies and apps may interpret differently (request
//! smuggling), and requests with too long a target or too many header fields.
//!
//! hyper itself rejects malformed lines and lengths, a `Transfer-Encoding` that does not end in `chunked`,
//! and heads above its limits, except that it does not limit the number of fields over HTTP/2. The module
//! [`head_scanner`](crate::protocol::head_scanner) finds the faults that hyper does not report.

use http::header::{CONTENT_LENGTH, COOKIE, TRANSFER_ENCODING};
use http::{HeaderMap, Method, Uri};

/// Why a request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// There is a transfer coding other than a single `chunked`. The app would receive a body that is still
    /// encoded.
    #[error("the only supported transfer coding is a single chunked")]
    TransferEncoding,
    /// `Content-Length` is repeated. Servers may accept this if the values are equal (RFC 9110 section 8.6), but an
    /// app need not.
    #[error("Content-Length must be given only once")]
    ContentLength,
    /// The form of the target is not valid for the method (RFC 9112 section 3.2).
    #[error("the request target must be a path that begins with /, or an http or https URL")]
    Target,
    #[error("the request target is longer than {limit} bytes")]
    LongTarget {
        /// The limit in bytes.
        limit: usize,
    },
    #[error("the request has more than {limit} header fields")]
    TooManyFields {
        /// The maximum number of fields.
        limit: usize,
    },
}

/// Checks a request's head. `max_target` is in bytes. Do not call this for `CONNECT`, whose target has no
/// path.
pub fn check_request(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    max_target: usize,
    max_fields: usize,
) -> Result<(), InvalidRequest> {
    let is_path = uri.path().starts_with('/') || (uri.path() == "*" && *method == Method::OPTIONS);
    let has_valid_scheme = match uri.authority() {
        None => true,
        Some(_) => {
            let is_http =
                |scheme: &str| scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
            uri.scheme_str().is_some_and(is_http)
        }
    };
    if !is_path || !has_valid_scheme {
        return Err(InvalidRequest::Target);
    }
    let path = uri.path_and_query().map_or("", |target| target.as_str());
    let length = path.len() + uri.authority().map_or(0, |authority| authority.as_str().len());
    if length > max_target {
        return Err(InvalidRequest::LongTarget { limit: max_target });
    }
    if headers.len() > max_fields && field_count(headers) > max_fields {
        return Err(InvalidRequest::TooManyFields { limit: max_fields });
    }
    // Fast path: most heads repeat no field.
    if headers.len() > headers.keys_len() && headers.get_all(CONTENT_LENGTH).iter().nth(1).is_some() {
        return Err(InvalidRequest::ContentLength);
    }
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => Ok(()),
        (Some(coding), None) if coding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked") => Ok(()),
        (Some(_), _) => Err(InvalidRequest::TransferEncoding),
    }
}

/// The number of fields in a head. All cookies count as one field, because HTTP/2 clients may send each
/// cookie in a field of its own (RFC 9113 section 8.2.3).
fn field_count(headers: &HeaderMap) -> usize {
    headers.len() - headers.get_all(COOKIE).iter().count().saturating_sub(1)
}

/// A response whose transfer coding is not a single `chunked`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the response has a transfer coding other than a single chunked")]
pub struct UnsupportedCoding;

/// Checks the framing of a Machine's response. Removes a `Content-Length` that `Transfer-Encoding` overrides
/// (RFC 9112 section 6.3), and repetitions of the same `Content-Length`.
///
/// # Errors
/// [`UnsupportedCoding`]: the client would receive a body that is still encoded, without a header that says
/// so.
pub fn check_response(headers: &mut HeaderMap) -> Result<(), UnsupportedCoding> {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => {
            // Fast path: most heads repeat no field.
            if headers.len() > headers.keys_len()
                && let Some(length) = headers.get(CONTENT_LENGTH).cloned()
            {
                headers.insert(CONTENT_LENGTH, length);
            }
            Ok(())
        }
        (Some(coding), None) if coding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked") => {
            headers.remove(CONTENT_LENGTH);
            Ok(())
        }
        (Some(_), _) => Err(UnsupportedCoding),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn checked(method: &str, target: &str, codings: &[&'static str]) -> Result<(), InvalidRequest> {
        let mut headers = HeaderMap::new();
        for coding in codings {
            headers.append(TRANSFER_ENCODING, HeaderValue::from_static(coding));
        }
        check_request(&method.parse().unwrap(), &target.parse().unwrap(), &headers, 20, 100)
    }

    #[test]
    fn target_must_have_a_form_of_rfc_9112() {
        for good in ["/", "/a?b=c", "//a", "http://a.localhost/", "https://a.localhost", "HTTP://a/"] {
            assert_eq!(checked("GET", good, &[]), Ok(()), "{good}");
        }
        assert_eq!(checked("OPTIONS", "*", &[]), Ok(()));
        for bad in ["*", "a.localhost:80", "ftp://a/"] {
            assert_eq!(checked("GET", bad, &[]), Err(InvalidRequest::Target), "{bad}");
        }
    }

    #[test]
    fn target_length_is_limited() {
        assert_eq!(checked("GET", "/234567890123456789_", &[]), Ok(()));
        let long = Err(InvalidRequest::LongTarget { limit: 20 });
        assert_eq!(checked("GET", "/234567890123456789_1", &[]), long);
        assert_eq!(checked("GET", "http://a.localhost/90_", &[]), Ok(()), "the scheme does not count");
        assert_eq!(checked("GET", "http://a.localhost/9012345678_", &[]), long);
    }

    #[test]
    fn number_of_fields_is_limited_and_split_cookies_count_once() {
        let checked = |fields: &[(&'static str, usize)]| {
            let mut headers = HeaderMap::new();
            for (name, count) in fields {
                for _ in 0..*count {
                    headers.append(*name, HeaderValue::from_static("a"));
                }
            }
            check_request(&Method::GET, &Uri::from_static("/"), &headers, 20, 3)
        };
        assert_eq!(checked(&[("x-a", 3)]), Ok(()));
        assert_eq!(checked(&[("x-a", 4)]), Err(InvalidRequest::TooManyFields { limit: 3 }));
        assert_eq!(checked(&[("x-a", 2), ("cookie", 9)]), Ok(()));
        assert_eq!(checked(&[("x-a", 3), ("cookie", 9)]), Err(InvalidRequest::TooManyFields { limit: 3 }));
    }

    #[test]
    fn response_framing_is_unambiguous() {
        let checked = |pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(*name, HeaderValue::from_static(value));
            }
            check_response(&mut headers).map(|()| {
                let value = |(name, value): (_, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
                headers.iter().map(value).collect::<Vec<_>>().join(", ")
            })
        };
        let length = ("content-length", "5");
        let chunked = ("transfer-encoding", "chunked");
        assert_eq!(checked(&[length]).unwrap(), "content-length: 5");
        assert_eq!(checked(&[length, length]).unwrap(), "content-length: 5");
        assert_eq!(checked(&[length, chunked]).unwrap(), "transfer-encoding: chunked");
        assert_eq!(checked(&[("transfer-encoding", "gzip, chunked")]), Err(UnsupportedCoding));
        assert_eq!(checked(&[("transfer-encoding", "gzip")]), Err(UnsupportedCoding));
        assert_eq!(checked(&[chunked, chunked]), Err(UnsupportedCoding));
    }

    #[test]
    fn repeated_content_length_is_rejected() {
        let mut headers = HeaderMap::new();
        headers.append(CONTENT_LENGTH, HeaderValue::from_static("3"));
        headers.append("x-a", HeaderValue::from_static("3"));
        headers.append("x-a", HeaderValue::from_static("3"));
        let checked =
            |headers: &HeaderMap| check_request(&Method::POST, &Uri::from_static("/"), headers, 20, 100);
        assert_eq!(checked(&headers), Ok(()));
        headers.append(CONTENT_LENGTH, HeaderValue::from_static("3"));
        assert_eq!(checked(&headers), Err(InvalidRequest::ContentLength));
    }

    #[test]
    fn chunked_is_the_only_transfer_coding() {
        for good in [&[][..], &["chunked"], &["Chunked"], &[" chunked "]] {
            assert_eq!(checked("POST", "/", good), Ok(()), "{good:?}");
        }
        for bad in [
            &["gzip, chunked"][..],
            &["chunked, chunked"],
            &["identity", "chunked"],
            &["chunked", "chunked"],
            &[""],
        ] {
            assert_eq!(checked("POST", "/", bad), Err(InvalidRequest::TransferEncoding), "{bad:?}");
        }
    }
}
