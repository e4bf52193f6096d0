//! Gossip: every node spreads its own record and those of its Machines to all other nodes.
//!
//! chitchat stores and reconciles the state. This module carries chitchat's messages over any
//! [`GossipTransport`], writes this node's keys, and turns the state into [`Members`], from which
//! [`crate::publish`] makes the cluster view. chitchat's types and its lock do not leave this module.
//!
//! Invariants: an entry that cannot be decoded is counted and affects no other entry. A node that
//! chitchat has forgotten stays in [`Members`], marked as not alive. A value longer than
//! [`MAX_VALUE`] is never written, because chitchat would silently stop spreading this node's later
//! keys.

mod config;
mod counters;
mod driver;
mod entry;
#[cfg(test)]
pub(crate) mod net;
mod node;
pub mod push;
mod relay;
mod socket;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use bytes::Bytes;
pub use config::{GossipConfig, GossipTransport, HEARTBEAT_WINDOW, MAX_MESSAGE};
pub use counters::GossipCounters;
use counters::{Counters, count};
use driver::{RestartState, VersionReply};
pub use entry::{MAX_VALUE, ValueTooLong};
use imbl::OrdMap;
pub use node::Members;
use node::{GossipNode, OwnState};
use skein_model::disk::DiskReport;
use skein_model::edges::EdgeReport;
use skein_model::key::NodeRecord;
use skein_model::record::MachineRecord;
use skein_model::room::Room;
use skein_model::{MachineId, NodeNumber, RegionCode};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use view::GossipView;

use crate::BoxFuture;
use crate::supervision::TaskSupervisor;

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

    /// Sets the nodes that exist, usually all nodes in the cluster store. Gossip keeps contacting those
    /// that are not alive, so that the cluster reconnects after a partition of any length.
    fn set_seeds(&self, seeds: BTreeSet<NodeNumber>);

    /// Watches all known nodes, this node included.
    fn members(&self) -> watch::Receiver<Members>;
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
            view: GossipView::new(config.number),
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
        let task_shared = Arc::clone(&shared);
        let task_state = Arc::clone(&restart_state);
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

    /// Fetches the changes that `peer` knows, for a caller that waits for them. Never blocks. This does nothing in a small
    /// cluster, where all changes are pushed at once.
    pub fn fetch_from(&self, peer: NodeNumber) {
        if self.shared.with_own(|own| own.is_large && own.to_fetch.insert(peer)) {
            self.shared.wake.notify_one();
        }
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

    /// Publishes the reason why this node cannot follow the cluster store or update its cluster view, or `None` when it
    /// can.
    ///
    /// # Errors
    /// [`ValueTooLong`] if the text is too long; nothing is changed then.
    pub fn set_trouble(&self, trouble: Option<String>) -> Result<(), ValueTooLong> {
        let text = trouble.map(|trouble| entry::to_text(&trouble)).transpose()?;
        self.write_report(|own| {
            let changed = own.trouble != text;
            own.trouble = text;
            changed
        });
        Ok(())
    }

    /// Publishes the state of this node's edge.
    ///
    /// # Errors
    /// As [`Self::set_trouble`].
    pub fn set_edge(&self, report: EdgeReport) -> Result<(), ValueTooLong> {
        let text = entry::to_text(&report)?;
        self.write(|own| own.edge.replace(text.clone()) != Some(text));
        Ok(())
    }

    /// # Errors
    /// As [`Self::set_trouble`].
    pub fn set_disk(&self, report: DiskReport) -> Result<(), ValueTooLong> {
        let text = entry::to_text(&report)?;
        self.write_report(|own| own.disk.replace(text.clone()) != Some(text));
        Ok(())
    }

    /// Publishes what placement has to know of this node.
    ///
    /// # Errors
    /// As [`Self::set_trouble`].
    pub fn set_room(&self, room: Room) -> Result<(), ValueTooLong> {
        let text = entry::to_text(&room)?;
        self.write_report(|own| own.room.replace(text.clone()) != Some(text));
        Ok(())
    }

    /// Sets whether the cluster is large. This node then gossips less often, only with its neighbours (see [`push`]), and
    /// waits longer for the heartbeats of others. All nodes have to agree on this.
    pub fn set_large(&self, is_large: bool) {
        self.shared.with_own(|own| own.is_large = is_large);
    }

    /// Sets the regions of all nodes, so that this node knows its neighbours before it has heard of them.
    pub fn set_regions(&self, regions: BTreeMap<NodeNumber, RegionCode>) {
        self.shared.with_own(|own| own.regions = regions);
    }

    /// Publishes an entry that no node can decode, or withdraws it. `skein chaos` injects it.
    pub fn set_unreadable(&self, unreadable: bool) {
        self.write(|own| std::mem::replace(&mut own.unreadable, unreadable) != unreadable);
    }

    fn write(&self, change: impl FnOnce(&mut OwnState) -> bool) {
        self.write_report(|own| {
            let changed = change(own);
            own.is_urgent |= changed;
            changed
        });
    }

    /// As [`Self::write`], for a change that is not urgent.
    fn write_report(&self, change: impl FnOnce(&mut OwnState) -> bool) {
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
            machines.insert(*id, entry::bytes_to_text(&record.encode())?);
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

#[cfg(test)]
mod tests;
