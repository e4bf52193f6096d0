//! What nodes know of images: digests, the image that a Machine runs, and the progress of a transfer.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::InvalidId;

/// The SHA-256 of a blob, written as `sha256:` and 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// The digits without the name of the algorithm.
    pub fn hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The tag that an image with this digest has without storing it. It has the form of the tags of the platform's
    /// builds, with 104 bits of the digest in place of their id.
    pub fn deployment_tag(&self) -> String {
        format!("deployment-{:.26}", self.hex())
    }

    pub fn from_hex(hex: &str) -> Option<Self> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let mut bytes = [0; 32];
        if hex.len() != 64 || !hex.bytes().all(is_digit) {
            return None;
        }
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hex[2 * index..][..2], 16).ok()?;
        }
        Some(Self(bytes))
    }
}

impl FromStr for Digest {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        text.strip_prefix("sha256:").and_then(Self::from_hex).ok_or_else(|| InvalidId {
            kind: "digest",
            value: text.chars().take(80).collect(),
            rule: "write sha256: and 64 hexadecimal digits in lower case",
        })
    }
}

impl TryFrom<String> for Digest {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        text.parse()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A manifest, a configuration or a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
}

/// The image that a Machine runs. The API chooses it when it gets the Machine's configuration, and stores it there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedImage {
    /// The digest of the manifest for the architecture of the Machine's node.
    pub digest: Digest,
    /// Whether it is a packed directory, which runs over the server's own programs.
    #[serde(default)]
    #[serde(rename = "is_folder")]
    pub is_directory: bool,
    /// The image's `STOPSIGNAL`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
}

/// How far a node is with getting an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullProgress {
    /// The name or the digest of the image.
    pub image: String,
    /// `pulling` from another registry, `fetching` from other nodes, or `unpacking`.
    pub step: String,
    pub done_bytes: u64,
    pub total_bytes: u64,
}

impl fmt::Display for PullProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        let done = megabytes(self.done_bytes);
        let total = megabytes(self.total_bytes);
        write!(f, "{} {}: {done:.1} of {total:.1} MB", self.step, self.image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_has_one_spelling() {
        let text = format!("sha256:{}", "0f".repeat(32));
        assert_eq!(text.parse(), Ok(Digest([15; 32])));
        assert_eq!(Digest([15; 32]).to_string(), text);
        let others =
            [text.to_uppercase(), text.replace("0f", "+f"), text.replace("256", "512"), text[..70].into()];
        for other in others {
            assert!(other.parse::<Digest>().is_err(), "{other}");
        }
    }
}
