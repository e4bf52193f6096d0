//! Datagrams that a Machine sends from the port of a UDP service to an address that is not a known client. They leave
//! from the socket at which the edge receives the service's datagrams. Responses come back as those of any client.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use skein_cluster::BoxFuture;
use skein_edge::Edge;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{AddressKind, Facts};
use skein_model::machine::MachineConfig;
use skein_model::service::PublicPort;
use skein_model::udp::{Direction, FlowKey, ServiceDatagram};
use skein_model::wire::OutboundDatagrams;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_wireguard::{UdpEvent, UdpFlow};

use crate::outside_address;

/// The public address from which a Machine's datagrams for `to` leave; `None` unless they come from the port of a
/// service, and the app has that port for itself in that family.
pub(crate) fn public_source(
    facts: &Facts,
    edge: NodeNumber,
    (app, config): (AppId, &MachineConfig),
    port: u16,
    to: SocketAddr,
) -> Option<SocketAddr> {
    config.service(PublicPort::Udp(port))?;
    let dedicated =
        facts.public_addresses(app).into_iter().filter(|(_, kind)| *kind != AddressKind::SharedV4);
    let mut addresses = dedicated.map(|(ip, _)| ip).chain(facts.shared_addresses_at(edge));
    let ip = addresses
        .find(|ip| ip.is_ipv4() == to.is_ipv4() && facts.app_at(*ip, PublicPort::Udp(port)) == Some(app))?;
    Some(SocketAddr::new(ip, port))
}

struct ServiceFlow {
    edge: Edge,
    machine: MachineId,
    flow: FlowKey,
    /// Whether the destination is a UDP service at this edge.
    is_to_service: bool,
}

/// Opens a flow from `public`.
///
/// # Errors
/// If the edge does not receive datagrams at `public`, or Machines may not send to `to`.
pub(crate) fn open(
    edge: &Edge,
    machine: MachineId,
    public: SocketAddr,
    to: SocketAddr,
) -> io::Result<Box<dyn UdpFlow>> {
    if !edge.receives_at(public) {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    // A relay such as a TURN server sends to its own public address.
    let is_to_service = edge.receives_at(to);
    let client = if is_to_service { to } else { outside_address::check(to)? };
    Ok(Box::new(ServiceFlow { edge: edge.clone(), machine, flow: FlowKey { client, public }, is_to_service }))
}

/// Opens a flow for a Machine of the node `peer`.
///
/// # Errors
/// If that node has no such Machine with such a service, and as [`open`].
pub(crate) fn open_for_peer(
    edge: &Edge,
    cluster_view: &ClusterView,
    peer: NodeNumber,
    OutboundDatagrams { machine, from, to, .. }: OutboundDatagrams,
) -> io::Result<Box<dyn UdpFlow>> {
    let view = cluster_view.nodes.get(&peer).and_then(|node| node.machines.get(&machine));
    let app = view.and_then(|view| Some((view.record.app, &**view.last_config()?)));
    let public = app
        .and_then(|app| public_source(&cluster_view.cluster_store, edge.config().node, app, from.port(), to));
    open(edge, machine, public.ok_or(io::ErrorKind::PermissionDenied)?, to)
}

impl UdpFlow for ServiceFlow {
    fn send<'a>(&'a mut self, payload: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        // When a port is closed, a service of this host may get what is sent there.
        let sent = if self.is_to_service && !self.edge.receives_at(self.flow.client) {
            Err(io::ErrorKind::ConnectionRefused.into())
        } else {
            let direction = Direction::ToClient;
            let payload = Bytes::copy_from_slice(payload);
            self.edge.send_unasked(&ServiceDatagram {
                direction,
                machine: self.machine,
                flow: self.flow,
                payload,
            })
        };
        Box::pin(std::future::ready(sent))
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<UdpEvent>> {
        Box::pin(std::future::pending())
    }
}
