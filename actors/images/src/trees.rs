//! The unpacked images of a node, and the directories to which running Machines write.
//!
//! Each is a directory that its users lock with `flock`: the node while it starts a Machine, and machine-init for as long
//! as the Machine runs. The locks therefore hold across a restart of the node, and a directory without one can be
//! removed.

pub(crate) mod sharing;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use folder_tree::{Anchor, Owner};
use skein_model::image::Digest;
use skein_model::{MachineId, OrgId};

use self::sharing::BASE;
use crate::blobs::create_private;
use crate::error::ImageError;
use crate::ids::{self, IDS_PER_RANGE};

/// The directory with the files of the image.
pub(crate) const ROOT: &str = "root";
/// A file with the id of the boot in which the tree was unpacked. It exists until the tree is on the disk, so that a
/// Machine need not wait for that, and a tree that a power loss has damaged is not used.
const UNSYNCED: &str = "unsynced";
const SYNCED: &str = "synced";

/// Whose the files of an image are on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// The ids of the image, counted from this one.
    Range(u32),
    /// All belong to one user.
    Single(Owner),
}

impl Ownership {
    /// The ids on the server for ids of the image. An id beyond the range becomes that of `nobody`.
    pub fn on_server(self, uid: u64, gid: u64) -> Owner {
        match self {
            Self::Single(owner) => owner,
            Self::Range(first) => {
                let shift = |id: u64| first + id.min(u64::from(IDS_PER_RANGE - 1)) as u32;
                Owner { uid: shift(uid), gid: shift(gid) }
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct Trees {
    /// The directory of all images.
    pub(crate) anchor: Anchor,
    trees: PathBuf,
    runs: PathBuf,
    ranges: Mutex<PathBuf>,
}

impl Trees {
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let trees = create_private(directory.join("trees"))?;
        let runs = create_private(directory.join("runs"))?;
        let ranges = Mutex::new(directory.join("ranges.json"));
        Ok(Self { anchor: Anchor::new(directory), trees, runs, ranges })
    }

    pub(crate) fn range_of(&self, org: OrgId) -> io::Result<Ownership> {
        let file = self.ranges.lock().unwrap_or_else(PoisonError::into_inner);
        ids::first_id(&file, org, ids::range_count()).map(Ownership::Range)
    }

    pub(crate) fn path(&self, digest: Digest, ownership: Ownership) -> PathBuf {
        let Owner { uid, gid } = ownership.on_server(0, 0);
        self.trees.join(format!("{}-{uid}-{gid}", digest.hex()))
    }

    /// Locks a complete tree; `None` if there is none.
    pub(crate) fn find(tree: &Path) -> io::Result<Option<File>> {
        let lock = match lock(tree) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            lock => lock?,
        };
        if !is_whole(tree)? {
            return Ok(None);
        }
        // Trees are removed some time after their last use.
        lock.set_modified(std::time::UNIX_EPOCH + real_time())?;
        Ok(Some(lock))
    }

    /// Lets `fill` make the files of a tree under another name, which the tree leaves once it is complete. It may
    /// share files with trees that have one of the marks of its `family`.
    pub(crate) fn create(
        &self,
        tree: &Path,
        family: &[String],
        fill: impl FnOnce(&Path) -> Result<(), ImageError>,
    ) -> Result<File, ImageError> {
        let (unfinished, lock) = self.create_run("unpacking")?;
        let root = unfinished.join(ROOT);
        fs::create_dir(&root)?;
        let _base_lock = match fill(&root).and_then(|()| Ok(self.share(&unfinished, family)?)) {
            Ok(lock) => lock,
            Err(error) => {
                folder_tree::remove(&unfinished)?;
                return Err(error);
            }
        };
        fs::write(unfinished.join(UNSYNCED), boot_id()?)?;
        // Organizations that share a range can unpack the same image at once.
        if let Some(other) = Self::find(tree)? {
            return Ok(other);
        }
        folder_tree::remove(tree)?;
        fs::rename(&unfinished, tree)?;
        Ok(lock)
    }

    /// Creates and locks a directory that is removed once its locks are gone.
    pub(crate) fn create_run(&self, name: &str) -> io::Result<(PathBuf, File)> {
        let directory = tempfile::Builder::new().prefix(&format!("{name}-")).tempdir_in(&self.runs)?.keep();
        let lock = lock(&directory)?;
        Ok((directory, lock))
    }

    /// Discards the trees that are unlocked and that `keep` does not accept by their digest and the time since their
    /// last start. Writes new trees to the disk.
    pub(crate) fn sweep(&self, keep: impl Fn(Digest, Duration) -> bool) -> io::Result<()> {
        for entry in self.anchor.read_dir(&self.trees)? {
            let (tree, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
            let digest = name.to_str().and_then(|name| Digest::from_hex(name.split('-').next()?));
            let age = age(&tree)?;
            let is_whole = is_whole(&tree)?;
            let is_kept = is_whole && digest.is_some_and(|digest| keep(digest, age));
            if !is_kept
                && let Some(_lock) = lock_if_unused(&tree)?
                && !self.is_base(&tree)?
            {
                // An interrupted removal must leave no tree that looks complete.
                let removed = self.runs.join(name);
                folder_tree::remove(&removed)?;
                fs::rename(&tree, removed)?;
            } else if is_whole && !tree.join(SYNCED).exists() {
                rustix::fs::syncfs(File::open(&tree)?)?;
                fs::rename(tree.join(UNSYNCED), tree.join(SYNCED))?;
            }
        }
        Ok(())
    }

    /// The directories of the Machines that run.
    pub(crate) fn runs_in_use(&self) -> io::Result<Vec<(MachineId, PathBuf)>> {
        let mut runs = Vec::new();
        for entry in fs::read_dir(&self.runs)? {
            let run = entry?.path();
            let machine = run.file_name().and_then(|name| name.to_str()?.split_once('-')?.0.parse().ok());
            match lock_if_unused(&run) {
                Ok(None) => runs.extend(machine.map(|machine| (machine, run))),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(Some(_)) | Err(_) => {}
            }
        }
        Ok(runs)
    }

    /// Removes the directories of runs that have ended, and discarded trees. That needs no free space.
    pub(crate) fn sweep_runs(&self) -> io::Result<()> {
        for entry in self.anchor.read_dir(&self.runs)? {
            let run = entry?.path();
            // A new directory is locked a moment after it was made.
            if age(&run)? > Duration::from_secs(1) && lock_if_unused(&run)?.is_some() {
                folder_tree::remove(&run)?;
            }
        }
        Ok(())
    }
}

fn is_whole(tree: &Path) -> io::Result<bool> {
    // A base that was lost may have been unpacked again as a reduced tree.
    let base = tree.join(BASE);
    if base.is_symlink() && (base.join(BASE).is_symlink() || !is_whole(&base)?) {
        return Ok(false);
    }
    let boot = boot_id()?;
    // In this order, because the first file can be renamed to the second at any time.
    Ok(fs::read(tree.join(UNSYNCED)).is_ok_and(|id| id == boot) || tree.join(SYNCED).exists())
}

fn boot_id() -> io::Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
}

fn lock(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    file.lock_shared()?;
    Ok(file)
}

fn lock_if_unused(directory: &Path) -> io::Result<Option<File>> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// The time since 1970. It ignores the wrong clock of an injected fault, which must not remove anything.
pub(crate) fn real_time() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The time since a file was changed.
pub(crate) fn age(path: &Path) -> io::Result<Duration> {
    Ok(fs::symlink_metadata(path)?.modified()?.elapsed().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_is_found_only_when_it_is_complete_and_stays_while_it_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let trees = Trees::open(dir.path()).unwrap();
        let tree = trees.path(Digest([1; 32]), Ownership::Range(7));
        assert_eq!(
            trees.create(&tree, &[], |_| Err(ImageError::DiskFull)).unwrap_err(),
            ImageError::DiskFull
        );
        assert!(Trees::find(&tree).unwrap().is_none());
        assert_eq!(fs::read_dir(&trees.runs).unwrap().count(), 0);

        let lock = trees.create(&tree, &[], |_| Ok(())).unwrap();
        trees.sweep(|_, _| false).unwrap();
        assert!(Trees::find(&tree).unwrap().is_some());

        fs::remove_file(tree.join(SYNCED)).unwrap();
        fs::write(tree.join(UNSYNCED), "an earlier boot").unwrap();
        assert!(Trees::find(&tree).unwrap().is_none());
        drop(lock);
        trees.sweep(|_, _| true).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn related_tree_keeps_only_its_own_files_and_its_base_stays_as_long_as_it() {
        let dir = tempfile::tempdir().unwrap();
        let trees = Trees::open(dir.path()).unwrap();
        let create = |number: u8, mark: &str| {
            let tree = trees.path(Digest([number; 32]), Ownership::Range(7));
            let fill = |root: &Path| {
                fs::write(root.join("library"), vec![1; 4 << 20])?;
                File::open(root.join("library"))?.set_modified(std::time::UNIX_EPOCH)?;
                Ok(fs::write(root.join("version"), [number])?)
            };
            trees.create(&tree, &[mark.to_owned()], fill).unwrap();
            tree
        };
        let all = [create(1, "shop"), create(2, "shop"), create(3, "other")];
        assert_eq!(all.each_ref().map(|tree| tree.join("root/library").exists()), [true, false, true]);

        trees.sweep(|digest, _| digest == Digest([2; 32])).unwrap();
        assert_eq!(all.each_ref().map(|tree| tree.exists()), [true, true, false]);
        (0..2).for_each(|_| trees.sweep(|_, _| false).unwrap());
        assert_eq!(all.each_ref().map(|tree| tree.exists()), [false; 3]);
    }
}
