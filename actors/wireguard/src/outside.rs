//! The interface to everything outside of the private network. The node that uses this crate implements it.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use bytes::Bytes;
use skein_cluster::BoxFuture;
use skein_model::NodeNumber;
use skein_model::cluster_view::ClusterView;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::udp::ServiceDatagram;
use skein_splice::Stream;
use tokio_util::sync::DropGuard;

/// A TCP connection or UDP flow out of a private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboundFlow {
    /// The Machine or peer that opens the connection or flow.
    pub caller: PrivateAddress,
    /// The source address of its packets, and their destination.
    pub addresses: FlowAddresses,
}

/// Serves a client on its own socket, which is non-blocking. It drops the guard when it has dropped the socket.
pub type SocketServer = Box<dyn FnOnce(std::net::TcpStream, DropGuard) + Send>;

/// The outer end of a UDP flow.
pub trait UdpFlow: Send {
    /// Sends a datagram to the destination.
    fn send<'a>(&'a mut self, payload: &'a [u8]) -> BoxFuture<'a, io::Result<()>>;

    /// Waits for what the destination sends. The future can be dropped without loss.
    fn receive(&mut self) -> BoxFuture<'_, io::Result<UdpEvent>>;
}

/// What arrives from the destination of a UDP flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UdpEvent {
    Datagram {
        /// The sender's port, if it is not the one that the flow sends to.
        other_port: Option<u16>,
        payload: Bytes,
    },
    /// An ICMP error: no program listens at the port.
    Refused,
    /// An ICMP error: the destination can't be reached.
    Unreachable,
}

/// The node's own servers, other hosts, and Machines without a network of their own.
pub trait OutsideNetwork: Send + Sync {
    /// The view by which faults between apps select Machines.
    fn cluster_view(&self) -> Arc<ClusterView>;

    /// Whether `machine` is a Machine of this node without a network of its own. [`Self::connect`] then
    /// connects to its process.
    fn is_machine_without_network(&self, machine: PrivateAddress) -> bool;

    /// Whether an app has this Flycast address. [`Self::connect`] then connects to this node's edge.
    fn serves_flycast(&self, address: Ipv6Addr) -> bool;

    /// Whether the proxy serves an address: a Flycast address, or a public one of an app.
    fn is_proxied(&self, address: IpAddr) -> bool;

    /// The host names that Machines of this node have resolved to an address, the latest first.
    fn names_of(&self, address: IpAddr) -> Arc<[String]>;

    /// The node that can forward packets to `to`; `None` if there is none. `unreachable` lists the nodes that
    /// this node cannot reach directly, including `to`.
    fn relay_node(&self, to: NodeNumber, unreachable: &[NodeNumber]) -> Option<NodeNumber>;

    /// Answers a DNS query of a Machine or peer. The query and the answer are complete DNS messages. `None` means
    /// that no answer is sent.
    fn resolve(&self, client: PrivateAddress, query: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>>;

    /// Opens a connection for a caller.
    ///
    /// # Errors
    /// For [`io::ErrorKind::ConnectionRefused`] the caller gets a TCP reset, and for other errors an ICMP message
    /// that the destination is unreachable.
    fn connect(&self, flow: OutboundFlow) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Takes the place of [`Self::connect`] if the connection leads to this node's edge, and the client has a socket of the
    /// kernel. `None` for any other destination.
    fn connect_socket(&self, flow: OutboundFlow) -> Option<BoxFuture<'static, io::Result<SocketServer>>>;

    /// Whether a Machine of this node may go on with a connection to another host from this address of the node.
    fn permits_source(&self, machine: PrivateAddress, source: IpAddr) -> bool;

    /// Sends the response of a Machine to a client of a UDP service, whose datagram came from the edge of node `edge`.
    fn respond(&self, edge: NodeNumber, response: ServiceDatagram);

    /// Opens the outer end of a UDP flow.
    ///
    /// # Errors
    /// If the address can't be reached.
    fn open_udp(&self, flow: OutboundFlow) -> BoxFuture<'static, io::Result<Box<dyn UdpFlow>>>;
}
