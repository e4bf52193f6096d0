//! Stores Raft's log and vote on the [`Disk`], and keeps the [`Mark`] up to date.

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogId, LogState, RaftLogReader, StorageError, Vote};
use redb::ReadableTable as _;
use skein_model::codec::Format;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::disk::{Disk, DiskError, LOG, Meta, set_meta};
use super::link::without_leadership;
use super::mark::Mark;
use super::state_machine::AppliedLog;
use super::transfer::BATCH_BYTES;
use super::types::{Entry, Id, Types, disk_failed};

/// The last vote of this node.
pub(super) const VOTE: Meta<Vote<Id>> = Meta::new("vote");
/// The last entry that was purged from the log.
pub(super) const PURGED: Meta<LogId<Id>> = Meta::new("purged");
const ENTRY: Format<Entry> = Format::new("entry of the cluster store's log");

/// How often a purge that waits for a snapshot checks whether the disk has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Log {
    pub(super) disk: Arc<Disk>,
    pub(super) own: Id,
    pub(super) mark: Mark,
    pub(super) applied: watch::Receiver<Arc<AppliedLog>>,
}

fn entry(index: u64, bytes: &[u8]) -> Result<Entry, DiskError> {
    ENTRY.decode(bytes).map_err(|cause| DiskError::Row { table: "log", key: index.to_string(), cause })
}

/// Returns the last entry below `end`, which may be the last purged one.
pub(super) fn last_below(disk: &Disk, end: u64) -> Result<Option<LogId<Id>>, DiskError> {
    let last = disk.read(|transaction| {
        let table = transaction.open_table(LOG)?;
        let Some((index, bytes)) = table.range(..end)?.next_back().transpose()? else { return Ok(None) };
        entry(index.value(), bytes.value()).map(|entry| Some(entry.log_id))
    })?;
    Ok(last.or(disk.meta(&PURGED)?))
}

impl Log {
    /// Reads the entries of a range, but no more than fit into `max_bytes`, and at least one.
    async fn read(
        &self,
        bounds: (Bound<u64>, Bound<u64>),
        max_bytes: usize,
    ) -> Result<Vec<Entry>, DiskError> {
        let disk = Arc::clone(&self.disk);
        let read = move || {
            disk.read(|transaction| {
                let mut entries = Vec::new();
                let mut size = 0;
                for row in transaction.open_table(LOG)?.range(bounds)? {
                    let (index, bytes) = row?;
                    size += bytes.value().len();
                    if size > max_bytes && !entries.is_empty() {
                        break;
                    }
                    entries.push(entry(index.value(), bytes.value())?);
                }
                Ok(entries)
            })
        };
        // The read may block behind a write that waits for disk space.
        spawn_blocking(read).await.unwrap_or(Err(DiskError::Closed))
    }

    /// Waits until the facts include `entry`. openraft purges the log while a received snapshot is still being
    /// installed, and a crash between the two would leave neither the entries nor their facts.
    async fn until_applied(&mut self, entry: LogId<Id>) -> Result<(), DiskError> {
        loop {
            let applied = self.applied.wait_for(|applied| applied.last() >= Some(entry));
            match tokio::time::timeout(CHECK_INTERVAL, applied).await.map(|applied| applied.is_ok()) {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(DiskError::Closed),
                Err(_) => {}
            }
            self.disk.write_synced(|_| Ok(())).await?;
        }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError<Id>> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        self.read(bounds, usize::MAX).await.map_err(disk_failed)
    }

    /// openraft reads the entries of an append with this.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError<Id>> {
        self.read((Bound::Included(start), Bound::Excluded(end)), BATCH_BYTES).await.map_err(disk_failed)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError<Id>> {
        let last_purged_log_id = self.disk.meta(&PURGED).map_err(disk_failed)?;
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last_below(&self.disk, u64::MAX).map_err(disk_failed)?,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<Id>) -> Result<(), StorageError<Id>> {
        let vote = *vote;
        self.disk
            .write_synced(move |transaction| set_meta(transaction, &VOTE, &vote))
            .await
            .map_err(disk_failed)?;
        self.mark.change(|end| end.record_vote(vote)).await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<Id>>, StorageError<Id>> {
        // The mark has the file's vote, or the later one that a restored file has forgotten.
        let vote = self.mark.end().confirmed.vote;
        Ok(Some(without_leadership(vote, self.own)))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError<Id>>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut rows = Vec::new();
        let mut last = None;
        let mut alone = None;
        for entry in entries {
            rows.push((entry.log_id.index, ENTRY.encode(&entry)));
            last = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = &entry.payload {
                alone = Some(membership.nodes().count() == 1);
            }
        }
        let written = self.disk.write_synced(move |transaction| {
            let mut table = transaction.open_table(LOG)?;
            for (index, bytes) in rows {
                table.insert(index, bytes.as_slice())?;
            }
            Ok(())
        });
        let written = written.await;
        if written.is_ok() {
            self.mark.change(|end| end.record_entries(last, alone)).await;
        }
        callback.log_io_completed(written.clone().map_err(std::io::Error::other));
        written.map_err(disk_failed)
    }

    async fn truncate(&mut self, log_id: LogId<Id>) -> Result<(), StorageError<Id>> {
        // The mark is lowered first: a mark beyond the log would be taken for a restored file.
        let last = last_below(&self.disk, log_id.index).map_err(disk_failed)?;
        self.mark.change(|end| end.record_truncation(last)).await;
        self.mark.sync().await;
        let write = self.disk.write_synced(move |transaction| {
            transaction.open_table(LOG)?.retain_in(log_id.index.., |_, _| false)?;
            Ok(())
        });
        write.await.map_err(disk_failed)
    }

    async fn purge(&mut self, log_id: LogId<Id>) -> Result<(), StorageError<Id>> {
        self.until_applied(log_id).await.map_err(disk_failed)?;
        let write = self.disk.write_synced(move |transaction| {
            set_meta(transaction, &PURGED, &log_id)?;
            transaction.open_table(LOG)?.retain_in(..=log_id.index, |_, _| false)?;
            Ok(())
        });
        write.await.map_err(disk_failed)?;
        if self.mark.end().stored < Some(log_id) {
            // The log ends with a snapshot, which only another node can have sent.
            self.mark.change(|end| end.record_entries(Some(log_id), Some(false))).await;
        }
        Ok(())
    }
}
