//! Turns the bytes of a body into text, by its `Content-Encoding` and its character set.

use std::io::{self, Read};

use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use http::{HeaderMap, header};

use super::SendError;
use super::connection::MAX_BODY;

const BROTLI_BUFFER: usize = 8 << 10;

/// A byte order mark overrides the character set of `Content-Type`, as in a browser. The default is UTF-8.
pub(crate) fn decode(headers: &HeaderMap, mut body: Bytes) -> Result<String, SendError> {
    let values = headers.get_all(header::CONTENT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let encodings: Vec<String> =
        values.flat_map(|value| value.split(',')).map(|name| name.trim().to_lowercase()).collect();

    for encoding in encodings.into_iter().rev() {
        // A response without a body, such as a 204, may still name an encoding.
        if body.is_empty() {
            break;
        }
        body =
            decompress(&encoding, &body).map_err(|cause| SendError::Undecodable { encoding, cause })?.into();
        if body.len() > MAX_BODY {
            return Err(SendError::TooLarge);
        }
    }
    Ok(charset(headers).unwrap_or(UTF_8).decode(&body).0.into_owned())
}

/// Stops one byte after the limit of a body.
fn decompress(encoding: &str, body: &[u8]) -> io::Result<Vec<u8>> {
    let decoder: Box<dyn Read + '_> = match encoding {
        "gzip" | "x-gzip" => Box::new(MultiGzDecoder::new(body)),
        "deflate" if has_zlib_header(body) => Box::new(ZlibDecoder::new(body)),
        // Some servers leave out the header that RFC 9110, section 8.4.1.2, demands.
        "deflate" => Box::new(DeflateDecoder::new(body)),
        "br" => Box::new(brotli_decompressor::Decompressor::new(body, BROTLI_BUFFER)),
        "zstd" => Box::new(zstd::Decoder::new(body)?),
        // Browsers ignore what they do not know, such as a character set in the wrong header.
        _ => Box::new(body),
    };
    let mut plain = Vec::new();
    decoder.take(MAX_BODY as u64 + 1).read_to_end(&mut plain)?;
    Ok(plain)
}

/// RFC 1950, section 2.2.
fn has_zlib_header(body: &[u8]) -> bool {
    matches!(body, [method, flags, ..] if method & 0x0f == 8 && u16::from_be_bytes([*method, *flags]).is_multiple_of(31))
}

fn charset(headers: &HeaderMap) -> Option<&'static Encoding> {
    let content_type = headers.get(header::CONTENT_TYPE)?.to_str().ok()?.to_lowercase();
    let label = content_type.split(';').find_map(|parameter| parameter.trim().strip_prefix("charset="))?;
    Encoding::for_label_no_replacement(label.trim_matches('"').as_bytes())
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    fn decoded(name: header::HeaderName, value: &str, body: Vec<u8>) -> Result<String, SendError> {
        decode(&HeaderMap::from_iter([(name, value.parse().unwrap())]), body.into())
    }

    fn bytes_of(mut encoder: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        encoder.read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn each_compression_is_decoded() {
        let text = &b"notes"[..];
        let fast = Compression::fast();
        let gzip = bytes_of(GzEncoder::new(text, fast));
        let cases = [
            ("GZIP", gzip.clone()),
            ("deflate", bytes_of(ZlibEncoder::new(text, fast))),
            ("deflate", bytes_of(DeflateEncoder::new(text, fast))),
            // One block that is not compressed.
            ("br", b"\x0b\x02\x80notes\x03".to_vec()),
            ("gzip, zstd", zstd::encode_all(&gzip[..], 1).unwrap()),
            ("identity", text.to_vec()),
        ];
        for (encoding, body) in cases {
            assert_eq!(decoded(header::CONTENT_ENCODING, encoding, body).unwrap(), "notes", "{encoding}");
        }
    }

    #[test]
    fn damaged_or_huge_body_is_an_error_and_no_empty_text() {
        let damaged = decoded(header::CONTENT_ENCODING, "gzip", b"notes and more notes".to_vec());
        assert!(matches!(damaged, Err(SendError::Undecodable { .. })), "{damaged:?}");

        let bomb = zstd::encode_all(&vec![0; MAX_BODY + 1][..], 1).unwrap();
        assert!(matches!(decoded(header::CONTENT_ENCODING, "zstd", bomb), Err(SendError::TooLarge)));
    }

    #[test]
    fn character_set_and_byte_order_mark_are_respected() {
        let text =
            |content_type, body: &[u8]| decoded(header::CONTENT_TYPE, content_type, body.into()).unwrap();
        assert_eq!(text("text/html; Charset=\"ISO-8859-1\"", b"caf\xe9"), "café");
        assert_eq!(text("application/json", b"\xff\xfe4\x002\x00"), "42");
        assert_eq!(text("application/json", b"\xef\xbb\xbf42"), "42");
    }
}
