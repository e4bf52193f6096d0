//! Decodes text files as editors and PowerShell save them.

use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, bail};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a small file with `#` comments, such as a Dockerfile; `None` if there is none.
pub(crate) fn read_file(path: &Path) -> anyhow::Result<Option<String>> {
    let file = match std::fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        bail!("it has more than {MAX_FILE_BYTES} bytes");
    }
    // Docker takes the bytes as they are, so a comment in another encoding does no harm.
    let is_comment =
        |line: &&[u8]| line.trim_ascii_start().starts_with(b"#") && str::from_utf8(line).is_err();
    let without_comments = || bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| !is_comment(line));
    let text = decode(&bytes).or_else(|_| decode(&without_comments().collect::<Vec<_>>().concat()));
    Ok(Some(text.context("it is not text in UTF-8 or UTF-16")?))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The mark is left out.
///
/// # Errors
/// When the bytes are no such text.
pub(crate) fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    let decode_unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Ok(std::str::from_utf8(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes))?.to_owned()),
    };
    let units: Vec<u16> = bytes[2..].as_chunks().0.iter().copied().map(decode_unit).collect();
    Ok(String::from_utf16(&units)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_from_the_usual_encodings() {
        let utf16: Vec<u8> = "\u{feff}{ü}".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["{ü}".as_bytes(), "\u{feff}{ü}".as_bytes(), &utf16] {
            assert_eq!(decode(bytes).unwrap(), "{ü}");
        }
        assert!(decode(&[0xc3]).is_err());
    }
}
