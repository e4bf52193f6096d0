//! Visits all entries of a tree by descriptors.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags, openat};

/// The number of directories that an error names. Deeper ones are left out.
const MAX_NAMED_DEPTH: usize = 16;

/// An entry of a directory. `handle` and `metadata` belong to the same file, even if its name is reused.
pub(crate) struct Entry<'a> {
    pub(crate) parent: &'a File,
    pub(crate) name: &'a OsStr,
    /// Opened with `O_PATH`, which neither waits for a FIFO nor opens a device.
    pub(crate) handle: &'a File,
    pub(crate) metadata: Metadata,
}

impl Entry<'_> {
    /// A path that leads to this file, for calls that do not accept `O_PATH` descriptors.
    pub(crate) fn proc_path(&self) -> PathBuf {
        proc_path(self.handle)
    }
}

pub(crate) enum Step<'a> {
    /// A directory, before its content is listed.
    Enter(Entry<'a>),
    /// Anything but a directory.
    File(Entry<'a>),
    /// A directory, after its content.
    Leave(Entry<'a>),
}

/// A position in a tree. It holds one descriptor at any depth.
#[derive(Debug)]
pub(crate) struct Cursor {
    directory: File,
    /// The device and inode of each directory above.
    ancestors: Vec<(u64, u64)>,
}

impl Cursor {
    pub(crate) fn new(directory: File) -> Self {
        Self { directory, ancestors: Vec::new() }
    }

    pub(crate) fn directory(&self) -> &File {
        &self.directory
    }

    pub(crate) fn descend(&mut self, child: File) -> io::Result<()> {
        self.ancestors.push(identity(&self.directory)?);
        self.directory = child;
        Ok(())
    }

    /// Goes back to the directory above, and returns the directory that was left.
    pub(crate) fn ascend(&mut self) -> io::Result<File> {
        let parent = open_handle(&self.directory, OsStr::new(".."))?;
        // The parent of a directory that was moved can be outside of the tree.
        if self.ancestors.pop() != Some(identity(&parent)?) {
            return Err(io::Error::other("the directory was moved while it was read"));
        }
        Ok(std::mem::replace(&mut self.directory, parent))
    }
}

/// Opens an entry of a directory with `O_PATH`. For a symbolic link, that is the link itself.
pub(crate) fn open_handle(directory: &File, name: &OsStr) -> io::Result<File> {
    Ok(openat(directory, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

pub(crate) fn proc_path(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Opens the directory that contains a trusted path, and returns it with the last name of the path.
pub(crate) fn open_parent(path: &Path) -> io::Result<(File, &OsStr)> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path does not end with a name"));
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok((rustix::fs::open(parent, flags, Mode::empty())?.into(), name))
}

/// Visits `root` and everything below it in the order of the names, until the first error. Entries that are removed
/// in the meantime are left out.
pub(crate) fn walk(root: &Path, mut visit: impl FnMut(Step<'_>) -> io::Result<()>) -> io::Result<()> {
    let (parent, name) = open_parent(root).map_err(|error| at(root, &error))?;
    let mut walk = Walk { cursor: Cursor::new(parent), directories: Vec::new() };
    walk.visit(name, &mut visit).map_err(|error| at(root, &error))?;
    while let Some(directory) = walk.directories.last_mut() {
        let name = directory.remaining.pop();
        let result = match &name {
            Some(name) => walk.visit(name, &mut visit),
            None => walk.leave(&mut visit),
        };
        result.map_err(|error| at(&walk.path(root, name), &error))?;
    }
    Ok(())
}

struct Walk {
    cursor: Cursor,
    /// The directories from the root to the cursor.
    directories: Vec<OpenDirectory>,
}

struct OpenDirectory {
    name: OsString,
    /// The entries that were not visited yet.
    remaining: Vec<OsString>,
}

impl Walk {
    fn visit(&mut self, name: &OsStr, visit: &mut impl FnMut(Step<'_>) -> io::Result<()>) -> io::Result<()> {
        let parent = self.cursor.directory();
        let handle = match open_handle(parent, name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.directories.is_empty() => {
                return Ok(());
            }
            handle => handle?,
        };
        let entry = Entry { parent, name, handle: &handle, metadata: handle.metadata()? };
        if !entry.metadata.is_dir() {
            return visit(Step::File(entry));
        }
        visit(Step::Enter(entry))?;
        let names = fs::read_dir(proc_path(&handle))?.map(|entry| Ok(entry?.file_name()));
        let mut remaining = names.collect::<io::Result<Vec<OsString>>>()?;
        remaining.sort_unstable_by(|one, other| other.cmp(one));
        self.cursor.descend(handle)?;
        self.directories.push(OpenDirectory { name: name.to_owned(), remaining });
        Ok(())
    }

    fn leave(&mut self, visit: &mut impl FnMut(Step<'_>) -> io::Result<()>) -> io::Result<()> {
        let Some(OpenDirectory { name, .. }) = self.directories.last() else { return Ok(()) };
        let handle = self.cursor.ascend()?;
        let metadata = handle.metadata()?;
        visit(Step::Leave(Entry { parent: self.cursor.directory(), name, handle: &handle, metadata }))?;
        self.directories.pop();
        Ok(())
    }

    /// The path of the current directory, or of an entry in it, for an error.
    fn path(&self, root: &Path, name: Option<OsString>) -> PathBuf {
        let mut path = root.to_owned();
        path.extend(self.directories.iter().skip(1).take(MAX_NAMED_DEPTH).map(|directory| &directory.name));
        path.extend((self.directories.len() > MAX_NAMED_DEPTH + 1).then_some("…"));
        path.extend(name);
        path
    }
}

/// Adds a path to an error. The path is quoted, because its names can contain control characters.
pub(crate) fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}
