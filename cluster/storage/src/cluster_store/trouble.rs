//! Detects when a node cannot follow the cluster store, and waits until it has caught up.

use std::fmt;
use std::time::Duration;

use super::view::RaftView;
use super::{ClusterStore, Outdated, ProposeError};

/// The pause before each attempt to catch up.
const PAUSE: Duration = Duration::from_millis(250);

/// Why the facts on this node may be older than on the other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationProblem {
    /// The disk is full, so nothing can be written.
    DiskFull,
    /// The disk has room again, but the node has not applied all missed entries yet.
    CatchingUp,
    /// The cluster store has stopped, for example because the disk failed.
    Stopped(String),
}

impl fmt::Display for ReplicationProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DiskFull => f.write_str("its disk is full"),
            Self::CatchingUp => f.write_str("its disk was full, and it has not caught up yet"),
            Self::Stopped(reason) => write!(f, "its cluster store has stopped: {reason}"),
        }
    }
}

impl ClusterStore {
    /// Returns the reason why this node cannot follow the cluster store, or `None`. Unreachable other
    /// nodes are reported by [`Self::outdated`].
    pub fn trouble(&self) -> Option<ReplicationProblem> {
        let disk_space = &self.0.disk.disk_space;
        if disk_space.is_full() {
            Some(ReplicationProblem::DiskFull)
        } else if disk_space.was_full() {
            Some(ReplicationProblem::CatchingUp)
        } else {
            RaftView::of(&self.0.raft.metrics()).stopped.map(ReplicationProblem::Stopped)
        }
    }

    /// Returns why the facts on this node may differ from those of the cluster, or `None` if the node has every change
    /// that is older than [`ClusterStoreConfig::trust_for`](super::ClusterStoreConfig::trust_for).
    pub fn outdated(&self) -> Option<Outdated> {
        self.0.comparison.outdated()
    }

    /// How long ago this node was last known to have all changes; `None` if it was not since its start.
    pub fn current_ago(&self) -> Option<Duration> {
        self.0.comparison.current_ago()
    }

    /// Returns the reason together with the operator's next step.
    pub fn explain(&self, outdated: &Outdated) -> String {
        let advice = match (outdated, self.minority(&self.view())) {
            (Outdated::Restored, _) => {
                "it takes them from the other nodes; if none of them has the changes, stop this node and run `skein node \
                 recover --accept-copy`"
                    .to_owned()
            }
            (Outdated::Diverged(_), _) => {
                "to take the leader's cluster store, stop this node and run `skein node recover --discard-registry`".to_owned()
            }
            (Outdated::Starting | Outdated::NeverReceived | Outdated::Behind(_), Some((reached, voters))) => {
                ProposeError::NoQuorum { reached, voters }.to_string()
            }
            (Outdated::Starting | Outdated::NeverReceived | Outdated::Behind(_), None) => {
                "it catches up when it reaches the cluster store's leader; see `skein node list`".to_owned()
            }
        };
        format!("{outdated}; {advice}")
    }

    /// Waits until this node cannot follow the cluster store, and returns the reason.
    pub async fn until_trouble(&self) -> ReplicationProblem {
        let mut full = self.0.disk.disk_space.watch_full();
        let mut metrics = self.0.raft.metrics();
        loop {
            full.mark_unchanged();
            if let Some(trouble) = self.trouble() {
                return trouble;
            }
            let stopped = metrics.wait_for(|metrics| metrics.running_state.is_err());
            tokio::select! {
                // An error means that the sender was dropped together with the cluster store.
                _ = full.changed() => {}
                _ = stopped => {}
            }
        }
    }

    /// Waits until the disk has room and this node has applied all missed entries. If the cluster store
    /// has stopped, this never returns.
    pub async fn until_caught_up(&self) {
        loop {
            tokio::time::sleep(PAUSE).await;
            if self.0.disk.disk_space.is_full() {
                continue;
            }
            match self.catch_up().await {
                Ok(()) => {
                    self.0.disk.disk_space.clear_was_full();
                    if self.trouble().is_none() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "this node has not caught up with the cluster store yet")
                }
            }
        }
    }
}
