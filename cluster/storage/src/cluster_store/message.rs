//! The messages between the cluster stores of different nodes. They are encoded with core's codec and
//! sent as `Query::ClusterStore`. New kinds are added at the end of their enum.

use bytes::Bytes;
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};
use skein_model::facts::{Outcome, Proposal, Refusal};
use ulid::Ulid;

use super::freshness::Report;
use super::types::{Id, SnapshotMeta, Types};

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Id>),
    Snapshot(SnapshotPart),
    /// A proposal for the leader. `hops` is the number of times that the proposal was forwarded, and
    /// `patience_ms` is how long the sender waits for the answer.
    Propose {
        proposal: Proposal,
        hops: u8,
        patience_ms: u32,
    },
    /// Asks for a [`Report`]. Versions before format level 3 answer this and the next with an error.
    Report,
    /// The only voter has lost entries, and asks for a snapshot of the receiver's whole log, sent with this vote.
    Lend(Vote<Id>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The follower's answer, and the id of the file that contains its log.
    Append(AppendEntriesResponse<Id>, Ulid),
    Vote(VoteResponse<Id>),
    /// The part was stored, and the next part is expected.
    More,
    /// The snapshot was installed or rejected; the receiver's vote shows which.
    Installed(Vote<Id>),
    Propose(Result<Accepted, NotAccepted>),
    Report(Box<Report>),
    /// The snapshot of [`Request::Lend`] was sent.
    Lent,
}

skein_model::formats! {
    Request: "message of the cluster store",
    Response: "answer of the cluster store",
}

/// One part of a snapshot. The parts must arrive in order; otherwise the transfer fails.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotPart {
    pub(super) transfer: Ulid,
    pub(super) number: u32,
    /// The facts, each encoded separately.
    pub(super) facts: Vec<Bytes>,
    /// Present only in the last part.
    pub(super) end: Option<(Vote<Id>, SnapshotMeta)>,
}

/// The proposal was committed at `index` of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Accepted {
    pub(super) outcome: Result<Outcome, Refusal>,
    pub(super) index: u64,
}

/// The proposal may still be applied later. It can be proposed again with the same request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum NotAccepted {
    /// Retry once another leader is elected or this leader is reachable again.
    NoLeader(String),
    NoQuorum {
        reached: u32,
        voters: u32,
    },
    Timeout,
    Stopped(String),
}
