//! Waits until the other nodes know what this one does.

use std::time::Duration;

use anyhow::Context as _;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::gossip::Gossip;
use skein_cluster::{ClusterViewReader, barrier};
use skein_machine::Machines;
use skein_model::NodeNumber;
use skein_model::key::NodeRecord;
use skein_model::wire::NodeVersions;
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone)]
pub struct Convergence {
    pub(crate) number: NodeNumber,
    pub(crate) machines: Machines,
    pub(crate) gossip: Gossip,
    pub(crate) record: watch::Sender<NodeRecord>,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) backhaul: Backhaul,
    pub(crate) reader: ClusterViewReader,
}

impl Convergence {
    /// The versions of gossip and the cluster store that this node has reached.
    ///
    /// # Errors
    /// When gossip has ended.
    pub async fn own_versions(&self) -> anyhow::Result<NodeVersions> {
        // The tasks that do this may not have run since the last change.
        crate::propagate::gossip_machines(&self.machines, &self.gossip);
        crate::propagate::gossip_record(&self.record.subscribe(), &self.gossip);
        let (generation, version) = self.gossip.own_version().await.context("gossip has ended")?;
        Ok(NodeVersions { node: self.number, generation, version, applied: self.cluster_store.applied() })
    }

    /// Returns once every live node has seen everything that this node and each of them knew at the time of the call.
    ///
    /// # Errors
    /// When `timeout` has passed; the error names the nodes that are behind.
    pub async fn barrier(&self, timeout: Duration) -> anyhow::Result<()> {
        let own = self.own_versions().await?;
        barrier::run(&self.reader, own, &self.backhaul, Instant::now() + timeout).await?;
        Ok(())
    }
}
