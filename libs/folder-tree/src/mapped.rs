//! Finds the files that processes can change through memory. Linux notes only the first such change of a page.

use std::collections::BTreeSet;
use std::{fs, io};

use rustix::io::Errno;

/// The inodes with a shared, writable mapping in any process that this one may look into. Devices are left out, since
/// Btrfs and overlays show other ones here than to `stat`.
pub(crate) fn writable_inodes() -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        match fs::read(entry.path().join("maps")) {
            Ok(maps) => inodes.extend(String::from_utf8_lossy(&maps).lines().filter_map(writable_inode)),
            Err(error) if is_gone_or_foreign(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(inodes)
}

fn is_gone_or_foreign(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::SRCH | Errno::ACCESS | Errno::PERM))
}

/// A line has the addresses, the permissions, the offset, the device and the inode (`proc_pid_maps(5)`).
fn writable_inode(line: &str) -> Option<u64> {
    let mut fields = line.split(' ');
    let [_, b'w', _, b's'] = fields.nth(1)?.as_bytes() else { return None };
    fields.nth(2)?.parse().ok()
}
