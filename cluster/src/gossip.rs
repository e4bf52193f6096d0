//! Gossip: every node spreads its own record and those of its Machines to all other nodes.
//!
//! chitchat stores and reconciles the state. This module carries chitchat's messages over any
//! [`GossipTransport`], writes this node's keys, and turns the state into [`Members`], from which
//! [`crate::publish`] makes the snapshot. chitchat's types and its lock do not leave this module.
//!
//! Invariants: an entry that cannot be decoded is counted and affects no other entry. A node that
//! chitchat has forgotten stays in [`Members`], marked as not alive. A value longer than
//! [`MAX_VALUE`] is never written, because chitchat would silently stop spreading this node's later
//! keys.

mod driver;
mod entry;
#[cfg(test)]
pub(crate) mod net;
pub mod push;
mod socket;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
pub use entry::{MAX_VALUE, ValueTooLong};
use imbl::OrdMap;
use skein_model::key::{GossipKey, NodeRecord};
use skein_model::record::MachineRecord;
use skein_model::snapshot::NodeFacts;
use skein_model::{MachineId, NodeNumber};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use ulid::Ulid;

use crate::BoxFuture;
use crate::supervision::TaskSupervisor;

/// Sends gossip messages to peers. A node sends them over its backhaul.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends `message` (at most [`MAX_MESSAGE`] bytes) without blocking. A message that cannot be
    /// sent is dropped, because gossip repeats its messages.
    fn send(&self, peer: NodeNumber, message: Bytes);
}

/// The longest message that chitchat makes, in bytes: 65,507 of content and a header of three.
/// Longer messages from peers are dropped and counted.
pub const MAX_MESSAGE: usize = 65_510;

/// The entry that [`Gossip::set_unreadable`] publishes: a record of a Machine that does not exist. Its
/// text is not base64url.
const UNREADABLE: (MachineId, &str) = (MachineId::from_bits(u64::MAX), "%");

/// Every node whose own record gossip has received, dead nodes included. Successive versions of the
/// map share values: an unchanged node keeps its `Arc`, and an unchanged Machine keeps its record's
/// `Arc`.
pub type Members = OrdMap<NodeNumber, Arc<NodeFacts>>;

/// The interface of gossip: a node publishes its own records and reads those of the other nodes.
/// [`Gossip`] implements it with chitchat; the simulator has its own implementation.
pub trait Membership: Send + Sync + 'static {
    /// Publishes the node's own record. At the start, call [`Self::set_machines`] first: nothing is
    /// published before the node's record is set.
    ///
    /// # Errors
    /// [`ValueTooLong`] if the record is too long; nothing is changed then.
    fn set_node(&self, record: &NodeRecord) -> Result<(), ValueTooLong>;

    /// Publishes the records of all Machines. Machines that are not in `records` are removed on
    /// every node.
    ///
    /// # Errors
    /// [`ValueTooLong`] for the first record that is too long; nothing is changed then.
    fn set_machines(&self, records: &OrdMap<MachineId, MachineRecord>) -> Result<(), ValueTooLong>;

    /// Sets the nodes that exist, usually all nodes in the registry. Gossip keeps contacting those
    /// that are not alive, so that the cluster reconnects after a partition of any length.
    fn set_seeds(&self, seeds: BTreeSet<NodeNumber>);

    /// Watches all known nodes, this node included.
    fn members(&self) -> watch::Receiver<Members>;
}

/// The configuration of gossip. Make it with [`GossipConfig::new`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipConfig {
    /// This node's number.
    pub number: NodeNumber,
    /// The generation must grow at each start of the node; the wall clock in microseconds does. If
    /// other nodes know a greater generation, gossip restarts with one above it.
    pub generation: u64,
    /// The cluster's id; messages of other clusters are refused.
    pub cluster: Ulid,
    /// The interval at which this node gossips with three other nodes. Default 500 ms. A shorter
    /// interval costs CPU time and detects dead nodes sooner.
    pub tick: Duration,
    /// How long new changes wait after chitchat's state was read; they are then published together.
    /// Default 10 ms. It delays a change only under load.
    pub coalesce: Duration,
    /// A node is considered alive for this long after a message from it or a new heartbeat, even if
    /// the failure detector reports it dead. The detector counts pushes as heartbeats, so after a
    /// burst of pushes it reports a node dead too early. Default 2 s.
    pub alive_floor: Duration,
    /// How long chitchat keeps the state of a dead generation. Default 10 minutes. Each dead
    /// generation is in every digest for half of this time, and a digest over 65 KB (about 1,000
    /// generations) ends chitchat's task. [`Members`] keeps the node longer.
    pub dead_grace: Duration,
    /// Up to this number of nodes, a change is pushed to all of them. In larger clusters it is
    /// pushed to some nodes of each region, which relay it. Default 25.
    pub push_to_all: usize,
    /// The queue length for messages to chitchat. Further messages are dropped and counted. Default
    /// 256.
    pub queue: usize,
}

impl GossipConfig {
    /// Returns the default configuration of a node.
    pub fn new(number: NodeNumber, generation: u64, cluster: Ulid) -> Self {
        Self {
            number,
            generation,
            cluster,
            tick: Duration::from_millis(500),
            coalesce: Duration::from_millis(10),
            alive_floor: Duration::from_secs(2),
            dead_grace: Duration::from_secs(600),
            push_to_all: 25,
            queue: 256,
        }
    }
}

/// Counters since the start of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GossipCounters {
    /// Messages handed to the transport.
    pub sent: u64,
    /// The bytes of these messages.
    pub sent_bytes: u64,
    /// Valid messages received from peers.
    pub received: u64,
    /// Messages dropped because the queue was full.
    pub dropped: u64,
    /// Messages that could not be decoded or were too long.
    pub bad_messages: u64,
    /// Entries, or whole node states, that are malformed or contradict their key.
    pub bad_entries: u64,
    /// Keys that this build does not know.
    pub unknown_keys: u64,
    /// Values of a format version that this build does not know.
    pub unknown_versions: u64,
    /// Exchanges with peers that were started to push this node's own changes.
    pub pushes: u64,
    /// Exchanges with peers that were started to relay changes of other nodes.
    pub relays: u64,
    /// Restarts of chitchat: its task failed, or other nodes knew a greater generation of this
    /// node.
    pub restarts: u64,
}

#[derive(Debug, Default)]
struct Counters {
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    received: AtomicU64,
    dropped: AtomicU64,
    bad_messages: AtomicU64,
    bad_entries: AtomicU64,
    unknown_keys: AtomicU64,
    unknown_versions: AtomicU64,
    pushes: AtomicU64,
    relays: AtomicU64,
    restarts: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The state that this node publishes, and the nodes that it may contact.
#[derive(Debug, Default)]
struct OwnState {
    /// The node's own record. Nothing is published before it is set, so that other nodes see a
    /// restarted node with all its Machines at once.
    node: Option<String>,
    /// The reason why this node cannot follow the registry or update its snapshot.
    trouble: Option<String>,
    machines: BTreeMap<MachineId, String>,
    /// Whether an unreadable entry is published, because `skein chaos` injects that fault.
    unreadable: bool,
    changed: bool,
    seeds: BTreeSet<NodeNumber>,
    new_seeds: bool,
}

type VersionReply = oneshot::Sender<(u64, u64)>;

/// State that is kept across restarts of chitchat. The running instance holds its lock.
#[derive(Debug)]
struct RestartState {
    generation: u64,
    starts: u64,
    /// Messages that arrived before the first start of chitchat.
    waiting: Option<socket::MessageQueue>,
    /// The members known so far.
    view: view::GossipView,
    /// Requests for this node's version.
    version_requests: mpsc::Receiver<VersionReply>,
    /// Requests that are answered after the next read of chitchat's state.
    pending_replies: Vec<VersionReply>,
}

#[derive(Debug)]
struct GossipNode {
    config: GossipConfig,
    own: Mutex<OwnState>,
    /// When the last message came from each peer directly.
    heard: Mutex<BTreeMap<NodeNumber, Instant>>,
    wake: Notify,
    inbound: ArcSwap<mpsc::Sender<(NodeNumber, Bytes)>>,
    members: watch::Sender<Members>,
    counters: Counters,
    cancel: CancellationToken,
}

impl GossipNode {
    fn with_own<T>(&self, action: impl FnOnce(&mut OwnState) -> T) -> T {
        // A panic while the lock was held leaves plain data that is still usable.
        action(&mut self.own.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn with_heard<T>(&self, action: impl FnOnce(&mut BTreeMap<NodeNumber, Instant>) -> T) -> T {
        action(&mut self.heard.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Gossip has stopped because [`Gossip::shutdown`] was called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("gossip has been shut down")]
pub struct Stopped;

/// The node's gossip. Clones share it. It stops with [`Gossip::shutdown`] or when the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub struct Gossip {
    shared: Arc<GossipNode>,
    requests: mpsc::Sender<VersionReply>,
    restart_state: Arc<tokio::sync::Mutex<RestartState>>,
    _stop: Arc<DropGuard>,
}

impl Gossip {
    /// Starts gossip. `supervisor` restarts chitchat with a greater generation when a peer made its
    /// task panic or when other nodes know a greater generation of this node.
    pub fn start(
        config: GossipConfig,
        transport: Arc<dyn GossipTransport>,
        supervisor: &dyn TaskSupervisor,
    ) -> Self {
        let (requests, version_requests) = mpsc::channel(16);
        let cancel = CancellationToken::new();
        let (inbound, waiting) = mpsc::channel(config.queue.max(1));
        let restart_state = RestartState {
            generation: config.generation,
            starts: 0,
            waiting: Some(waiting),
            view: view::GossipView::new(config.number),
            version_requests,
            pending_replies: Vec::new(),
        };
        let restart_state = Arc::new(tokio::sync::Mutex::new(restart_state));
        let shared = Arc::new(GossipNode {
            config,
            own: Mutex::default(),
            heard: Mutex::default(),
            wake: Notify::new(),
            inbound: ArcSwap::from_pointee(inbound),
            members: watch::Sender::new(Members::new()),
            counters: Counters::default(),
            cancel: cancel.clone(),
        });
        let (task_shared, task_state) = (Arc::clone(&shared), Arc::clone(&restart_state));
        let task = move |cancel| -> BoxFuture<'static, Result<(), String>> {
            Box::pin(driver::run(
                Arc::clone(&task_shared),
                Arc::clone(&transport),
                Arc::clone(&task_state),
                cancel,
            ))
        };
        supervisor.supervise("gossip".to_owned(), Arc::new(task));
        Self { shared, requests, restart_state, _stop: Arc::new(cancel.drop_guard()) }
    }

    /// Publishes the record of one Machine.
    ///
    /// # Errors
    /// [`ValueTooLong`] if the record is too long; nothing is changed then.
    pub fn set_machine(&self, record: &MachineRecord) -> Result<(), ValueTooLong> {
        let text = entry::to_text(record)?;
        self.write(|own| own.machines.insert(record.id, text.clone()).as_ref() != Some(&text));
        Ok(())
    }

    /// Withdraws the record of a Machine; it is removed on every node.
    pub fn remove_machine(&self, id: MachineId) {
        self.write(|own| own.machines.remove(&id).is_some());
    }

    /// Queues a message from a peer for chitchat. Never blocks: when the queue is full, the message
    /// is dropped and counted.
    pub fn queue_message(&self, peer: NodeNumber, message: Bytes) {
        if message.len() > MAX_MESSAGE {
            count(&self.shared.counters.bad_messages);
        } else if self.shared.inbound.load().try_send((peer, message)).is_err() {
            count(&self.shared.counters.dropped);
        }
    }

    /// Returns this node's generation and version, including everything that was set before this
    /// call. Another node that has received this state shows the same two numbers.
    ///
    /// # Errors
    /// [`Stopped`] after a shutdown.
    pub async fn own_version(&self) -> Result<(u64, u64), Stopped> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(reply).await.map_err(|_| Stopped)?;
        answer.await.map_err(|_| Stopped)
    }

    /// Returns the counters since the start of the node.
    pub fn counters(&self) -> GossipCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.shared.counters;
        GossipCounters {
            sent: read(&counters.sent),
            sent_bytes: read(&counters.sent_bytes),
            received: read(&counters.received),
            dropped: read(&counters.dropped),
            bad_messages: read(&counters.bad_messages),
            bad_entries: read(&counters.bad_entries),
            unknown_keys: read(&counters.unknown_keys),
            unknown_versions: read(&counters.unknown_versions),
            pushes: read(&counters.pushes),
            relays: read(&counters.relays),
            restarts: read(&counters.restarts),
        }
    }

    /// Stops gossip and waits until chitchat has ended. Other nodes consider this node dead after
    /// some seconds.
    pub async fn shutdown(&self) {
        self.shared.cancel.cancel();
        // Callers of `own_version` get an error instead of waiting for an answer that never comes.
        self.restart_state.lock().await.version_requests.close();
    }

    /// Publishes the reason why this node cannot follow the registry or update its snapshot, or `None` when it can.
    ///
    /// # Errors
    /// [`ValueTooLong`] if the text is too long; nothing is changed then.
    pub fn set_trouble(&self, trouble: Option<String>) -> Result<(), ValueTooLong> {
        let text = trouble.map(|trouble| entry::to_text(&trouble)).transpose()?;
        self.write(|own| {
            let changed = own.trouble != text;
            own.trouble = text;
            changed
        });
        Ok(())
    }

    /// Publishes an entry that no node can decode, or withdraws it. `skein chaos` injects it.
    pub fn set_unreadable(&self, unreadable: bool) {
        self.write(|own| std::mem::replace(&mut own.unreadable, unreadable) != unreadable);
    }

    fn write(&self, change: impl FnOnce(&mut OwnState) -> bool) {
        let changed = self.shared.with_own(|own| {
            let changed = change(own);
            own.changed |= changed;
            changed
        });
        if changed {
            self.shared.wake.notify_one();
        }
    }
}

impl Membership for Gossip {
    fn set_node(&self, record: &NodeRecord) -> Result<(), ValueTooLong> {
        let text = entry::to_text(record)?;
        self.write(|own| {
            let changed = own.node.as_ref() != Some(&text);
            own.node = Some(text);
            changed
        });
        Ok(())
    }

    fn set_machines(&self, records: &OrdMap<MachineId, MachineRecord>) -> Result<(), ValueTooLong> {
        let mut machines = BTreeMap::new();
        for (id, record) in records {
            machines.insert(*id, entry::to_text(record)?);
        }
        self.write(|own| {
            let changed = own.machines != machines;
            own.machines = machines;
            changed
        });
        Ok(())
    }

    fn set_seeds(&self, mut seeds: BTreeSet<NodeNumber>) {
        seeds.remove(&self.shared.config.number);
        let has_new = self.shared.with_own(|own| {
            let has_new = !seeds.is_subset(&own.seeds);
            own.seeds = seeds;
            own.new_seeds |= has_new;
            has_new
        });
        if has_new {
            self.shared.wake.notify_one();
        }
    }

    fn members(&self) -> watch::Receiver<Members> {
        self.shared.members.subscribe()
    }
}

/// The key of a node's own record.
fn node_key() -> String {
    GossipKey::Node.to_string()
}

/// The key of a Machine's record.
fn machine_key(id: MachineId) -> String {
    GossipKey::Machine(id).to_string()
}
