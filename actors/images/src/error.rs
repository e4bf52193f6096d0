//! Why an image can't be stored, found or used.

use std::io;

use serde::{Deserialize, Serialize};
use skein_model::facts::Refusal;
use skein_storage::cluster_store::ProposeError;

/// The messages are for users. Nodes send these errors to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ImageError {
    #[error("{0}")]
    NotFound(String),
    /// The image is damaged, is not for this node, or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
    /// Bytes do not have the digest or the size that was stated for them.
    #[error("{0}")]
    Mismatch(String),
    /// Another registry wants other credentials, or its address is forbidden.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    InUse(String),
    #[error(
        "the disk of the node is nearly full, so it takes no further image; free some space, or see `skein images list`"
    )]
    DiskFull,
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The registry has not told what a tag means now, so the image of its last pull may still be right.
    #[error("{0}")]
    Unresolved(String),
}

impl From<io::Error> for ImageError {
    fn from(error: io::Error) -> Self {
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::DiskFull;
        }
        Self::Unavailable(format!("the files of images can't be used: {error}"))
    }
}

impl From<tokio::task::JoinError> for ImageError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Unavailable(format!("work on an image has ended: {error}"))
    }
}

impl From<ProposeError> for ImageError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(refusal @ Refusal::NotFound(_)) => Self::NotFound(refusal.to_string()),
            ProposeError::Refused(refusal @ Refusal::ImageInUse) => Self::InUse(refusal.to_string()),
            ProposeError::Refused(refusal) => Self::Invalid(refusal.to_string()),
            ProposeError::NoQuorum { .. }
            | ProposeError::LevelTooLow { .. }
            | ProposeError::Timeout
            | ProposeError::DiskFull
            | ProposeError::Stopped(_) => Self::Unavailable(error.to_string()),
        }
    }
}
