//! Changes of a stopped node's cluster store that lose data, and that the operator must therefore decide on.
//!
//! After the cluster store has lost its quorum for good, one surviving node becomes the only voter: Raft cannot
//! distinguish lost voters from unreachable voters. The node's file gets entries that no quorum accepted: a
//! membership with this node as the only voter, then the caller's commands. The node commits them, and all entries
//! before them, when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _};
use openraft::{
    CommittedLeaderId, EmptyNode, EntryPayload, LogId, Membership, RaftLogReader as _, StorageError, Vote,
};
use skein_model::facts::{Command, Facts, Proposal};
use skein_model::{NodeNumber, Random as _};
use ulid::Ulid;

use super::disk::{FACTS, LOG, META, set_meta};
use super::log::{Log, PURGED, VOTE};
use super::mark::LogEnd;
use super::state_machine::APPLIED;
use super::types::{Entry, Id};
use super::{ClusterStoreError, file};
use crate::database;
use skein_clock as clock;
use skein_entropy::Entropy;

/// The cluster store of a stopped node, opened for a recovery.
pub struct Recovery {
    log: Log,
    node: NodeNumber,
    state: Arc<Facts>,
    voters: BTreeSet<Id>,
    last: LogId<Id>,
    vote: Option<Vote<Id>>,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery").field("node", &self.node).field("last", &self.last).finish_non_exhaustive()
    }
}

impl Recovery {
    /// Opens the cluster store of node `node` at `path` without changing it.
    ///
    /// # Errors
    /// [`ClusterStoreError`], also if the node is running.
    pub async fn open(path: &Path, node: NodeNumber) -> Result<Self, ClusterStoreError> {
        let path = path.to_owned();
        if !database::exists(&path) {
            return Err(ClusterStoreError::Missing { path, node });
        }
        let failed = |error: StorageError<Id>| ClusterStoreError::Start(error.to_string());
        let (mut log, mut state_machine) = file::open(path, node).await?;
        let last = log.get_log_state().await.map_err(failed)?.last_log_id;
        let last = last.ok_or_else(|| {
            ClusterStoreError::Start("it has never received an entry from its cluster".into())
        })?;
        let applied = state_machine.applied_state().await.map_err(failed)?.1.membership().clone();
        let mut logged_memberships =
            log.try_get_log_entries(..).await.map_err(failed)?.into_iter().filter_map(|entry| {
                if let EntryPayload::Membership(membership) = entry.payload { Some(membership) } else { None }
            });
        let membership = logged_memberships.next_back().unwrap_or(applied);
        let vote = log.read_vote().await.map_err(failed)?;
        let state = Arc::clone(&state_machine.watch().borrow().1);
        Ok(Self { log, node, state, voters: membership.voter_ids().collect(), last, vote })
    }

    /// Returns the facts as of the last entry that the node has applied.
    pub fn state(&self) -> &Facts {
        &self.state
    }

    pub fn voter_count(&self) -> usize {
        self.voters.len()
    }

    /// Returns the voters other than this node.
    pub fn other_voters(&self) -> Vec<NodeNumber> {
        self.voters.iter().map(|id| NodeNumber(*id)).filter(|number| *number != self.node).collect()
    }

    /// Returns the term and index of the node's last entry. Among several survivors, the node with
    /// the highest value has the most recent facts.
    pub fn last_entry(&self) -> (u64, u64) {
        (self.last.leader_id.term, self.last.index)
    }

    /// Makes the node the only voter; it carries out `commands` at its next start. Writes that only
    /// the other voters accepted are lost.
    ///
    /// # Errors
    /// [`ClusterStoreError`] if the file could not be written. The membership is unchanged then.
    pub async fn become_only_voter(self, commands: Vec<Command>) -> Result<(), ClusterStoreError> {
        let term = self.vote.map_or(0, |vote| vote.leader_id().term).max(self.last.leader_id.term) + 1;
        let own = self.node.0;
        let membership =
            Membership::new(vec![BTreeSet::from([own])], BTreeMap::from([(own, EmptyNode::new())]));
        let now_ms = clock::unix_ms();
        let mut entropy = Entropy::default();
        let proposals = commands.into_iter().map(|command| {
            let request = Ulid::from_parts(now_ms, u128::from(entropy.next_u64()));
            EntryPayload::Normal(Proposal { request, now_ms, command })
        });
        let payloads = std::iter::once(EntryPayload::Membership(membership)).chain(proposals);
        let entries: Vec<Entry> = (self.last.index + 1..)
            .zip(payloads)
            .map(|(index, payload)| Entry {
                log_id: LogId::new(CommittedLeaderId::new(term, own), index),
                payload,
            })
            .collect();
        let mut log = self.log.clone();
        let written = async {
            // The vote is written first. Without the entries it has no effect.
            log.save_vote(&Vote::new(term, own)).await?;
            log.blocking_append(entries).await
        };
        let written = written.await;
        self.close(written).await
    }

    /// The number of entries that the node has confirmed and that its file lacks, if the file is an older copy.
    pub fn missing_entries(&self) -> Option<u64> {
        let end = self.log.mark.end();
        end.confirmed
            .last
            .filter(|_| end.is_restored())
            .map(|last| last.index.saturating_sub(self.last.index))
    }

    /// Lets the node go on with an older copy of its file, as if it had never had the later entries.
    ///
    /// # Errors
    /// [`ClusterStoreError`] if the decision could not be stored.
    pub async fn accept_copy(self) -> Result<(), ClusterStoreError> {
        let written = self.log.mark.change_durably(LogEnd::forget_missing).await;
        self.close(written).await
    }

    /// Removes the log and the facts. At its next start the node counts as restored, and gets those of the leader.
    ///
    /// # Errors
    /// [`ClusterStoreError`] if the file could not be written. It is unchanged then.
    pub async fn discard(self) -> Result<(), ClusterStoreError> {
        // Without the mark the node would take itself for a new one, and vote for a node that lacks entries.
        if let Err(error) = self.log.mark.change_durably(|_| {}).await {
            return self.close(Err(error)).await;
        }
        // The discarded log may be longer than the leader's. A later term makes the leader add an entry that is newer.
        let vote = Vote::new(self.vote.map_or(0, |vote| vote.leader_id().term) + 1, self.node.0);
        let written = self.log.disk.write_synced(move |transaction| {
            transaction.open_table(LOG)?.retain(|_, _| false)?;
            transaction.open_table(FACTS)?.retain(|_, _| false)?;
            for key in [APPLIED.key(), PURGED.key()] {
                transaction.open_table(META)?.remove(key)?;
            }
            set_meta(transaction, &VOTE, &vote)
        });
        let written = written.await;
        self.close(written).await
    }

    async fn close(self, written: Result<(), impl ToString>) -> Result<(), ClusterStoreError> {
        self.log.mark.sync().await;
        self.log.disk.close().await;
        written.map_err(|error| ClusterStoreError::Start(error.to_string()))
    }
}
