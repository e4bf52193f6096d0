//! The messages between registries, and the events of a registry.

use std::sync::Arc;

use skein_model::NodeNumber;
use skein_model::facts::{Outcome, Proposal, Refusal};
use skein_storage::cluster_store::ProposeError;
use ulid::Ulid;

use crate::schedule::Micros;

/// A log entry. An entry without a proposal marks the start of a term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) term: u64,
    pub(super) proposal: Option<Arc<Proposal>>,
}

/// The term and the index of an entry. Index 0 is the position before the first entry.
pub(super) type LogPosition = (u64, usize);

/// A message between two registries.
#[derive(Debug, Clone)]
pub struct Message(pub(super) Kind);

#[derive(Debug, Clone)]
pub(super) enum Kind {
    Vote {
        term: u64,
        last: LogPosition,
    },
    VoteReply {
        term: u64,
        granted: bool,
        last: LogPosition,
    },
    Append {
        term: u64,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: usize,
        message_number: u64,
    },
    AppendReply {
        term: u64,
        matched: Option<usize>,
        message_number: u64,
    },
    Propose(Arc<Proposal>),
    Accepted {
        request: Ulid,
        outcome: Result<Outcome, Refusal>,
        index: usize,
    },
    /// The write was not accepted. If the leader reaches no majority, this contains the number of voters
    /// that it reaches and the number of all voters.
    Rejected {
        request: Ulid,
        no_quorum: Option<(usize, usize)>,
    },
}

impl Message {
    pub(super) fn bytes(&self) -> usize {
        match &self.0 {
            Kind::Append { entries, .. } => 120 + entries.len() * 220,
            Kind::Propose(_) | Kind::Accepted { .. } => 250,
            Kind::Vote { .. } | Kind::VoteReply { .. } | Kind::AppendReply { .. } | Kind::Rejected { .. } => {
                80
            }
        }
    }
}

/// An event of a node's registry. Events with an incarnation are ignored if the node has restarted since.
#[derive(Debug, Clone)]
pub enum Event {
    /// A voter's periodic tick.
    Tick(NodeNumber, u64),
    /// The next attempt of a write is due.
    Retry(NodeNumber, u64, Ulid),
    /// A message arrives. It is delivered even if the receiver has restarted since it was sent.
    Arrive { from: NodeNumber, to: NodeNumber, message: Message },
}

impl Event {
    pub fn node(&self) -> NodeNumber {
        match self {
            Self::Tick(node, _) | Self::Retry(node, _, _) => *node,
            Self::Arrive { to, .. } => *to,
        }
    }
}

/// The result of a write.
pub type Answer = Result<(Outcome, u64), ProposeError>;

/// Future events with their times.
pub type FutureEvents = Vec<(Micros, Event)>;
