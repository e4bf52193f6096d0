//! Counts what happens in gossip.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters since the start of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GossipCounters {
    /// Messages handed to the transport.
    pub sent: u64,
    /// The bytes of these messages.
    pub sent_bytes: u64,
    /// Valid messages received from peers.
    pub received: u64,
    /// Messages dropped because the queue was full, or because a node of a large cluster was behind.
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
pub(super) struct Counters {
    pub(super) sent: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) received: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) bad_messages: AtomicU64,
    pub(super) bad_entries: AtomicU64,
    pub(super) unknown_keys: AtomicU64,
    pub(super) unknown_versions: AtomicU64,
    pub(super) pushes: AtomicU64,
    pub(super) relays: AtomicU64,
    pub(super) restarts: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
