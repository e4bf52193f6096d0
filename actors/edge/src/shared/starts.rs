//! The interface through which an edge asks nodes to start Machines.

use std::fmt::Debug;

use skein_cluster::BoxFuture;
use skein_model::{MachineId, NodeNumber};
use skein_routing::autostop::start::{Demand, RegionalPort};

/// Sends an edge's requests for starts to the responsible nodes, which may include this node. Each
/// returned future must complete within a second, because the edge waits for it before the next message.
pub trait MachineStarter: Debug + Send + Sync + 'static {
    /// Reports the demand for a port of an app in a region to the node that decides about starts there.
    ///
    /// # Errors
    /// If the node did not receive the message.
    fn demand(
        &self,
        decider: NodeNumber,
        regional_port: RegionalPort,
        demand: Demand,
    ) -> BoxFuture<'static, Result<(), String>>;

    /// Asks a node to start one of its Machines.
    fn start(&self, owner: NodeNumber, machine: MachineId) -> BoxFuture<'static, Result<(), String>>;
}
