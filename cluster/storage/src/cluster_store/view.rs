//! What the cluster store reads of openraft's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::{ServerState, Vote};
use skein_model::NodeNumber;
use tokio::sync::watch;

use super::link::RaftTransport;
use super::types::{Id, Metrics};

/// A copy of openraft's metrics at one moment. Holding a borrow of the metrics across an await
/// would block the node's Raft.
#[derive(Debug, Clone)]
pub(super) struct RaftView {
    pub(super) me: Id,
    pub(super) leader: Option<Id>,
    pub(super) leads: bool,
    pub(super) term: u64,
    pub(super) vote: Vote<Id>,
    pub(super) voters: BTreeSet<Id>,
    pub(super) learners: BTreeSet<Id>,
    /// The sets of voters that must each have a quorum: one set, or two during a change of the
    /// voters.
    pub(super) quorums: Vec<BTreeSet<Id>>,
    /// On the leader: the time since a quorum last answered.
    pub(super) quorum_ack: Option<Duration>,
    pub(super) last_index: u64,
    /// On the leader: the last log index that each node is known to hold.
    pub(super) matched: BTreeMap<Id, u64>,
    /// The reason why Raft has stopped.
    pub(super) stopped: Option<String>,
}

impl RaftView {
    pub(super) fn of(metrics: &watch::Receiver<Metrics>) -> Self {
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        Self {
            me: metrics.id,
            leader: metrics.current_leader,
            leads: metrics.state == ServerState::Leader,
            term: metrics.current_term,
            vote: metrics.vote,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            quorums: membership.get_joint_config().clone(),
            quorum_ack: metrics.millis_since_quorum_ack.map(Duration::from_millis),
            last_index: metrics.last_log_index.unwrap_or(0),
            matched: metrics
                .replication
                .iter()
                .flatten()
                .filter_map(|(id, log_id)| log_id.map(|log_id| (*id, log_id.index)))
                .collect(),
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.voters.len() == 1 && self.voters.contains(&self.me)
    }

    /// Whether a change of the voters is in progress.
    pub(super) fn changing(&self) -> bool {
        self.quorums.len() > 1
    }

    /// Returns the number of reachable voters and of all voters. A voter counts itself as reachable.
    /// During a change, the set with the smaller reachable share counts. `None` if there are no
    /// voters yet.
    pub(super) fn count_reached(&self, transport: &dyn RaftTransport) -> Option<(usize, usize)> {
        let is_reachable = |id: &&Id| **id == self.me || transport.reachable(NodeNumber(**id));
        let counts =
            self.quorums.iter().map(|voters| (voters.iter().filter(is_reachable).count(), voters.len()));
        counts.filter(|(_, voters)| *voters > 0).min_by_key(|(reached, voters)| reached * 1_000 / voters)
    }
}
