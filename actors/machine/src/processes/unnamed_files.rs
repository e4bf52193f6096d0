//! Finds the files in writable layers that were removed and are still open, such as a rotated log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};

/// The disk space of such files, by [`mount_source`](crate::protocol::mount_source).
/// Processes end and close files meanwhile, which is no error.
pub(crate) fn unnamed_bytes() -> BTreeMap<String, u64> {
    let entries =
        |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut counted = BTreeSet::new();
    let mut sums = BTreeMap::new();
    let own_mounts = fs::read_link("/proc/self/ns/mnt").ok();
    for process in
        entries("/proc".as_ref()).filter(|process| fs::read_link(process.join("ns/mnt")).ok() != own_mounts)
    {
        let Some(source) = source_of(&process) else { continue };
        for descriptor in entries(&process.join("fd")) {
            if let Ok(file) = fs::metadata(&descriptor)
                && file.nlink() == 0
                && statfs(&descriptor).is_ok_and(|disk| disk.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
                && counted.insert((file.dev(), file.ino()))
            {
                *sums.entry(source.clone()).or_default() += file.blocks() * 512;
            }
        }
    }
    sums
}

fn source_of(process: &Path) -> Option<String> {
    let mounts = fs::read(process.join("mounts")).ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    let line = mounts.lines().find(|line| line.starts_with("image-"))?;
    line.split(' ').next().map(str::to_owned)
}
