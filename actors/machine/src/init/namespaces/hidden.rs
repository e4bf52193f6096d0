//! Directories and files of this host that a Machine must not see, such as the node's keys. If the node does
//! not run as root, its Machines have the same user, so file permissions do not protect these files.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::mount_points::MountPoints;
use super::mounts::{bind, open_path};

/// An empty file without permissions, which takes the place of hidden files.
const EMPTY_FILE: &str = "/.fly/nothing";

/// Mounts an empty directory or file over each path, after following links. A path that does not exist in the
/// Machine is skipped.
pub(super) fn hide(paths: &[PathBuf], points: &mut MountPoints) -> io::Result<()> {
    let mut found = Vec::new();
    for path in paths {
        match path.canonicalize() {
            Ok(path) => found.push(path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    // A directory is sorted before its contents, which are hidden with it.
    found.sort_unstable();
    found.dedup_by(|inner, outer| inner.starts_with(outer));
    found.iter().try_for_each(|path| mount_over(path, points))
}

fn mount_over(path: &Path, points: &mut MountPoints) -> io::Result<()> {
    if path.is_dir() {
        // The directory has no permissions, so a process with this working directory starts in `/` instead.
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        return Ok(mount(Some("hidden"), path, Some("tmpfs"), flags, Some("mode=0000,size=4k"))?);
    }
    separate_from_host(path, points)?;
    fs::OpenOptions::new().append(true).create(true).mode(0o000).open(EMPTY_FILE)?;
    bind(Path::new(EMPTY_FILE), path)
}

/// Replaces the name of a file by one in the Machine's own file system. A mount over this host's file would
/// end when an editor puts a new version in its place.
///
/// A directory to which the Machine's user can add files stays this host's, because new files would be lost.
fn separate_from_host(file: &Path, points: &mut MountPoints) -> io::Result<()> {
    let directory = open_path(file.parent().unwrap_or(file))?;
    let metadata = directory.metadata()?;
    if !points.is_own(&metadata) {
        if !points.is_read_only(&metadata) {
            return Ok(());
        }
        points.replace_by_copy(&directory)?;
    }
    match umount2(file, MntFlags::MNT_DETACH) {
        // Without a mount, the file is the Machine's own already.
        Ok(()) | Err(Errno::EINVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
