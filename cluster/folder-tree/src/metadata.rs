//! Gives the copy of a file the owner, extended attributes, mode and times of its original.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{
    AtFlags, Gid, Timespec, Timestamps, Uid, XattrFlags, chownat, getxattr, listxattr, listxattr_query,
    setxattr, utimensat,
};
use rustix::io::Errno;

use crate::walk::proc_path;

/// The set-user-id and set-group-id bits.
const SET_ID_BITS: u32 = 0o6000;
/// Linux's limit for the list of a file's extended attributes, and for each value, in bytes.
const MAX_ATTRIBUTE: usize = 64 << 10;

/// Changes the owner of an open file. For a symbolic link, that is the link itself.
pub(crate) fn set_owner(handle: &File, uid: u32, gid: u32) -> io::Result<()> {
    Ok(chownat(handle, "", Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::EMPTY_PATH)?)
}

/// Copies the metadata of a file whose content is copied already. A write clears the set-user-id bit and the
/// capabilities of the original, so in this order they never apply to content that was written meanwhile.
pub(crate) fn copy(from: &File, to: &File) -> io::Result<()> {
    let original = from.metadata()?;
    let mode = match set_owner(to, original.uid(), original.gid()) {
        Ok(()) => original.mode(),
        // Without the right to give files away, the copy stays this user's, and must not run as this user.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::PERM | Errno::INVAL)) => {
            original.mode() & !SET_ID_BITS
        }
        Err(error) => return Err(error),
    };
    if !original.is_symlink() {
        // After the owner, whose change clears capabilities and the set-user-id bit.
        copy_attributes(&proc_path(from), &proc_path(to))?;
        fs::set_permissions(proc_path(to), Permissions::from_mode(mode & 0o7777))?;
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: original.atime(), tv_nsec: original.atime_nsec() as _ },
        last_modification: Timespec { tv_sec: original.mtime(), tv_nsec: original.mtime_nsec() as _ },
    };
    // The path in `/proc` leads to the open file and no further, even if that is a symbolic link.
    Ok(utimensat(rustix::fs::CWD, proc_path(to), &times, AtFlags::empty())?)
}

/// Copies extended attributes, which include access control lists.
fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    match listxattr_query(from) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(()),
        result => result?,
    };
    let (mut names, mut value) = (vec![0u8; MAX_ATTRIBUTE], vec![0u8; MAX_ATTRIBUTE]);
    let length = listxattr(from, &mut names[..])?;
    let mut names: Vec<&[u8]> =
        names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    // An access control list can take away the right to write the other attributes.
    names.sort_by_key(|name| name.starts_with(b"system."));
    for name in names {
        let length = getxattr(from, name, &mut value[..])?;
        match setxattr(to, name, &value[..length], XattrFlags::empty()) {
            // Labels of security modules and capabilities can only be set with privileges.
            Err(Errno::PERM | Errno::ACCESS | Errno::NOTSUP) if name.starts_with(b"security.") => {}
            result => result?,
        }
    }
    Ok(())
}
