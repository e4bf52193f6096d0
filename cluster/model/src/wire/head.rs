//! Encoding of HTTP heads in backhaul frames.
//!
//! Each request between nodes has two heads. They have their own encoding, since the generic codec took a
//! tenth of such a request's time. A head is a version byte, its own fields, and headers up to the end of the
//! frame. A header is one byte for a known name ([`name_to_byte`]), or 0 and the name, and then the value.
//! Names and values are preceded by their length, in groups of seven bits with the lowest first.
//!
//! Decoding accepts arbitrary bytes. It allocates at most one map with an entry for each encoded header: a
//! header takes at least two encoded bytes and about a hundred bytes in the map, and a map holds at most
//! 32,768 headers.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};

use crate::codec::CodecError;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestHead {
    pub method: Method,
    /// Path and query.
    pub target: Uri,
    /// Headers. A name may occur more than once, with its values in the order received.
    pub headers: HeaderMap,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResponseHead {
    pub status: u16,
    /// Headers, with the values of each name in the order received.
    pub headers: HeaderMap,
    /// Number of requests in flight at the Machine when it responded.
    pub load: u32,
    /// Whether the response has no body and no trailers, so that only empty `Trailers` follow. HTTP/2 then
    /// sends the end of the stream with the head, and gRPC recognises a response that is only a status by it.
    pub is_head_only: bool,
}

/// The version of the encoding of both heads.
const VERSION: u8 = 1;
/// The minimum capacity of a decoded header map. hyper reuses the map of a response for the next request,
/// which gets about a dozen more headers.
const MIN_CAPACITY: usize = 16;
/// The maximum initial capacity of a decoded header map. The map grows if there are more headers.
const MAX_INITIAL_CAPACITY: usize = 24;
/// The assumed length of an encoded header, in bytes, from which the initial capacity is estimated.
const TYPICAL_HEADER_LENGTH: usize = 24;

macro_rules! header_names {
    ($($byte:literal $name:literal,)*) => {
        /// The byte that encodes a header name, or 0 if there is none. Older builds cannot decode a new byte,
        /// so a byte may be encoded only one version after it can be decoded.
        fn name_to_byte(name: &str) -> u8 {
            match name {
                $($name => $byte,)*
                _ => 0,
            }
        }

        fn byte_to_name(byte: u8) -> Option<HeaderName> {
            Some(match byte {
                $($byte => const { HeaderName::from_static($name) },)*
                _ => return None,
            })
        }
    };
}

header_names! {
    1 "host", 2 "user-agent", 3 "accept", 4 "fly-client-ip", 5 "fly-forwarded-port", 6 "fly-region",
    7 "fly-request-id", 8 "x-forwarded-for", 9 "x-forwarded-proto", 10 "x-forwarded-ssl", 11 "x-forwarded-port",
    12 "via", 13 "x-request-start", 14 "traceparent", 15 "content-length", 16 "content-type",
    17 "accept-encoding", 18 "accept-language", 19 "cookie", 20 "date", 21 "server", 22 "cache-control",
    23 "authorization", 24 "referer", 25 "origin", 26 "etag", 27 "last-modified", 28 "set-cookie", 29 "vary",
    30 "location", 31 "transfer-encoding", 32 "connection", 33 "upgrade", 34 "te", 35 "if-none-match",
    36 "fly-replay-src", 37 "fly-replay", 38 "fly-replay-cache-status", 39 "content-encoding",
}

impl RequestHead {
    /// Appends the encoded head to `bytes`.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.push(VERSION);
        put(bytes, self.method.as_str().as_bytes());
        // `Uri::path` returns `/` for a target like `?b`.
        let path = self.target.path();
        let query = self.target.query();
        put_length(bytes, path.len() + query.map_or(0, |query| 1 + query.len()));
        bytes.extend_from_slice(path.as_bytes());
        if let Some(query) = query {
            bytes.push(b'?');
            bytes.extend_from_slice(query.as_bytes());
        }
        put_headers(bytes, &self.headers);
    }

    /// Decodes a head. Its values share the memory of `payload`.
    pub(super) fn decode(payload: Bytes) -> Result<Self, CodecError> {
        let mut decoder = HeadDecoder::new(payload)?;
        let method = decoder.read_bytes().and_then(|method| Method::from_bytes(&method).ok());
        let target = decoder.read_bytes().and_then(|target| Uri::from_maybe_shared(target).ok());
        // No node sends a host in the target, and `encode` would lose it.
        let target = target.filter(|target| target.authority().is_none());
        let (Some(method), Some(target)) = (method, target) else { return Err(malformed("no request line")) };
        Ok(Self { method, target, headers: decoder.headers()? })
    }
}

impl ResponseHead {
    /// Appends the encoded head to `bytes`.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.push(VERSION);
        bytes.extend_from_slice(&self.status.to_le_bytes());
        bytes.extend_from_slice(&self.load.to_le_bytes());
        bytes.push(self.is_head_only.into());
        put_headers(bytes, &self.headers);
    }

    /// Decodes a head. Its values share the memory of `payload`.
    pub(super) fn decode(payload: Bytes) -> Result<Self, CodecError> {
        let mut decoder = HeadDecoder::new(payload)?;
        let Some(&[s0, s1, l0, l1, l2, l3, head_only @ (0 | 1)]) = decoder.read_array() else {
            return Err(malformed("no valid status"));
        };
        let status = u16::from_le_bytes([s0, s1]);
        let load = u32::from_le_bytes([l0, l1, l2, l3]);
        Ok(Self { status, headers: decoder.headers()?, load, is_head_only: head_only == 1 })
    }
}

fn malformed(reason: &str) -> CodecError {
    CodecError::Malformed(reason.to_owned())
}

fn put_length(bytes: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
}

fn put(bytes: &mut Vec<u8>, text: &[u8]) {
    put_length(bytes, text.len());
    bytes.extend_from_slice(text);
}

fn put_headers(bytes: &mut Vec<u8>, headers: &HeaderMap) {
    for (name, value) in headers {
        let byte = name_to_byte(name.as_str());
        bytes.push(byte);
        if byte == 0 {
            put(bytes, name.as_str().as_bytes());
        }
        put(bytes, value.as_bytes());
    }
}

/// An encoded head, and the position of the first byte that is not decoded yet.
struct HeadDecoder {
    payload: Bytes,
    position: usize,
}

impl HeadDecoder {
    fn new(payload: Bytes) -> Result<Self, CodecError> {
        match payload.first() {
            None => Err(CodecError::Empty),
            Some(&VERSION) => Ok(Self { payload, position: 1 }),
            Some(&found) => Err(CodecError::Version { format: "head", found, newest: VERSION }),
        }
    }

    fn read_array<const N: usize>(&mut self) -> Option<&[u8; N]> {
        let array = self.payload.get(self.position..)?.first_chunk()?;
        self.position += N;
        Some(array)
    }

    /// Reads a length and that many bytes.
    fn read_bytes(&mut self) -> Option<Bytes> {
        let mut length = 0;
        // Four groups of seven bits are enough for the longest frame.
        for shift in [0, 7, 14, 21] {
            let &[byte] = self.read_array()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                let begin = self.position;
                let end = self.position + length;
                self.position = end;
                return (end <= self.payload.len()).then(|| self.payload.slice(begin..end));
            }
        }
        None
    }

    /// Reads all remaining headers. Headers that are invalid in HTTP are omitted.
    fn headers(mut self) -> Result<HeaderMap, CodecError> {
        let estimate = (self.payload.len() - self.position) / TYPICAL_HEADER_LENGTH;
        let mut headers = HeaderMap::with_capacity(estimate.clamp(MIN_CAPACITY, MAX_INITIAL_CAPACITY));
        while let Some(&[byte]) = self.read_array() {
            let name = match byte {
                0 => self.read_bytes().map(|name| HeaderName::from_bytes(&name).ok()),
                byte => byte_to_name(byte).map(Some),
            };
            let (Some(name), Some(value)) = (name, self.read_bytes()) else {
                return Err(malformed("a header is truncated"));
            };
            if let (Some(name), Ok(value)) = (name, HeaderValue::from_maybe_shared(value)) {
                headers.try_append(name, value).map_err(|_| malformed("too many headers"))?;
            }
        }
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(headers: &[u8]) -> Result<RequestHead, CodecError> {
        let mut bytes = vec![VERSION];
        put(&mut bytes, b"GET");
        put(&mut bytes, b"/");
        bytes.extend_from_slice(headers);
        RequestHead::decode(bytes.into())
    }

    #[test]
    fn known_names_round_trip() {
        let names: Vec<HeaderName> = (1..=u8::MAX).map_while(byte_to_name).collect();
        assert_eq!(names.len(), 39);
        for (byte, name) in (1..).zip(&names) {
            assert_eq!(name_to_byte(name.as_str()), byte, "{name}");
        }
    }

    #[test]
    fn invalid_headers_are_omitted() {
        let mut headers = Vec::new();
        for (name, value) in [("a b", "1"), ("a", "1\n2"), ("a", "3"), ("", "4")] {
            headers.push(0);
            put(&mut headers, name.as_bytes());
            put(&mut headers, value.as_bytes());
        }
        let read = head(&headers).unwrap().headers;
        assert_eq!((read.len(), &read["a"]), (1, &HeaderValue::from_static("3")));
    }

    #[test]
    fn target_with_a_host_is_refused() {
        let decode = |target: &str| {
            let mut bytes = vec![VERSION];
            put(&mut bytes, b"GET");
            put(&mut bytes, target.as_bytes());
            put_headers(&mut bytes, &HeaderMap::new());
            RequestHead::decode(bytes.into()).map(|head| head.target.to_string())
        };
        for target in ["/a?b", "//example.com/a", "*"] {
            assert_eq!(decode(target), Ok(target.to_owned()));
        }
        for target in ["example.com:443", "http://example.com/a"] {
            assert_eq!(decode(target), Err(malformed("no request line")), "{target}");
        }
    }

    #[test]
    fn target_without_a_path_gets_the_root_path() {
        let target = http::uri::PathAndQuery::from_static("?b").into();
        let head = RequestHead { method: Method::GET, target, headers: HeaderMap::new() };
        let mut bytes = Vec::new();
        head.encode(&mut bytes);
        assert_eq!(RequestHead::decode(bytes.into()).unwrap().target, "/?b");
    }

    #[test]
    fn malformed_heads_are_errors() {
        for bad in [&[1][..], &[1, 5, b'a'], &[0], &[0, 1, b'a'], &[200, 0], &[1, 0xff, 0xff, 0xff, 0xff, 1]]
        {
            assert!(matches!(head(bad), Err(CodecError::Malformed(_))), "{bad:?}");
        }
        assert_eq!(RequestHead::decode(Bytes::new()), Err(CodecError::Empty));
        let future = CodecError::Version { format: "head", found: 9, newest: VERSION };
        assert_eq!(RequestHead::decode(Bytes::from_static(&[9])), Err(future));
    }

    #[test]
    fn too_many_headers_are_an_error() {
        let many: Vec<u8> = (0..40_000u32)
            .flat_map(|n| {
                let mut header = vec![0];
                put(&mut header, format!("x-{n}").as_bytes());
                put(&mut header, b"");
                header
            })
            .collect();
        assert!(matches!(head(&many), Err(CodecError::Malformed(_))));
    }
}
