//! What the tasks of the backhaul share.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use imbl::OrdMap;
use quinn::{ConnectionError, Endpoint};
use skein_model::NodeNumber;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::conn::Conn;
use super::counters::Counters;
use super::endpoint::{Cores, QuicSettings};
use super::peer::Peer;
use super::peers::Peers;
use super::removal::{RemovalEvidence, Witness};
use super::types::{BackhaulConfig, Inbound, JoinPolicy};
use crate::identity::Identity;
use crate::link::LinkTable;
use crate::supervision::TaskSupervisor;

/// The connections of this node with its peers. Clones share them.
#[derive(Clone)]
pub struct Backhaul(pub(super) Arc<BackhaulParts>);

pub(super) struct Handlers {
    pub(super) inbound: Arc<dyn Inbound>,
    pub(super) join_policy: Arc<dyn JoinPolicy>,
}

pub(super) struct BackhaulParts {
    pub(super) config: BackhaulConfig,
    pub(super) identity: Arc<Identity>,
    /// Identifies this process among processes with the same identity: the start time in
    /// microseconds, then random bytes. The value of an older process is smaller.
    pub(super) process_id: [u8; 16],
    /// The address of the last connection that proved this node's own identity.
    pub(super) duplicate_caller: watch::Sender<Option<SocketAddr>>,
    pub(super) endpoint: Endpoint,
    /// The settings of new connections.
    pub(super) quic: ArcSwap<QuicSettings>,
    /// The bytes by which the windows of streams may still grow.
    pub(super) spare_window: Arc<Semaphore>,
    /// The simulated latencies and faults of the links to peers.
    pub(super) links: LinkTable,
    /// The round trip to each peer, and whether the peer is suspect.
    pub(super) proximity: Arc<Peers>,
    /// The connections with each peer.
    pub(super) peers: ArcSwap<OrdMap<NodeNumber, Arc<Peer>>>,
    /// The addresses of all members in the cluster store. Peers listen on them and dial from them.
    pub(super) addresses: ArcSwap<HashSet<SocketAddr>>,
    /// Held while the set of peers changes.
    pub(super) peers_lock: Mutex<()>,
    /// The SHA-256 of the public keys of removed nodes.
    pub(super) fenced: ArcSwap<BTreeSet<[u8; 32]>>,
    pub(super) known_nodes: super::tls::KnownNodes,
    pub(super) witness: ArcSwap<Witness>,
    pub(super) removal_evidence: watch::Sender<RemovalEvidence>,
    /// See [`Backhaul::connect_on_demand`].
    pub(super) connects_on_demand: watch::Sender<bool>,
    pub(super) handlers: OnceLock<Handlers>,
    pub(super) serving: watch::Sender<bool>,
    pub(super) counters: Counters,
    /// The runtime for tasks that answer queries and manage connections.
    pub(super) runtime: Handle,
    /// The runtimes for tasks that carry packets and requests.
    pub(super) cores: Cores,
    /// Restarts the tasks that keep the connections to peers open.
    pub(super) supervisor: Arc<dyn TaskSupervisor>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    /// Stops the task that sends delayed packets of simulated links. It is cancelled last, so that
    /// peers receive the closing messages.
    pub(super) stop_delivery: CancellationToken,
}

impl BackhaulParts {
    /// Runs a task until backhaul is closed.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.runtime, task);
    }

    /// Like [`Self::spawn`], but on the given core, for tasks that carry packets.
    pub(super) fn spawn_on(&self, core: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(self.stop.clone().run_until_cancelled_owned(task), core);
    }

    /// Runs a task that ends with its stream. The tasks are spread over the cores; this is cheaper
    /// than [`Self::spawn`].
    pub(super) fn spawn_stream(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task, self.cores.next());
    }

    /// Runs a task that answers a query and ends with its stream.
    pub(super) fn spawn_answer(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task, &self.runtime);
    }

    /// Returns the peer with this number. It is created if the cluster store does not list it yet.
    pub(super) fn get_or_add_peer(&self, number: NodeNumber) -> Arc<Peer> {
        let _guard = self.peers_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let table = self.peers.load_full();
        if let Some(peer) = table.get(&number) {
            return Arc::clone(peer);
        }
        let peer = Arc::new(Peer::new(number, self.proximity.get_or_insert(number, None), &self.stop));
        self.peers.store(Arc::new(table.update(number, Arc::clone(&peer))));
        peer
    }

    /// Waits until [`Backhaul::serve`] has set the handlers, and returns them.
    pub(super) async fn handlers(&self) -> Option<&Handlers> {
        if self.handlers.get().is_none() {
            self.serving.subscribe().wait_for(|serving| *serving).await.ok()?;
        }
        self.handlers.get()
    }

    /// Records whether `peer` has closed a connection because this node was removed.
    pub(super) fn record_close(&self, peer: NodeNumber, end: &ConnectionError) {
        let accepted = |conn: &Arc<Conn>| {
            conn.accepted.load(Ordering::Relaxed) && conn.connection.close_reason().is_none()
        };
        let is_accepted = || self.peers.load().values().any(|peer| peer.conns().iter().any(accepted));
        self.removal_evidence
            .send_if_modified(|evidence| evidence.record(self.identity.number(), peer, end, is_accepted));
    }

    /// Returns the interval between probes of an idle peer.
    pub(super) fn probe_idle(&self) -> Duration {
        if *self.connects_on_demand.borrow() {
            // This only keeps the connection open: QUIC closes it after three of these.
            return self.config.probe_idle * 2;
        }
        let peers = self.peers.load().len() as u32;
        idle_interval(peers).clamp(self.config.probe_busy, self.config.probe_idle)
    }
}

/// Keeps the number of probes low: up to ten peers get at most 10 probes per second in total, and 50
/// peers about 3, since gossip also detects dead nodes.
pub(super) fn idle_interval(peers: u32) -> Duration {
    Duration::from_millis(100) * peers * peers.max(10) / 10
}
