//! A Machine's file system.
//!
//! Its top is a small file system in memory, with this host's directories bound below it. The directories through
//! which programs reach services of the host, or programs of other Machines, are the Machine's own.
//! Nothing is left on the host, because all mounts end with the namespace.

use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{chdir, pivot_root};

use super::mount_points::{MountError, MountPoints};
use super::mounts::{
    HOST, NONE, attach, attach_at, bind_entry, clone_tree, create_dir, open_entry, open_path, read_only,
};
use super::own_directories;

/// The platform's own directory in a Machine.
pub(super) const FLY: &str = "/.fly";

/// Where machine-init has the Machine's files after [`leave_machine`].
pub(in crate::init) const MACHINE_ROOT: &str = "/machine";

/// Keeps all further mounts from propagating to this host.
pub(super) fn make_private() -> io::Result<()> {
    Ok(mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?)
}

/// Makes the top and everything below it, except `/proc`.
pub(super) fn make() -> io::Result<()> {
    // A directory that exists on every host. `pivot_root` moves the new mount to `/`, so this directory is
    // accessible again afterwards.
    let top = "/proc";
    mount(
        Some("machine"),
        top,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=0755,size=16m"),
    )?;
    chdir(top)?;
    create_dir(Path::new(&HOST[1..]))?;
    pivot_root(".", &HOST[1..])?;
    chdir("/")?;
    for entry in fs::read_dir(HOST)? {
        let entry = entry?;
        let to = Path::new("/").join(entry.file_name());
        if ![FLY, HOST, "/proc"].map(Path::new).contains(&to.as_path()) && !own_directories::contains(&to) {
            bind_entry(&entry, &to)?;
        }
    }
    own_directories::make()?;
    create_dir(Path::new("/proc"))?;
    create_dir(Path::new(FLY))
}

/// The working directory of the Machine's process, if it is below a directory that each Machine has for itself.
/// Users start apps from any directory, including those below `/run` or `/dev`.
pub(super) struct WorkingDir<'a> {
    tree: OwnedFd,
    path: &'a Path,
}

impl<'a> WorkingDir<'a> {
    /// Opens the directory on this host. `None` also if it does not exist or may not be entered, or if its path has a
    /// symbolic link, which another user may have made.
    pub(super) fn open(path: &'a Path) -> io::Result<Option<Self>> {
        if !path.ancestors().any(own_directories::contains) {
            return Ok(None);
        }
        let mut names = path.iter().skip(1);
        match names.try_fold(open_path(Path::new("/"))?, open_entry) {
            Ok(directory) if directory.metadata()?.is_dir() => {
                Ok(Some(Self { tree: clone_tree(&directory)?, path }))
            }
            Err(error) if ![NotFound, NotADirectory, PermissionDenied].contains(&error.kind()) => Err(error),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Mounts the directory unless the Machine has it already.
    pub(super) fn mount(self, points: &mut MountPoints) -> io::Result<()> {
        if self.path.exists() {
            return Ok(());
        }
        match points.create(self.path) {
            Ok(target) => attach(&self.tree, &target),
            Err(MountError::Io(error)) => Err(error),
            // The process starts in `/`, as it does if it may not enter its directory.
            Err(MountError::Reserved | MountError::UntrustedLink(_)) => Ok(()),
        }
    }
}

/// Mounts `/proc` for this process namespace. The host's own `/proc` must still be mounted, because the
/// kernel refuses this otherwise.
pub(super) fn mount_proc() -> io::Result<()> {
    mount_proc_at(Path::new("/proc"))
}

fn mount_proc_at(path: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(Some("proc"), path, Some("proc"), flags, NONE)?)
}

/// Mounts `/proc` for this process namespace, and leaves nothing of the earlier one below it.
pub(super) fn replace_proc() -> io::Result<()> {
    let stage = Path::new(FLY).join("proc");
    create_dir(&stage)?;
    mount_proc_at(&stage)?;
    umount2("/proc", MntFlags::MNT_DETACH)?;
    mount(Some(&stage), "/proc", NONE, MsFlags::MS_MOVE, NONE)?;
    fs::remove_dir(stage)
}

/// Gives machine-init a top of its own with its `/proc`, so that nothing that the Machine's programs do to their files
/// changes what it reads. They must have their own namespace for mounts.
pub(in crate::init) fn leave_machine() -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("machine-init"), FLY, Some("tmpfs"), flags, Some("mode=0755,size=4k"))?;
    chdir(FLY)?;
    let old_top = Path::new(&MACHINE_ROOT[1..]);
    create_dir(old_top)?;
    create_dir(Path::new("proc"))?;
    mount(Some("/proc"), "proc", NONE, MsFlags::MS_MOVE, NONE)?;
    pivot_root(".", old_top)?;
    Ok(chdir("/")?)
}

/// Unmounts this host's file system from [`HOST`].
pub(super) fn leave_host() -> io::Result<()> {
    umount2(HOST, MntFlags::MNT_DETACH)?;
    fs::remove_dir(HOST)
}

/// Mounts the directory with the socket of the node's API.
pub(super) fn mount_api(api: Option<OwnedFd>) -> io::Result<()> {
    if let Some(api) = api {
        // The directory, not the socket: a node that takes the Machine over creates a new socket in it.
        let at = Path::new(FLY).join("node");
        create_dir(&at)?;
        attach_at(api, &at)?;
        // Programs connect to the socket, and can't put another one in its place.
        read_only(&at)?;
        symlink("node/api", Path::new(FLY).join("api"))?;
    }
    Ok(())
}

/// Creates the Machine's own `/etc/hosts` and `/etc/resolv.conf`.
pub(super) fn write_files(hosts: &str, resolver: &str) -> io::Result<()> {
    for (name, text) in [("hosts", hosts), ("resolv.conf", resolver)] {
        let file = PathBuf::from(FLY).join(name);
        fs::write(&file, text)?;
        attach_at(clone_tree(&open_path(&file)?)?, &Path::new("/etc").join(name))?;
    }
    Ok(())
}
