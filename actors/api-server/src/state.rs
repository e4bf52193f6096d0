//! The state that all handlers share.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use skein_control::Control;
use skein_locks::Locks;
use skein_model::OrgId;
use skein_model::facts::{Command, Facts, Outcome};
use skein_node::NodeHandle;
use tokio_util::task::TaskTracker;

use crate::error::ApiError;
use crate::org_queue::OrgQueues;

/// The node, and what the API keeps between calls. Clones share it.
#[derive(Clone)]
pub(crate) struct ApiState {
    node: Arc<NodeHandle>,
    /// The calls that create and remove WireGuard peers.
    pub(crate) peer_changes: Arc<OrgQueues>,
    /// Locked while an organization takes addresses or ports.
    pub(crate) share_locks: Arc<Locks<OrgId>>,
    /// Tasks that outlive the call that started them, such as streams to Machines. They end with the node.
    pub(crate) tasks: TaskTracker,
    /// Builds the routes, for a handler that calls other routes of this node.
    pub(crate) routes: fn(&Self) -> Router<Self>,
}

impl ApiState {
    pub(crate) fn new(node: NodeHandle, routes: fn(&Self) -> Router<Self>) -> Self {
        Self {
            node: Arc::new(node),
            peer_changes: Arc::default(),
            share_locks: Arc::default(),
            tasks: TaskTracker::new(),
            routes,
        }
    }

    pub(crate) fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// The newest cluster store state that this node has applied.
    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.node().cluster_store.state()
    }

    pub(crate) fn control(&self) -> &Control {
        &self.node.control
    }

    /// Waits until this node has applied the cluster store entry with this index. Returns `false` after `timeout`.
    pub(crate) async fn wait_until_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut facts = self.node().cluster_store.watch();
        let applied = facts.wait_for(|(applied, _)| *applied >= index);
        matches!(tokio::time::timeout(timeout, applied).await, Ok(Ok(_)))
    }

    /// Proposes a change to the cluster store.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ApiError> {
        let (outcome, _) = self.node().cluster_store.propose(command).await?;
        Ok(outcome)
    }
}
