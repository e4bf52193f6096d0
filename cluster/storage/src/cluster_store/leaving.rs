//! Takes a node's vote before the node is removed.
//!
//! The others refuse a removed node at once. If it still had a vote, the change of the voters that follows could lack
//! its quorum. The leader orders the two steps, so that this also holds for removals that run at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::Instant;

use super::types::{Id, Metrics, Raft};

/// How long the other nodes may take to replace the vote of a node that leaves, and to elect a leader.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// The nodes that are to have no vote. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Leaving {
    /// Each entry expires, so that a node whose removal was given up can vote again.
    until: watch::Sender<BTreeMap<Id, Instant>>,
    /// Held while the voters change, and while a removal is written.
    pub(super) turn: Arc<Mutex<()>>,
}

impl Leaving {
    pub(super) fn add(&self, node: Id) {
        let now = Instant::now();
        self.until.send_modify(|all| {
            all.retain(|_, until| *until > now);
            all.insert(node, now + HANDOVER_TIMEOUT);
        });
    }

    pub(super) fn remove(&self, node: Id) {
        self.until.send_modify(|all| _ = all.remove(&node));
    }

    pub(super) fn nodes(&self) -> BTreeSet<Id> {
        let now = Instant::now();
        self.until.borrow().iter().filter(|(_, until)| **until > now).map(|(node, _)| *node).collect()
    }

    /// Waits on the leader until `node` has lost its vote. It gets none while the guard is held. Returns `None` if this
    /// node no longer leads, as after it has given up its own vote.
    pub(super) async fn take_vote(&self, raft: &Raft, node: Id) -> Option<MutexGuard<'_, ()>> {
        self.add(node);
        let mut metrics = raft.metrics();
        loop {
            let turn = self.turn.lock().await;
            let now = metrics.borrow_and_update().clone();
            if !now.state.is_leader() || !votes(&now, now.id) {
                return None;
            }
            let is_committed = now.last_applied >= *now.membership_config.log_id();
            if is_committed && !votes(&now, node) {
                return Some(turn);
            }
            drop(turn);
            if metrics.changed().await.is_err() {
                return None;
            }
        }
    }
}

pub(super) fn votes(metrics: &Metrics, node: Id) -> bool {
    metrics.membership_config.membership().voter_ids().any(|id| id == node)
}
