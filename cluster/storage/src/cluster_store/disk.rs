//! The cluster store's file: a redb database with the tables `log`, `meta` and `kv`.
//!
//! A single thread carries out all writes in order, so async tasks never block on a write. Synced
//! writes (vote, log, snapshot) are on the disk when their reply arrives. Unsynced writes (applied
//! facts) are synced together with the next synced write, or when the queue has been idle for
//! [`SYNC_AFTER`]; after a crash before that, the entries are applied again. One file for all tables
//! ensures that log entries are never purged before the facts that replace them are durable.
//!
//! While the disk is full, the thread and Raft wait. Other nodes see a slow node, which continues
//! once there is free space.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable as _, TableDefinition, TableError,
    WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_model::codec::{CodecError, Format};
use tokio::sync::oneshot;

use crate::database::{self, DiskSpace};
use crate::store::open_private;

/// The entries of Raft's log, by index.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Single values, such as the vote; see [`Meta`].
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The facts, by their encoded keys.
pub(super) const FACTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("kv");

/// A row of the table `meta`.
pub(super) struct Meta<T> {
    key: &'static str,
    format: Format<T>,
}

impl<T> Meta<T> {
    pub(super) fn key(&self) -> &'static str {
        self.key
    }

    /// The row with this key. The key is also the name of its format.
    pub(super) const fn new(key: &'static str) -> Self {
        Self { key, format: Format::new(key) }
    }
}

/// How long unsynced writes wait for a synced write before they are synced on their own.
const SYNC_AFTER: Duration = Duration::from_millis(50);
/// The maximum size of redb's page cache, in bytes.
const CACHE_BYTES: usize = 16 << 20;
/// The maximum number of queued jobs that join the first job in its transaction.
const MAX_BATCH: usize = 64;

/// Why the file could not be read or written.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum DiskError {
    #[error("the cluster store's disk failed: {0}")]
    Failed(String),
    #[error("the cluster store is shut down")]
    Closed,
    #[error("row {key} of the cluster store's table {table:?}: {cause}")]
    Row { table: &'static str, key: String, cause: CodecError },
}

impl<E: Into<redb::Error>> From<E> for DiskError {
    fn from(error: E) -> Self {
        Self::Failed(error.into().to_string())
    }
}

type Work = Box<dyn FnOnce(&WriteTransaction) -> Result<(), DiskError> + Send>;

enum Job {
    Write { work: Work, done: Option<oneshot::Sender<Result<(), DiskError>>> },
    Close { done: oneshot::Sender<()> },
}

/// The open file. Reads access it directly; writes go through its thread.
pub(super) struct Disk {
    /// `None` after the file was closed.
    database: Arc<ArcSwapOption<Database>>,
    jobs: Sender<Job>,
    /// Tracks free space. Writes wait while the disk is full.
    pub(super) disk_space: DiskSpace,
}

impl Disk {
    /// Opens or creates the file. This blocks.
    pub(super) fn open(path: &Path) -> Result<Self, redb::Error> {
        let disk_space = DiskSpace::new(path);
        let database = Arc::new(database::open(open_private(path)?, CACHE_BYTES, &disk_space)?);
        // All tables are created in one transaction, so `FACTS` exists only in a complete file. A node with a
        // complete file can start on a full disk, because no write is needed.
        let is_new =
            matches!(database.begin_read()?.open_table(FACTS), Err(TableError::TableDoesNotExist(_)));
        if is_new {
            let transaction = database.begin_write()?;
            transaction.open_table(LOG)?;
            transaction.open_table(META)?;
            transaction.open_table(FACTS)?;
            transaction.commit()?;
        }
        let (jobs, queue) = mpsc::channel();
        let database = Arc::new(ArcSwapOption::new(Some(database)));
        let writer = Writer {
            database: Arc::clone(&database),
            disk_space: disk_space.clone(),
            unsynced: false,
            failed: None,
        };
        std::thread::Builder::new()
            .name("registry-disk".into())
            .spawn(move || writer.run(&queue))
            .map_err(redb::Error::Io)?;
        Ok(Self { database, jobs, disk_space })
    }

    /// Runs `work` in a read transaction, which sees a consistent state.
    pub(super) fn read<T>(
        &self,
        work: impl FnOnce(&ReadTransaction) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let database = self.database.load_full().ok_or(DiskError::Closed)?;
        work(&database.begin_read()?)
    }

    /// Returns a value of the table `meta`.
    pub(super) fn meta<T: DeserializeOwned>(&self, meta: &Meta<T>) -> Result<Option<T>, DiskError> {
        let Meta { key, format } = meta;
        self.read(|transaction| {
            let table = transaction.open_table(META)?;
            let Some(row) = table.get(*key)? else { return Ok(None) };
            let failed = |cause| DiskError::Row { table: "meta", key: (*key).into(), cause };
            format.decode(row.value()).map(Some).map_err(failed)
        })
    }

    /// Writes, and waits until the data is on the disk.
    pub(super) async fn write_synced(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<(), DiskError> {
        let (done, reply) = oneshot::channel();
        self.submit(Job::Write { work: Box::new(work), done: Some(done) })?;
        reply.await.map_err(|_| DiskError::Closed)?
    }

    /// Queues a write in order with all others. The write becomes durable a moment later. The next
    /// synced write reports a failure.
    pub(super) fn write_unsynced(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<(), DiskError> {
        self.submit(Job::Write { work: Box::new(work), done: None })
    }

    fn submit(&self, job: Job) -> Result<(), DiskError> {
        self.jobs.send(job).map_err(|_| DiskError::Closed)
    }

    /// Makes all writes durable and closes the file. Later calls fail with [`DiskError::Closed`].
    pub(super) async fn close(&self) {
        self.disk_space.stop_waiting();
        let (done, reply) = oneshot::channel();
        if self.submit(Job::Close { done }).is_ok() {
            // The thread ends without a reply if the file was already closed.
            reply.await.unwrap_or(());
        }
    }
}

/// Sets a value of the table `meta`.
pub(super) fn set_meta<T: Serialize>(
    transaction: &WriteTransaction,
    meta: &Meta<T>,
    value: &T,
) -> Result<(), DiskError> {
    transaction.open_table(META)?.insert(meta.key, meta.format.encode(value).as_slice())?;
    Ok(())
}

struct Writer {
    database: Arc<ArcSwapOption<Database>>,
    disk_space: DiskSpace,
    /// Whether there are commits that a crash would undo.
    unsynced: bool,
    /// The first error. After a failed write the content of the disk is unknown, so all later
    /// writes fail.
    failed: Option<DiskError>,
}

impl Writer {
    fn run(mut self, queue: &Receiver<Job>) {
        let mut closed = None;
        while closed.is_none() {
            let first = if self.unsynced {
                match queue.recv_timeout(SYNC_AFTER) {
                    Ok(job) => job,
                    Err(RecvTimeoutError::Timeout) => {
                        self.sync();
                        continue;
                    }
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            } else {
                let Ok(job) = queue.recv() else { break };
                job
            };
            let mut batch = Vec::new();
            let mut replies = Vec::new();
            for job in std::iter::once(first).chain(queue.try_iter().take(MAX_BATCH)) {
                match job {
                    Job::Write { work, done } => {
                        batch.push(work);
                        replies.extend(done);
                    }
                    Job::Close { done } => {
                        closed = Some(done);
                        break;
                    }
                }
            }
            let result = self.write(batch, !replies.is_empty());
            for done in replies {
                // The caller may have been dropped. The write still counts.
                done.send(result.clone()).unwrap_or(());
            }
        }
        if self.unsynced {
            self.sync();
        }
        self.database.store(None);
        if let Some(done) = closed {
            done.send(()).unwrap_or(());
        }
    }

    fn sync(&mut self) {
        // The error is stored and returned for the next job.
        self.write(Vec::new(), true).unwrap_or(());
        self.unsynced = false;
    }

    fn write(&mut self, batch: Vec<Work>, durable: bool) -> Result<(), DiskError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let result = self.commit(batch, durable);
        match &result {
            Ok(()) => self.unsynced = !durable,
            Err(error) => {
                tracing::error!(
                    %error,
                    "the cluster store's file cannot be written, so this node's cluster store has stopped; check the disk \
                     and restart the node"
                );
                self.failed = Some(error.clone());
            }
        }
        result
    }

    fn commit(&self, batch: Vec<Work>, durable: bool) -> Result<(), DiskError> {
        self.disk_space.wait().map_err(|error| DiskError::Failed(error.to_string()))?;
        let database = self.database.load_full().ok_or(DiskError::Closed)?;
        let mut transaction = database.begin_write()?;
        let durability = if durable { Durability::Immediate } else { Durability::None };
        transaction.set_durability(durability)?;
        for work in batch {
            work(&transaction)?;
        }
        Ok(transaction.commit()?)
    }
}
