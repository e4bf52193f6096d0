//! Finds and creates the directories at which something is mounted in a Machine.
//!
//! An organization chooses these paths, and machine-init has the rights of root. It therefore opens one
//! component of a path after the other, follows no link that a Machine can have made, and creates no directory
//! on this host.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path};

use nix::fcntl::{AtFlags, readlinkat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{fchownat, geteuid};

use super::mounts::{attach, bind_entry, create_dir, open_entry, open_path};
use crate::protocol::RunAs;
use crate::user_namespace::NOBODY;

/// The directories in which nothing can be mounted, because machine-init or the node uses their files.
const RESERVED: [&str; 3] = [".fly", "proc", "sys"];
/// Where a copy of a directory is filled before it is moved to its place.
const STAGE: &str = "/.fly/stage";
/// The maximum number of symbolic links in a path, as in the kernel (`path_resolution(7)`).
const MAX_LINKS: usize = 40;
/// The permissions to read, to write and to enter a directory.
const READ: u32 = 0o4;
const WRITE: u32 = 0o2;
const ENTER: u32 = 0o1;

/// Why a path can't be a mount point.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    #[error("it leads to a directory that Skein or the kernel uses")]
    Reserved,
    #[error("{0:?} is a symbolic link in a directory that Machines can write to")]
    UntrustedLink(OsString),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<nix::Error> for MountError {
    fn from(error: nix::Error) -> Self {
        Self::Io(error.into())
    }
}

/// Whose files a directory shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// A file system in memory that ends with the Machine.
    Own,
    Volume,
    Host,
}

/// A directory on the way to a mount point.
struct Step {
    directory: File,
    name: OsString,
    place: Place,
    /// Whether a Machine can write to this directory, or to one above it.
    is_shared: bool,
}

/// The file system of a Machine while it is set up. `/proc` must be mounted.
pub(super) struct MountPoints {
    /// The user of the Machine; `None` for that of the node.
    user: Option<RunAs>,
    /// The device numbers of the Machine's own file systems.
    own: Vec<u64>,
    /// The device and inode numbers of the volumes that are mounted.
    volumes: Vec<(u64, u64)>,
}

impl MountPoints {
    pub(super) fn new(user: Option<RunAs>) -> io::Result<Self> {
        let own = ["/", "/tmp", "/dev/shm"].into_iter().map(|path| Ok(fs::metadata(path)?.dev()));
        Ok(Self { user, own: own.collect::<io::Result<_>>()?, volumes: Vec::new() })
    }

    /// Mounts a volume at `path`.
    pub(super) fn mount_volume(&mut self, tree: OwnedFd, path: &Path) -> Result<(), MountError> {
        let tree = File::from(tree);
        attach(&tree, &self.create(path)?)?;
        let top = tree.metadata()?;
        self.volumes.push((top.dev(), top.ino()));
        Ok(())
    }

    /// Opens the directory at `path`, and creates the directories that are missing.
    pub(super) fn create(&mut self, path: &Path) -> Result<File, MountError> {
        match self.walk(path)? {
            // machine-init opens `/dev/null` for each process that it starts.
            (step, depth) if depth == 0 || (depth == 1 && step.name == "dev") => Err(MountError::Reserved),
            (step, _) => Ok(step.directory),
        }
    }

    /// Opens the directory of a file, so that the file can be written without changing one of this host.
    pub(super) fn writable_directory(&mut self, file: &Path) -> Result<File, MountError> {
        let (Some(parent), Some(name)) = (file.parent(), file.file_name()) else {
            return Err(MountError::Reserved);
        };
        let (step, _) = self.walk(parent)?;
        if step.place == Place::Volume {
            return Ok(step.directory);
        }
        let directory =
            if step.place == Place::Host { self.replace_by_copy(&step.directory)? } else { step.directory };
        let entry = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
        match umount2(&entry, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // No file of this host is mounted there.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => Ok(directory),
            Err(error) => Err(error.into()),
        }
    }

    /// The last step of a path, and the number of directories above it.
    fn walk(&mut self, path: &Path) -> Result<(Step, usize), MountError> {
        let root = open_path(Path::new("/"))?;
        let mut current = Step { directory: root, name: "/".into(), place: Place::Own, is_shared: false };
        let mut above = Vec::new();
        let mut left = reversed_names(path);
        let mut links = 0;
        while let Some(name) = left.pop() {
            if name == "/" || name == ".." {
                let depth = if name == "/" { 0 } else { above.len().saturating_sub(1) };
                current = above.drain(depth..).next().unwrap_or(current);
                continue;
            }
            if above.is_empty() && RESERVED.iter().any(|reserved| name == *reserved) {
                return Err(MountError::Reserved);
            }
            let entry = self.open_or_create(&mut current, &name)?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                let next = self.step(&current, entry, name, &metadata);
                above.push(std::mem::replace(&mut current, next));
            } else if !metadata.is_symlink() {
                return Err(nix::Error::ENOTDIR.into());
            } else if current.is_shared {
                return Err(MountError::UntrustedLink(name));
            } else if links == MAX_LINKS {
                return Err(nix::Error::ELOOP.into());
            } else {
                links += 1;
                left.extend(reversed_names(Path::new(&readlinkat(&entry, "")?)));
            }
        }
        Ok((current, above.len()))
    }

    fn step(&self, parent: &Step, directory: File, name: OsString, metadata: &Metadata) -> Step {
        let place = if self.is_own(metadata) {
            Place::Own
        } else if parent.place == Place::Volume || self.volumes.contains(&(metadata.dev(), metadata.ino())) {
            Place::Volume
        } else {
            Place::Host
        };
        let is_writable = place == Place::Volume || permissions(NOBODY, metadata) & WRITE != 0;
        Step { directory, name, place, is_shared: parent.is_shared || is_writable }
    }

    /// Opens an entry of a directory, or creates it as a directory. A directory of this host is replaced by a copy
    /// for that.
    fn open_or_create(&mut self, step: &mut Step, name: &OsStr) -> io::Result<File> {
        // What is in a directory that is closed to the Machine's user must make no difference.
        let is_closed = step.place == Place::Host && self.access(&step.directory.metadata()?) & ENTER == 0;
        if !is_closed {
            match open_entry(&step.directory, name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => return result,
            }
        }
        if step.place == Place::Host {
            step.directory = self.replace_by_copy(&step.directory)?;
            step.place = Place::Own;
        }
        mkdirat(&step.directory, name, Mode::from_bits_truncate(0o755))?;
        if let Some(RunAs { uid, gid }) = self.user.filter(|_| step.place == Place::Volume) {
            fchownat(
                &step.directory,
                name,
                Some(uid.into()),
                Some(gid.into()),
                AtFlags::AT_SYMLINK_NOFOLLOW,
            )?;
        }
        open_entry(&step.directory, name)
    }

    /// Whether a directory is in one of the Machine's own file systems.
    pub(super) fn is_own(&self, directory: &Metadata) -> bool {
        self.own.contains(&directory.dev())
    }

    /// Whether the Machine's user can list and enter a directory, but can't add files to it.
    pub(super) fn is_read_only(&self, directory: &Metadata) -> bool {
        self.access(directory) == READ | ENTER
    }

    fn access(&self, directory: &Metadata) -> u32 {
        self.user
            .filter(|user| user.uid != 0)
            .map_or(READ | WRITE | ENTER, |user| permissions(user, directory))
    }

    /// Mounts a directory in memory over `directory`, and opens it. It shows the same entries, and gives the Machine's
    /// user no further permission to read them. It is empty if that user may not enter the original.
    pub(super) fn replace_by_copy(&mut self, directory: &File) -> io::Result<File> {
        let stage = Path::new(STAGE);
        let access = self.access(&directory.metadata()?);
        let is_closed = access & ENTER == 0;
        let mode = if is_closed { 0o755 } else { 0o750 | (access & (READ | ENTER)) };
        create_dir(stage)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        let options = format!("mode={mode:o},size=16m");
        mount(Some("machine"), stage, Some("tmpfs"), flags, Some(options.as_str()))?;
        if !is_closed {
            for entry in fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
                let entry = entry?;
                match bind_entry(&entry, &stage.join(entry.file_name())) {
                    // The entry was removed in the meantime.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    result => result?,
                }
            }
        }
        let copy = open_path(stage)?;
        attach(&copy, directory)?;
        fs::remove_dir(stage)?;
        self.own.push(copy.metadata()?.dev());
        Ok(copy)
    }
}

/// The components of a path, the last one first.
fn reversed_names(path: &Path) -> Vec<OsString> {
    let components = path.components().rev().filter(|component| *component != Component::CurDir);
    components.map(|component| component.as_os_str().to_owned()).collect()
}

/// The three permission bits that apply to a user.
fn permissions(user: RunAs, file: &Metadata) -> u32 {
    // In a user namespace, the files of all users without a mapping appear as those of `nobody`.
    let knows_owners = geteuid().is_root();
    let shift = match (file.uid() == user.uid, file.gid() == user.gid) {
        (true, _) if knows_owners => 6,
        (_, true) if knows_owners => 3,
        _ => 0,
    };
    (file.mode() >> shift) & 0o7
}
