//! Copies, measures and removes folders that another user can change at the same time.
//!
//! The caller's path has to be trusted, but nothing below it. Each entry is opened by its name in a folder that
//! is open already, links are never followed, and all further work uses the descriptor. The depth of a tree is
//! not limited by the stack, the length of paths or the number of descriptors.
//!
//! All functions block, and need `/proc`. An error names the entry at which it occurred.

mod copy;
mod metadata;
mod walk;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, unlinkat};
use rustix::io::Errno;

pub use self::copy::{UnfinishedCopy, copy, unfinished_name};
use self::walk::{Step, walk};

/// The disk space of a folder, in bytes. A file with several names counts once.
///
/// # Errors
/// When the folder is missing, or a part of it can't be read.
pub fn size(folder: &Path) -> io::Result<u64> {
    let (mut size, mut links) = (0, LinkCounts::default());
    walk(&resolve(folder)?, |step| {
        match step {
            Step::Enter(entry) => size += entry.metadata.blocks() * 512,
            Step::File(entry) if links.is_first_name(&entry.metadata) => {
                size += entry.metadata.blocks() * 512
            }
            Step::File(_) | Step::Leave(_) => {}
        }
        Ok(())
    })?;
    Ok(size)
}

/// Removes a folder with its content, including folders that their owner may not read or write. A folder that
/// does not exist is no error.
///
/// # Errors
/// When something can't be removed, or is added or moved in the meantime.
pub fn remove(folder: &Path) -> io::Result<()> {
    if matches!(fs::symlink_metadata(folder), Err(error) if error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }
    let own_uid = rustix::process::geteuid().as_raw();
    walk(folder, |step| {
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

/// Gives a folder and its content to a user. The folder itself is last, so its owner shows whether the change
/// is complete. A file that also has a name outside of the folder keeps its owner, because it may be anybody's.
/// Linux clears the set-user-id bit of each file that is changed.
///
/// # Errors
/// When the folder is missing, or an owner can't be changed.
pub fn change_owner(folder: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let mut links = LinkCounts::default();
    walk(&resolve(folder)?, |step| match step {
        Step::File(entry) if links.is_last_name(&entry.metadata) => {
            metadata::set_owner(entry.handle, uid, gid)
        }
        Step::Leave(entry) => metadata::set_owner(entry.handle, uid, gid),
        Step::Enter(_) | Step::File(_) => Ok(()),
    })
}

/// Writes the names in a folder to the disk. A new or renamed entry survives a power loss only after this.
///
/// # Errors
/// When the folder is missing, or the disk fails.
pub fn sync_names(folder: &Path) -> io::Result<()> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(|error| at(folder, &error))
}

/// Follows the links in a trusted path. An operator may have moved a folder to another disk.
fn resolve(folder: &Path) -> io::Result<std::path::PathBuf> {
    folder.canonicalize().map_err(|error| at(folder, &error))
}

/// Adds a path to an error. The path is quoted, because its names can contain control characters.
fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// How many names of each file with several names were seen, by device and inode.
#[derive(Default)]
struct LinkCounts(BTreeMap<(u64, u64), u64>);

impl LinkCounts {
    /// Counts a name of a file, and returns how many of its names were seen.
    fn count(&mut self, file: &fs::Metadata) -> u64 {
        if file.nlink() <= 1 {
            return 1;
        }
        let count = self.0.entry((file.dev(), file.ino())).or_default();
        *count += 1;
        *count
    }

    fn is_first_name(&mut self, file: &fs::Metadata) -> bool {
        self.count(file) == 1
    }

    fn is_last_name(&mut self, file: &fs::Metadata) -> bool {
        self.count(file) == file.nlink()
    }
}

#[cfg(test)]
mod tests;
