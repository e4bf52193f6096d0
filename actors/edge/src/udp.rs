//! UDP services. The edge sends all datagrams of a flow, which is a client and a public address and port, to one
//! Machine, and returns the Machine's responses to the client.
//!
//! One task per public address and port receives the datagrams and owns the table of flows. Responses are sent by
//! whichever task received them, without access to the table.

mod choice;
mod clients;
mod counters;
mod flows;
mod load;
mod machines;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use skein_cluster::metrics::Families;
use skein_cluster::{LocalMachine, Upstream};
use skein_model::NodeNumber;
use skein_model::service::PublicPort;
use skein_model::udp::{Direction, ServiceDatagram};
use skein_routing::explain::{RequestRecord, RequestRecords, RequestRef};

use crate::proxy::state::ProxyState;
use crate::shared::estimates::SharedEstimates;
use crate::udp::clients::PublicSocket;
use crate::udp::counters::{Counters, DropReason};
use crate::udp::machines::MachineSockets;
pub(crate) use crate::udp::machines::Responder;

/// The UDP services of an edge, and the datagrams for the Machines of its node.
pub(crate) struct UdpServices {
    state: Arc<ProxyState>,
    /// The socket of each public address and port.
    sockets: ArcSwap<BTreeMap<SocketAddr, Arc<PublicSocket>>>,
    /// The number of active flows of each Machine. `state` has separate estimates for requests.
    estimates: SharedEstimates,
    machines: MachineSockets,
    counters: Counters,
    /// The choice of a Machine for each of the last flows, for `skein explain`.
    records: RequestRecords,
}

impl std::fmt::Debug for UdpServices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UdpServices").field("sockets", &self.sockets.load().len()).finish_non_exhaustive()
    }
}

impl Responder for UdpServices {
    fn respond(&self, edge: NodeNumber, response: &ServiceDatagram) {
        if let Some(machine) = self.state.worker.local().load().get(&response.machine) {
            note_traffic(machine, response);
        }
        if edge == self.state.config.node {
            self.send_to_client(response);
        } else if !self.state.backhaul.send_udp(edge, response.encode()) {
            self.counters.count_dropped(DropReason::Unreachable);
        }
    }
}

/// Counts a datagram as a request that ends at once, so that autostop keeps the Machine running.
fn note_traffic(machine: &LocalMachine, datagram: &ServiceDatagram) {
    let service = machine.config.service(PublicPort::Udp(datagram.flow.public.port()));
    if let Some(slots) = service.and_then(|(index, ..)| machine.slots.get(index)) {
        slots.count_datagram();
    }
}

impl UdpServices {
    pub(crate) fn new(state: Arc<ProxyState>) -> Self {
        Self {
            sockets: ArcSwap::default(),
            estimates: SharedEstimates::default(),
            machines: MachineSockets::new(state.config.udp_idle, state.worker.tasks().clone()),
            counters: Counters::default(),
            records: RequestRecords::new(state.config.explained),
            state,
        }
    }

    /// Adds the socket of a public address and port. [`Self::receive`] has to be called for it.
    pub(crate) fn add(&self, public: SocketAddr, socket: std::net::UdpSocket) -> io::Result<()> {
        let socket = Arc::new(PublicSocket::new(socket)?);
        self.sockets.rcu(|sockets| {
            let mut sockets = BTreeMap::clone(sockets);
            sockets.insert(public, Arc::clone(&socket));
            sockets
        });
        Ok(())
    }

    /// Closes the socket of a public address and port. [`Self::receive`] must have ended for it.
    pub(crate) fn remove(&self, public: SocketAddr) {
        self.sockets.rcu(|sockets| {
            let mut sockets = BTreeMap::clone(sockets);
            sockets.remove(&public);
            sockets
        });
    }

    /// Handles a message of another node: a datagram for a Machine of this node, or a response for a client.
    pub(crate) fn on_message(self: &Arc<Self>, peer: NodeNumber, message: Bytes) {
        match ServiceDatagram::decode(message) {
            Some(datagram) if datagram.direction == Direction::ToMachine => self.deliver(peer, datagram),
            Some(hint) if hint.direction == Direction::ToEdge => {
                self.sockets.load().get(&hint.flow.public).inspect(|socket| socket.tell(&hint));
            }
            Some(response) => self.send_to_client(&response),
            None => self.counters.count_dropped(DropReason::Malformed),
        }
    }

    fn send_to_machine(self: &Arc<Self>, node: NodeNumber, datagram: ServiceDatagram) {
        if node == self.state.config.node {
            self.deliver(node, datagram);
        } else if !self.state.backhaul.send_udp(node, datagram.encode()) {
            self.counters.count_dropped(DropReason::Unreachable);
        }
    }

    /// Delivers a datagram that the edge of node `edge` received to a Machine of this node.
    fn deliver(self: &Arc<Self>, edge: NodeNumber, datagram: ServiceDatagram) {
        let local = self.state.worker.local().load();
        let machine = local.get(&datagram.machine).inspect(|machine| note_traffic(machine, &datagram));
        let upstream = machine.map(|machine| &machine.upstream);
        let delivered = match (upstream, &self.state.config.machine_network) {
            // The Machine has a network of its own.
            (Some(Upstream::Inside(address, _)), Some(network)) => {
                network.deliver(address.v6, edge, &datagram, self.state.config.udp_idle)
            }
            // The Machine's program listens on this host.
            (Some(upstream), _) => match upstream.destination(datagram.flow.public.port()) {
                Some(to) => self.machines.deliver(self, edge, &datagram, to.address),
                None => Err(io::ErrorKind::ConnectionRefused.into()),
            },
            (None, _) => Err(io::ErrorKind::NotFound.into()),
        };
        if let Err(error) = delivered {
            self.counters.count_dropped(DropReason::of(&error));
        }
    }

    /// Whether the socket of a public address receives from other hosts, and is no mapping to loopback. Behind NAT,
    /// it is bound to a private address.
    pub(crate) fn is_bound_to(&self, public: SocketAddr) -> bool {
        self.sockets
            .load()
            .get(&public)
            .is_some_and(|socket| socket.bound == public || !socket.bound.ip().is_loopback())
    }

    /// See [`crate::Edge::send_unasked`].
    pub(crate) fn send_unasked(&self, datagram: &ServiceDatagram) -> io::Result<()> {
        if !self.is_bound_to(datagram.flow.public) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        self.respond(self.state.config.node, datagram);
        Ok(())
    }

    fn send_to_client(&self, response: &ServiceDatagram) {
        match self.sockets.load().get(&response.flow.public).map(|socket| socket.send(response)) {
            Some(Ok(())) => self.counters.count_sent(),
            Some(Err(error)) => self.counters.count_dropped(DropReason::of(&error)),
            None => self.counters.count_dropped(DropReason::UnknownAddress),
        }
    }

    /// The decision for the newest flow of a client.
    pub(crate) fn explain(&self, flow: RequestRef) -> Option<RequestRecord> {
        self.records.find(flow)
    }

    /// The number of flows of a public address and port.
    pub(crate) fn flow_count(&self, public: SocketAddr) -> usize {
        self.sockets.load().get(&public).map_or(0, |socket| socket.flow_count())
    }

    pub(crate) fn metrics(&self) -> Families {
        let flows = self.sockets.load().values().map(|socket| socket.flow_count()).sum();
        self.counters.metrics(flows)
    }
}
