//! Passes the datagrams of UDP services from the edge to the private network.

use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::local::{LocalMachine, Upstream};
use skein_cluster::{BoxFuture, LocalReader};
use skein_edge::MachineNetwork;
use skein_model::NodeNumber;
use skein_model::machine::MachineState;
use skein_model::sixpn::PrivateAddress;
use skein_model::udp::ServiceDatagram;
use skein_wireguard::PacketRouter;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLLS: usize = 200;

/// The Machines of this node that have a network of their own.
#[derive(Debug)]
pub(super) struct MachineDatagrams {
    pub(super) router: PacketRouter,
    pub(super) local: LocalReader,
}

impl MachineNetwork for MachineDatagrams {
    fn until_ready(&self) -> BoxFuture<'_, ()> {
        let is_missing = |machine: &Arc<LocalMachine>| {
            let Upstream::Inside(own, _) = &machine.upstream else { return false };
            machine.state == MachineState::Started
                && PrivateAddress::of(own.v6).is_some_and(|address| !self.router.is_attached(address))
        };
        Box::pin(async move {
            self.router.until_open().await;
            for _ in 0..MAX_POLLS {
                if !self.local.load().values().any(is_missing) {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn deliver(
        &self,
        machine: Ipv6Addr,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        idle: Duration,
    ) -> io::Result<()> {
        let machine = PrivateAddress::of(machine).ok_or(io::ErrorKind::InvalidInput)?;
        self.router.deliver_datagram(machine, edge, datagram, idle)
    }
}
