//! Remembers outside the cluster store's file what this node has confirmed to others: its vote and the end of its log.
//!
//! Raft is safe only if a node never forgets either. A restored copy of the cluster store's file has forgotten both, and
//! only a record outside that file can show it. The mark is written after the cluster store's file and synced later, so
//! it can be older than the log, but never newer unless the file was replaced.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use openraft::{LogId, Vote};
use serde::{Deserialize, Serialize};
use skein_model::codec::Format;
use tokio::task::spawn_blocking;
use ulid::Ulid;

use super::types::Id;
use crate::store::open_private;
use skein_cluster::identity::sha256;

/// The length of the file. It is overwritten in place, which needs no free space, and it lies within one sector.
const FILE_BYTES: usize = 128;
/// The length of the SHA-256 hash with which the file begins.
const HASH_BYTES: usize = 32;
const FORMAT: Format<Confirmed> = Format::new("mark of the cluster store");

/// What a node has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Confirmed {
    /// The id of the cluster store's file. The mark of another file means nothing for this one.
    pub(super) file: Ulid,
    pub(super) vote: Vote<Id>,
    pub(super) last: Option<LogId<Id>>,
    /// Whether the cluster had no other node at `last`.
    pub(super) alone: bool,
}

/// The end of the log, beside what the node has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogEnd {
    /// The last entry that the cluster store's file has.
    pub(super) stored: Option<LogId<Id>>,
    pub(super) confirmed: Confirmed,
}

impl LogEnd {
    /// Combines what the cluster store's file shows with the mark that was found beside it.
    fn new(in_file: Confirmed, marked: Option<Confirmed>) -> Self {
        let marked = marked.filter(|marked| marked.file == in_file.file).unwrap_or(in_file);
        let mut end = Self { stored: None, confirmed: marked };
        end.record_vote(in_file.vote);
        end.record_entries(in_file.last, Some(in_file.alone));
        end
    }

    /// Whether the log lacks entries that this node has confirmed.
    pub(super) fn is_restored(&self) -> bool {
        self.stored < self.confirmed.last
    }

    pub(super) fn record_vote(&mut self, vote: Vote<Id>) {
        if vote > self.confirmed.vote {
            self.confirmed.vote = vote;
        }
    }

    /// The log has grown to `last`. `alone` is set if the new entries tell whether the cluster has other nodes.
    pub(super) fn record_entries(&mut self, last: Option<LogId<Id>>, alone: Option<bool>) {
        self.stored = self.stored.max(last);
        if !self.is_restored() {
            self.confirmed.last = self.stored;
            self.confirmed.alone = alone.unwrap_or(self.confirmed.alone);
        }
    }

    /// A leader replaces the entries after `last`, so they were never committed.
    pub(super) fn record_truncation(&mut self, last: Option<LogId<Id>>) {
        if !self.is_restored() {
            self.confirmed.last = last;
        }
        self.stored = last;
    }

    /// The operator has accepted the loss of the missing entries. The vote stays, so that no term is used twice.
    pub(super) fn forget_missing(&mut self) {
        self.confirmed.last = self.stored;
    }
}

/// The mark's file. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Mark(Arc<MarkFile>);

#[derive(Debug)]
struct MarkFile {
    path: PathBuf,
    /// Opened by the first write that succeeds: on a full disk the file cannot be created.
    file: Mutex<Option<File>>,
    end: Mutex<LogEnd>,
    unsynced: AtomicBool,
    has_failed: AtomicBool,
}

impl Mark {
    /// Reads the mark of the cluster store at `cluster_store`, whose file shows `in_file`. This blocks.
    pub(super) fn open(cluster_store: &Path, in_file: Confirmed) -> io::Result<Self> {
        let path = cluster_store.with_extension("mark");
        let marked = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).or_else(|| {
                tracing::warn!(path = %path.display(), "this file is damaged and is created again");
                None
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        };
        let file = MarkFile {
            path,
            file: Mutex::default(),
            end: Mutex::new(LogEnd::new(in_file, marked)),
            unsynced: false.into(),
            has_failed: false.into(),
        };
        file.report(file.write());
        Ok(Self(Arc::new(file)))
    }

    pub(super) fn end(&self) -> LogEnd {
        self.0.end()
    }

    /// Changes the mark and writes it. A failure is only logged: an older mark still holds, and the cluster store must
    /// not stop because of it.
    pub(super) async fn change(&self, change: impl FnOnce(&mut LogEnd)) {
        change(&mut self.0.end.lock().unwrap_or_else(PoisonError::into_inner));
        self.0.report(self.on_thread(MarkFile::write).await);
    }

    /// Changes the mark, and returns when it is on the disk.
    pub(super) async fn change_durably(&self, change: impl FnOnce(&mut LogEnd)) -> io::Result<()> {
        change(&mut self.0.end.lock().unwrap_or_else(PoisonError::into_inner));
        self.on_thread(|file| file.write().and_then(|()| file.sync())).await
    }

    /// Makes the last change durable. A failure is logged.
    pub(super) async fn sync(&self) {
        if self.0.unsynced.load(Ordering::Relaxed) {
            self.0.report(self.on_thread(MarkFile::sync).await);
        }
    }

    async fn on_thread(&self, work: fn(&MarkFile) -> io::Result<()>) -> io::Result<()> {
        let file = Arc::clone(&self.0);
        spawn_blocking(move || work(&file)).await.map_err(io::Error::other)?
    }
}

impl MarkFile {
    fn end(&self) -> LogEnd {
        *self.end.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> io::Result<()> {
        let mut slot = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let file = slot.take().map_or_else(|| open_private(&self.path), Ok)?;
        self.unsynced.store(true, Ordering::Relaxed);
        slot.insert(file).write_all_at(&encode(&self.end().confirmed), 0)
    }

    fn sync(&self) -> io::Result<()> {
        self.unsynced.store(false, Ordering::Relaxed);
        // A descriptor of its own, so that writes do not wait for the disk.
        File::open(&self.path)?.sync_all()
    }

    /// Logs the first of a series of failures.
    fn report(&self, result: io::Result<()>) {
        let had_failed = self.has_failed.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (result, had_failed) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "this file, by which a restored cluster store is recognized, can't be written");
        }
    }
}

/// The file has the hash of the rest, the length of the value in one byte, the value, and zeros.
fn encode(confirmed: &Confirmed) -> Vec<u8> {
    let value = FORMAT.encode(confirmed);
    let mut rest = [&[value.len() as u8], value.as_slice()].concat();
    rest.resize(FILE_BYTES - HASH_BYTES, 0);
    [sha256(&rest).as_slice(), &rest].concat()
}

fn decode(bytes: &[u8]) -> Option<Confirmed> {
    let (hash, rest) = bytes.get(..FILE_BYTES)?.split_at(HASH_BYTES);
    let (length, padded) = rest.split_first().filter(|_| hash == sha256(rest))?;
    FORMAT.decode(padded.get(..usize::from(*length))?).ok()
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    fn entry(term: u64, index: u64) -> Option<LogId<Id>> {
        Some(LogId::new(CommittedLeaderId::new(term, 1), index))
    }

    fn confirmed(term: u64, index: u64) -> Confirmed {
        Confirmed {
            file: Ulid(1),
            vote: Vote::new_committed(term, 1),
            last: entry(term, index),
            alone: false,
        }
    }

    #[test]
    fn log_counts_as_restored_until_it_reaches_the_mark() {
        let mut end = LogEnd::new(confirmed(1, 10), Some(confirmed(2, 20)));
        assert!(end.is_restored());
        assert_eq!(end.confirmed, confirmed(2, 20));
        end.record_truncation(entry(1, 8));
        end.record_entries(entry(2, 19), Some(true));
        assert_eq!((end.is_restored(), end.confirmed), (true, confirmed(2, 20)));
        end.record_entries(entry(2, 20), None);
        assert!(!end.is_restored());
    }

    #[test]
    fn truncation_by_a_leader_is_not_taken_for_a_restored_file() {
        let mut end = LogEnd::new(confirmed(2, 20), None);
        end.record_truncation(entry(2, 15));
        assert_eq!((end.is_restored(), end.confirmed.last), (false, entry(2, 15)));
    }

    #[test]
    fn older_mark_and_mark_of_another_file_are_ignored() {
        for marked in [confirmed(1, 5), Confirmed { file: Ulid(2), ..confirmed(9, 90) }] {
            let end = LogEnd::new(confirmed(2, 20), Some(marked));
            assert_eq!((end.is_restored(), end.confirmed), (false, confirmed(2, 20)));
        }
    }

    #[test]
    fn longest_mark_is_read_back_and_a_damaged_one_is_not() {
        let last = Some(LogId::new(CommittedLeaderId::new(u64::MAX, Id::MAX), u64::MAX));
        let longest =
            Confirmed { file: Ulid(u128::MAX), vote: Vote::new(u64::MAX, Id::MAX), last, alone: true };
        let mut bytes = encode(&longest);
        assert_eq!(decode(&bytes), Some(longest));
        assert_eq!(decode(&bytes[..FILE_BYTES / 2]), None);
        bytes[HASH_BYTES + 30] ^= 1;
        assert_eq!(decode(&bytes), None);
    }
}
