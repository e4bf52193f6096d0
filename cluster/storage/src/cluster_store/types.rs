//! The types that openraft is configured with.

use openraft::{EmptyNode, LogId, StorageError, StorageIOError, StoredMembership};
use serde::{Deserialize, Serialize};
use skein_model::facts::{Facts, Outcome, Proposal, Refusal};

/// The id of a node in openraft: the value of a [`skein_model::NodeNumber`].
pub(super) type Id = u32;
pub(super) type Raft = openraft::Raft<Types>;
pub(super) type Entry = openraft::Entry<Types>;
pub(super) type Snapshot = openraft::Snapshot<Types>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<Id, EmptyNode>;
pub(super) type Metrics = openraft::RaftMetrics<Id, EmptyNode>;
/// The last applied entry, and the membership at that time. Both are stored in one transaction with
/// the facts.
pub(super) type Position = (Option<LogId<Id>>, StoredMembership<Id, EmptyNode>);

openraft::declare_raft_types!(
    /// The membership contains no addresses of nodes. Addresses are facts, so they can change
    /// without a change of the membership.
    pub(super) Types:
        D = Proposal,
        R = Applied,
        NodeId = Id,
        Node = EmptyNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = SnapshotFacts,
);

/// The result of an entry; `None` for Raft's own entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Applied(pub(super) Option<Result<Outcome, Refusal>>);

/// A snapshot of the facts. The facts are persistent maps, so a copy is cheap. They are encoded
/// only when the snapshot is sent.
#[derive(Debug, Clone)]
pub(super) struct SnapshotFacts(pub(super) Facts);

/// Converts a disk error for openraft, which stops this node's Raft after it.
pub(super) fn disk_failed(error: impl std::error::Error + 'static) -> StorageError<Id> {
    StorageError::IO { source: StorageIOError::write(&error) }
}
