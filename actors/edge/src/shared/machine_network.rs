//! The interface to the Machines that have a network of their own. The binary that contains this crate implements it.

use std::io;
use std::net::Ipv6Addr;
use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_model::app_faults::Clearance;
use skein_model::sixpn::FlowAddresses;
use skein_model::udp::ServiceDatagram;
use skein_model::{MachineId, NodeNumber};

/// An injected fault between the caller and the chosen Machine. The proxy sends nothing until it has completed.
pub type FaultHold = BoxFuture<'static, Clearance>;

/// Delivers datagrams to Machines that have a network of their own, and learns where the proxy leads their connections.
pub trait MachineNetwork: std::fmt::Debug + Send + Sync {
    /// Waits until the Machines that outlived the previous process of the node can be reached again.
    fn until_ready(&self) -> BoxFuture<'_, ()>;

    /// The proxy leads a connection from the private network to `target`, for as long as it is open.
    fn on_connection_routed(&self, connection: FlowAddresses, target: MachineId) -> Option<FaultHold>;

    /// The proxy sends the next request of a connection from the private network to `target`.
    fn on_request_routed(&self, connection: FlowAddresses, target: MachineId) -> Option<FaultHold>;

    /// Delivers a datagram to the Machine of this node with the private address `machine`. Responses for the client are
    /// passed to [`crate::Edge::respond`], with the node number `edge`. They are accepted until the flow had no
    /// datagram for the time `idle`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the Machine does not read its packets fast enough; others if it can't
    /// be reached.
    fn deliver(
        &self,
        machine: Ipv6Addr,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        idle: Duration,
    ) -> io::Result<()>;
}
