//! The configuration of a cluster store, and why one may fail to open.

use std::path::PathBuf;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use skein_model::NodeNumber;

/// The configuration of a cluster store. [`ClusterStoreConfig::new`] has the values for a real cluster.
#[derive(Debug, Clone)]
pub struct ClusterStoreConfig {
    /// This node's number. A number must never be used again with an empty file: the leader would
    /// see a log that went backwards.
    pub node: NodeNumber,
    pub path: PathBuf,
    /// Whether to create a missing file. Set it only for a node that has just joined or that starts
    /// a cluster: a node that lost its file has lost its votes and must join again.
    pub create: bool,
    /// The interval of the leader's heartbeats. openraft also repeats a message after this time, so it should exceed
    /// the longest round trip plus the time of a follower's disk write.
    pub heartbeat: Duration,
    /// The range of the random election timeout. A follower becomes a candidate after the upper
    /// bound plus a random time from this range without a message from a leader. Both bounds must
    /// exceed `heartbeat`.
    pub election: (Duration, Duration),
    /// The timeout of [`ClusterStore::propose`](super::ClusterStore::propose). A large command gets more time.
    pub write_timeout: Duration,
    /// How long this node's facts are trusted after it was last known to have all changes.
    pub trust_for: Duration,
    /// How long a voter may be unreachable or far behind before a learner replaces it.
    pub replace_after: Duration,
    /// The number of log entries after which a snapshot is made and the log is truncated.
    pub snapshot_after: u64,
    /// The number of entries kept in the log before a snapshot, for followers that are only
    /// slightly behind.
    pub keep: u64,
}

impl ClusterStoreConfig {
    /// Returns the usual values for `node` with its file at `path`.
    pub fn new(node: NodeNumber, path: PathBuf) -> Self {
        Self {
            node,
            path,
            create: true,
            // The longest round trip between two of the documented regions is 270 ms.
            heartbeat: Duration::from_millis(400),
            election: (Duration::from_millis(600), Duration::from_millis(1_200)),
            write_timeout: Duration::from_secs(5),
            trust_for: Duration::from_secs(15),
            replace_after: Duration::from_secs(300),
            snapshot_after: 2_000,
            keep: 500,
        }
    }

    /// How long writes wait for a quorum that does not answer and cannot be reached before they are
    /// refused. Two heartbeats may get lost; openraft sends one every 1.5 intervals.
    pub(super) fn quorum_grace(&self) -> Duration {
        self.election.1.max(self.heartbeat * 4)
    }

    pub(super) fn raft(&self) -> Config {
        let ms = |duration: Duration| duration.as_millis() as u64;
        Config {
            cluster_name: "skein".into(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election.0),
            election_timeout_max: ms(self.election.1),
            // `elections.rs` starts them.
            enable_elect: false,
            max_payload_entries: 64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            max_in_snapshot_log_to_keep: self.keep,
            // Must exceed `snapshot_after`; otherwise a snapshot is sent where log entries would
            // do.
            replication_lag_threshold: self.snapshot_after * 2,
            ..Config::default()
        }
    }
}

/// Why a cluster store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ClusterStoreError {
    /// Another process has the file open.
    #[error("another node runs in this data directory: it has the cluster store {0}")]
    InUse(PathBuf),
    /// The file cannot be opened: the permissions do not allow it, or the file is damaged.
    #[error(
        "cannot open the cluster store {path}: {reason}; if the file is damaged, put a copy of the file back, or run \
         `skein node remove NODE` at another node and then let this node join again with an empty data directory"
    )]
    Open { path: PathBuf, reason: String },
    /// The file is missing, and the configuration does not allow a new one.
    #[error(
        "the cluster store {path} is gone, and with it what node {node} has agreed to; put a copy of the file back, or run \
         `skein node remove NODE` at another node and then let this node join again with an empty data directory; \
         a node that was alone begins a new cluster there"
    )]
    Missing { path: PathBuf, node: NodeNumber },
    /// The file is an older copy, and no other node exists that could have the missing entries.
    #[error(
        "the cluster store {path} is an older copy: it ends with entry {stored}, and this node has confirmed entry \
         {confirmed}; put a newer copy back, or give up the later changes with `skein node recover --accept-copy`"
    )]
    Restored {
        path: PathBuf,
        /// The index of the file's last entry.
        stored: u64,
        /// The index of the last entry that the node had.
        confirmed: u64,
    },
    /// The file belongs to a node with another number.
    #[error("the cluster store {path} belongs to node {owner}, this is node {node}")]
    OtherNode {
        path: PathBuf,
        /// The number of the node that the file belongs to.
        owner: NodeNumber,
        node: NodeNumber,
    },
    /// The configuration is invalid; the message names the values.
    #[error("the cluster store's configuration: {0}")]
    Config(String),
    /// openraft did not start, or [`Recovery`](super::Recovery) failed.
    #[error("the cluster store did not start: {0}")]
    Start(String),
}
