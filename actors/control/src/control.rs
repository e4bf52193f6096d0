//! The state of the control plane on one node.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_backups::Backups;
use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::gossip::Gossip;
use skein_cluster::identity::Identity;
use skein_images::Images;
use skein_locks::Locks;
use skein_machine::Machines;
use skein_model::facts::{Command, Facts};
use skein_model::isolation::Isolation;
use skein_model::key::NodeRecord;
use skein_model::region::Regions;
use skein_model::{AppId, NodeName, NodeNumber, RegionCode};
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::app_ports::AppPorts;
use crate::convergence::Convergence;
use crate::error::ControlError;
use crate::lease::Leases;

/// How long a call waits until its change has reached this node's own cluster view. After that it returns anyway.
pub const READ_YOUR_WRITES: Duration = Duration::from_secs(2);

/// The parts of a node that the control plane works with.
pub struct NodeParts {
    pub name: NodeName,
    pub number: NodeNumber,
    pub region: RegionCode,
    pub regions: Arc<Regions>,
    pub isolation: Isolation,
    /// The ports that this node opens for apps; `None` without `public_bind`.
    pub app_ports: Option<AppPorts>,
    pub identity: Arc<Identity>,
    pub reader: ClusterViewReader,
    pub cluster_store: ClusterStore,
    pub backhaul: Backhaul,
    pub gossip: Gossip,
    pub record: watch::Sender<NodeRecord>,
    pub machines: Machines,
    pub images: Images,
    pub backups: Backups,
}

/// Clones share the state. The other files of this crate add the methods for their subjects.
#[derive(Clone)]
pub struct Control {
    node: Arc<NodeParts>,
    // Locked only for short accesses to a small map, never across an await.
    leases: Arc<Mutex<Leases>>,
    /// Locked while a Machine with the name or the id is created.
    pub(crate) name_locks: Arc<Locks<(AppId, String)>>,
    tasks: TaskTracker,
}

impl Control {
    pub fn new(node: NodeParts) -> Self {
        Self {
            node: Arc::new(node),
            leases: Arc::default(),
            name_locks: Arc::default(),
            tasks: TaskTracker::new(),
        }
    }

    pub(crate) fn node(&self) -> &NodeParts {
        &self.node
    }

    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.node.cluster_store.state()
    }

    pub fn convergence(&self) -> Convergence {
        let node = self.node();
        Convergence {
            number: node.number,
            machines: node.machines.clone(),
            gossip: node.gossip.clone(),
            record: node.record.clone(),
            cluster_store: node.cluster_store.clone(),
            backhaul: node.backhaul.clone(),
            reader: node.reader.clone(),
        }
    }

    pub(crate) fn leases<T>(&self, with: impl FnOnce(&mut Leases) -> T) -> T {
        with(&mut self.leases.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<(), ControlError> {
        self.node.cluster_store.propose(command).await?;
        Ok(())
    }

    /// Runs a future to its end even if the caller gives up.
    pub async fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ControlError> {
        Ok(self.tasks.spawn(work).await?)
    }
}
