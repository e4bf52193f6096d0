//! Adds the state of a volume to its repository.
//!
//! The Machine is paused only while changed files are copied to the local disk. If much has changed since the last
//! backup, that is first uploaded straight from the volume, as a draft that only serves as the parent of the snapshot.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use folder_tree::{Advance, Capture, CapturedTree, Item, Paths, Scanner, open_content};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, FileType, Id, ParentOptions, ReadBackend as _};
use skein_cluster::identity::sha256;

use super::empty_tree;
use super::open::Repository;
use super::source::{self, Feed};
use crate::error::BackupError;

/// Changes of up to this many bytes take the way over the local disk.
const LOCAL_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
const MAX_DRAFTS: usize = 3;

/// The files of the parent snapshot, by a hash of everything that has to be equal.
#[derive(Default)]
struct Stored(BTreeSet<[u8; 32]>);

impl Stored {
    fn key(path: &Path, item: &Item) -> [u8; 32] {
        let numbers =
            [item.id.inode.into(), item.stamp.size.into(), item.stamp.changed].map(i128::to_le_bytes);
        sha256(&[numbers.as_flattened(), path.as_os_str().as_encoded_bytes()].concat())
    }

    fn has(&self, path: &Path, item: &Item) -> bool {
        item.is_settled && self.0.contains(&Self::key(path, item))
    }
}

pub(crate) struct Saving {
    repository: Repository,
    volume: PathBuf,
    parent: Option<Id>,
    stored: Arc<Stored>,
}

impl Saving {
    /// # Errors
    /// [`BackupError::Damaged`] if a new snapshot could rely on something that the store has lost.
    pub(crate) fn begin(
        repository: Repository,
        volume: PathBuf,
        parent: Option<Id>,
    ) -> Result<Self, BackupError> {
        repository.check_packs()?;
        let snapshots = repository.backend.explain(repository.backend.list(FileType::Snapshot))?;
        Self::after(repository, volume, parent.filter(|parent| snapshots.contains(parent)))
    }

    fn after(repository: Repository, volume: PathBuf, parent: Option<Id>) -> Result<Self, BackupError> {
        repository.check_empty_tree()?;
        let mut stored = Stored::default();
        let mut paths = Paths::default();
        if let Some(parent) = parent {
            repository.visit(parent, |item, blobs| {
                let path = paths.of_next(&item);
                if item.kind().is_file()
                    && blobs.iter().all(|blob| repository.inner.get_index_entry(blob).is_ok())
                {
                    stored.0.insert(Stored::key(path, &item));
                }
                Ok(())
            })?;
        }
        Ok(Self { repository, volume, parent, stored: Arc::new(stored) })
    }

    /// Does all that can be done while the Machine runs. The capture keeps files under the unfinished name of `scratch`.
    pub(crate) fn prepare(mut self, scratch: &Path) -> Result<(Self, Capture), BackupError> {
        for _ in 0..MAX_DRAFTS {
            match self.advance(scratch, LOCAL_BYTES) {
                Ok((capture, Advance::Ready)) => return Ok((self, capture)),
                Err(error) if error.kind() != io::ErrorKind::StorageFull => return Err(error.into()),
                Ok((_, Advance::OverBudget)) | Err(_) => {
                    folder_tree::remove(&folder_tree::unfinished_name(scratch))?
                }
            }
            let draft = self.upload_draft()?;
            self = Self::after(self.repository.with_new_index()?, self.volume, Some(*draft.id))?;
        }
        let (capture, _) = self.advance(scratch, u64::MAX)?;
        Ok((self, capture))
    }

    fn advance(&self, scratch: &Path, budget: u64) -> io::Result<(Capture, Advance)> {
        let stored = Arc::clone(&self.stored);
        let mut capture =
            Capture::new(&self.volume, scratch)?.except(move |path, item| stored.has(path, item));
        let advance = capture.advance(budget, &|| self.repository.backend.check().is_err())?;
        Ok((capture, advance))
    }

    fn upload_draft(&self) -> Result<SnapshotFile, BackupError> {
        let lacks_blob = !self.repository.has_empty_tree_as_data();
        let mut needs_blob = false;
        let draft = self.archive(SnapshotFile::default(), |feed| {
            let mut paths = Paths::default();
            let scanned = Scanner::new(&self.volume)?.scan(|item, handle| {
                let path = paths.of_next(&item);
                if !item.kind().is_file() || self.stored.has(path, &item) {
                    feed.add(path, &item, None)?;
                } else if item.is_settled {
                    let content = open_content(handle)?;
                    if lacks_blob && empty_tree::can_be_in(&content, item.stamp.size)? {
                        // The file is left to the next round.
                        needs_blob = true;
                    } else {
                        feed.add(path, &item, Some(content))?;
                    }
                }
                Ok(())
            });
            if let Err(error) = scanned {
                tracing::debug!(%error, "the rest of a volume is left to the next round");
            }
            Ok(())
        })?;
        if needs_blob {
            self.repository.add_empty_tree_as_data()?;
        }
        Ok(draft)
    }

    fn needs_empty_tree_as_data(&self, moment: &CapturedTree) -> io::Result<bool> {
        let mut paths = Paths::default();
        for item in &moment.items {
            let path = paths.of_next(item);
            let is_new = item.kind().is_file() && !self.stored.has(path, item);
            if is_new && empty_tree::can_be_in(&moment.staging.content(item.id)?, item.stamp.size)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the id of the snapshot, which has the tag `backup`.
    pub(crate) fn finish(mut self, moment: &CapturedTree, backup: &str) -> Result<Id, BackupError> {
        if !self.repository.has_empty_tree_as_data() && self.needs_empty_tree_as_data(moment)? {
            self.repository.add_empty_tree_as_data()?;
            self.repository = self.repository.with_new_index()?;
        }
        let mut snapshot = SnapshotFile::default();
        snapshot.tags.add(backup.to_owned());
        let snapshot = self.archive(snapshot, |feed| {
            let mut paths = Paths::default();
            moment.items.iter().try_for_each(|item| {
                let path = paths.of_next(item);
                let is_new = item.kind().is_file() && !self.stored.has(path, item);
                feed.add(path, item, is_new.then(|| moment.staging.content(item.id)).transpose()?)
            })
        })?;
        self.repository.backend.publish(&snapshot.id)?;
        Ok(*snapshot.id)
    }

    fn archive(
        &self,
        snapshot: SnapshotFile,
        list: impl FnOnce(&mut Feed) -> io::Result<()> + Send,
    ) -> Result<SnapshotFile, BackupError> {
        let Repository { backend, inner } = &self.repository;
        let parents = Vec::from_iter(self.parent.map(|id| id.to_hex().to_string()));
        let parents = ParentOptions::default().force(parents.is_empty()).parents(parents);
        let options = BackupOptions::default().no_scan(true).parent_opts(parents);
        let root = Path::new("/").join(self.volume.file_name().unwrap_or_default());
        let (mut feed, source) = source::channel(Arc::clone(backend), self.repository.salt());
        std::thread::scope(|scope| {
            let listing = scope.spawn(move || list(&mut feed).map(|()| feed.end()));
            let archived = inner.archive(&options, &source, snapshot, &[root]);
            drop(source);
            let snapshot = backend.explain(archived)?;
            let tally = listing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            if !tally.is_in(&snapshot) {
                return Err(BackupError::Unavailable(
                    "not all of its files were stored; see the node's log".into(),
                ));
            }
            Ok(snapshot)
        })
    }
}
