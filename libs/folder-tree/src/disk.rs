//! The free space of a file system, and the part of it that is reserved.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, fstatvfs, statvfs};

const MAX_RESERVE: u64 = 1 << 30;

/// A file system at one moment, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// What is used, and what is free. As for `df`, blocks that only root may take do not count.
    pub size: u64,
    pub free: u64,
}

impl From<StatVfs> for Disk {
    fn from(disk: StatVfs) -> Self {
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let used = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
        Self { size: used.saturating_add(free), free }
    }
}

impl Disk {
    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(statvfs(path)?.into())
    }

    pub fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(fstatvfs(file)?.into())
    }

    /// What everything else leaves to the node's own files and to volumes.
    pub fn reserve(self) -> u64 {
        MAX_RESERVE.min(self.size / 20)
    }

    /// Whether the reserve stays free after `bytes` were written. Some network file systems state no size.
    pub fn has_room(self, bytes: u64) -> bool {
        self.size == 0 || self.free >= self.reserve().saturating_add(bytes)
    }

    /// # Errors
    /// [`io::ErrorKind::StorageFull`], unless the disk [has room](Self::has_room).
    pub fn check_room(self, bytes: u64) -> io::Result<()> {
        if self.has_room(bytes) {
            return Ok(());
        }
        let text = format!(
            "the disk has no room for it: {} MiB are free, and {} MiB are reserved for the node and its volumes",
            self.free >> 20,
            self.reserve() >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_one_gib_or_a_twentieth_of_a_smaller_disk() {
        for (size, reserve) in [(100 << 20, 5 << 20), (1 << 40, 1 << 30)] {
            let disk = Disk { size, free: reserve + 7 };
            assert!(disk.has_room(7));
            assert_eq!(disk.check_room(8).unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }
}
