//! The registry: the facts that all nodes agree on, replicated with Raft.
//!
//! openraft keeps its log and the facts in one redb file and sends its messages over a
//! [`RaftTransport`]. Any node accepts a write; reads use the local state and ask no other node. The
//! effect of each command is defined in [`skein_core::facts`].
//!
//! Invariants: an accepted fact is on the disks of a majority. The local state only moves forward
//! and is readable without a leader. A write ends within its own timeout, even if Raft gives no
//! answer.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::AppendEntriesResponse;
use openraft::{Config, SnapshotPolicy};
use skein_core::api::faults::DiskFaults;
use skein_core::facts::{Outcome, Proposal, State};
use skein_core::{NodeNumber, Random, codec};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use ulid::Ulid;

use crate::BoxFuture;
use crate::clock;
use crate::database;
use crate::entropy::Entropy;
use crate::metrics::Durations;
use crate::supervision::TaskSupervisor;

mod absence;
mod candidacy;
mod disk;
mod log;
mod members;
mod message;
mod network;
mod propose;
mod recover;
mod state_machine;
mod trouble;
mod types;

pub use candidacy::{CHECK_INTERVAL, ElectionGuard};
pub use network::RaftTransport;
pub use propose::{BootstrapError, ProposeError};
pub use recover::Recovery;
pub use trouble::Trouble;

use disk::{Disk, DiskError, Meta};
use log::Log;
use members::RaftView;
use message::{Request, Response};
use network::{Network, SnapshotReceiver};
use state_machine::{Published, StateMachine};
use types::Raft;

/// How long the other nodes may take to elect a leader and replace the votes of a node that leaves.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The interface of the registry on one node. [`RaftRegistry`] implements it with openraft; the
/// simulator has its own implementation.
pub trait Registry: Send + Sync + 'static {
    /// Watches the index of the last entry applied on this node (0 for none) and the facts after
    /// that entry.
    fn watch(&self) -> watch::Receiver<(u64, Arc<State>)>;

    /// Carries out a proposal and returns its outcome and the index of its entry. A request id is
    /// carried out only once, so a caller can safely retry after a failure.
    ///
    /// # Errors
    /// [`ProposeError`]. Only [`ProposeError::Refused`] guarantees that nothing changed.
    fn submit(&self, proposal: Proposal) -> BoxFuture<'_, Result<(Outcome, u64), ProposeError>>;
}

/// The configuration of a registry. [`RegistryConfig::new`] has the values for a real cluster.
#[derive(Debug, Clone)]
pub struct RegistryConfig {
    /// This node's number. A number must never be used again with an empty file: the leader would
    /// see a log that went backwards.
    pub node: NodeNumber,
    /// The path of the registry's file.
    pub path: PathBuf,
    /// Whether to create a missing file. Set it only for a node that has just joined or that starts
    /// a cluster: a node that lost its file has lost its votes and must join again.
    pub create: bool,
    /// The interval of the leader's heartbeats. openraft also uses it as the timeout of each
    /// message, so it must exceed the longest round trip plus the time of a follower's disk write.
    pub heartbeat: Duration,
    /// The range of the random election timeout. A follower becomes a candidate after the upper
    /// bound plus a random time from this range without a message from a leader. Both bounds must
    /// exceed `heartbeat`.
    pub election: (Duration, Duration),
    /// The timeout of [`RaftRegistry::propose`].
    pub write_timeout: Duration,
    /// The number of voters once the cluster has that many nodes: 3 or 5.
    pub voters: usize,
    /// How long a voter may be unreachable or far behind before a learner replaces it.
    pub replace_after: Duration,
    /// The number of log entries after which a snapshot is made and the log is truncated.
    pub snapshot_after: u64,
    /// The number of entries kept in the log before a snapshot, for followers that are only
    /// slightly behind.
    pub keep: u64,
}

impl RegistryConfig {
    /// Returns the usual values for `node` with its file at `path`.
    pub fn new(node: NodeNumber, path: PathBuf) -> Self {
        Self {
            node,
            path,
            create: true,
            // The longest round trip between two of the documented regions is 270 ms.
            heartbeat: Duration::from_millis(400),
            election: (Duration::from_millis(600), Duration::from_millis(1_200)),
            write_timeout: Duration::from_secs(5),
            voters: 3,
            replace_after: Duration::from_secs(300),
            snapshot_after: 2_000,
            keep: 500,
        }
    }

    /// How long writes wait for a majority that does not answer and cannot be reached before they are
    /// refused. Two heartbeats may get lost; openraft sends one every 1.5 intervals.
    fn majority_grace(&self) -> Duration {
        self.election.1.max(self.heartbeat * 4)
    }

    fn raft(&self) -> Config {
        let ms = |duration: Duration| duration.as_millis() as u64;
        Config {
            cluster_name: "skein".into(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election.0),
            election_timeout_max: ms(self.election.1),
            max_payload_entries: 64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            max_in_snapshot_log_to_keep: self.keep,
            // Must exceed `snapshot_after`; otherwise a snapshot is sent where log entries would
            // do.
            replication_lag_threshold: self.snapshot_after * 2,
            ..Config::default()
        }
    }
}

/// Why a registry could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// Another process has the file open.
    #[error("another node runs in this data directory: it has the registry {0}")]
    InUse(PathBuf),
    /// The file cannot be opened: the permissions do not allow it, or the file is damaged.
    #[error(
        "cannot open the registry {path}: {reason}; if the file is damaged, put a copy of the file back, or run \
         `skein node remove NODE` at another node and then let this node join again with an empty data directory"
    )]
    Open {
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The file is missing, and the configuration does not allow a new one.
    #[error(
        "the registry {path} is gone, and with it what node {node} has agreed to; put a copy of the file back, or run \
         `skein node remove NODE` at another node and then let this node join again with an empty data directory; \
         a node that was alone begins a new cluster there"
    )]
    Missing {
        /// The file.
        path: PathBuf,
        /// The number of this node.
        node: NodeNumber,
    },
    /// The file belongs to a node with another number.
    #[error("the registry {path} belongs to node {owner}, this is node {node}")]
    OtherNode {
        /// The path of the file.
        path: PathBuf,
        /// The number of the node that the file belongs to.
        owner: NodeNumber,
        /// The number of this node.
        node: NodeNumber,
    },
    /// The configuration is invalid; the message names the values.
    #[error("the registry's configuration: {0}")]
    Config(String),
    /// openraft did not start, or [`Recovery`] failed.
    #[error("the registry did not start: {0}")]
    Start(String),
}

/// The state of a registry, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryStatus {
    /// The leader that this node knows; it may be dead.
    pub leader: Option<NodeNumber>,
    /// The voters, by number.
    pub voters: Vec<NodeNumber>,
    /// The learners (nodes that follow without a vote), by number.
    pub learners: Vec<NodeNumber>,
    /// A change of the voters is in progress: a write needs both the old and the new majority.
    pub changing: bool,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last entry applied on this node; 0 for none.
    pub applied: u64,
    /// The number of voters that this node can reach. A voter counts itself.
    pub reached: usize,
    /// Why the registry stopped, for example a failed disk; `None` while it runs.
    pub stopped: Option<String>,
}

/// A node's registry. Clones share it.
#[derive(Clone)]
pub struct RaftRegistry(Arc<Inner>);

struct Inner {
    config: RegistryConfig,
    raft: Raft,
    transport: Arc<dyn RaftTransport>,
    published: watch::Receiver<Published>,
    /// Keeps `published` open after Raft has stopped and dropped its state machine. Otherwise all tasks that follow the
    /// facts would end, and the node with them.
    _publisher: watch::Sender<Published>,
    snapshot_receiver: SnapshotReceiver,
    disk: Arc<Disk>,
    /// The id that the registry's file got when it was created.
    file_id: Ulid,
    /// The number of append requests accepted from leaders.
    leader_messages: Arc<AtomicU64>,
    /// Whether this node is about to be removed from the cluster.
    leaving: watch::Sender<bool>,
    entropy: Mutex<Entropy>,
    /// Held while the membership task runs.
    running: Arc<tokio::sync::Mutex<()>>,
    stop: CancellationToken,
    /// Stops the membership task when the last clone is dropped without a shutdown.
    _stop: DropGuard,
}

impl std::fmt::Debug for RaftRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Registry").field(&self.0.config.node).finish()
    }
}

impl RaftRegistry {
    /// Opens or creates the registry's file. Facts that were applied before are readable at once,
    /// without any other node. A new node waits until a leader adds it; the first node of a cluster
    /// must call [`bootstrap`](Self::bootstrap). `supervisor` runs the membership task and restarts it
    /// when it fails; once the registry has stopped, it fails at every start.
    ///
    /// # Errors
    /// [`RegistryError`].
    pub async fn open(
        config: RegistryConfig,
        transport: Arc<dyn RaftTransport>,
        supervisor: &dyn TaskSupervisor,
    ) -> Result<Self, RegistryError> {
        let raft_config =
            config.raft().validate().map_err(|error| RegistryError::Config(error.to_string()))?;
        let (path, node) = (config.path.clone(), config.node);
        if !config.create && !database::exists(&path) {
            return Err(RegistryError::Missing { path, node });
        }
        let opened = tokio::task::spawn_blocking(move || open_file(path, node)).await;
        let (disk, state_machine) = opened.map_err(|error| RegistryError::Start(error.to_string()))??;
        let file_id = init_file(&disk, &config).await?;
        let (published, publisher) = (state_machine.watch(), state_machine.publisher());
        let network = Network::new(Arc::clone(&transport));
        let log = Log(Arc::clone(&disk));
        let raft = Raft::new(config.node.0, Arc::new(raft_config), network, log, state_machine)
            .await
            .map_err(|error| RegistryError::Start(error.to_string()))?;
        let (stop, leader_messages) = (CancellationToken::new(), Arc::<AtomicU64>::default());
        let running = Arc::new(tokio::sync::Mutex::new(()));
        let leaving = watch::Sender::new(false);
        let membership = members::MembershipTask {
            raft: raft.clone(),
            facts: published.clone(),
            transport: Arc::clone(&transport),
            target_voters: config.voters,
            replace_after: config.replace_after,
            leaving: leaving.subscribe(),
            leader_messages: Arc::clone(&leader_messages),
            candidacy: ElectionGuard::new(config.election.1),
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
            file_id,
            leader_messages,
            leaving,
            entropy: Mutex::default(),
            running,
            _stop: stop.clone().drop_guard(),
            stop,
        })))
    }

    /// Returns the facts as of the last entry applied on this node.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.published.borrow().1)
    }

    /// Returns the index of the last entry applied on this node; 0 for none.
    pub fn applied(&self) -> u64 {
        self.0.published.borrow().0
    }

    /// Returns the state of this registry.
    pub fn status(&self) -> RegistryStatus {
        let view = self.view();
        let numbers = |ids: &std::collections::BTreeSet<u32>| ids.iter().map(|id| NodeNumber(*id)).collect();
        RegistryStatus {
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
        self.0.leaving.send_replace(true);
        let own = self.0.config.node.0;
        let mut metrics = self.0.raft.metrics();
        let others_lead = metrics.wait_for(|metrics| {
            let votes = metrics.membership_config.membership().voter_ids().any(|id| id == own);
            !votes && metrics.current_leader.is_some_and(|leader| leader != own)
        });
        let others_lead =
            tokio::time::timeout(HANDOVER_TIMEOUT, others_lead).await.is_ok_and(|result| result.is_ok());
        if !others_lead {
            self.0.leaving.send_replace(false);
            return Err(ProposeError::Timeout);
        }
        Ok(())
    }

    /// Answers a message from the registry of node `from`.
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
        if self.0.disk.disk_space.is_full() && !matches!(request, Request::Propose { .. }) {
            return Err(Trouble::DiskFull.to_string());
        }
        let raft = &self.0.raft;
        let response = match request {
            Request::Append(request) => {
                let answer = raft.append_entries(request).await.map_err(|error| error.to_string())?;
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    self.0.leader_messages.fetch_add(1, Ordering::Relaxed);
                }
                Response::Append(answer, self.0.file_id)
            }
            Request::Vote(request) => {
                Response::Vote(raft.vote(request).await.map_err(|error| error.to_string())?)
            }
            Request::Snapshot(part) => self.0.snapshot_receiver.receive(raft, from.0, part).await?,
            Request::Propose { proposal, hops, patience_ms } => {
                let timeout = Duration::from_millis(patience_ms.into()).min(self.0.config.write_timeout);
                Response::Propose(self.attempt(&proposal, hops, timeout).await)
            }
        };
        Ok(codec::encode(&response).into())
    }

    /// Replaces the injected faults of the disk.
    pub fn set_disk_faults(&self, faults: DiskFaults) {
        self.0.disk.disk_space.set_faults(faults);
    }

    /// How long each sync of the registry's file took.
    pub fn disk_syncs(&self) -> &Durations {
        self.0.disk.disk_space.syncs()
    }

    /// Stops Raft and closes the file, which can then be opened again. Reads still work; writes
    /// fail.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        // Writes that wait for disk space fail. They were never acknowledged.
        self.0.disk.disk_space.stop_waiting();
        drop(self.0.running.lock().await);
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "the registry's Raft instance ended with an error");
        }
        self.0.disk.close().await;
    }

    fn view(&self) -> RaftView {
        RaftView::of(&self.0.raft.metrics())
    }
}

impl Registry for RaftRegistry {
    fn watch(&self) -> watch::Receiver<(u64, Arc<State>)> {
        self.0.published.clone()
    }

    fn submit(&self, proposal: Proposal) -> BoxFuture<'_, Result<(Outcome, u64), ProposeError>> {
        Box::pin(self.carry_out(proposal))
    }
}

fn open_file(path: PathBuf, node: NodeNumber) -> Result<(Arc<Disk>, StateMachine), RegistryError> {
    let failed = |reason: String| RegistryError::Open { path: path.clone(), reason };
    let disk = Disk::open(&path).map_err(|error| {
        if matches!(error, redb::Error::DatabaseAlreadyOpen) {
            RegistryError::InUse(path.clone())
        } else {
            failed(error.to_string())
        }
    });
    let disk = Arc::new(disk?);
    let owner: Option<u32> = disk.meta(&OWNER).map_err(|error| failed(error.to_string()))?;
    match owner {
        Some(owner) if owner != node.0 => {
            return Err(RegistryError::OtherNode { path, owner: NodeNumber(owner), node });
        }
        _ => {}
    }
    let state_machine = StateMachine::load(Arc::clone(&disk)).map_err(|error| failed(error.to_string()))?;
    Ok((disk, state_machine))
}

/// The number of the node that the file belongs to.
const OWNER: Meta<u32> = Meta::new("node");
/// The file's id.
const FILE_ID: Meta<Ulid> = Meta::new("file");

/// Writes this node's number and a new file id into a new file, and returns the file's id.
async fn init_file(disk: &Disk, config: &RegistryConfig) -> Result<Ulid, RegistryError> {
    let failed =
        |error: DiskError| RegistryError::Open { path: config.path.clone(), reason: error.to_string() };
    if let Some(file_id) = disk.meta(&FILE_ID).map_err(failed)? {
        return Ok(file_id);
    }
    let owner = config.node.0;
    let file_id = Ulid::from_parts(clock::unix_ms(), u128::from(Entropy::default().next_u64()));
    let written = disk.write_synced(move |transaction| {
        disk::set_meta(transaction, &OWNER, &owner)?;
        disk::set_meta(transaction, &FILE_ID, &file_id)
    });
    written.await.map_err(failed)?;
    Ok(file_id)
}

#[cfg(test)]
mod tests;
