//! Tells whether two processes see the same files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use data_encoding::HEXLOWER;
use skein_cluster::identity::sha256;

/// An id of the running kernel and of this process's root directory, so a container counts as a host of its own.
/// `None` without `/proc`.
pub fn read() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let root = fs::metadata("/").ok()?;
    Some(HEXLOWER.encode(&sha256(format!("{boot} {} {}", root.dev(), root.ino()).as_bytes())[..16]))
}
