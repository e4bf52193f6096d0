//! Finds the files in writable layers that were removed and are still open, such as a rotated log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::proc_files::mounts;

/// The disk space of such files, by [`mount_source`](crate::protocol::mount_source).
/// Processes end and close files meanwhile, which is no error.
pub(crate) fn unnamed_bytes() -> BTreeMap<String, u64> {
    let entries =
        |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let shares = |process: &Path, kind: &str| {
        fs::read_link(process.join(kind)).ok() == fs::read_link(Path::new("/proc/self").join(kind)).ok()
    };
    let processes = entries("/proc".as_ref()).filter(|process| !shares(process, "ns/mnt"));
    // A part of each machine-init stays among the node's processes. No Machine can change the mounts that it sees.
    let (outside, inside): (Vec<_>, Vec<_>) = processes.partition(|process| shares(process, "ns/pid"));
    let layers = outside.iter().flat_map(|process| mounts(process));
    let layers = layers.filter(|mount| mount.kind == "overlay" && mount.source.starts_with("image-"));
    let sources: BTreeMap<_, _> = layers.map(|mount| (mount.device, mount.source)).collect();

    let mut counted = BTreeSet::new();
    let mut sums = BTreeMap::new();
    for descriptor in inside.iter().flat_map(|process| entries(&process.join("fd"))) {
        // With this flag the kernel asks no FUSE daemon, which may never answer.
        if let Ok(file) = statx(CWD, &descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS)
            && file.stx_nlink == 0
            && let Some(source) = sources.get(&(file.stx_dev_major, file.stx_dev_minor))
            && counted.insert((source, file.stx_ino))
        {
            *sums.entry(source.clone()).or_default() += file.stx_blocks * 512;
        }
    }
    sums
}
