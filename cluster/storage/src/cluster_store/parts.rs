//! The parts of a node's cluster store.

use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use ulid::Ulid;

use super::comparison::Comparison;
use super::config::ClusterStoreConfig;
use super::disk::Disk;
use super::elections::Elections;
use super::leaving::Leaving;
use super::link::RaftTransport;
use super::snapshots::SnapshotReceiver;
use super::state_machine::Published;
use super::types::Raft;
use skein_entropy::Entropy;

/// A node's cluster store. Clones share it.
#[derive(Clone)]
pub struct ClusterStore(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) config: ClusterStoreConfig,
    pub(super) raft: Raft,
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) published: watch::Receiver<Published>,
    /// Keeps `published` open after Raft has stopped and dropped its state machine. Otherwise all tasks that follow the
    /// facts would end, and the node with them.
    pub(super) _publisher: watch::Sender<Published>,
    pub(super) snapshot_receiver: SnapshotReceiver,
    pub(super) disk: Arc<Disk>,
    pub(super) comparison: Comparison,
    /// The id that the cluster store's file got when it was created.
    pub(super) file_id: Ulid,
    pub(super) elections: Elections,
    pub(super) leaving: Leaving,
    pub(super) entropy: Mutex<Entropy>,
    /// Held while the membership task runs.
    pub(super) running: Arc<tokio::sync::Mutex<()>>,
    pub(super) stop: CancellationToken,
    /// Stops the membership task when the last clone is dropped without a shutdown.
    pub(super) _stop: DropGuard,
}
