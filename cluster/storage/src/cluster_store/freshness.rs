//! Decides whether this node's facts can be trusted, and whether it may take part in an election.
//!
//! Nothing here waits or reads a clock. `comparison.rs` collects the reports of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use openraft::{LogId, Vote};
use serde::{Deserialize, Serialize};
use skein_model::NodeName;

use super::digest::Digest;
use super::mark::LogEnd;
use super::types::Id;

/// What a node tells another one about its cluster store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) vote: Vote<Id>,
    pub(super) voters: BTreeSet<Id>,
    pub(super) last: Option<LogId<Id>>,
    pub(super) applied: Option<LogId<Id>>,
    /// The digest of the facts after `applied`.
    pub(super) digest: Digest,
    /// Digests are compared only between nodes of one version, because another version may encode a fact differently.
    pub(super) release: String,
    /// The node has applied every change that was acknowledged earlier than this long ago.
    pub(super) current_ago: Option<Duration>,
    /// Whether the node leads, and has applied all entries of earlier leaders.
    pub(super) leads: bool,
}

/// Why the facts on this node may differ from those of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outdated {
    /// The node has just started, and no other node has confirmed its facts yet.
    Starting,
    /// The node has joined, but the facts have not arrived.
    NeverReceived,
    /// The node was last known to have all changes longer ago than this bound.
    Behind(Duration),
    /// The cluster store's file is an older copy.
    Restored,
    /// The node and the leader have different facts after the same entry.
    Diverged(Divergence),
}

/// A difference from the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divergence {
    /// The leader's name, if this node knows it.
    pub leader: Option<NodeName>,
    /// The entry at which the difference was found.
    pub index: u64,
}

impl fmt::Display for Outdated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => {
                f.write_str("it has not compared its cluster store with the other nodes since its start")
            }
            Self::NeverReceived => f.write_str("it has not received the cluster store yet"),
            Self::Behind(bound) => {
                write!(f, "it has been behind the cluster store or cut off from it for more than {bound:?}")
            }
            Self::Restored => f.write_str("its cluster store is an older copy that lacks confirmed changes"),
            Self::Diverged(Divergence { leader, index }) => {
                let leader = leader.as_ref().map_or("the leader", NodeName::as_str);
                write!(f, "its cluster store differs from that of {leader} at entry {index}")
            }
        }
    }
}

/// What this node has learned from the other nodes since its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Freshness {
    started: Instant,
    /// This node has applied every change that was acknowledged before this time.
    pub(super) current_at: Option<Instant>,
    pub(super) diverged: Option<Divergence>,
    /// `None` until the other nodes were asked once.
    survey: Option<CommitSurvey>,
    /// The nodes that have asked for a report. A restored cluster store may not list them.
    pub(super) callers: BTreeSet<Id>,
}

/// The newest entries that other nodes have. If the whole data directory was restored, only they show what this node
/// has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct CommitSurvey {
    /// The newest entry that is known to be committed. Every later leader has it.
    committed: Option<LogId<Id>>,
    /// The newest entry of a voter that answered the last time. It counts only while that voter can be elected.
    of_voters: Option<LogId<Id>>,
}

impl Freshness {
    pub(super) fn new(started: Instant) -> Self {
        Self { started, current_at: None, diverged: None, survey: None, callers: BTreeSet::new() }
    }

    pub(super) fn record_current(&mut self, at: Instant) {
        self.current_at = self.current_at.max(Some(at));
        if self.was_current_since_start() {
            self.survey = Some(CommitSurvey::default());
        }
    }

    /// Whether this node has had every committed entry at some time since its start, including any that it had lost.
    pub(super) fn was_current_since_start(&self) -> bool {
        self.current_at >= Some(self.started)
    }

    /// Records the reports of the nodes that have answered.
    pub(super) fn record_survey(&mut self, reports: &BTreeMap<Id, Report>) {
        if self.was_current_since_start() {
            return;
        }
        let mut survey = CommitSurvey { of_voters: None, ..self.survey.unwrap_or_default() };
        for (node, report) in reports {
            // The only voter commits an entry before it sends it.
            let committed = if report.voters.len() == 1 { report.last } else { report.applied };
            survey.committed = survey.committed.max(committed);
            survey.of_voters = survey.of_voters.max(report.last.filter(|_| report.voters.contains(node)));
        }
        self.survey = Some(survey);
    }

    /// Whether this node may vote for a node, or itself, whose log ends with `last`. It judges as if its own log had
    /// everything that it is known to have confirmed.
    pub(super) fn may_vote_for(&self, last: Option<LogId<Id>>, own: &LogEnd) -> bool {
        self.survey
            .is_some_and(|survey| last >= own.confirmed.last.max(survey.committed).max(survey.of_voters))
    }

    pub(super) fn may_campaign(&self, own: &LogEnd) -> bool {
        self.diverged.is_none() && self.may_vote_for(own.stored, own)
    }

    /// Returns why this node's facts can't be trusted at `now`.
    pub(super) fn outdated(&self, own: &OwnClusterStore, bound: Duration, now: Instant) -> Option<Outdated> {
        let others_have_more = self.survey.is_some_and(|survey| survey.committed > own.log.stored);
        let is_recent = |time: Instant| now.saturating_duration_since(time) <= bound;
        if let Some(divergence) = &self.diverged {
            Some(Outdated::Diverged(divergence.clone()))
        } else if own.log.is_restored() || (own.is_only_voter && others_have_more) {
            Some(Outdated::Restored)
        } else if own.is_listed && (own.is_alone || self.current_at.is_some_and(is_recent)) {
            None
        } else if is_recent(self.started) {
            Some(Outdated::Starting)
        } else if own.is_listed {
            Some(Outdated::Behind(bound))
        } else {
            Some(Outdated::NeverReceived)
        }
    }
}

/// What a node's own cluster store says.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnClusterStore {
    pub(super) log: LogEnd,
    /// Whether the facts have come as far as the entry that admitted this node.
    pub(super) is_listed: bool,
    /// Whether the facts list no other node.
    pub(super) is_alone: bool,
    pub(super) is_only_voter: bool,
}

/// The node from which the only voter `own`, whose log ends with `stored`, has to take its lost entries. No leader
/// would send them.
pub(super) fn lender(own: Id, stored: Option<LogId<Id>>, reports: &BTreeMap<Id, Report>) -> Option<Id> {
    let (node, newest) = reports.iter().max_by_key(|(_, report)| report.last)?;
    (newest.last > stored && newest.voters == BTreeSet::from([own])).then_some(*node)
}

/// Whether no log can contain both entries. Within a log, the leaders of entries never become older.
pub(super) fn contradict(one: LogId<Id>, other: LogId<Id>) -> bool {
    let (earlier, later) = if one.index <= other.index { (one, other) } else { (other, one) };
    earlier.leader_id > later.leader_id || (earlier.index == later.index && earlier != later)
}

#[cfg(test)]
mod tests;
