//! The images of an app.

use serde::{Deserialize, Serialize};
use skein_model::NodeName;
use skein_model::image::{Digest, PinnedImage};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageJson {
    pub digest: Digest,
    pub tags: Vec<String>,
    /// The names under which it was pulled from other registries.
    pub sources: Vec<String>,
    /// The size of its blobs, in bytes.
    pub size: u64,
    /// RFC 3339.
    pub created_at: String,
    /// The nodes that have a copy.
    pub nodes: Vec<NodeName>,
    /// Whether a Machine has it.
    pub in_use: bool,
}

/// Brings an image into an app. It has no `Debug`, which would show the credentials.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PullImage {
    pub image: String,
    /// Without it, `secret` is an identity token.
    pub username: Option<String>,
    pub secret: Option<String>,
}

/// The answer to [`PullImage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PulledImage {
    /// In a cluster of several architectures, it can be an index.
    #[serde(flatten)]
    pub image: PinnedImage,
    /// Why the registry has not resolved the tag, if this is the image of its last pull.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unresolved: Option<String>,
}
