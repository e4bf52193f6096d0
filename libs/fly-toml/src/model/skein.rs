//! `[skein]`: the only section that is not part of Fly.io's format.

use serde::Serialize;

/// `[skein]`: choices that would otherwise be options of each deploy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct SkeinSection {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Runtime>,
    /// Replaces `USER` of the image: `USER` or `USER:GROUP`, by names or numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Addresses>,
}

impl SkeinSection {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Where the programs of an app come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// From the host if it has them, otherwise from the image.
    #[default]
    Auto,
    /// From the image that `[build]` names or describes.
    Image,
}

/// The kinds of addresses that a deploy allocates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Addresses {
    #[default]
    Public,
    /// Only a Flycast address.
    Private,
    Both,
}
