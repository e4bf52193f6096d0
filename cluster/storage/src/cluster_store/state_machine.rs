//! The replicated state machine: applies log entries to core's [`Facts`], stores the changed facts
//! row by row, and publishes the result.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, LogId, RaftSnapshotBuilder, StorageError};
use redb::{ReadableTable, WriteTransaction};
use skein_model::codec;
use skein_model::facts::{Fact, FactKey, Facts};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use ulid::Ulid;

use super::digest::{Digest, Digests};
use super::disk::{Disk, DiskError, FACTS, Meta, set_meta};
use super::types::{Applied, Entry, Id, Position, Snapshot, SnapshotFacts, SnapshotMeta, Types, disk_failed};
use skein_clock as clock;
use skein_entropy::Entropy;

/// The last applied entry, and the membership at that time.
pub(super) const APPLIED: Meta<Position> = Meta::new("applied");

/// The index of the last applied entry (0 for none) and the facts after it.
pub(super) type Published = (u64, Arc<Facts>);

/// The encoded key of a changed fact, and the encoded fact unless it was removed.
type Row = (Vec<u8>, Option<Vec<u8>>);

/// The result of the log up to an entry. Clones are cheap.
#[derive(Debug, Clone)]
pub(super) struct AppliedLog {
    position: Position,
    pub(super) state: Facts,
    pub(super) digests: Digests,
}

impl AppliedLog {
    /// Hashes all facts, so this blocks.
    fn new(position: Position, state: Facts) -> Self {
        let digests = Digests::new(position.0.map_or(0, |last| last.index), Digest::of(&state));
        Self { position, state, digests }
    }

    /// The last applied entry.
    pub(super) fn last(&self) -> Option<LogId<Id>> {
        self.position.0
    }

    /// Applies the next entry, and adds the facts that it changes to `rows`.
    pub(super) fn apply(&mut self, entry: Entry, rows: &mut Vec<Row>) -> Applied {
        let mut digest = self.digests.newest();
        self.position.0 = Some(entry.log_id);
        let outcome = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.position.1 = openraft::StoredMembership::new(Some(entry.log_id), membership);
                None
            }
            EntryPayload::Normal(proposal) => {
                let before = self.state.clone();
                let (outcome, changed) = self.state.apply(&proposal);
                for key in changed {
                    let [old, new] =
                        [&before, &self.state].map(|state| state.fact(&key).map(|fact| codec::encode(&fact)));
                    old.iter().chain(&new).for_each(|encoded| digest.toggle(&key, encoded));
                    rows.push((codec::encode(&key), new));
                }
                Some(outcome)
            }
        };
        self.digests.push(entry.log_id.index, digest);
        Applied(outcome)
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let (last_log_id, last_membership) = self.position.clone();
        let random = skein_model::Random::next_u64(&mut Entropy::default());
        let snapshot_id = Ulid::from_parts(clock::unix_ms(), u128::from(random)).to_string();
        let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id };
        Snapshot { meta, snapshot: Box::new(SnapshotFacts(self.state.clone())) }
    }

    fn published(&self) -> Published {
        (self.last().map_or(0, |last| last.index), Arc::new(self.state.clone()))
    }
}

pub(super) struct StateMachine {
    disk: Arc<Disk>,
    applied: watch::Sender<Arc<AppliedLog>>,
    /// The last snapshot that was made or received; `None` after a start.
    last_snapshot: Arc<ArcSwapOption<Snapshot>>,
    publisher: watch::Sender<Published>,
}

impl StateMachine {
    /// Loads the stored state. This blocks. An unreadable fact is an error, because without it this
    /// node would apply later entries differently from the other nodes.
    pub(super) fn load(disk: Arc<Disk>) -> Result<Self, DiskError> {
        let position: Position = disk.meta(&APPLIED)?.unwrap_or_default();
        let facts = disk.read(|transaction| {
            let mut facts = Vec::new();
            for row in transaction.open_table(FACTS)?.iter()? {
                let (key, value) = row?;
                facts.push(codec::decode::<Fact>(value.value()).map_err(|cause| {
                    let key = codec::decode::<FactKey>(key.value());
                    DiskError::Row { table: "kv", key: format!("{key:?}"), cause }
                })?);
            }
            Ok(facts)
        })?;
        let applied = AppliedLog::new(position, Facts::from_facts(facts));
        let publisher = watch::Sender::new(applied.published());
        let applied = watch::Sender::new(Arc::new(applied));
        Ok(Self { disk, applied, last_snapshot: Arc::default(), publisher })
    }

    /// Watches the facts with the details that only the cluster store itself needs.
    pub(super) fn watch_applied(&self) -> watch::Receiver<Arc<AppliedLog>> {
        self.applied.subscribe()
    }

    pub(super) fn watch(&self) -> watch::Receiver<Published> {
        self.publisher.subscribe()
    }

    /// Returns another sender of the channel of [`Self::watch`], which keeps it open.
    pub(super) fn publisher(&self) -> watch::Sender<Published> {
        self.publisher.clone()
    }

    fn current(&self) -> AppliedLog {
        AppliedLog::clone(&self.applied.borrow())
    }

    fn publish(&self, applied: AppliedLog) {
        // The facts come first: a node that counts as up to date must decide with the new facts.
        self.publisher.send_replace(applied.published());
        self.applied.send_replace(Arc::new(applied));
    }
}

fn write_rows(transaction: &WriteTransaction, rows: Vec<Row>, position: &Position) -> Result<(), DiskError> {
    let mut table = transaction.open_table(FACTS)?;
    for (key, value) in rows {
        match value {
            Some(value) => table.insert(key.as_slice(), value.as_slice())?,
            None => table.remove(key.as_slice())?,
        };
    }
    set_meta(transaction, &APPLIED, position)
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<Position, StorageError<Id>> {
        Ok(self.current().position)
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError<Id>>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut applied = self.current();
        let mut rows = Vec::new();
        let answers = entries.into_iter().map(|entry| applied.apply(entry, &mut rows)).collect();
        let position = applied.position.clone();
        self.disk
            .write_unsynced(move |transaction| write_rows(transaction, rows, &position))
            .map_err(disk_failed)?;
        // Published before the answers are returned, so that a caller on this node can read its own
        // write.
        self.publish(applied);
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { applied: self.current(), last_snapshot: Arc::clone(&self.last_snapshot) }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFacts>, StorageError<Id>> {
        Ok(Box::new(SnapshotFacts(Facts::default())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFacts>,
    ) -> Result<(), StorageError<Id>> {
        let position = (meta.last_log_id, meta.last_membership.clone());
        let stored = position.clone();
        let facts = SnapshotFacts::clone(&snapshot);
        let written = self.disk.write_synced(move |transaction| {
            transaction.delete_table(FACTS)?;
            let rows =
                facts_by_key(&facts.0).map(|(key, fact)| (codec::encode(&key), Some(codec::encode(&fact))));
            write_rows(transaction, rows.collect(), &stored)
        });
        written.await.map_err(disk_failed)?;
        let state = snapshot.0.clone();
        let applied = spawn_blocking(move || AppliedLog::new(position, state)).await;
        self.last_snapshot.store(Some(Arc::new(Snapshot { meta: meta.clone(), snapshot })));
        self.publish(applied.map_err(disk_failed)?);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError<Id>> {
        Ok(self.last_snapshot.load_full().map(|snapshot| Snapshot::clone(&snapshot)))
    }
}

fn facts_by_key(state: &Facts) -> impl Iterator<Item = (FactKey, Fact)> {
    state.facts().into_iter().map(|fact| (fact.key(), fact))
}

/// Creates a snapshot of the state at the time when the builder was created.
pub(super) struct Builder {
    applied: AppliedLog,
    last_snapshot: Arc<ArcSwapOption<Snapshot>>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError<Id>> {
        let snapshot = self.applied.snapshot();
        self.last_snapshot.store(Some(Arc::new(snapshot.clone())));
        Ok(snapshot)
    }
}
