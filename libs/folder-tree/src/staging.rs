//! Builds a tree under a temporary name, which it loses once the tree is on the disk.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{
    AtFlags, Mode, OFlags, linkat, mkdirat, mknodat, openat, renameat, symlinkat, syncfs, unlinkat,
};
use rustix::io::Errno;

use crate::disk::Disk;
use crate::ids::IdShift;
use crate::metadata::Properties;
use crate::scan::{FileId, Item};
use crate::walk::{Cursor, at, open_handle};
use crate::{remove, sync_names};

/// The entries of the directory with the temporary name: the tree, and the files that have yet to get a name in it.
const TREE: &str = "tree";
const CONTENTS: &str = "contents";
/// The mode of a file until it gets its own.
pub(crate) const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// The name of a directory while it is copied or removed. Such a directory can be removed after a crash.
pub fn unfinished_name(directory: &Path) -> PathBuf {
    directory.with_extension("part")
}

/// A copy that has all files, but is not on the disk yet. Its original may change again.
#[derive(Debug)]
#[must_use = "the copy has its name only after `finish`"]
pub struct UnfinishedCopy {
    /// The directory with the temporary name. `syncfs` reports the failures of all writes since it was opened.
    staging: File,
    to: PathBuf,
    /// Those of the copied directory itself.
    properties: Properties,
}

impl UnfinishedCopy {
    /// Writes the copy to the disk, and gives it its name. It survives a power loss once this has returned.
    ///
    /// # Errors
    /// When the disk fails or is full. The caller should [`remove`] the directories of both names then.
    pub fn finish(self) -> io::Result<()> {
        self.finish_as(&self.to)
    }

    pub(crate) fn finish_as(&self, to: &Path) -> io::Result<()> {
        let path = unfinished_name(&self.to);
        remove(&path.join(CONTENTS))?;
        let finish = || {
            // One call for the file system is much faster than one for each file.
            syncfs(&self.staging)?;
            let tree = File::open(path.join(TREE))?;
            fs::rename(path.join(TREE), to)?;
            // After the rename, for which a user other than root needs the right to write to the directory.
            self.properties.apply(&tree)?;
            tree.sync_all()?;
            fs::remove_dir(&path)
        };
        finish().map_err(|error| at(to, &error))?;
        to.parent().map_or(Ok(()), sync_names)
    }
}

/// The directory with the [`unfinished_name`]. No other user can enter it. The caller removes it unless it is finished.
#[derive(Debug)]
pub struct Staging {
    directory: File,
    to: PathBuf,
    pub(crate) cursor: Cursor,
    pub(crate) contents: File,
}

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the archive is damaged, or of a later version")
}

/// Refuses a name that could lead out of its directory.
pub(crate) fn check_name(name: &OsStr) -> io::Result<()> {
    if name.as_encoded_bytes().contains(&b'/') || name == "." || name == ".." {
        Err(damaged())
    } else {
        Ok(())
    }
}

pub(crate) fn create_file(directory: &File, name: &OsStr) -> io::Result<File> {
    Ok(openat(directory, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC, PRIVATE)?
        .into())
}

impl Staging {
    pub fn create(to: &Path) -> io::Result<Self> {
        let path = unfinished_name(to);
        let create = |path: &Path| {
            DirBuilder::new()
                .mode(0o700)
                .create(path)
                .and_then(|()| File::open(path))
                .map_err(|error| at(path, &error))
        };
        Ok(Self {
            directory: create(&path)?,
            to: to.to_owned(),
            cursor: Cursor::new(create(&path.join(TREE))?),
            contents: create(&path.join(CONTENTS))?,
        })
    }

    pub(crate) fn contents_path(&self) -> PathBuf {
        unfinished_name(&self.to).join(CONTENTS)
    }

    /// Creates the empty content of a regular file, in place of an earlier one.
    pub fn create_content(&self, id: FileId) -> io::Result<File> {
        let name = id.to_string();
        // ext4 would write a file that is truncated to the disk when it is closed.
        match unlinkat(&self.contents, &name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => create_file(&self.contents, name.as_ref()),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens a content for reading and writing.
    pub fn content(&self, id: FileId) -> io::Result<File> {
        Ok(openat(&self.contents, id.to_string(), OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    pub(crate) fn enter_new_directory(&mut self, name: &OsStr) -> io::Result<()> {
        Disk::of(&self.directory)?.check_room(0)?;
        mkdirat(self.cursor.directory(), name, Mode::RWXU)?;
        self.cursor.descend(open_handle(self.cursor.directory(), name)?)
    }

    /// Gives a content a name in the current directory.
    pub(crate) fn add_name(&self, content: &str, name: &OsStr, is_last: bool) -> io::Result<()> {
        if is_last {
            // The original may have as many names as the file system allows.
            return Ok(renameat(&self.contents, content, self.cursor.directory(), name)?);
        }
        Ok(linkat(&self.contents, content, self.cursor.directory(), name, AtFlags::empty())?)
    }

    pub(crate) fn into_copy(self, properties: Properties) -> UnfinishedCopy {
        UnfinishedCopy { staging: self.directory, to: self.to, properties }
    }

    pub(crate) fn build(mut self, items: Vec<Item>, shift: &IdShift) -> io::Result<UnfinishedCopy> {
        let mut items =
            items.into_iter().map(|item| Item { properties: shift.apply(item.properties), ..item });
        let root = items.next().ok_or_else(damaged)?;
        let mut open_directories = Vec::new();
        let mut names = BTreeMap::new();
        for item in items {
            check_name(&item.name)?;
            self.leave_directories(&mut open_directories, item.depth.saturating_sub(1))?;
            let added = if item.kind().is_dir() {
                open_directories.push(item.properties);
                self.enter_new_directory(&item.name)
            } else {
                self.add_file(&item, names.entry(item.id).or_default())
            };
            added.map_err(|error| at(item.name.as_ref(), &error))?;
        }
        self.leave_directories(&mut open_directories, 0)?;
        Ok(self.into_copy(root.properties))
    }

    fn leave_directories(&mut self, open: &mut Vec<Properties>, remaining: usize) -> io::Result<()> {
        let mut left = open.drain(remaining.min(open.len())..).rev();
        left.try_for_each(|properties| properties.apply(&self.cursor.ascend()?))
    }

    /// `names` counts the names that the file has got.
    pub(crate) fn add_file(&self, item: &Item, names: &mut u64) -> io::Result<()> {
        let content = item.id.to_string();
        *names += 1;
        if *names == 1 {
            if !item.kind().is_file() {
                self.create_special(item, &content)?;
            }
            item.properties.apply(&open_handle(&self.contents, content.as_ref())?)?;
        }
        self.add_name(&content, &item.name, *names >= item.links)
    }

    fn create_special(&self, item: &Item, name: &str) -> io::Result<()> {
        // A regular file may have had the same inode before.
        match unlinkat(&self.contents, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        if item.kind().is_symlink() {
            return Ok(symlinkat(&item.target, &self.contents, name)?);
        }
        Ok(mknodat(&self.contents, name, item.kind(), PRIVATE, item.device)?)
    }
}
