//! Connects the edge to the private network: for the datagrams of UDP services, and for faults between apps.

use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::local::{LocalMachine, Upstream};
use skein_cluster::{BoxFuture, LocalReader};
use skein_edge::{FaultHold, MachineNetwork};
use skein_model::machine::MachineState;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::udp::ServiceDatagram;
use skein_model::{MachineId, NodeNumber};
use skein_wireguard::PacketRouter;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLLS: usize = 200;

/// The Machines of this node that have a network of their own.
#[derive(Debug)]
pub(super) struct RoutedMachines {
    pub(super) router: PacketRouter,
    pub(super) local: LocalReader,
    pub(super) allows_faults: bool,
}

impl MachineNetwork for RoutedMachines {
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

    fn on_connection_routed(&self, connection: FlowAddresses, target: MachineId) -> Option<FaultHold> {
        // A later fault applies to this connection too.
        if self.allows_faults { self.router.on_proxied(connection, target) } else { None }
    }

    fn on_request_routed(&self, connection: FlowAddresses, target: MachineId) -> Option<FaultHold> {
        if self.router.has_faults() { self.router.on_proxied(connection, target) } else { None }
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
