//! Encodes the values of gossip entries as text, and decodes them.

use data_encoding::BASE64URL_NOPAD;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_model::codec;
use skein_model::codec::{CodecError, Encoded};

/// The maximum length of an encoded value, in bytes.
pub const MAX_VALUE: usize = 8 << 10;

/// The error for a value that is too long for gossip. The caller caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a gossip value of {0} bytes is more than {MAX_VALUE}")]
pub struct ValueTooLong(pub usize);

/// Why a received value was skipped. The peer that sent it caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Skipped {
    /// This build cannot read the value's format version.
    Version,
    Malformed,
}

/// Encodes a value as base64url text.
pub(super) fn to_text<T: Encoded + Serialize>(value: &T) -> Result<String, ValueTooLong> {
    bytes_to_text(&codec::encode(value))
}

pub(super) fn bytes_to_text(bytes: &[u8]) -> Result<String, ValueTooLong> {
    let text = BASE64URL_NOPAD.encode(bytes);
    if text.len() > MAX_VALUE { Err(ValueTooLong(text.len())) } else { Ok(text) }
}

/// Decodes a value from text.
pub(super) fn from_text<T: Encoded + DeserializeOwned>(text: &str) -> Result<T, Skipped> {
    decode_text(text, codec::decode)
}

pub(super) fn decode_text<T>(text: &str, decode: fn(&[u8]) -> Result<T, CodecError>) -> Result<T, Skipped> {
    if text.len() > MAX_VALUE {
        return Err(Skipped::Malformed);
    }
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).map_err(|_| Skipped::Malformed)?;
    decode(&bytes).map_err(|error| match error {
        CodecError::Version { .. } => Skipped::Version,
        CodecError::Empty | CodecError::Malformed(_) | CodecError::TrailingBytes(_) => Skipped::Malformed,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skein_model::key::NodeRecord;
    use skein_model::record::MachineRecord;

    use super::*;

    #[test]
    fn value_longer_than_the_limit_is_refused() {
        // 8,192 characters are 6,144 bytes: the version, a length of three bytes, and the text.
        let longest = "x".repeat(6_144 - 4);
        let text = to_text(&longest).unwrap();
        assert_eq!((text.len(), from_text::<String>(&text)), (MAX_VALUE, Ok(longest.clone())));
        assert_eq!(to_text(&(longest + "x")), Err(ValueTooLong(MAX_VALUE + 2)));
    }

    #[test]
    fn unknown_version_is_distinguished_from_malformed_text() {
        let mut bytes = codec::encode(&7u32);
        bytes[0] = 9;
        assert_eq!(from_text::<u32>(&BASE64URL_NOPAD.encode(&bytes)), Err(Skipped::Version));
        assert_eq!(from_text::<u32>("%%"), Err(Skipped::Malformed));
        assert_eq!(from_text::<u32>(""), Err(Skipped::Malformed));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_text_never_panics(
            text in ".{0,60}", bytes in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            for text in [text, BASE64URL_NOPAD.encode(&bytes)] {
                if let Ok(record) = from_text::<MachineRecord>(&text) {
                    prop_assert_eq!(from_text(&to_text(&record).unwrap()), Ok(record));
                }
                if let Ok(record) = from_text::<NodeRecord>(&text) {
                    prop_assert_eq!(from_text(&to_text(&record).unwrap()), Ok(record));
                }
            }
        }
    }
}
