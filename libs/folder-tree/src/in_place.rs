//! The operations that work on a directory where it is.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, RenameFlags, renameat_with, syncfs, unlinkat};
use rustix::io::Errno;

use crate::metadata;
use crate::walk::{Step, at, walk};

/// The disk space of a directory, in bytes. A file with several names counts once.
///
/// # Errors
/// When the directory is missing, or a part of it can't be read.
pub fn size(directory: &Path) -> io::Result<u64> {
    let mut usage = Usage::default();
    add_usage(directory, &mut usage)?;
    Ok(usage.bytes)
}

/// What a directory takes of its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    pub bytes: u64,
    pub inodes: u64,
}

/// Adds what a directory takes to `sum`, as [`size`] counts it. After an error, that has what was counted until then.
pub fn add_usage(directory: &Path, sum: &mut Usage) -> io::Result<()> {
    let mut links = LinkCounts::default();
    walk(&resolve(directory)?, |step| {
        let entry = match step {
            Step::Enter(entry) => entry,
            Step::File(entry) if links.is_first_name(&entry.metadata) => entry,
            Step::File(_) | Step::Leave(_) => return Ok(()),
        };
        sum.bytes += entry.metadata.blocks() * 512;
        sum.inodes += 1;
        Ok(())
    })
}

/// Removes a directory with its content, including directories that their owner may not read or write. A directory that
/// does not exist is no error.
///
/// # Errors
/// When something can't be removed, or is added or moved in the meantime.
pub fn remove(directory: &Path) -> io::Result<()> {
    if matches!(fs::symlink_metadata(directory), Err(error) if error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }
    let own_uid = rustix::process::geteuid().as_raw();
    walk(directory, |step| {
        let (entry, flags) = match step {
            Step::Enter(entry)
                if entry.metadata.uid() == own_uid && entry.metadata.mode() & 0o700 != 0o700 =>
            {
                return fs::set_permissions(entry.proc_path(), fs::Permissions::from_mode(0o700));
            }
            Step::Enter(_) => return Ok(()),
            Step::File(entry) => (entry, AtFlags::empty()),
            Step::Leave(entry) => (entry, AtFlags::REMOVEDIR),
        };
        match unlinkat(entry.parent, entry.name, flags) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    })
}

/// Gives a directory and its content to a user. The directory itself is last, so its owner shows whether the change
/// is complete. A file that also has a name outside of the directory keeps its owner, because it may be anybody's.
/// Linux clears the set-user-id bit of each file that is changed.
///
/// # Errors
/// When the directory is missing, or an owner can't be changed.
pub fn change_owner(directory: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let mut links = LinkCounts::default();
    walk(&resolve(directory)?, |step| match step {
        Step::File(entry) if links.is_last_name(&entry.metadata) => {
            metadata::set_owner(entry.handle, uid, gid)
        }
        Step::Leave(entry) => metadata::set_owner(entry.handle, uid, gid),
        Step::Enter(_) | Step::File(_) => Ok(()),
    })
}

/// Writes the names in a directory to the disk. A new or renamed entry survives a power loss only after this.
///
/// # Errors
/// When the directory is missing, or the disk fails.
pub fn sync_names(directory: &Path) -> io::Result<()> {
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(|error| at(directory, &error))
}

/// Writes everything on the file system of a directory to its disk.
pub fn sync_disk(directory: &Path) -> io::Result<()> {
    File::open(directory).and_then(|directory| Ok(syncfs(directory)?)).map_err(|error| at(directory, &error))
}

/// Swaps two directories of one file system in one step, which is on the disk when this returns.
pub fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).map_err(|error| at(one, &error.into()))?;
    sync_disk(one)
}

/// Follows the links in a trusted path. An operator may have moved a directory to another disk.
pub(crate) fn resolve(directory: &Path) -> io::Result<std::path::PathBuf> {
    directory.canonicalize().map_err(|error| at(directory, &error))
}

/// How many names of each file with several names were seen, by device and inode.
#[derive(Default)]
pub(crate) struct LinkCounts(BTreeMap<(u64, u64), u64>);

impl LinkCounts {
    /// Counts a name of a file, and returns how many of its names were seen.
    pub(crate) fn count(&mut self, file: &fs::Metadata) -> u64 {
        if file.nlink() <= 1 {
            return 1;
        }
        let count = self.0.entry((file.dev(), file.ino())).or_default();
        *count += 1;
        *count
    }

    pub(crate) fn is_first_name(&mut self, file: &fs::Metadata) -> bool {
        self.count(file) == 1
    }

    pub(crate) fn is_last_name(&mut self, file: &fs::Metadata) -> bool {
        self.count(file) == file.nlink()
    }
}
