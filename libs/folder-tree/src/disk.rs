//! The free space of a file system, and the part of it that is reserved.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, fstatvfs, statvfs};

const MAX_RESERVE: u64 = 1 << 30;
/// `mkfs.ext4` makes an inode for each of so many bytes.
pub const BYTES_PER_INODE: u64 = 16 << 10;

/// A file system at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// The bytes that are used, and those that are free. As for `df`, blocks that only root may take do not count.
    pub size: u64,
    pub free: u64,
    /// 0 if the file system has no fixed number, as Btrfs.
    pub inodes: u64,
    pub free_inodes: u64,
}

impl From<StatVfs> for Disk {
    fn from(disk: StatVfs) -> Self {
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let used = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
        Self { size: used.saturating_add(free), free, inodes: disk.f_files, free_inodes: disk.f_favail }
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

    /// The same for inodes.
    pub fn inode_reserve(self) -> u64 {
        (MAX_RESERVE / BYTES_PER_INODE).min(self.inodes / 20)
    }

    /// Whether the reserve of bytes stays free after `bytes` were written. Some network file systems state no size.
    pub fn has_bytes(self, bytes: u64) -> bool {
        self.size == 0 || self.free >= self.reserve().saturating_add(bytes)
    }

    /// Whether the reserve of inodes stays free after `files` were created.
    pub fn has_inodes(self, files: u64) -> bool {
        self.inodes == 0 || self.free_inodes >= self.inode_reserve().saturating_add(files)
    }

    /// Whether both reserves stay free after `bytes` were written.
    pub fn has_room(self, bytes: u64) -> bool {
        self.has_bytes(bytes) && self.has_inodes(0)
    }

    /// # Errors
    /// [`io::ErrorKind::StorageFull`], unless the disk [has room](Self::has_room).
    pub fn check_room(self, bytes: u64) -> io::Result<()> {
        if self.has_room(bytes) {
            return Ok(());
        }
        let (free, reserve, unit) = if self.has_bytes(bytes) {
            (self.free_inodes, self.inode_reserve(), "inodes")
        } else {
            (self.free >> 20, self.reserve() >> 20, "MiB")
        };
        let text = format!(
            "the disk has no room for it: {free} {unit} are free, and {reserve} {unit} are reserved for the node and its volumes"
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
            let disk = Disk { size, free: reserve + 7, inodes: 0, free_inodes: 0 };
            assert!(disk.has_room(7));
            assert_eq!(disk.check_room(8).unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }

    #[test]
    fn disk_with_free_bytes_has_no_room_within_its_reserve_of_inodes() {
        for (inodes, reserve) in [(20_000, 1_000), (1 << 30, 65_536)] {
            let disk = |free_inodes| Disk { size: 1 << 40, free: 1 << 39, inodes, free_inodes };
            assert!(disk(reserve).has_room(0));
            assert!(disk(reserve - 1).check_room(0).unwrap_err().to_string().contains("inodes"));
        }
    }
}
