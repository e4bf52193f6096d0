//! Decodes text files as editors and PowerShell save them.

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
    let units: Vec<u16> = bytes[2..].chunks_exact(2).map(|pair| decode_unit([pair[0], pair[1]])).collect();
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
