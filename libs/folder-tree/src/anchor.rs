//! Notices that a path leads to another directory than before, as when a disk is mounted there.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};

/// The directory that a path led to when this value was made.
///
/// Code that removes the entries that it does not know lists them with [`Anchor::read_dir`], since it knows nothing
/// about those of another disk.
#[derive(Debug)]
pub struct Anchor {
    path: PathBuf,
    /// Kept open, so that no other directory gets its inode number.
    directory: rustix::io::Result<OwnedFd>,
}

impl Anchor {
    /// If the directory can't be opened, all other methods return that error.
    pub fn new(path: &Path) -> Self {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self { path: path.to_owned(), directory: rustix::fs::open(path, flags, Mode::empty()) }
    }

    /// Whether the path leads to another directory now, or to none.
    pub fn is_replaced(&self) -> io::Result<bool> {
        let first = rustix::fs::fstat(self.directory.as_ref().map_err(|error| *error)?)?;
        match rustix::fs::stat(&self.path) {
            Ok(now) => Ok((now.st_dev, now.st_ino) != (first.st_dev, first.st_ino)),
            Err(rustix::io::Errno::NOENT) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails if the directory is replaced.
    pub fn check(&self) -> io::Result<()> {
        if self.is_replaced()? {
            let path = self.path.display();
            return Err(io::Error::other(format!("{path} is no longer the directory that was opened")));
        }
        Ok(())
    }

    /// Lists a directory in this one, or this one itself. Fails if this one is replaced.
    pub fn read_dir(&self, directory: &Path) -> io::Result<fs::ReadDir> {
        let entries = fs::read_dir(directory);
        // In this order, the directory was opened before any replacement.
        self.check()?;
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_has_taken_the_place_of_the_first_is_not_listed() {
        let parent = tempfile::tempdir().unwrap();
        let data = parent.path().join("data");
        let images = data.join("images");
        fs::create_dir_all(&images).unwrap();
        let anchor = Anchor::new(&data);
        assert_eq!(anchor.read_dir(&images).unwrap().count(), 0);

        fs::remove_dir_all(&data).unwrap();
        assert!(anchor.is_replaced().unwrap());
        fs::create_dir_all(&images).unwrap();
        let error = anchor.read_dir(&images).unwrap_err().to_string();
        assert!(error.ends_with("data is no longer the directory that was opened"), "{error}");
    }
}
