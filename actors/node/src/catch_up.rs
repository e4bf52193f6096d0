//! Brings this node's cluster store up to date with the leader, for decisions that must not rest on stale state.

use std::sync::Arc;
use std::time::Duration;

use skein_cluster::barrier::BarrierPeers;
use skein_model::{NodeLabel, NodeNumber};
use skein_storage::cluster_store::{ClusterStore, ProposeError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// The timeout for the leader's answer and the missing log entries together.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why this node's cluster store may be stale. All of these are temporary: the caller can retry.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum CatchUpError {
    /// An election is under way, or this node has not heard of its result.
    #[error("the cluster store has no leader now")]
    NoLeader,
    /// This node cannot reach a quorum, so the leader that it knows may have been replaced.
    #[error(transparent)]
    NoQuorum(ProposeError),
    #[error("the cluster store's leader, {leader}, did not report its latest entry: {reason}")]
    NoAnswer {
        leader: NodeLabel,
        /// The error of the connection.
        reason: String,
    },
    /// The entries did not arrive in time.
    #[error("this node's cluster store is behind its leader's")]
    Behind,
}

/// Waits until the cluster store has caught up with the leader. Clones share their requests to the leader.
#[derive(Clone)]
pub(super) struct CatchUp {
    own: NodeNumber,
    cluster_store: ClusterStore,
    peers: Arc<dyn BarrierPeers>,
    last: Arc<Mutex<Option<LeaderRequest>>>,
}

/// The last request to the leader.
struct LeaderRequest {
    sent_at: Instant,
    result: Result<(), CatchUpError>,
}

impl CatchUp {
    /// `own` is this node; `peers` asks the leader.
    pub(super) fn new(own: NodeNumber, cluster_store: ClusterStore, peers: Arc<dyn BarrierPeers>) -> Self {
        Self { own, cluster_store, peers, last: Arc::default() }
    }

    /// Returns once this node has applied every entry that the leader had applied when this was called. At most one
    /// request to the leader is in flight. A call shares the result of a request that was sent after the call began.
    ///
    /// # Errors
    /// [`CatchUpError`]: a later call may succeed.
    pub(super) async fn run(&self) -> Result<(), CatchUpError> {
        let called_at = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(request) = last.as_ref().filter(|request| request.sent_at >= called_at) {
            return request.result.clone();
        }
        let sent_at = Instant::now();
        let result = self.query_leader(sent_at + TIMEOUT).await;
        *last = Some(LeaderRequest { sent_at, result: result.clone() });
        result
    }

    async fn query_leader(&self, deadline: Instant) -> Result<(), CatchUpError> {
        let status = self.cluster_store.status();
        let reached = status.reached;
        let voters = status.voters.len();
        let leader = status.leader.ok_or(CatchUpError::NoLeader)?;
        if reached * 2 <= voters {
            return Err(CatchUpError::NoQuorum(ProposeError::NoQuorum { reached, voters }));
        }
        if leader == self.own {
            return Ok(());
        }
        let no_answer =
            |reason| CatchUpError::NoAnswer { leader: self.cluster_store.state().node_label(leader), reason };
        let version = timeout_at(deadline, self.peers.version(leader, deadline)).await;
        let leader_versions =
            version.map_err(|_| no_answer("no answer in time".to_owned()))?.map_err(no_answer)?;
        let mut facts = self.cluster_store.watch();
        let applied = facts.wait_for(|(applied, _)| *applied >= leader_versions.applied);
        match timeout_at(deadline, applied).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(CatchUpError::Behind),
        }
    }
}
