//! Reads and copies the content of regular files.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{Mode, OFlags, ioctl_ficlone};
use rustix::io::Errno;

use crate::disk::Disk;
use crate::walk::proc_path;

/// The number of bytes after which a copy checks whether it is cancelled, and whether the disk has room.
const CHUNK: u64 = 8 << 20;

/// Opens the regular file that a descriptor of a scan stands for.
pub fn open_content(handle: &File) -> io::Result<File> {
    // Without `NONBLOCK`, a lease of a paused process would delay the call by 45 s.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::open(proc_path(handle), flags, Mode::empty());
    let mut file = File::from(match open(flags | OFlags::NOATIME) {
        Err(Errno::PERM) => open(flags)?,
        opened => opened?,
    });
    // A write sets the file's times before it copies its bytes. The search waits for one that is under way.
    next_data(&file, 0)?;
    file.rewind()?;
    Ok(file)
}

/// The next range of a file with data, from `position` on and of at most [`CHUNK`] bytes; `None` if only a hole is left.
pub(crate) fn next_data(file: &File, position: u64) -> io::Result<Option<Range<u64>>> {
    let find = || {
        let start = rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position))?;
        let hole = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(start))?;
        Ok(start..hole.clamp(start + 1, start + CHUNK))
    };
    match find() {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}

pub(crate) fn check_cancelled(is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    if is_cancelled() { Err(io::Error::other("the copy was cancelled")) } else { Ok(()) }
}

/// Copies a file without filling its holes. Both share their blocks if the file system can.
pub(crate) fn copy_content(
    mut from: &File,
    mut to: &File,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let original = from.metadata()?;
    // If the file system can't share blocks, they are copied. That reports other failures again.
    if original.len() == 0 || ioctl_ficlone(to, from).is_ok() {
        return Ok(());
    }
    Disk::of(to)?.check_room(original.len().min(original.blocks() * 512))?;
    let mut position = 0;
    while position < original.len() {
        check_cancelled(is_cancelled)?;
        let Some(Range { start, end }) = next_data(from, position)? else { break };
        Disk::of(to)?.check_room(end - start)?;
        from.seek(SeekFrom::Start(start))?;
        to.seek(SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
        position = end;
    }
    to.set_len(original.len())
}
