//! A file that reserves disk space. It is deleted when a node starts on a full disk, which needs space for its small
//! files and perhaps to repair its stores, and to record a stop or a destruction on a full disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::bail;
use nix::fcntl::posix_fallocate;
use skein_storage::database::{MIN_FREE_SPACE, free_space, reserve_file};

use super::bootstrap::{CLUSTER_STORE, MACHINES};

/// The size of the reserve in bytes: twice the free space below which a disk counts as full.
const RESERVE_BYTES: i64 = 2 * MIN_FREE_SPACE as i64;
/// The space that the files of a new node need, in bytes.
const NEW_NODE_BYTES: u64 = 2 << 20;
/// The reserve is created only if at least this much space is free, in bytes.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// Fails if a new node does not have enough disk space. A node that already has files can start on a full disk.
pub(super) fn check_space_for_new_node(data_dir: &Path) -> anyhow::Result<()> {
    let free = free_space(data_dir)?;
    let is_new = !["identity", CLUSTER_STORE, MACHINES].iter().any(|name| data_dir.join(name).exists());
    if free < NEW_NODE_BYTES && is_new {
        bail!(
            "the disk is full: {} KiB are free for {}, and a new node needs {} KiB; make room, or choose another `data_dir`",
            free >> 10,
            data_dir.display(),
            NEW_NODE_BYTES >> 10
        );
    }
    Ok(())
}

/// Creates the reserve, unless it exists or space is scarce.
pub(super) fn create_if_missing(data_dir: &Path) -> io::Result<()> {
    let path = reserve_file(data_dir);
    if path.exists() || free_space(data_dir)? < MIN_FREE_BYTES {
        return Ok(());
    }
    let file: File = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    Ok(posix_fallocate(&file, 0, RESERVE_BYTES)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_occupies_disk_space_and_is_kept_while_space_is_free() {
        let dir = tempfile::tempdir().unwrap();
        create_if_missing(dir.path()).unwrap();
        create_if_missing(dir.path()).unwrap();
        assert_eq!(std::fs::metadata(reserve_file(dir.path())).unwrap().len(), RESERVE_BYTES as u64);
        assert!(!skein_storage::database::release_reserve(dir.path()).unwrap());
        assert!(reserve_file(dir.path()).exists());
    }
}
