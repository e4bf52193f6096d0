//! Records which volumes have a directory on this node. The directory of a new volume is created at its first use,
//! and only the record tells a volume that was never used from one whose files are lost.

use std::path::Path;

use serde::{Deserialize, Serialize};
use skein_storage::store::{Store, StoreError};

use super::files;
use crate::error::MachineError;

/// The table of the records, by the ids of their volumes.
pub(crate) const TABLE: &str = "volume_folders";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DirectoryRecord {
    /// The directory was created, and has to exist.
    Expected,
    /// The directory is a copy for a new volume that may not be in the cluster store.
    Unregistered,
}

skein_model::formats! {
    DirectoryRecord: "directory of a volume",
}

pub(crate) fn store_error(error: StoreError) -> MachineError {
    MachineError::Unavailable(format!("the node's store can't be used: {error}"))
}

/// Checks that the directory of a volume that has been used exists.
///
/// # Errors
/// A message with the remedy.
pub(crate) fn check_exists(directory: &Path, volume: &str) -> Result<(), String> {
    match directory.try_exists() {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!(
            "the files of volume {volume} are missing: its node has no directory {}; put a copy there, or an empty \
             directory to go on without the files",
            directory.display()
        )),
        Err(error) => {
            Err(format!("the directory {} of volume {volume} can't be used: {error}", directory.display()))
        }
    }
}

/// Creates the directory of a volume at its first use. The caller holds the volume's lock.
///
/// # Errors
/// [`MachineError::Precondition`] if the volume has been used and its directory is missing.
pub(crate) async fn create_or_check(
    store: &Store,
    directory: &Path,
    volume: &str,
) -> Result<(), MachineError> {
    let record = store.get::<DirectoryRecord>(TABLE, volume).await.map_err(store_error)?;
    if record.is_some() {
        check_exists(directory, volume).map_err(MachineError::Precondition)?;
    } else {
        files::create(directory).await.map_err(|error| {
            MachineError::Unavailable(format!("the directory of volume {volume} can't be created: {error}"))
        })?;
    }
    if record == Some(DirectoryRecord::Expected) {
        return Ok(());
    }
    store.put(TABLE, volume, &DirectoryRecord::Expected).await.map_err(store_error)
}
