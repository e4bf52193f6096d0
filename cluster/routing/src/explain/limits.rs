//! The limits that bound the size of a record.

use std::borrow::Cow;

use http::Method;

/// The maximum number of Machines that one decision lists. Further ones are only counted.
pub const MAX_LISTED: usize = 64;
/// The maximum number of Machines that all decisions of a record list together. Beyond this, a decision lists
/// one Machine: the chosen one, if there is one.
pub const MAX_LISTED_IN_ALL: usize = 128;
/// The maximum number of steps of a record. Further ones are only counted.
pub const MAX_STEPS: usize = 128;
/// The longest path that is stored, in bytes. Longer ones are truncated.
pub const MAX_PATH: usize = 256;
/// The longest other string that is stored, in bytes. Longer ones are truncated.
pub const MAX_TEXT: usize = 256;
/// The maximum memory that a record takes, in bytes.
pub const MAX_BYTES: usize = 48 << 10;
/// The largest size of a record as JSON, in bytes.
pub const MAX_JSON: usize = 128 << 10;

/// The longest prefix of `text` that has at most `max_bytes` bytes and ends at a character boundary.
pub fn bounded(text: &str, max_bytes: usize) -> Box<str> {
    let mut end = text.len().min(max_bytes);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}

/// The name of a method. Unknown methods are truncated to 32 bytes.
pub fn method(method: &Method) -> Cow<'static, str> {
    let known = ["GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH", "TRACE", "CONNECT"];
    match known.into_iter().find(|known| *known == method.as_str()) {
        Some(known) => Cow::Borrowed(known),
        None => Cow::Owned(bounded(method.as_str(), 32).into()),
    }
}
