//! Lists a tree again and again, and tells for which files an equal [`Stamp`] means equal content.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fmt, io};

use rustix::fs::{FileType, readlinkat, statfs};

use crate::in_place::resolve;
use crate::mapped::writable_inodes;
use crate::metadata::{Nanoseconds, Properties, SECOND, nanoseconds};
use crate::walk::{Entry, Step, walk};

/// Two changes within a tick of the kernel's clock get the same time. A tick has at most 10 ms.
pub(crate) const TICK: Nanoseconds = SECOND / 20;
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// What all names of a file have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct FileId {
    pub device: u64,
    pub inode: u64,
}

impl FileId {
    pub(crate) fn of(file: &Metadata) -> Self {
        Self { device: file.dev(), inode: file.ino() }
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.device, self.inode)
    }
}

/// What changes with a file. Programs can't set the time of the last change, unlike that of the last modification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamp {
    pub size: u64,
    pub changed: Nanoseconds,
}

impl Stamp {
    pub(crate) fn of(file: &Metadata) -> Self {
        Self { size: file.len(), changed: nanoseconds(file.ctime(), file.ctime_nsec()) }
    }
}

/// An entry of a tree, without the content of a regular file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Item {
    /// 0 for the tree's own directory.
    pub depth: usize,
    pub name: OsString,
    pub id: FileId,
    pub stamp: Stamp,
    /// Whether every later change of the content will also change the stamp.
    pub is_settled: bool,
    /// The number of its names.
    pub links: u64,
    pub disk_bytes: u64,
    /// Of a symbolic link.
    pub target: OsString,
    /// Of a device file.
    pub device: u64,
    pub properties: Properties,
}

impl Item {
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.properties.mode)
    }
}

/// The path of each [`Item`] of a listing. It begins with the name of the first one.
#[derive(Debug, Default)]
pub struct Paths {
    path: PathBuf,
    names: usize,
}

impl Paths {
    pub fn of_next(&mut self, item: &Item) -> &Path {
        for _ in item.depth..self.names {
            self.path.pop();
        }
        self.path.push(&item.name);
        self.names = item.depth + 1;
        &self.path
    }
}

#[derive(Debug)]
pub struct Scanner {
    root: PathBuf,
    name: OsString,
    is_in_memory: bool,
    began: Nanoseconds,
    /// The inodes that were mapped for writing at the beginning of any scan.
    mapped: BTreeSet<u64>,
    /// Reading extended attributes would take half the time of a scan.
    without_attributes: BTreeMap<FileId, Nanoseconds>,
}

impl Scanner {
    pub fn new(directory: &Path) -> io::Result<Self> {
        let root = resolve(directory)?;
        Ok(Self {
            is_in_memory: statfs(&root)?.f_type == TMPFS_MAGIC,
            name: directory.file_name().unwrap_or_default().to_owned(),
            root,
            began: 0,
            mapped: BTreeSet::new(),
            without_attributes: BTreeMap::new(),
        })
    }

    /// Visits each directory before its entries, and those in the order of their names. The descriptor is for
    /// [`open_content`](crate::open_content).
    pub fn scan(&mut self, mut visit: impl FnMut(Item, &File) -> io::Result<()>) -> io::Result<()> {
        self.begin()?;
        let mut depth = 0;
        walk(&self.root.clone(), |step| match step {
            Step::Enter(entry) => {
                depth += 1;
                visit(self.item(&entry, depth - 1)?, entry.handle)
            }
            Step::File(_) if depth == 0 => Err(io::ErrorKind::NotADirectory.into()),
            Step::File(entry) => visit(self.item(&entry, depth)?, entry.handle),
            Step::Leave(_) => {
                depth -= 1;
                Ok(())
            }
        })
    }

    pub(crate) fn begin(&mut self) -> io::Result<()> {
        // In this order: the first write through a mapping that is made later gives its file a later time.
        self.began = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as Nanoseconds;
        self.mapped.extend(writable_inodes()?);
        Ok(())
    }

    pub(crate) fn is_settled(&self, file: &Metadata) -> bool {
        let changed = Stamp::of(file).changed;
        let precision = if file.ctime_nsec() == 0 { 2 * SECOND } else { TICK };
        // tmpfs may not even note the first write through a mapping, but takes the mapping for an access.
        let is_accessed = self.is_in_memory && nanoseconds(file.atime(), file.atime_nsec()) > changed;
        changed + precision < self.began && !is_accessed && !self.mapped.contains(&file.ino())
    }

    fn item(&mut self, entry: &Entry<'_>, depth: usize) -> io::Result<Item> {
        let file = &entry.metadata;
        let mut item = Item {
            depth,
            name: if depth == 0 { self.name.clone() } else { entry.name.to_owned() },
            id: FileId::of(file),
            stamp: Stamp::of(file),
            is_settled: self.is_settled(file),
            links: file.nlink(),
            disk_bytes: file.blocks() * 512,
            target: OsString::new(),
            device: file.rdev(),
            properties: Properties::without_attributes(file),
        };
        if file.is_symlink() {
            item.target = OsString::from_vec(readlinkat(entry.handle, "", Vec::new())?.into_bytes());
        } else if self.without_attributes.get(&item.id) != Some(&item.stamp.changed) {
            item.properties.read_attributes(entry.handle)?;
            if item.is_settled && item.properties.attributes.is_empty() {
                self.without_attributes.insert(item.id, item.stamp.changed);
            }
        }
        Ok(item)
    }
}
