//! Passes the datagrams of UDP services from the edge to the private network.

use std::io;
use std::net::Ipv6Addr;
use std::time::Duration;

use skein_edge::MachineNetwork;
use skein_model::NodeNumber;
use skein_model::sixpn::PrivateAddress;
use skein_model::udp::ServiceDatagram;
use skein_wireguard::PacketRouter;

/// The Machines of this node that have a network of their own.
#[derive(Debug)]
pub(super) struct MachineDatagrams(pub(super) PacketRouter);

impl MachineNetwork for MachineDatagrams {
    fn deliver(
        &self,
        machine: Ipv6Addr,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        idle: Duration,
    ) -> io::Result<()> {
        let machine = PrivateAddress::of(machine).ok_or(io::ErrorKind::InvalidInput)?;
        self.0.deliver_datagram(machine, edge, datagram, idle)
    }
}
