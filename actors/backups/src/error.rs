//! Why a backup, a restore or a copy has failed.

use std::io;

use serde::{Deserialize, Serialize};
use skein_images::ImageError;
use skein_machine::MachineError;
use skein_storage::cluster_store::ProposeError;

/// Each message names the next step. Nodes send these errors to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupError {
    /// The request is wrong, or does not fit the cluster.
    #[error("{0}")]
    Invalid(String),
    /// The thing with this name does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The object with this name is missing, cut off or altered.
    #[error(
        "the part {0} of the backup is missing, cut off or altered; restore another backup (`skein backup list`)"
    )]
    Damaged(String),
    /// The store of backups has failed.
    #[error(
        "the store {location} can't be used: {reason}; check it, or choose another with `skein backup setup`"
    )]
    Store { location: String, reason: String },
    /// A node, its disk or the cluster store has failed.
    #[error("{0}")]
    Unavailable(String),
}

impl BackupError {
    pub(crate) fn unusable(
        store: &skein_api_types::backups::BackupStore,
        reason: impl std::fmt::Display,
    ) -> Self {
        Self::Invalid(format!("the store {} can't be used: {reason}", store.location))
    }

    pub(crate) fn needs_key(volume: &skein_model::VolumeId) -> Self {
        Self::Invalid(format!(
            "no live node can open this copy of {volume}; name the file with the key of the backups, with --key"
        ))
    }
}

/// Implements the conversion of errors that mean [`BackupError::Unavailable`].
macro_rules! unavailable {
    ($($error:ty),*) => {$(
        impl From<$error> for BackupError {
            fn from(error: $error) -> Self {
                Self::Unavailable(error.to_string())
            }
        }
    )*};
}

unavailable!(io::Error, ImageError, MachineError, tokio::task::JoinError, serde_json::Error);

impl From<ProposeError> for BackupError {
    fn from(error: ProposeError) -> Self {
        if matches!(error, ProposeError::Refused(_)) {
            Self::Invalid(error.to_string())
        } else {
            Self::Unavailable(error.to_string())
        }
    }
}

impl From<skein_model::codec::CodecError> for BackupError {
    fn from(error: skein_model::codec::CodecError) -> Self {
        Self::Invalid(format!("{error}; if a later version has written it, upgrade this cluster first"))
    }
}
