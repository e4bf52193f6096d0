//! Detects whether a client uses HTTP/1 or, with prior knowledge, HTTP/2 (RFC 9113 section 3.3).

use std::io;

use bytes::{Bytes, BytesMut};
use memchr::memchr;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The connection preface of HTTP/2 (RFC 9113 section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The text before the version number in a request line.
const VERSION: &[u8] = b" HTTP/";
/// The maximum number of bytes that are read to detect the version; most heads are shorter. A longer first
/// line is left to hyper.
const MAX_READ: usize = 1 << 10;

/// The versions of HTTP that differ in their framing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    /// HTTP/1.0 and 1.1.
    Http1,
    Http2,
}

/// The result of the detection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DetectedVersion {
    /// The detected version; `None` if the bytes are not HTTP or the client would not understand a response.
    pub(crate) version: Option<HttpVersion>,
    /// The bytes that were read.
    pub(crate) bytes: Bytes,
}

/// Reads until the version is known: at most the first line, and at most 1 KiB. The caller limits the time.
pub(crate) async fn detect<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<DetectedVersion> {
    let mut first = BytesMut::with_capacity(MAX_READ);
    loop {
        let version = classify(&first);
        // At the end of the stream, the next reader gets the same end.
        if version != Detection::Incomplete || stream.read_buf(&mut first).await? == 0 {
            let version = match version {
                Detection::HttpVersion(version) => Some(version),
                Detection::Incomplete => Some(HttpVersion::Http1),
                Detection::NotHttp => None,
            };
            return Ok(DetectedVersion { version, bytes: first.freeze() });
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detection {
    /// More bytes are needed.
    Incomplete,
    HttpVersion(HttpVersion),
    NotHttp,
}

fn classify(first: &[u8]) -> Detection {
    let length = first.len().min(PREFACE.len());
    if first[..length] == PREFACE[..length] {
        return if length == PREFACE.len() {
            Detection::HttpVersion(HttpVersion::Http2)
        } else {
            Detection::Incomplete
        };
    }
    // Empty lines before a request are skipped.
    let Some(start) = first.iter().position(|byte| !matches!(byte, b'\r' | b'\n')) else {
        return if first.len() < MAX_READ {
            Detection::Incomplete
        } else {
            Detection::HttpVersion(HttpVersion::Http1)
        };
    };
    let line = &first[start..];
    // Binary data such as TLS may never contain a line break.
    if !matches!(line[0], b' '..=b'~') {
        return Detection::NotHttp;
    }
    match memchr(b'\n', line) {
        Some(end) if is_request(&line[..end]) => Detection::HttpVersion(HttpVersion::Http1),
        Some(_) => Detection::NotHttp,
        None if first.len() < MAX_READ => Detection::Incomplete,
        None => Detection::HttpVersion(HttpVersion::Http1),
    }
}

/// Whether a line is meant as an HTTP request: it contains `HTTP/` with any version. HTTP/0.9 requests do
/// not, and such a client would not understand an HTTP/1 response.
fn is_request(line: &[u8]) -> bool {
    line.windows(VERSION.len()).any(|part| part.eq_ignore_ascii_case(VERSION))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const HTTP1: Option<HttpVersion> = Some(HttpVersion::Http1);
    const HTTP2: Option<HttpVersion> = Some(HttpVersion::Http2);

    /// The result for a client that sends these bytes, in pieces of at most `piece_size` bytes, and closes the
    /// connection.
    async fn detected(bytes: &[u8], piece_size: usize) -> DetectedVersion {
        let (mut client, mut server) = tokio::io::duplex(piece_size);
        let sending = async {
            client.write_all(bytes).await.unwrap();
            drop(client);
            std::future::pending().await
        };
        // Detection stops reading once the version is known.
        tokio::select! { detected = detect(&mut server) => detected.unwrap(), () = sending => unreachable!() }
    }

    #[tokio::test]
    async fn version_is_detected_however_the_bytes_are_split() {
        for piece_size in [1, 7, 24, 100] {
            let preface = DetectedVersion { version: HTTP2, bytes: Bytes::from_static(PREFACE) };
            assert_eq!(detected(PREFACE, piece_size).await, preface);
            for (sent, version) in [
                (&b""[..], HTTP1),
                (b"P", HTTP1),
                (b"GET /", HTTP1),
                (b"\r\n", HTTP1),
                (b"GET / HTTP/1.1\r\n", HTTP1),
                (b"\r\n\nGET / HTTP/1.1\n", HTTP1),
                (b"GET / HTTP/5.6\r\n", HTTP1),
                (b"ge{ / http/1.11 \r\n", HTTP1),
                (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r", HTTP1),
                (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\t", HTTP1),
                (b"INVALID CONNECTION PREFACE\r\n\r\n", None),
                (b"GET /\r\n", None),
                (b"GET / ICE/1.0\r\n", None),
                (b"HTTP/1.1 200 OK\r\n", None),
                (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", None),
                (b"\n\0", None),
            ] {
                let detected = detected(sent, piece_size).await;
                assert_eq!(detected.version, version, "{}", sent.escape_ascii());
                assert!(
                    sent.starts_with(&detected.bytes)
                        && (version.is_none() || detected.bytes.len() == sent.len())
                );
            }
        }
    }

    #[tokio::test]
    async fn detection_needs_at_most_one_line_or_one_kibibyte() {
        let endless = [b"GET /".to_vec(), vec![b'a'; 2000]].concat();
        for (sent, version) in [
            (&b"PO / HTTP/1.0\nX: "[..], HTTP1),
            (b"PO /\n", None),
            (b"\x16", None),
            (&endless, HTTP1),
            (&[b'\n'; 2000], HTTP1),
        ] {
            // The client keeps the connection open.
            let (mut client, mut server) = tokio::io::duplex(4096);
            client.write_all(sent).await.unwrap();
            let detected = detect(&mut server).await.unwrap();
            assert_eq!(detected.version, version, "{}", sent.escape_ascii());
            assert!(detected.bytes.len() <= MAX_READ, "{}", detected.bytes.len());
        }
    }
}
