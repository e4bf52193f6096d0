//! Decides which responses the proxy compresses, and with which content coding.
//!
//! This module negotiates `Accept-Encoding` (RFC 9110 section 12.5.3) and edits the headers of compressed
//! responses. It does not compress the body.
//!
//! The order of preference and `Content-Encoding: none` follow `reference/content-encoding` of
//! `superfly/docs`.

use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_TYPE, IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};

use crate::protocol::validators;

/// A body of known length is only compressed if it has at least this many bytes.
pub const MIN_LENGTH: u64 = 1024;

/// A content coding that the proxy supports. The order of the variants is the proxy's order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coding {
    /// Zstandard, with a window of at most 8 MiB (RFC 9659).
    Zstd,
    Brotli,
    Gzip,
    /// The zlib format (RFC 9110 section 8.4.1.2).
    Deflate,
}

impl Coding {
    /// All codings, in the order of preference.
    pub const ALL: [Self; 4] = [Self::Zstd, Self::Brotli, Self::Gzip, Self::Deflate];

    /// The name of the coding in headers.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Brotli => "br",
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
        }
    }

    fn parse(token: &[u8]) -> Option<Self> {
        if token.eq_ignore_ascii_case(b"x-gzip") {
            // `x-gzip` is equivalent to `gzip` (RFC 9110 section 8.4.1.3).
            return Some(Self::Gzip);
        }
        Self::ALL.into_iter().find(|coding| token.eq_ignore_ascii_case(coding.as_str().as_bytes()))
    }
}

/// Chooses the coding for a response. `None` leaves the body as it is.
///
/// Removes `Content-Encoding: none`, with which an app turns compression off. Adds `Vary: Accept-Encoding` to
/// every response that can be compressed, even if this client does not accept a coding.
///
/// `request` returns the request headers with some names, which are only read for responses that can be compressed. `length`
/// is the length of the body in bytes, if it is known. `is_enabled` is the app's setting.
pub fn negotiate(
    method: &Method,
    request: impl FnOnce(&[HeaderName]) -> HeaderMap,
    status: StatusCode,
    response: &mut HeaderMap,
    length: Option<u64>,
    is_enabled: bool,
) -> Option<Coding> {
    if let Some(coding) = response.get(CONTENT_ENCODING) {
        if coding.as_bytes().eq_ignore_ascii_case(b"none") {
            response.remove(CONTENT_ENCODING);
        }
        return None;
    }
    if !is_enabled {
        return None;
    }
    if status == StatusCode::NOT_MODIFIED {
        describe_stored_response(&request(&[ACCEPT_ENCODING, CACHE_CONTROL, IF_NONE_MATCH]), response);
        return None;
    }
    // The length of a part, or of the empty body of a response to HEAD, says nothing about that of the whole.
    let is_whole = *method != Method::HEAD && status != StatusCode::PARTIAL_CONTENT;
    let length = if is_whole { length } else { whole_length(response) };
    if !has_content(status) || length.is_some_and(|length| length < MIN_LENGTH) || !is_compressible(response)
    {
        return None;
    }
    // These responses have the `Vary` of the whole one (RFC 9110 sections 9.3.2 and 15.3.7).
    add_vary(response);
    if !is_whole || response.contains_key(CONTENT_RANGE) {
        return None;
    }
    accepted_coding(&request(&[ACCEPT_ENCODING, CACHE_CONTROL]))
}

fn accepted_coding(request: &HeaderMap) -> Option<Coding> {
    choose(request.get_all(ACCEPT_ENCODING).iter().map(HeaderValue::as_bytes))
        .filter(|_| !no_transform(request))
}

/// Gives a 304 response the `ETag` and `Vary` that a 200 response would have (RFC 9110 section 15.4.5).
///
/// A 304 seldom names the type and length of the body, so the tag that the client has stored tells whether the body is
/// compressed. In doubt it counts as compressed: a weak tag also refreshes a copy with a strong one, but not the
/// reverse (RFC 9111 section 4.3.4).
fn describe_stored_response(request: &HeaderMap, response: &mut HeaderMap) {
    let accepts_coding = accepted_coding(request).is_some();
    let is_never_compressed = no_transform(response)
        || response.contains_key(CONTENT_TYPE) && !is_compressible(response)
        || whole_length(response).is_some_and(|length| (1..MIN_LENGTH).contains(&length))
        || accepts_coding && validators::has_strong_copy(request, response);
    if is_never_compressed {
        return;
    }
    add_vary(response);
    if accepts_coding {
        describe_compressed_body(response);
    }
}

/// The length of the whole body according to the headers of a response that has only a part of it, or none.
fn whole_length(response: &HeaderMap) -> Option<u64> {
    let length = response.get(CONTENT_RANGE).or_else(|| response.get(CONTENT_LENGTH))?;
    length.to_str().ok()?.rsplit('/').next()?.parse().ok()
}

/// Edits the response headers for a body that is compressed with `coding`.
pub fn apply(response: &mut HeaderMap, coding: Coding) {
    response.insert(CONTENT_ENCODING, HeaderValue::from_static(coding.as_str()));
    describe_compressed_body(response);
}

fn describe_compressed_body(response: &mut HeaderMap) {
    response.remove(CONTENT_LENGTH);
    // The compressed body does not support range requests.
    response.remove(ACCEPT_RANGES);
    validators::weaken(response);
}

fn has_content(status: StatusCode) -> bool {
    !status.is_informational() && !matches!(status, StatusCode::NO_CONTENT | StatusCode::RESET_CONTENT)
}

/// Whether the response has a compressible media type, and no header that forbids a change or describes the exact
/// bytes of the body.
fn is_compressible(response: &HeaderMap) -> bool {
    // Digests of the uncompressed bytes (RFC 9530 and its predecessors).
    const BODY_SPECIFIC: [HeaderName; 4] = [
        HeaderName::from_static("content-digest"),
        HeaderName::from_static("repr-digest"),
        HeaderName::from_static("digest"),
        HeaderName::from_static("content-md5"),
    ];
    response.get(CONTENT_TYPE).is_some_and(|kind| is_compressible_type(kind.as_bytes()))
        && !no_transform(response)
        && !BODY_SPECIFIC.iter().any(|name| response.contains_key(name))
}

/// Whether responses of this media type are compressed.
fn is_compressible_type(kind: &[u8]) -> bool {
    let essence = kind.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let starts =
        |with: &[u8]| essence.get(..with.len()).is_some_and(|start| start.eq_ignore_ascii_case(with));
    let ends = |with: &[u8]| {
        let start = essence.len().checked_sub(with.len());
        start.is_some_and(|start| essence[start..].eq_ignore_ascii_case(with))
    };
    if starts(b"application/grpc") || essence.eq_ignore_ascii_case(b"text/event-stream") {
        return false;
    }
    const OTHERS: [&[u8]; 5] = [
        b"application/json",
        b"application/xml",
        b"application/javascript",
        b"application/x-javascript",
        b"application/wasm",
    ];
    starts(b"text/")
        || ends(b"+json")
        || ends(b"+xml")
        || OTHERS.iter().any(|other| essence.eq_ignore_ascii_case(other))
}

fn no_transform(headers: &HeaderMap) -> bool {
    let directives = headers.get_all(CACHE_CONTROL).iter().flat_map(|value| items(value.as_bytes()));
    directives.into_iter().any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

/// The elements of a comma-separated list.
fn items(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Adds `Accept-Encoding` to the `Vary` header, unless the header already covers it.
fn add_vary(response: &mut HeaderMap) {
    let names = response.get_all(VARY).iter().flat_map(|value| items(value.as_bytes()));
    let is_covered =
        names.into_iter().any(|name| name == b"*" || name.eq_ignore_ascii_case(b"accept-encoding"));
    if !is_covered {
        response.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
}

/// The coding with the highest weight; the proxy's order of preference decides between equal weights.
///
/// Returns `None` when the client accepts no supported coding, or prefers `identity`. The body is then sent
/// uncompressed (RFC 9110 section 12.5.3).
pub fn choose<'h>(values: impl Iterator<Item = &'h [u8]>) -> Option<Coding> {
    // Weights in thousandths, in the order of [`Coding::ALL`].
    let mut weights: [Option<u16>; 4] = [None; 4];
    let mut identity = None;
    let mut wildcard = None;
    for item in values.flat_map(items) {
        let mut parts = item.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let token = parts.next().unwrap_or_default();
        let Some(weight) = weight(parts) else { continue };
        if let Some(coding) = Coding::parse(token) {
            weights[coding as usize].get_or_insert(weight);
        } else if token.eq_ignore_ascii_case(b"identity") {
            identity.get_or_insert(weight);
        } else if token == b"*" {
            wildcard.get_or_insert(weight);
        }
    }
    let weight_of = |coding: &Coding| weights[*coding as usize].or(wildcard).unwrap_or(0);
    // `max_by_key` returns the last of equal elements, hence the reversed order.
    let best = Coding::ALL.into_iter().rev().max_by_key(weight_of)?;
    let min_weight = identity.unwrap_or(0).max(1);
    (weight_of(&best) >= min_weight).then_some(best)
}

/// The weight (`q`) among the parameters of a list element, in thousandths. 1,000 if there is none, `None` if
/// it is malformed.
fn weight<'h>(parameters: impl Iterator<Item = &'h [u8]>) -> Option<u16> {
    for parameter in parameters {
        let Some(value) = parameter.strip_prefix(b"q=").or_else(|| parameter.strip_prefix(b"Q=")) else {
            continue;
        };
        let (integer, fraction) = value.split_first()?;
        let digits = match fraction.split_first() {
            None => &[],
            Some((b'.', digits)) if digits.len() <= 3 => digits,
            Some(_) => return None,
        };
        let mut thousandths = match integer {
            b'0' => 0,
            b'1' => 1000,
            _ => return None,
        };
        for (unit, digit) in [100, 10, 1].into_iter().zip(digits) {
            thousandths += unit * u16::from(char::from(*digit).to_digit(10)? as u8);
        }
        return (thousandths <= 1000).then_some(thousandths);
    }
    Some(1000)
}

#[cfg(test)]
mod tests;
