//! Hands entries to `rustic_core`, and checks that it has taken all of them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{IntoIter, Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};

use folder_tree::Item;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult};

use super::backend::Backend;
use super::nodes::node_of;
use crate::error::BackupError;

/// Each entry that waits can hold a descriptor.
const WAITING_ENTRIES: usize = 64;
/// The crate keeps the path of each open directory, so its memory grows with the square of this.
const MAX_PATH_BYTES: usize = 16 << 10;
/// Holes and further names of a file are read like data, and cost an app nothing.
const MAX_APPARENT_BYTES: u64 = 256 << 30;

type Entry = RusticResult<ReadSourceEntry<Unread>>;

pub(super) struct Source(Mutex<Option<Receiver<Entry>>>);

pub(super) struct Feed {
    entries: SyncSender<Entry>,
    backend: Arc<Backend>,
    salt: u64,
    tally: FileCounts,
    apparent_bytes: u64,
}

#[derive(Default)]
pub(super) struct FileCounts {
    files: u64,
    unread: Arc<AtomicU64>,
}

pub(super) fn channel(backend: Arc<Backend>, salt: u64) -> (Feed, Source) {
    let (entries, receiver) = sync_channel(WAITING_ENTRIES);
    (
        Feed { entries, backend, salt, tally: FileCounts::default(), apparent_bytes: 0 },
        Source(Mutex::new(Some(receiver))),
    )
}

impl Feed {
    /// A regular file without `content` has to be in the parent snapshot. An error also fails the backend.
    pub(super) fn add(&mut self, path: &Path, item: &Item, content: Option<File>) -> io::Result<()> {
        self.backend
            .check()
            .and_then(|()| self.check_limits(path, item))
            .map_err(|error| io::Error::other(self.backend.fail(error)))?;
        self.tally.files += u64::from(!item.kind().is_dir());
        self.tally.unread.fetch_add(content.is_some().into(), Ordering::Relaxed);
        let open = content.map(|file| Unread {
            content: Content { file: file.take(item.stamp.size), backend: Arc::clone(&self.backend) },
            count: Arc::clone(&self.tally.unread),
        });
        let entry = ReadSourceEntry { path: Path::new("/").join(path), node: node_of(item, self.salt), open };
        self.entries.send(Ok(entry)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn check_limits(&mut self, path: &Path, item: &Item) -> Result<(), BackupError> {
        self.apparent_bytes += item.stamp.size.saturating_sub(item.disk_bytes / item.links.max(1));
        let excess = if path.as_os_str().len() > MAX_PATH_BYTES {
            format!("a path of more than {} KiB", MAX_PATH_BYTES >> 10)
        } else if self.apparent_bytes > MAX_APPARENT_BYTES {
            format!("more than {} GiB in holes and further names of files", MAX_APPARENT_BYTES >> 30)
        } else {
            return Ok(());
        };
        Err(BackupError::Invalid(format!(
            "it has {excess} (at {:?}), which is more than a backup takes",
            item.name
        )))
    }

    pub(super) fn end(self) -> FileCounts {
        self.tally
    }
}

impl FileCounts {
    pub(super) fn is_in(&self, snapshot: &SnapshotFile) -> bool {
        let files = snapshot.summary.as_ref().map(|summary| summary.total_files_processed);
        files == Some(self.files) && self.unread.load(Ordering::Relaxed) == 0
    }
}

pub(super) struct Unread {
    content: Content,
    count: Arc<AtomicU64>,
}

impl ReadSourceOpen for Unread {
    type Reader = Content;

    fn open(self) -> RusticResult<Self::Reader> {
        self.count.fetch_sub(1, Ordering::Relaxed);
        Ok(self.content)
    }
}

pub(super) struct Content {
    file: io::Take<File>,
    backend: Arc<Backend>,
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.backend.check().and_then(|()| Ok(self.file.read(buffer)?));
        read.map_err(|error| io::Error::other(self.backend.fail(error)))
    }
}

impl ReadSource for Source {
    type Open = Unread;
    type Iter = IntoIter<Entry>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        entries.expect("invariant: a source is archived once").into_iter()
    }
}
