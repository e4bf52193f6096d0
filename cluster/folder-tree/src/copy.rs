//! Copies a tree under a temporary name, which it loses once the copy is on the disk.

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File};
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ioctl_ficlone, linkat, mkdirat, mknodat, openat, readlinkat, renameat,
    symlinkat, syncfs,
};
use rustix::io::Errno;

use crate::in_place::{LinkCounts, resolve};
use crate::metadata::Properties;
use crate::walk::{Cursor, Entry, Step, at, open_handle, open_parent, walk};
use crate::{metadata, remove, sync_names};

/// The number of bytes after which a copy checks whether it is cancelled.
const CHUNK: u64 = 8 << 20;

/// The name of a folder while it is copied or removed. Such a folder can be removed after a crash.
pub fn unfinished_name(folder: &Path) -> PathBuf {
    folder.with_extension("part")
}

/// A copy that has all files, but is not on the disk yet. Its original may change again.
#[derive(Debug)]
#[must_use = "the copy has its name only after `finish`"]
pub struct UnfinishedCopy {
    /// The folder with the temporary name. `syncfs` reports the failures of all writes since it was opened.
    staging: File,
    to: PathBuf,
    /// Those of the copied folder itself.
    properties: Properties,
}

/// The entries of the folder with the temporary name: the copy, and a link to each file that has further names.
/// The first name of such a file may be too deep for a path.
const TREE: &str = "tree";
const LINKS: &str = "links";

/// Copies a folder with owners, modes, times, extended attributes, holes, links and special files. Both
/// copies share their blocks if the file system can. No other user can reach the copy before it is finished.
///
/// # Errors
/// When `from` is missing, a part of it can't be copied, or `is_cancelled` returns `true`. The folder with the
/// [`unfinished_name`] of `to` is then left for the caller to [`remove`].
pub fn copy(from: &Path, to: &Path, is_cancelled: impl Fn() -> bool) -> io::Result<UnfinishedCopy> {
    let from = resolve(from)?;
    let original = open_parent(&from).and_then(|(parent, name)| open_handle(&parent, name));
    let original = original.map_err(|error| at(&from, &error))?;
    if !original.metadata()?.is_dir() {
        return Err(at(&from, &io::ErrorKind::NotADirectory.into()));
    }
    let Staging { folder, cursor, links } = Staging::create(to)?;
    let mut copier =
        Copier { cursor, depth: 0, links, link_counts: LinkCounts::default(), is_cancelled: &is_cancelled };
    walk(&from, |step| copier.copy(step))?;
    Ok(UnfinishedCopy::new(folder, to, Properties::read(&original)?))
}

/// The folder with the temporary name, and its entries.
pub(crate) struct Staging {
    pub(crate) folder: File,
    pub(crate) cursor: Cursor,
    pub(crate) links: File,
}

impl Staging {
    pub(crate) fn create(to: &Path) -> io::Result<Self> {
        let path = unfinished_name(to);
        let create = |path: &Path| {
            DirBuilder::new()
                .mode(0o700)
                .create(path)
                .and_then(|()| File::open(path))
                .map_err(|error| at(path, &error))
        };
        let folder = create(&path)?;
        Ok(Self { folder, cursor: Cursor::new(create(&path.join(TREE))?), links: create(&path.join(LINKS))? })
    }
}

/// The next range of a file with data, from `position` on and of at most [`CHUNK`] bytes; `None` if only a hole is left.
pub(crate) fn next_data(file: &File, position: u64) -> io::Result<Option<Range<u64>>> {
    let start = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
        Err(Errno::NXIO) => return Ok(None),
        start => start?,
    };
    let hole = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(start))?;
    Ok(Some(start..hole.clamp(start + 1, start + CHUNK)))
}

impl UnfinishedCopy {
    pub(crate) fn new(staging: File, to: &Path, properties: Properties) -> Self {
        Self { staging, to: to.to_owned(), properties }
    }

    /// Writes the copy to the disk, and gives it its name. It survives a power loss once this has returned.
    ///
    /// # Errors
    /// When the disk fails or is full. The caller should [`remove`] the folders of both names then.
    pub fn finish(self) -> io::Result<()> {
        let path = unfinished_name(&self.to);
        remove(&path.join(LINKS))?;
        let finish = || {
            // One call for the file system is much faster than one for each file.
            syncfs(&self.staging)?;
            let tree = File::open(path.join(TREE))?;
            fs::rename(path.join(TREE), &self.to)?;
            // After the rename, for which a user other than root needs the right to write to the folder.
            self.properties.apply(&tree)?;
            tree.sync_all()?;
            fs::remove_dir(&path)
        };
        finish().map_err(|error| at(&self.to, &error))?;
        self.to.parent().map_or(Ok(()), sync_names)
    }
}

struct Copier<'a> {
    /// The copy of the folder that is being read.
    cursor: Cursor,
    /// The number of folders that were entered and not left.
    depth: usize,
    links: File,
    link_counts: LinkCounts,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Copier<'_> {
    fn copy(&mut self, step: Step<'_>) -> io::Result<()> {
        self.check_cancelled()?;
        match step {
            Step::File(entry) => self.copy_name(&entry),
            Step::Enter(entry) => {
                self.depth += 1;
                if self.depth == 1 {
                    return Ok(());
                }
                mkdirat(self.cursor.folder(), entry.name, Mode::RWXU)?;
                self.cursor.descend(open_handle(self.cursor.folder(), entry.name)?)
            }
            Step::Leave(entry) => {
                self.depth -= 1;
                if self.depth == 0 {
                    return Ok(());
                }
                metadata::copy(entry.handle, &self.cursor.ascend()?)
            }
        }
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if (self.is_cancelled)() { Err(io::Error::other("the copy was cancelled")) } else { Ok(()) }
    }

    /// Copies a file, or links to its copy if it was found under another name before.
    fn copy_name(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let (count, names) = (self.link_counts.count(&entry.metadata), entry.metadata.nlink());
        let link = OsString::from(format!("{}-{}", entry.metadata.dev(), entry.metadata.ino()));
        let folder = self.cursor.folder();
        if count == 1 {
            self.copy_file(entry)?;
            if names > 1 {
                linkat(folder, entry.name, &self.links, &link, AtFlags::empty())?;
            }
        } else if count < names {
            linkat(&self.links, &link, folder, entry.name, AtFlags::empty())?;
        } else {
            // The original may have as many names as the file system allows.
            renameat(&self.links, &link, folder, entry.name)?;
        }
        Ok(())
    }

    fn copy_file(&self, entry: &Entry<'_>) -> io::Result<()> {
        let (folder, name): (&File, &OsStr) = (self.cursor.folder(), entry.name);
        let private = Mode::RUSR | Mode::WUSR;
        if entry.metadata.is_file() {
            // Without `NONBLOCK`, a lease of a paused process would delay the call by 45 s.
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let from = rustix::fs::open(entry.proc_path(), flags, Mode::empty())?;
            let to = openat(
                folder,
                name,
                OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC,
                private,
            )?;
            self.copy_content(&from.into(), &to.into(), entry.metadata.len())?;
        } else if entry.metadata.is_symlink() {
            symlinkat(readlinkat(entry.handle, "", Vec::new())?, folder, name)?;
        } else {
            let kind = FileType::from_raw_mode(entry.metadata.mode());
            mknodat(folder, name, kind, private, entry.metadata.rdev())?;
        }
        metadata::copy(entry.handle, &open_handle(folder, name)?)
    }

    /// Copies the first `length` bytes of a file, without filling its holes.
    fn copy_content(&self, mut from: &File, mut to: &File, length: u64) -> io::Result<()> {
        // If the file system can't share blocks, they are copied. That reports other failures again.
        if length == 0 || ioctl_ficlone(to, from).is_ok() {
            return Ok(());
        }
        let mut position = 0;
        while position < length {
            self.check_cancelled()?;
            let Some(Range { start, end }) = next_data(from, position)? else { break };
            position = end;
            from.seek(SeekFrom::Start(start))?;
            to.seek(SeekFrom::Start(start))?;
            io::copy(&mut from.take(position - start), &mut to)?;
        }
        to.set_len(length)
    }
}
