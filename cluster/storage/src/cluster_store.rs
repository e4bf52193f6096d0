//! The cluster store: the facts that all nodes agree on, replicated with Raft.
//!
//! openraft keeps its log and the facts in one redb file and sends its messages over a
//! [`RaftTransport`]. Any node accepts a write; reads use the local state and ask no other node. The
//! effect of each command is defined in [`skein_model::facts`].
//!
//! Invariants: an accepted fact is on the disks of a quorum. The local state only moves forward
//! and is readable without a leader. A write ends within its own timeout, even if Raft gives no
//! answer. A node whose log is older than what it has confirmed adds no entry and elects no node that lacks one.

mod absence;
mod appends;
mod candidacy;
mod comparison;
mod config;
mod digest;
mod disk;
mod elections;
mod file;
mod freshness;
mod leaving;
mod link;
mod log;
mod mark;
mod members;
mod message;
mod network;
mod parts;
mod propose;
mod recover;
mod snapshots;
mod state_machine;
mod transfer;
mod trouble;
mod types;
mod view;
mod voters;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use comparison::Comparison;
pub use config::{ClusterStoreConfig, ClusterStoreError};
use elections::Elections;
use freshness::Freshness;
pub use freshness::{Divergence, Outdated};
use leaving::{HANDOVER_TIMEOUT, Leaving};
use link::Links;
pub use link::RaftTransport;
use message::{Request, Response};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
pub use parts::ClusterStore;
use parts::Inner;
pub use propose::{BootstrapError, ProposeError};
pub use recover::Recovery;
use skein_model::facts::{Facts, Outcome, Proposal};
use skein_model::node_faults::DiskFaults;
use skein_model::{NodeNumber, codec};
use snapshots::SnapshotReceiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use transfer::transfer_time;
pub use trouble::ReplicationProblem;
use types::{Raft, Types};
use view::RaftView;

use crate::database;
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::metrics::Durations;
use skein_cluster::supervision::TaskSupervisor;

/// The state of a cluster store, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStoreStatus {
    /// The leader that this node knows; it may be dead.
    pub leader: Option<NodeNumber>,
    pub voters: Vec<NodeNumber>,
    /// The learners (nodes that follow without a vote), by number.
    pub learners: Vec<NodeNumber>,
    /// A change of the voters is in progress: a write needs both the old and the new quorum.
    pub changing: bool,
    pub term: u64,
    /// The index of the last entry applied on this node; 0 for none.
    pub applied: u64,
    /// The number of voters that this node can reach. A voter counts itself.
    pub reached: usize,
    /// Why the cluster store stopped, for example a failed disk; `None` while it runs.
    pub stopped: Option<String>,
}

impl std::fmt::Debug for ClusterStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Registry").field(&self.0.config.node).finish()
    }
}

impl ClusterStore {
    /// Opens or creates the cluster store's file. Facts that were applied before are readable at once,
    /// without any other node. A new node waits until a leader adds it; the first node of a cluster
    /// must call [`bootstrap`](Self::bootstrap). `supervisor` runs the membership task and restarts it
    /// when it fails; once the cluster store has stopped, it fails at every start.
    pub async fn open(
        config: ClusterStoreConfig,
        transport: Arc<dyn RaftTransport>,
        supervisor: &dyn TaskSupervisor,
    ) -> Result<Self, ClusterStoreError> {
        let raft_config =
            config.raft().validate().map_err(|error| ClusterStoreError::Config(error.to_string()))?;
        let path = config.path.clone();
        let node = config.node;
        if !config.create && !database::exists(&path) {
            return Err(ClusterStoreError::Missing { path, node });
        }
        let (log, state_machine) = file::open(path.clone(), node).await?;
        let disk = Arc::clone(&log.disk);
        let end = log.mark.end();
        if end.is_restored() && end.confirmed.alone {
            disk.close().await;
            let [stored, confirmed] =
                [end.stored, end.confirmed.last].map(|last| last.map_or(0, |last| last.index));
            return Err(ClusterStoreError::Restored { path, stored, confirmed });
        }
        let published = state_machine.watch();
        let publisher = state_machine.publisher();
        let links = Links::new(Arc::clone(&transport), node.0, config.heartbeat);
        let raft = Raft::new(node.0, Arc::new(raft_config), links.clone(), log.clone(), state_machine)
            .await
            .map_err(|error| ClusterStoreError::Start(error.to_string()))?;
        // The metrics are empty until Raft has handled its first message.
        raft.with_raft_state(|_| ()).await.map_err(|error| ClusterStoreError::Start(error.to_string()))?;
        let freshness = watch::Sender::new(Freshness::new(clock::now()));
        let comparison = Comparison { raft: raft.clone(), log, links, freshness, bound: config.trust_for };
        let stop = CancellationToken::new();
        let elections = Elections::new(comparison.clone(), config.election);
        let running = Arc::new(tokio::sync::Mutex::new(()));
        let leaving = Leaving::default();
        let membership = members::MembershipTask {
            raft: raft.clone(),
            facts: published.clone(),
            transport: Arc::clone(&transport),
            replace_after: config.replace_after,
            leaving: leaving.clone(),
            elections: elections.clone(),
            comparison: comparison.clone(),
            stop: stop.clone(),
            running: Arc::clone(&running),
        };
        let task = move |cancel| -> BoxFuture<'static, Result<(), String>> {
            Box::pin(membership.clone().run(cancel))
        };
        supervisor.supervise("registry".to_owned(), Arc::new(task));
        Ok(Self(Arc::new(Inner {
            config,
            raft,
            transport,
            published,
            _publisher: publisher,
            snapshot_receiver: SnapshotReceiver::default(),
            disk,
            comparison,
            file_id: end.confirmed.file,
            elections,
            leaving,
            entropy: Mutex::default(),
            running,
            _stop: stop.clone().drop_guard(),
            stop,
        })))
    }

    /// Returns the facts as of the last entry applied on this node.
    pub fn state(&self) -> Arc<Facts> {
        Arc::clone(&self.0.published.borrow().1)
    }

    /// As [`Self::state`]. On the only voter, it includes the entries that it has yet to commit, as after a recovery.
    pub async fn certain_state(&self) -> std::io::Result<Arc<Facts>> {
        if !self.view().is_only_voter() {
            return Ok(self.state());
        }
        Ok(self.0.comparison.at_log_end().await.map_err(std::io::Error::other)?.state.into())
    }

    /// Returns the index of the last entry applied on this node; 0 for none.
    pub fn applied(&self) -> u64 {
        self.0.published.borrow().0
    }

    /// Waits until this node knows another leader than `known`, or none, and returns it.
    pub async fn next_leader(&self, known: Option<NodeNumber>) -> Option<NodeNumber> {
        let mut states = self.0.raft.server_metrics();
        loop {
            let leader = states.borrow_and_update().current_leader.map(NodeNumber);
            if leader != known {
                return leader;
            }
            if states.changed().await.is_err() {
                // Raft has stopped.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the state of this cluster store.
    pub fn status(&self) -> ClusterStoreStatus {
        let view = self.view();
        let numbers = |ids: &std::collections::BTreeSet<u32>| ids.iter().map(|id| NodeNumber(*id)).collect();
        ClusterStoreStatus {
            leader: view.leader.map(NodeNumber),
            voters: numbers(&view.voters),
            learners: numbers(&view.learners),
            changing: view.changing(),
            term: view.term,
            applied: self.applied(),
            reached: view.count_reached(&*self.0.transport).map_or(0, |(reached, _)| reached),
            stopped: view.stopped,
        }
    }

    /// Moves this node's vote and leadership to other nodes, so that it can be removed from the
    /// cluster.
    ///
    /// # Errors
    /// [`ProposeError::Timeout`] if no other node has taken over in time; this node continues as
    /// before.
    pub async fn hand_over(&self) -> Result<(), ProposeError> {
        let own = self.0.config.node.0;
        self.0.leaving.add(own);
        let mut metrics = self.0.raft.metrics();
        let others_lead = metrics.wait_for(|metrics| {
            !leaving::votes(metrics, own) && metrics.current_leader.is_some_and(|leader| leader != own)
        });
        let others_lead =
            tokio::time::timeout(HANDOVER_TIMEOUT, others_lead).await.is_ok_and(|result| result.is_ok());
        if !others_lead {
            self.0.leaving.remove(own);
            return Err(ProposeError::Timeout);
        }
        Ok(())
    }

    /// As [`Self::hand_over`], for a node that stays, and may get a vote again.
    pub async fn step_aside(&self) -> Result<(), ProposeError> {
        self.hand_over().await?;
        self.0.leaving.remove(self.0.config.node.0);
        Ok(())
    }

    /// Answers a message from the cluster store of node `from`.
    ///
    /// # Errors
    /// The reason why there is no answer, as text for the sender's log. A node that was removed
    /// from the cluster gets no answer: Raft does not inform it of the removal, and its votes would
    /// disturb elections.
    pub async fn handle(&self, from: NodeNumber, message: Bytes) -> Result<Bytes, String> {
        let request = codec::decode(&message).map_err(|error| error.to_string())?;
        if self.state().was_removed(from) {
            return Err(format!("node {from} was removed from the cluster"));
        }
        // openraft would block on this message, and on all later ones, until the disk has room.
        if self.0.disk.disk_space.is_full() && !matches!(request, Request::Propose { .. } | Request::Report) {
            return Err(ReplicationProblem::DiskFull.to_string());
        }
        let raft = &self.0.raft;
        let comparison = &self.0.comparison;
        let response = match request {
            Request::Append(request) => self.append(request).await?,
            Request::Vote(request) => {
                Response::Vote(self.0.elections.answer(request).await.map_err(|error| error.to_string())?)
            }
            Request::Snapshot(part) => self.0.snapshot_receiver.receive(raft, from.0, part).await?,
            Request::Propose { proposal, hops, patience_ms } => {
                let longest = self.0.config.write_timeout + transfer_time(message.len());
                let timeout = Duration::from_millis(patience_ms.into()).min(longest);
                Response::Propose(self.attempt(&proposal, hops, timeout).await)
            }
            Request::Report => Response::Report(Box::new(comparison.report(from.0))),
            Request::Lend(vote) => comparison.lend(from.0, vote).await.map(|()| Response::Lent)?,
        };
        Ok(codec::encode(&response).into())
    }

    async fn append(&self, request: AppendEntriesRequest<Types>) -> Result<Response, String> {
        let Inner { raft, comparison, elections, file_id, .. } = &*self.0;
        let committed = request.leader_commit;
        comparison.check_append(&request).map_err(|diverged| diverged.to_string())?;
        let answer = raft.append_entries(request).await.map_err(|error| error.to_string())?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            elections.record_leader_message();
            comparison.on_append(committed);
        }
        Ok(Response::Append(answer, *file_id))
    }

    /// Replaces the injected faults of the disk.
    pub fn set_disk_faults(&self, faults: DiskFaults) {
        self.0.disk.disk_space.set_faults(faults);
    }

    /// How long each sync of the cluster store's file took.
    pub fn disk_syncs(&self) -> &Durations {
        self.0.disk.disk_space.syncs()
    }

    /// Stops Raft, so that this node neither makes nor accepts a further change.
    pub async fn stop_writes(&self) {
        self.0.stop.cancel();
        // Writes that wait for disk space fail. They were never acknowledged.
        self.0.disk.disk_space.stop_waiting();
        drop(self.0.running.lock().await);
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "the cluster store's Raft instance ended with an error");
        }
    }

    /// Stops Raft and closes the file, which can then be opened again. Reads still work; writes
    /// fail.
    pub async fn shutdown(&self) {
        self.stop_writes().await;
        self.0.comparison.log.mark.sync().await;
        self.0.disk.close().await;
    }

    fn view(&self) -> RaftView {
        RaftView::of(&self.0.raft.metrics())
    }

    /// Watches the index of the last entry applied on this node (0 for none) and the facts after
    /// that entry.
    pub fn watch(&self) -> watch::Receiver<(u64, Arc<Facts>)> {
        self.0.published.clone()
    }

    /// Carries out a proposal and returns its outcome and the index of its entry. A request id is
    /// carried out only once, so a caller can safely retry after a failure.
    ///
    /// # Errors
    /// [`ProposeError`]. Only [`ProposeError::Refused`] guarantees that nothing changed.
    pub fn submit(&self, proposal: Proposal) -> BoxFuture<'_, Result<(Outcome, u64), ProposeError>> {
        Box::pin(self.carry_out(proposal, self.0.config.write_timeout))
    }
}

#[cfg(test)]
mod tests;
