//! The binary encoding of the values that nodes store and send to each other: a version byte, followed by bincode 2
//! (standard configuration, little endian, variable-length integers).
//!
//! bincode is positional, so adding a field to a struct makes older bytes unreadable. Each type therefore has
//! a [`Format`] with its own version and a reader for each older version. `docs/internals/formats.md`
//! describes how formats grow and when a new version may be written.

use std::net::SocketAddr;

use serde::Serialize;
use serde::de::DeserializeOwned;
use ulid::Ulid;

/// The maximum number of bytes that [`decode`] accepts: 16 MiB. bincode checks the length that a message claims for a
/// text against this limit before it allocates memory, so a wrong length costs at most this much memory.
pub const MAX_LENGTH: usize = 16 << 20;

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("empty message")]
    Empty,
    /// The bytes have a version that this binary cannot read.
    #[error("{format}: format version {found} is not known here; this binary reads versions up to {newest}")]
    Version {
        format: &'static str,
        /// The version of the bytes.
        found: u8,
        /// The newest version that this binary reads.
        newest: u8,
    },
    /// The bytes are not a valid value of this type.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// Bytes remain after the value.
    #[error("{0} bytes are left over after the message")]
    TrailingBytes(usize),
}

/// Decodes the bytes after the version byte of an older version. Returns `None` for a version that never
/// existed.
pub type ReadOlder<T> = fn(u8, &[u8]) -> Option<Result<T, CodecError>>;

/// How the values of one type are encoded.
#[derive(Debug)]
pub struct Format<T> {
    name: &'static str,
    version: u8,
    older: ReadOlder<T>,
}

impl<T> Format<T> {
    /// A format that has only had one version.
    pub const fn new(name: &'static str) -> Self {
        Self { name, version: 1, older: |_, _| None }
    }

    /// A format with older versions. `version` is the version that this binary writes, and `older` reads
    /// each earlier version with [`decode_body`].
    pub const fn with_older_versions(name: &'static str, version: u8, older: ReadOlder<T>) -> Self {
        Self { name, version, older }
    }

    fn unknown(&self, found: u8) -> CodecError {
        CodecError::Version { format: self.name, found, newest: self.version }
    }
}

impl<T: Serialize> Format<T> {
    /// Returns the version byte and the encoded value.
    pub fn encode(&self, value: &T) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_to(value, &mut bytes);
        bytes
    }

    /// Appends the encoding of `value` to `bytes`.
    ///
    /// # Panics
    /// Never for the types of this project, because their serialization cannot fail.
    pub fn encode_to(&self, value: &T, bytes: &mut Vec<u8>) {
        bytes.push(self.version);
        bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
            .expect("invariant: the encoded types serialize");
    }
}

impl<T: DeserializeOwned> Format<T> {
    /// Decodes a value from `bytes`. No bytes may remain.
    ///
    /// # Errors
    /// [`CodecError`]. No input causes a panic.
    pub fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        let (version, rest) = bytes.split_first().ok_or(CodecError::Empty)?;
        if *version == self.version {
            return decode_body(rest);
        }
        (self.older)(*version, rest).unwrap_or_else(|| Err(self.unknown(*version)))
    }
}

/// Decodes a value of type `T` from the bytes after a version byte. No bytes may remain.
pub fn decode_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let config = bincode::config::standard().with_limit::<MAX_LENGTH>();
    let (value, read) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|error| CodecError::Malformed(error.to_string()))?;
    if read != bytes.len() {
        return Err(CodecError::TrailingBytes(bytes.len() - read));
    }
    Ok(value)
}

/// A type whose values are stored or sent on their own, not only as part of another value.
pub trait Encoded: Sized + 'static {
    const FORMAT: Format<Self>;
}

/// Encodes `value` in its type's format.
pub fn encode<T: Encoded + Serialize>(value: &T) -> Vec<u8> {
    T::FORMAT.encode(value)
}

/// Appends the encoding of `value` to `bytes`.
pub fn encode_to<T: Encoded + Serialize>(value: &T, bytes: &mut Vec<u8>) {
    T::FORMAT.encode_to(value, bytes);
}

/// Decodes a value from `bytes`. No bytes may remain.
///
/// # Errors
/// [`CodecError`]. No input causes a panic.
pub fn decode<T: Encoded + DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    T::FORMAT.decode(bytes)
}

/// For `#[serde(with)]` on a large `Vec<u8>`, which serde would otherwise handle byte by byte. The encoding is the same.
pub(crate) mod byte_string {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        bytes::Bytes::deserialize(deserializer).map(Vec::from)
    }
}

/// Declares the formats of types that have only had one version.
#[macro_export]
macro_rules! formats {
    ($($type:ty: $name:literal,)*) => {
        $(impl $crate::codec::Encoded for $type {
            const FORMAT: $crate::codec::Format<Self> = $crate::codec::Format::new($name);
        })*
    };
}

formats! {
    bool: "yes or no",
    u32: "number",
    String: "text",
    SocketAddr: "socket address",
    Ulid: "id",
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    type Pairs = Vec<(String, u64)>;
    const PAIRS: Format<Pairs> = Format::new("pairs");

    #[test]
    fn newer_version_is_refused_with_the_name_of_the_format() {
        let mut bytes = encode(&7u32);
        bytes[0] = 9;
        let unknown = CodecError::Version { format: "number", found: 9, newest: 1 };
        assert_eq!(decode::<u32>(&bytes), Err(unknown));
        assert_eq!(decode::<u32>(&[]), Err(CodecError::Empty));
    }

    #[test]
    fn byte_string_is_encoded_like_a_list_of_bytes() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Blob(#[serde(with = "byte_string")] Vec<u8>);
        const BLOB: Format<Blob> = Format::new("blob");
        let bytes: Vec<u8> = (0..=255).cycle().take(300).collect();
        let as_list = Format::<Vec<u8>>::new("blob").encode(&bytes);
        assert_eq!(BLOB.encode(&Blob(bytes.clone())), as_list);
        assert_eq!(BLOB.decode(&as_list), Ok(Blob(bytes)));
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Book {
        title: String,
        pages: Option<u32>,
    }

    const BOOK: Format<Book> = Format::with_older_versions("book", 3, |version, bytes| match version {
        // Version 1 held only the title. Version 2 was never released.
        1 => Some(decode_body(bytes).map(|title| Book { title, pages: None })),
        _ => None,
    });

    #[test]
    fn older_version_is_read_and_written_back_as_the_newest() {
        const TITLES: Format<String> = Format::new("book");
        let old = TITLES.encode(&"Ulysses".to_owned());
        let book = BOOK.decode(&old).unwrap();
        assert_eq!(book, Book { title: "Ulysses".into(), pages: None });
        let new = BOOK.encode(&book);
        assert_eq!((new[0], BOOK.decode(&new).unwrap()), (3, book));
        let unknown = CodecError::Version { format: "book", found: 2, newest: 3 };
        assert_eq!(BOOK.decode(&[2, 0]), Err(unknown));
    }

    proptest! {
        #[test]
        fn decoding_any_bytes_gives_a_value_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(value) = PAIRS.decode(&bytes) {
                // A decoded value survives another round trip.
                prop_assert_eq!(PAIRS.decode(&PAIRS.encode(&value)).unwrap(), value);
            }
        }
    }
}
