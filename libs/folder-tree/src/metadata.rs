//! Gives the copy of a file the owner, extended attributes, mode and times of its original.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{
    AtFlags, Gid, Timespec, Timestamps, Uid, XattrFlags, chownat, getxattr, listxattr, listxattr_query,
    removexattr, setxattr, utimensat,
};
use rustix::io::Errno;

use crate::walk::proc_path;

/// The set-user-id and set-group-id bits.
pub(crate) const SET_ID_BITS: u32 = 0o6000;
/// Linux's limit for the list of a file's extended attributes, and for each value, in bytes.
pub(crate) const MAX_ATTRIBUTE: usize = 64 << 10;

/// Changes the owner of an open file. For a symbolic link, that is the link itself.
pub(crate) fn set_owner(handle: &File, uid: u32, gid: u32) -> io::Result<()> {
    Ok(chownat(handle, "", Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::EMPTY_PATH)?)
}

/// Takes back the mode and the extended attributes that [`Properties::apply`] has given a file or a directory.
pub(crate) fn make_private(handle: &File) -> io::Result<()> {
    let path = proc_path(handle);
    fs::set_permissions(&path, Permissions::from_mode(0o700))?;
    for (name, _) in read_attributes(&path)? {
        match removexattr(&path, name.as_slice()) {
            Err(Errno::PERM | Errno::ACCESS | Errno::NOTSUP) if name.starts_with(b"security.") => {}
            result => result?,
        }
    }
    Ok(())
}

/// A time since 1970, or the difference between two.
pub type Nanoseconds = i128;
pub(crate) const SECOND: Nanoseconds = 1_000_000_000;

pub(crate) fn nanoseconds(seconds: i64, rest: i64) -> Nanoseconds {
    Nanoseconds::from(seconds) * SECOND + Nanoseconds::from(rest)
}

pub(crate) fn timespec(time: Nanoseconds) -> Timespec {
    Timespec { tv_sec: time.div_euclid(SECOND) as _, tv_nsec: time.rem_euclid(SECOND) as _ }
}

/// The owner, mode, times and extended attributes of a file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Properties {
    pub uid: u32,
    pub gid: u32,
    /// With the bits for the type of the file.
    pub mode: u32,
    pub accessed: Nanoseconds,
    pub modified: Nanoseconds,
    /// Names and values. They include access control lists.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Properties {
    pub(crate) fn without_attributes(file: &fs::Metadata) -> Self {
        Self {
            uid: file.uid(),
            gid: file.gid(),
            mode: file.mode(),
            accessed: nanoseconds(file.atime(), file.atime_nsec()),
            modified: nanoseconds(file.mtime(), file.mtime_nsec()),
            attributes: Vec::new(),
        }
    }

    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mut properties = Self::without_attributes(&metadata);
        if !metadata.is_symlink() {
            properties.read_attributes(file)?;
        }
        Ok(properties)
    }

    pub(crate) fn read_attributes(&mut self, file: &File) -> io::Result<()> {
        self.attributes = read_attributes(&proc_path(file))?;
        Ok(())
    }

    pub(crate) fn apply(&self, to: &File) -> io::Result<()> {
        let mode = match set_owner(to, self.uid, self.gid) {
            Ok(()) => self.mode,
            // Without the right to give files away, the copy stays this user's, and must not run as this user.
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::PERM | Errno::INVAL)) => {
                self.mode & !SET_ID_BITS
            }
            Err(error) => return Err(error),
        };
        if !to.metadata()?.is_symlink() {
            // After the owner, whose change clears capabilities and the set-user-id bit.
            for (name, value) in &self.attributes {
                match setxattr(proc_path(to), name.as_slice(), value, XattrFlags::empty()) {
                    // Labels of security modules and capabilities can only be set with privileges.
                    Err(Errno::PERM | Errno::ACCESS | Errno::NOTSUP) if name.starts_with(b"security.") => {}
                    result => result?,
                }
            }
            fs::set_permissions(proc_path(to), Permissions::from_mode(mode & 0o7777))?;
        }
        self.apply_times(to)
    }

    pub(crate) fn apply_times(&self, to: &File) -> io::Result<()> {
        let times =
            Timestamps { last_access: timespec(self.accessed), last_modification: timespec(self.modified) };
        // The path in `/proc` leads to the open file and no further, even if that is a symbolic link.
        Ok(utimensat(rustix::fs::CWD, proc_path(to), &times, AtFlags::empty())?)
    }
}

fn read_attributes(file: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    match listxattr_query(file) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        result => result?,
    };
    let mut names = vec![0u8; MAX_ATTRIBUTE];
    let mut value = vec![0u8; MAX_ATTRIBUTE];
    let length = listxattr(file, &mut names[..])?;
    let mut names: Vec<&[u8]> =
        names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    // An access control list can take away the right to write the other attributes.
    names.sort_by_key(|name| name.starts_with(b"system."));
    let with_value = |name: &[u8]| {
        let length = getxattr(file, name, &mut value[..])?;
        Ok((name.to_vec(), value[..length].to_vec()))
    };
    names.into_iter().map(with_value).collect()
}
