//! Finds the files that processes can change through memory. Linux notes only the first such change of a page.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use rustix::io::Errno;

/// The inodes with a shared mapping that is or can become writable, in any process that this one may look into.
/// Devices are left out, since Btrfs and overlays show other ones here than to `stat`.
pub(crate) fn writable_inodes() -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        match writable_in(&entry.path()) {
            Ok(found) => inodes.extend(found),
            Err(error) if is_gone_or_foreign(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(inodes)
}

fn is_gone_or_foreign(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::SRCH | Errno::ACCESS | Errno::PERM))
}

fn writable_in(process: &Path) -> io::Result<Vec<u64>> {
    let read = |name| fs::read(process.join(name)).map(|text| String::from_utf8_lossy(&text).into_owned());
    let maps = read("maps")?;
    let shared = Vec::from_iter(maps.lines().filter_map(SharedMapping::parse));
    if shared.iter().all(|mapping| mapping.is_writable) {
        return Ok(shared.iter().map(|mapping| mapping.inode).collect());
    }
    // `mprotect` can allow writes if the file was opened for them. Only `smaps` shows that, as the flag `mw`, and
    // it is slower to read.
    let mut inodes = Vec::new();
    let mut current = None;
    for line in read("smaps")?.lines() {
        if let Some(flags) = line.strip_prefix("VmFlags:") {
            inodes.extend(current.take().filter(|_| flags.split(' ').any(|flag| flag == "mw")));
        } else if let Some(mapping) = SharedMapping::parse(line) {
            current = Some(mapping.inode);
        }
    }
    Ok(inodes)
}

struct SharedMapping {
    inode: u64,
    is_writable: bool,
}

impl SharedMapping {
    /// A line has the addresses, the permissions, the offset, the device and the inode (`proc_pid_maps(5)`).
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ').skip(1);
        let [_, write, _, b's'] = fields.next()?.as_bytes() else { return None };
        Some(Self { inode: fields.nth(2)?.parse().ok()?, is_writable: *write == b'w' })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

    use super::*;

    #[test]
    #[allow(unsafe_code, reason = "the mapping is never accessed")]
    fn read_only_mapping_counts_if_its_file_is_open_for_writing() {
        for may_write in [true, false] {
            let named = tempfile::NamedTempFile::new().unwrap();
            let file = fs::File::options().read(true).write(may_write).open(named.path()).unwrap();
            let inode = file.metadata().unwrap().ino();
            let address =
                unsafe { mmap(std::ptr::null_mut(), 1, ProtFlags::READ, MapFlags::SHARED, file, 0) }.unwrap();

            assert_eq!(writable_in(Path::new("/proc/self")).unwrap().contains(&inode), may_write);

            unsafe { munmap(address, 1) }.unwrap();
        }
    }
}
