//! Applies the entries of one layer.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use folder_tree::{Owner, Root};
use rustix::fs::{self as at, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use skein_cluster::identity::sha256;
use tar::EntryType;

use super::source::{self, Budget, Totals};
use crate::error::ImageError;
use crate::limits::MAX_DEPTH;
use crate::progress::Progress;
use crate::trees::Ownership;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
const CAPABILITY: &str = "security.capability";
const OPEN_DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

type Entry<'a, 'r> = tar::Entry<'a, Box<dyn Read + 'r>>;

/// Why an entry was not applied.
enum Failure {
    Image(ImageError),
    Files(io::Error),
}

impl<E: Into<io::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Files(error.into())
    }
}

fn invalid(reason: String) -> Failure {
    Failure::Image(ImageError::Invalid(reason))
}

pub(super) struct Layer<'a> {
    root: &'a Root,
    ownership: Ownership,
    /// The depths of the directories that this layer has or passes, by inode. Whiteouts hide only what lower layers made.
    own_directories: BTreeMap<u64, usize>,
    /// The other entries of this layer: the inode of the directory, and a hash of the name.
    own_files: BTreeSet<(u64, u64)>,
    /// The directories in which nothing of lower layers is left.
    cleared: BTreeSet<u64>,
    /// The directory of the last entry, which is usually that of the next one.
    last_directory: Option<(PathBuf, Rc<File>)>,
    buffer: Vec<u8>,
}

impl<'a> Layer<'a> {
    pub(super) fn new(root: &'a Root, ownership: Ownership) -> Result<Self, ImageError> {
        let top = root.directory(Path::new("/"))?.metadata()?.ino();
        let own_directories = BTreeMap::from([(top, 0)]);
        let buffer = vec![0; 256 << 10];
        let (own_files, cleared) = Default::default();
        Ok(Self { root, ownership, own_directories, own_files, cleared, last_directory: None, buffer })
    }

    pub(super) fn apply(
        mut self,
        file: File,
        totals: &Totals,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let budget = Budget::new(&file, totals)?;
        let mut archive = tar::Archive::new(source::open(file, &budget, progress)?);
        let mut entries = archive.entries()?;
        // `umoci insert` ends an archive right after the last file, and other tools accept that. tar skips only padding
        // here, and has no kind of error for it.
        let lacks_padding = |error: &io::Error| error.to_string() == "unexpected EOF during skip";
        while let Some(mut entry) =
            budget.headers(|| entries.next().filter(|entry| !entry.as_ref().is_err_and(lacks_padding)))?
        {
            let path = PathBuf::from(OsStr::from_bytes(&entry.path_bytes()));
            let applied = self.apply_entry(&path, &mut entry, &budget);
            applied.map_err(|failure| match failure {
                Failure::Image(error) => error,
                Failure::Files(error)
                    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
                {
                    ImageError::DiskFull
                }
                Failure::Files(error) => {
                    ImageError::Invalid(format!("can't be unpacked at {}: {error}", quoted(&path)))
                }
            })?;
        }
        // The checksum of the compression follows the archive.
        io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop).map_err(|error| budget.explain(&error))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "tar has a kind for each byte")]
    fn apply_entry(
        &mut self,
        path: &Path,
        entry: &mut Entry<'_, '_>,
        budget: &Budget<'_>,
    ) -> Result<(), Failure> {
        let kind = entry.header().entry_type();
        let path = inside_root(path)?;
        let is_device = matches!(kind, EntryType::Char | EntryType::Block);
        // Each Machine has a `/dev` of its own, so the devices of older base images are not needed.
        if kind == EntryType::XGlobalHeader || (is_device && path.starts_with("dev")) {
            return Ok(());
        }
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return self.set_attributes(&self.root.directory(&path)?, entry);
        };
        let directory = self.directory(parent)?;
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            self.last_directory = None;
            return match hidden {
                _ if name.as_bytes() == OPAQUE => Ok(self.clear(&directory)?),
                b"" | b"." | b".." => Err(invalid(format!("has the invalid whiteout {}", quoted(&path)))),
                hidden => Ok(self.hide(&directory, OsStr::from_bytes(hidden))?),
            };
        }
        let existing = kind_of(&directory, name)?;
        let stays = kind.is_dir() && existing == Some(FileType::Directory);
        if let Some(existing) = existing.filter(|_| !stays) {
            self.last_directory = None;
            remove(&directory, name, existing)?;
        }
        if kind.is_dir() {
            if !stays {
                at::mkdirat(&directory, name, Mode::RWXU)?;
            }
            let made = File::from(at::openat(&directory, name, OPEN_DIRECTORY, Mode::empty())?);
            self.mark(&made)?;
            return self.set_attributes(&made, entry);
        }
        self.own_files.insert(file_key(&directory, name)?);
        match kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.write_file(&directory, name, entry, budget)
            }
            EntryType::Link => {
                let target =
                    inside_root(Path::new(OsStr::from_bytes(&entry.link_name_bytes().unwrap_or_default())))?;
                let from = self.root.directory(target.parent().unwrap_or(&target))?;
                Ok(at::linkat(
                    from,
                    target.file_name().unwrap_or_default(),
                    &directory,
                    name,
                    AtFlags::empty(),
                )?)
            }
            EntryType::Symlink => {
                at::symlinkat(&*entry.link_name_bytes().unwrap_or_default(), &directory, name)?;
                let Owner { uid, gid } = self.owner(entry);
                at::chownat(
                    &directory,
                    name,
                    Some(Uid::from_raw(uid)),
                    Some(Gid::from_raw(gid)),
                    AtFlags::SYMLINK_NOFOLLOW,
                )?;
                Ok(at::utimensat(&directory, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
            }
            EntryType::Fifo => {
                at::mknodat(&directory, name, FileType::Fifo, Mode::RUSR, 0)?;
                let pipe = at::openat(&directory, name, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
                self.set_attributes(&pipe.into(), entry)
            }
            _ if is_device => {
                Err(invalid(format!("has the device file {}; images can't have devices", quoted(&path))))
            }
            _ => Err(invalid(format!("has the entry {} of an unknown kind", quoted(&path)))),
        }
    }

    fn write_file(
        &mut self,
        directory: &File,
        name: &OsStr,
        entry: &mut Entry<'_, '_>,
        budget: &Budget<'_>,
    ) -> Result<(), Failure> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(at::openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?);
        let mut left = entry.size();
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        while left > 0 {
            let length = left.min(self.buffer.len() as u64);
            // The holes of a sparse file are not in the archive.
            budget.spend(if is_sparse { length } else { 0 }).map_err(Failure::Image)?;
            let part = &mut self.buffer[..length as usize];
            entry.read_exact(part).map_err(|error| Failure::Image(budget.explain(&error)))?;
            file.write_all(part)?;
            left -= length;
        }
        self.set_attributes(&file, entry)
    }

    fn owner(&self, entry: &Entry<'_, '_>) -> Owner {
        // Some programs leave these fields empty.
        self.ownership.on_server(entry.header().uid().unwrap_or(0), entry.header().gid().unwrap_or(0))
    }

    fn set_attributes(&self, file: &File, entry: &mut Entry<'_, '_>) -> Result<(), Failure> {
        let mut mode = entry.header().mode()?;
        if let Ownership::Single(_) = self.ownership {
            // A node without other users has no capability to write to a read-only directory, or to remove it.
            mode = (mode & 0o1777) | if file.metadata()?.is_dir() { 0o700 } else { 0o400 };
        }
        self.owner(entry).apply(file, mode)?;
        let times = times(entry);
        for extension in entry.pax_extensions()?.into_iter().flatten().flatten() {
            let value =
                match (extension.key().unwrap_or_default().strip_prefix("SCHILY.xattr."), self.ownership) {
                    (Some(CAPABILITY), Ownership::Range(root)) => {
                        capability_for(extension.value_bytes(), root).map(|value| (CAPABILITY, value))
                    }
                    // With the attributes of the overlay, an image could redirect its files.
                    (Some(name), _) if name.starts_with("user.") && !name.starts_with("user.overlay.") => {
                        Some((name, extension.value_bytes().to_vec()))
                    }
                    _ => None,
                };
            match value.map(|(name, value)| at::fsetxattr(file, name, &value, XattrFlags::empty())) {
                // The file system has no attributes, or the file is read-only for a node without capabilities.
                None | Some(Ok(()) | Err(Errno::NOTSUP | Errno::ACCESS)) => {}
                Some(Err(error)) => return Err(error.into()),
            }
        }
        Ok(at::futimens(file, &times)?)
    }

    /// Opens or creates the directory of an entry.
    fn directory(&mut self, path: &Path) -> Result<Rc<File>, Failure> {
        if let Some((_, directory)) =
            self.last_directory.as_ref().filter(|(last, _)| last.as_os_str() == path.as_os_str())
        {
            return Ok(Rc::clone(directory));
        }
        let directory = Rc::new(self.root.create_directory(path, self.ownership.on_server(0, 0))?);
        self.mark(&directory)?;
        self.last_directory = Some((path.to_owned(), Rc::clone(&directory)));
        Ok(directory)
    }

    /// Records a directory and those above it as this layer's own.
    fn mark(&mut self, directory: &File) -> Result<(), Failure> {
        let mut below = Vec::new();
        let mut current = directory.try_clone()?;
        let depth = loop {
            let inode = current.metadata()?.ino();
            if let Some(depth) = self.own_directories.get(&inode) {
                break *depth;
            }
            below.push(inode);
            current = at::openat(&current, "..", OPEN_DIRECTORY, Mode::empty())?.into();
        };
        if depth + below.len() > MAX_DEPTH {
            return Err(too_deep());
        }
        self.own_directories.extend(below.into_iter().rev().zip(depth + 1..));
        Ok(())
    }

    /// Removes what lower layers have made at a name.
    fn hide(&mut self, directory: &File, name: &OsStr) -> io::Result<()> {
        match kind_of(directory, name)? {
            Some(FileType::Directory) => {
                let inner = File::from(at::openat(directory, name, OPEN_DIRECTORY, Mode::empty())?);
                match self.own_directories.contains_key(&inner.metadata()?.ino()) {
                    true => self.clear(&inner),
                    false => remove(directory, name, FileType::Directory),
                }
            }
            Some(kind) if !self.own_files.contains(&file_key(directory, name)?) => {
                remove(directory, name, kind)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Removes what lower layers have made in a directory.
    fn clear(&mut self, directory: &File) -> io::Result<()> {
        if self.cleared.insert(directory.metadata()?.ino()) {
            for entry in fs::read_dir(proc_path(directory))? {
                self.hide(directory, &entry?.file_name())?;
            }
        }
        Ok(())
    }
}

/// A path of an archive, relative to the root.
fn inside_root(path: &Path) -> Result<PathBuf, Failure> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid(format!("has the path {}, which may lead out of its root", quoted(path))));
    }
    let names: PathBuf = path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
    if names.iter().count() > MAX_DEPTH { Err(too_deep()) } else { Ok(names) }
}

fn too_deep() -> Failure {
    invalid(format!("has more than {MAX_DEPTH} directories within each other"))
}

fn quoted(path: &Path) -> String {
    format!("{:?}", path.to_string_lossy().chars().take(200).collect::<String>())
}

fn proc_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

fn kind_of(directory: &File, name: &OsStr) -> io::Result<Option<FileType>> {
    match at::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        found => Ok(Some(FileType::from_raw_mode(found?.st_mode))),
    }
}

fn remove(directory: &File, name: &OsStr, kind: FileType) -> io::Result<()> {
    match kind == FileType::Directory {
        true => folder_tree::remove(&proc_path(directory).join(name)),
        false => Ok(at::unlinkat(directory, name, AtFlags::empty())?),
    }
}

fn file_key(directory: &File, name: &OsStr) -> io::Result<(u64, u64)> {
    let hash = sha256(name.as_bytes()).first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    Ok((directory.metadata()?.ino(), hash))
}

fn times(entry: &Entry<'_, '_>) -> Timestamps {
    let time = Timespec { tv_sec: entry.header().mtime().unwrap_or(0).try_into().unwrap_or(0), tv_nsec: 0 };
    Timestamps { last_access: time, last_modification: time }
}

/// File capabilities in version 3, which apply only in the user namespace whose root has this id (`capabilities(7)`).
fn capability_for(value: &[u8], root: u32) -> Option<Vec<u8>> {
    let mut value = value.get(..20)?.to_vec();
    value[3] = 3;
    value.extend(root.to_le_bytes());
    Some(value)
}
