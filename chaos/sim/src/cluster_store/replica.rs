//! The Raft state of one node: its term, vote and log, and for the leader the progress of the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skein_model::NodeNumber;
use skein_model::facts::{Facts, Outcome, Proposal, Refusal};
use skein_storage::cluster_store::ElectionGuard;
use ulid::Ulid;

use super::handle::ClusterStoreHandle;
use super::message::{Entry, LogPosition};
use crate::schedule::Micros;

#[derive(Debug, Clone, Default)]
pub(super) struct Replica {
    // State on disk.
    pub(super) term: u64,
    pub(super) voted: Option<NodeNumber>,
    pub(super) log: Vec<Entry>,
    pub(super) applied: usize,
    pub(super) state: Arc<Facts>,
    /// The leader of this term, once a majority has voted for it. openraft writes this to disk too.
    pub(super) leader: Option<NodeNumber>,
    // State in memory.
    pub(super) incarnation: Option<u64>,
    pub(super) handle: Option<ClusterStoreHandle>,
    pub(super) commit: usize,
    pub(super) role: Role,
    /// The last time at which the node started, heard from a leader, voted, or learned of a new term.
    pub(super) heard: Micros,
    /// The number of leader messages accepted since the node's start, which [`ElectionGuard`] uses.
    pub(super) leader_messages: u64,
    /// Decides whether the node may start an election. `None` until the first check.
    pub(super) candidacy: Option<ElectionGuard>,
    /// Whether the node may start an election when its timeout has passed.
    pub(super) may_start_election: bool,
    /// The random part of the election timeout, chosen at the node's start.
    pub(super) timeout: Micros,
    /// Whether another voter is known to have a longer log.
    pub(super) has_shorter_log: bool,
    /// For the leader: the writes that are not committed yet, with the nodes that forwarded them.
    pub(super) forwarded: BTreeMap<Ulid, NodeNumber>,
}

#[derive(Debug, Clone, Default)]
pub(super) enum Role {
    #[default]
    Follower,
    Candidate(BTreeSet<NodeNumber>),
    Leader(LeaderState),
}

#[derive(Debug, Clone, Default)]
pub(super) struct LeaderState {
    pub(super) followers: BTreeMap<NodeNumber, Follower>,
    /// The time of each voter's last answer.
    pub(super) answered: BTreeMap<NodeNumber, Micros>,
    /// The number of the last message that was sent to a follower.
    pub(super) last_message: u64,
}

/// The leader's knowledge of another node.
#[derive(Debug, Clone, Default)]
pub(super) struct Follower {
    pub(super) next: usize,
    pub(super) matched: usize,
    /// The last commit index that was sent to the node.
    pub(super) sent_commit: usize,
    /// The number of the message whose answer is pending. There is at most one.
    pub(super) pending_message: Option<u64>,
}

/// Returns the next term for an election that `number` starts. The node number is part of the term, as in
/// openraft. If two nodes start an election at once, the higher number has the later term, so votes cannot
/// be split for ever.
pub(super) fn next_term(term: u64, number: NodeNumber) -> u64 {
    ((term >> 32) + 1) << 32 | u64::from(number.0)
}

impl Replica {
    /// Adds an entry that all nodes have from the start.
    pub(super) fn append_initial(&mut self, proposal: Proposal) {
        let mut state = Facts::clone(&self.state);
        let (outcome, _) = state.apply(&proposal);
        debug_assert!(outcome.is_ok(), "the initial commands must be accepted: {outcome:?}");
        self.state = Arc::new(state);
        self.log.push(Entry { term: 0, proposal: Some(Arc::new(proposal)) });
        self.applied = self.log.len();
    }

    pub(super) fn restart(
        &mut self,
        now: Micros,
        incarnation: u64,
        timeout: Micros,
        handle: ClusterStoreHandle,
    ) {
        (self.incarnation, self.handle) = (Some(incarnation), Some(handle));
        (self.leader_messages, self.candidacy, self.may_start_election) = (0, None, true);
        self.role = Role::Follower;
        (self.commit, self.heard, self.timeout) = (self.applied, now, timeout);
        self.forwarded.clear();
        self.has_shorter_log = false;
    }

    pub(super) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns the time without a leader after which this node starts an election.
    pub(super) fn election_timeout(&self, lease: Micros) -> Micros {
        let lease_wait = if self.leader.is_some() { lease } else { 0 };
        // A node with a shorter log cannot win, so it waits longer than the others: openraft's
        // `smaller_log_timeout`.
        let short_log_wait = if self.has_shorter_log { 2 * lease } else { 0 };
        self.timeout + lease_wait + short_log_wait
    }

    pub(super) fn last(&self) -> LogPosition {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    pub(super) fn term_at(&self, index: usize) -> u64 {
        index.checked_sub(1).and_then(|index| self.log.get(index)).map_or(0, |entry| entry.term)
    }

    /// Handles another node's term. If that term is higher, this node becomes a follower in it.
    pub(super) fn observe_term(&mut self, now: Micros, term: u64) {
        if term > self.term {
            (self.term, self.voted, self.role, self.leader) = (term, None, Role::Follower, None);
            self.heard = now;
        }
    }

    /// Appends an entry as the leader.
    pub(super) fn append(&mut self, proposal: Option<Arc<Proposal>>) -> usize {
        self.log.push(Entry { term: self.term, proposal });
        self.log.len()
    }

    /// For a leader that no longer reaches a majority: returns the number of voters that it reaches, itself
    /// included, and the number of all voters. A voter is reached if its last answer is not older than `grace`.
    pub(super) fn quorum_lost(
        &self,
        now: Micros,
        voters: &BTreeSet<NodeNumber>,
        grace: Micros,
    ) -> Option<(usize, usize)> {
        let Role::Leader(lead) = &self.role else { return None };
        let recent = |voter: &&NodeNumber| lead.answered.get(voter).is_some_and(|at| now - *at <= grace);
        let reached = 1 + voters.iter().filter(recent).count();
        (reached * 2 <= voters.len()).then_some((reached, voters.len()))
    }

    /// Applies the committed entries. Returns the requests in them with their outcomes and log indexes.
    pub(super) fn apply(&mut self) -> Vec<(Ulid, Result<Outcome, Refusal>, usize)> {
        let (mut done, before) = (Vec::new(), self.applied);
        while self.applied < self.commit {
            let entry = self.log.get(self.applied).cloned();
            self.applied += 1;
            if let Some(proposal) = entry.and_then(|entry| entry.proposal) {
                let mut state = Facts::clone(&self.state);
                let (outcome, _) = state.apply(&proposal);
                self.state = Arc::new(state);
                done.push((proposal.request, outcome, self.applied));
            }
        }
        if let Some(handle) = self.handle.as_ref().filter(|_| self.applied > before) {
            handle.publish(self.applied, &self.state);
        }
        done
    }
}
