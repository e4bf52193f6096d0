//! Mounts files and directories of this host in the Machine's file system.

use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, open, openat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};

/// Where this host's file system is until everything is mounted.
pub(super) const HOST: &str = "/.host";
/// The absent arguments of `mount`.
pub(super) const NONE: Option<&str> = None;

/// Bind-mounts an entry of this host's file system at `to`. A symbolic link is copied. Sockets, pipes and
/// devices are left out.
pub(super) fn bind_entry(entry: &fs::DirEntry, to: &Path) -> io::Result<()> {
    let from = entry.path();
    let mut kind = entry.file_type()?;
    if kind.is_symlink() {
        // A file may be mounted over the link.
        kind = fs::symlink_metadata(&from)?.file_type();
    }
    if kind.is_symlink() {
        return symlink(fs::read_link(&from)?, to);
    }
    if kind.is_dir() {
        create_dir(to)?;
    } else if kind.is_file() {
        File::create(to)?;
    } else {
        return Ok(());
    }
    // Another user may have replaced the entry by a link since it was listed.
    let tree = open_tree(libc::AT_FDCWD, &c_path(&from)?, libc::AT_SYMLINK_NOFOLLOW)?;
    attach_at(&tree, to)
}

/// Opens a file or directory as a location only. The path must be one that no Machine can change.
pub(super) fn open_path(path: &Path) -> io::Result<File> {
    Ok(open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

/// Opens an entry of a directory as a location only. A symbolic link is opened itself.
pub(super) fn open_entry(directory: impl AsFd, name: &OsStr) -> io::Result<File> {
    Ok(openat(directory, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

/// Makes a bind mount of a file or directory, with all mounts below it. It is not attached anywhere yet.
pub(super) fn clone_tree(source: &File) -> io::Result<OwnedFd> {
    open_tree(source.as_raw_fd(), c"", libc::AT_EMPTY_PATH)
}

fn open_tree(directory: RawFd, path: &CStr, flags: libc::c_int) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | (libc::O_CLOEXEC | libc::AT_RECURSIVE | flags) as libc::c_uint;
    #[allow(unsafe_code, reason = "the path ends with a zero and outlives the call; the result is ours")]
    unsafe {
        let fd = Errno::result(libc::syscall(libc::SYS_open_tree, directory, path.as_ptr(), flags))?;
        Ok(OwnedFd::from_raw_fd(fd as RawFd))
    }
}

/// Moves a mount over an open file or directory.
pub(super) fn attach(tree: impl AsFd, target: &File) -> io::Result<()> {
    let tree = tree.as_fd().as_raw_fd();
    let target = target.as_raw_fd();
    let empty = c"".as_ptr();
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    #[allow(unsafe_code, reason = "the only pointers are to a static string")]
    let moved = unsafe { libc::syscall(libc::SYS_move_mount, tree, empty, target, empty, flags) };
    Ok(Errno::result(moved).map(drop)?)
}

/// Moves a mount over a path. That may be a broken symbolic link, as `/etc/resolv.conf` often is: the link
/// itself is covered.
pub(super) fn attach_at(tree: impl AsFd, at: &Path) -> io::Result<()> {
    attach(tree, &open_entry(AT_FDCWD, at.as_os_str())?)
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)
}

/// Bind-mounts a file or directory, with all mounts below it, at an existing path.
pub(super) fn bind(from: &Path, to: &Path) -> io::Result<()> {
    Ok(mount(Some(from), to, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

/// Makes a mount read-only.
pub(super) fn read_only(at: &Path) -> io::Result<()> {
    remount(at, MsFlags::MS_RDONLY)
}

/// Changes whether a mount is read-only. Its other flags stay, as they must in a user namespace.
pub(super) fn remount(at: &Path, access: MsFlags) -> io::Result<()> {
    let current = statvfs(at)?.flags();
    let preserved = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
    ];
    let preserved =
        preserved.into_iter().filter(|(flag, _)| current.contains(*flag)).map(|(_, preserved)| preserved);
    let flags = preserved.fold(MsFlags::MS_REMOUNT | MsFlags::MS_BIND | access, MsFlags::union);
    Ok(mount(NONE, at, NONE, flags, NONE)?)
}

/// Creates a directory that every user may read.
pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o755).create(path)
}
