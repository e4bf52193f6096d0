//! The packet router of a node: forwards, delivers, answers or drops each packet from the node's Machines, from
//! WireGuard peers and from other nodes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use ractor::ActorRef;
use skein_cluster::clock;
use skein_cluster::interface::Interface;
use skein_cluster::metrics::Families;
use skein_model::policy::{Direction, RuleRef, Transport};
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::udp::ServiceDatagram;
use skein_model::{NodeNumber, sixpn};
use skein_splice::Stream;
use skein_supervise::{AddError, SupervisorMessage};
use tokio_util::sync::CancellationToken;

use crate::delivery::Delivery;
use crate::endpoints::TunnelRemote;
use crate::flow_table::{FlowDelivery, Protocol};
use crate::flows::Flows;
use crate::link_probes::LinkProbes;
use crate::mesh::Mesh;
use crate::outcome::{Outcome, OutcomeCounters};
use crate::outside::{OutboundFlow, OutsideNetwork};
use crate::packets::filter::{PacketKind, classify};
use crate::packets::packet::{Origin, PacketAction};
use crate::packets::reassembly::{Fragment, Reassembler};
use crate::packets::transport::TransportPacket;
use crate::packets::{packet, probe, relay, reply, transport};
use crate::peer_actor::PeerActors;
use crate::peers::{NodePeer, Peer};
use crate::policies::{self, Filters, Policies};
use crate::service_clients::ServiceClients;

const DNS_PORT: u16 = 53;

/// The location of an address in a private network.
fn private_address(address: SocketAddr) -> Option<PrivateAddress> {
    match address.ip() {
        IpAddr::V6(ip) => PrivateAddress::of(ip),
        IpAddr::V4(_) => None,
    }
}

/// The packet router of a node. Clones share their state.
#[derive(Clone)]
pub struct PacketRouter(Arc<Inner>);

struct Inner {
    delivery: Arc<Delivery>,
    peer_actors: Arc<PeerActors>,
    probes: LinkProbes,
    flows: Flows,
    outside: Arc<dyn OutsideNetwork>,
    /// Fragments of datagrams that leave the private network.
    reassembler: Mutex<Reassembler>,
    outcomes: OutcomeCounters,
    policies: Arc<Policies>,
    service_clients: ServiceClients,
    /// Cancelled by [`PacketRouter::open`].
    opened: CancellationToken,
}

impl fmt::Debug for PacketRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Delivery { here, mesh, .. } = &*self.0.delivery;
        f.debug_struct("PacketRouter").field("here", here).field("mesh", mesh).finish_non_exhaustive()
    }
}

impl PacketRouter {
    /// The router of node `here`. It carries nothing before [`Self::open`].
    ///
    /// # Panics
    /// Outside of a Tokio runtime, which runs connections and DNS queries.
    pub fn new(
        here: NodeNumber,
        mesh: Mesh,
        supervisor: ActorRef<SupervisorMessage>,
        outside: Arc<dyn OutsideNetwork>,
    ) -> Self {
        let mesh = Arc::new(mesh);
        let peer_actors = Arc::new(PeerActors::new(supervisor, Arc::clone(&mesh)));
        let delivery = Arc::new(Delivery::new(here, mesh));
        let policies = Arc::<Policies>::default();
        Self(Arc::new(Inner {
            probes: LinkProbes::new(Arc::clone(&delivery), Arc::clone(&peer_actors), Arc::clone(&outside)),
            flows: Flows::new(Arc::clone(&delivery), Arc::clone(&outside), Arc::clone(&policies)),
            delivery,
            peer_actors,
            outside,
            reassembler: Mutex::default(),
            outcomes: OutcomeCounters::default(),
            policies,
            service_clients: ServiceClients::default(),
            opened: CancellationToken::new(),
        }))
    }

    /// Lets packets and connections pass. The filters of all Machines must be set.
    pub fn open(&self) {
        self.0.opened.cancel();
    }

    /// Waits for [`Self::open`].
    pub async fn until_open(&self) {
        self.0.opened.cancelled().await;
    }

    /// Resets the TCP connections that end at this node, and accepts no new ones. Their other ends would wait for a
    /// node that no longer knows them.
    pub async fn close(&self) {
        self.0.flows.close().await;
    }

    /// The public key of this node's tunnels.
    pub fn public_key(&self) -> [u8; 32] {
        self.0.delivery.mesh.public()
    }

    /// Replaces the other nodes and the peers, each of which has an actor. Tunnels to the removed ones end at once.
    ///
    /// # Errors
    /// If an actor does not start.
    pub async fn set_endpoints(&self, nodes: &[NodePeer], peers: &[Peer]) -> Result<(), AddError> {
        self.0.delivery.peers.set(peers);
        self.0.delivery.set_names(nodes.iter().map(|node| (node.number, node.name.clone())).collect());
        let all = nodes.iter().map(NodePeer::entry).chain(peers.iter().map(Peer::entry));
        self.0.peer_actors.update(all.collect()).await
    }

    pub fn supervisor(&self) -> &ActorRef<SupervisorMessage> {
        self.0.peer_actors.supervisor()
    }

    /// Replaces the packet filters of this node's Machines. They also apply to open connections. Open connections to
    /// other computers and to the node's own servers end at once if the new filters deny them.
    pub fn set_filters(&self, filters: Filters) {
        let inner = &self.0;
        inner.policies.set(filters);
        inner.flows.end_denied(|client, protocol, to| {
            let is_served = to.ip() == sixpn::NAMESERVER || to.ip() == sixpn::server(client.network);
            inner.policies.permits_opening(client, Some((protocol, to.port())))
                || (is_served && to.port() == DNS_PORT)
                || inner.outside.is_proxied(to.ip())
                // The Machine has accepted this connection, so its rules for `egress` do not apply.
                || private_address(to).is_some_and(|to| inner.is_own(to))
        });
    }

    /// Ends the connections of a Machine of this node to other computers.
    pub fn end_outside_connections(&self, machine: PrivateAddress) {
        let inner = &self.0;
        inner.flows.end_denied(|client, _, to| {
            let is_private = private_address(to).is_some();
            client != machine
                || is_private
                || to.ip() == sixpn::NAMESERVER
                || inner.outside.is_proxied(to.ip())
        });
    }

    /// Gives the datagram of a client of a UDP service to a Machine of this node. Its responses go to the edge of node
    /// `edge`, which received the datagram. They are accepted until the flow was idle for the time `idle`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the Machine does not read its packets fast enough; others if it can't
    /// be reached.
    pub fn deliver_datagram(
        &self,
        machine: PrivateAddress,
        edge: NodeNumber,
        datagram: &ServiceDatagram,
        idle: Duration,
    ) -> io::Result<()> {
        let Inner { service_clients, delivery, .. } = &*self.0;
        let times = (clock::monotonic_ms(), idle);
        let packet = service_clients
            .packet_for_machine(machine, edge, datagram, times, |other| delivery.is_attached(other));
        let outcome = delivery.deliver(machine, &packet.ok_or(io::ErrorKind::InvalidInput)?);
        if outcome == Outcome::Delivered {
            return Ok(());
        }
        let is_full = outcome == Outcome::Full;
        let reason = if is_full { io::ErrorKind::WouldBlock } else { io::ErrorKind::HostUnreachable };
        Err(reason.into())
    }

    /// The packets that each rule of a policy has denied at this node.
    pub fn denied(&self) -> Vec<((RuleRef, Direction), u64)> {
        self.0.policies.denied()
    }

    /// Receives the packets of other nodes and of peers until cancelled.
    ///
    /// # Errors
    /// As [`Mesh::run`].
    pub async fn run(&self, cancel: CancellationToken) -> io::Result<()> {
        if cancel.run_until_cancelled(self.until_open()).await.is_none() {
            return Ok(());
        }
        let inner = &self.0;
        let receive = |remote, bytes: &[u8]| {
            inner.outcomes.add(match remote {
                TunnelRemote::Node(node) => inner.route_node_packet(node, bytes),
                TunnelRemote::UserComputer(number) => match inner.delivery.peers.address(number) {
                    Some(peer) => {
                        inner.delivery.record_peer_packet(peer);
                        inner.route_client_packet(peer, bytes)
                    }
                    None => Outcome::Absent,
                },
            });
        };
        tokio::select! {
            ended = inner.delivery.mesh.run(receive, cancel) => ended,
            () = inner.probes.run() => Ok(()),
            () = inner.peer_actors.follow_roaming() => Ok(()),
        }
    }

    /// Opens a connection on behalf of a Machine of this node without a network of its own. Within the
    /// private network, its source is the Machine's private address.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if no program listens at `to`, the address is in another network,
    /// or a network policy of the destination denies the connection, [`io::ErrorKind::PermissionDenied`] if a
    /// network policy of the Machine denies it, and others if the address can't be reached.
    pub async fn connect(&self, from: PrivateAddress, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        self.until_open().await;
        let is_server = to.ip() == sixpn::NAMESERVER || to.ip() == sixpn::server(from.network);
        let remote = private_address(to).filter(|_| !is_server);
        let port = Some((Transport::Tcp, to.port()));
        let policies = &self.0.policies;
        let is_exempt = || (is_server && to.port() == DNS_PORT) || self.0.outside.is_proxied(to.ip());
        if !policies.permits_outbound(from, port, is_exempt) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if remote.is_some_and(|remote| !policies.permits_accepting(remote, port)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        match remote {
            Some(remote) if remote.network != from.network => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(remote) if self.0.takes_packets(remote) => self.0.flows.connect(from, to).await,
            Some(_) | None => {
                let addresses = FlowAddresses { from: (from.address(), 0).into(), to };
                self.0.outside.connect(OutboundFlow { caller: from, addresses }).await
            }
        }
    }

    /// The metrics of the private network, as Prometheus text.
    pub fn metrics(&self) -> String {
        let Inner { delivery, probes, outcomes, .. } = &*self.0;
        let mut families = Families::default();
        families.counters(
            "skein_sixpn_packets",
            "Packets of the private network, by result.",
            outcomes.values().map(|(end, count)| (vec![("end", end.to_string())], count)),
        );
        families.gauges(
            "skein_wireguard_one_way",
            "Nodes that receive no packets from this node.",
            probes.one_way_nodes().into_iter().map(|node| (vec![("to", node.to_string())], 1.0)),
        );
        families.gauges(
            "skein_wireguard_around",
            "Nodes that this node can't reach directly, with the node that relays packets to them.",
            delivery
                .relays()
                .iter()
                .map(|(node, via)| (vec![("to", node.to_string()), ("via", via.to_string())], 1.0)),
        );
        families.counters(
            "skein_wireguard_refused",
            "Datagrams that were refused: from unknown senders, not decryptable, or with IPv4 packets.",
            [(vec![], delivery.mesh.refused_count())],
        );
        families.text()
    }

    /// Registers the interface of a Machine, until its last owner drops it.
    pub fn attach(&self, interface: &Arc<Interface>) {
        if let Some(machine) = PrivateAddress::of(interface.address) {
            self.0.delivery.attach(machine, interface);
        }
    }

    pub fn route(&self, from: &Interface, packet: &[u8]) {
        if let Some(machine) = PrivateAddress::of(from.address) {
            self.0.outcomes.add(self.0.route_client_packet(machine, packet));
        }
    }

    /// Begins to reset a TCP connection of a Machine if it ended at an earlier process of this node, and returns whether
    /// it did. A reset needs the sequence number that the Machine expects (RFC 5961, section 3.2). So the Machine gets a
    /// segment that it answers with this number, and its answer is reset like any packet of an unknown connection.
    pub fn reset_if_stale(&self, interface: &Interface, connection: FlowAddresses) -> bool {
        let inner = &self.0;
        let Some(machine) = PrivateAddress::of(interface.address) else { return false };
        let is_served =
            connection.to.ip() == sixpn::NAMESERVER || connection.to.ip() == sixpn::server(machine.network);
        let is_stale = (is_served
            || private_address(connection.to).is_none_or(|to| !inner.takes_packets(to)))
            && !inner.flows.has_connection(machine, connection);
        if is_stale {
            inner
                .delivery
                .answer(machine, reply::stray_segment(connection.to, connection.from, fastrand::u32(..)));
        }
        is_stale
    }
}

impl Inner {
    /// Whether the connections to an address end behind a tunnel or an interface, and not at this node.
    fn takes_packets(&self, address: PrivateAddress) -> bool {
        !address.is_flycast()
            && (address.node != self.delivery.here || address.is_peer() || self.delivery.is_attached(address))
    }

    /// Whether an address is the source of the connections that this node opens for callers of its API.
    fn is_own(&self, address: PrivateAddress) -> bool {
        address.node == self.delivery.here && address.number == 0
    }

    /// Routes a packet that came through the tunnel of another node. It is for a Machine or peer here, a
    /// probe of the tunnel, or has to be forwarded to a third node.
    fn route_node_packet(&self, node: NodeNumber, bytes: &[u8]) -> Outcome {
        let Delivery { here, mesh, .. } = &*self.delivery;
        match packet::route(bytes, Origin::Node(node), *here) {
            // Packets in the network of the probes are probes, or wrap a packet that a third node relays. A
            // relayed packet is checked as if it came through the tunnel of the node that wrapped it.
            PacketAction::Here { from, to } if to.network == probe::NETWORK => match relay::unwrap(bytes) {
                Some(packet) => self.handle_remote_packet(
                    from.node,
                    packet::route(packet, Origin::Node(from.node), *here),
                    packet,
                ),
                None if from.node == node => self.probes.receive(node, bytes),
                None => Outcome::Spoofed,
            },
            PacketAction::Node(to) => {
                let outcome = mesh.send(TunnelRemote::Node(to), bytes);
                if outcome == Outcome::Sent { Outcome::PassedOn } else { outcome }
            }
            action @ (PacketAction::Here { .. }
            | PacketAction::Server(_)
            | PacketAction::Flycast(_)
            | PacketAction::Outside(_)
            | PacketAction::Drop(_)) => self.handle_remote_packet(node, action, bytes),
        }
    }

    /// Handles a packet that a Machine or peer of node `node` sent.
    fn handle_remote_packet(&self, node: NodeNumber, action: PacketAction, bytes: &[u8]) -> Outcome {
        let Delivery { here, mesh, peers, .. } = &*self.delivery;
        match action {
            PacketAction::Here { from, .. } if from.is_peer() && !peers.record_move(from, node) => {
                Outcome::Spoofed
            }
            // The announcement of a peer's location.
            PacketAction::Here { from, to } if from == to => Outcome::Served,
            // The peer has moved to another node. If packets were forwarded there, two nodes could send them
            // back and forth.
            PacketAction::Here { to, .. } if to.is_peer() && peers.node_of(to) != Some(*here) => {
                Outcome::Absent
            }
            PacketAction::Here { from, to } if to.network != probe::NETWORK => {
                mesh.mark_used(TunnelRemote::Node(node));
                self.deliver(from, to, bytes)
            }
            PacketAction::Drop(why) => why.into(),
            // Other nodes may only send packets to Machines and peers.
            PacketAction::Here { .. }
            | PacketAction::Node(_)
            | PacketAction::Server(_)
            | PacketAction::Flycast(_)
            | PacketAction::Outside(_) => Outcome::Misrouted,
        }
    }

    /// Routes a packet of a Machine or peer of this node.
    fn route_client_packet(&self, from: PrivateAddress, bytes: &[u8]) -> Outcome {
        let action = packet::route(bytes, Origin::Own(from.address()), self.delivery.here);
        if matches!(action, PacketAction::Outside(_)) && !from.is_peer() {
            return match Fragment::parse(from, bytes) {
                None => self.send_outside(from, action, bytes),
                Some(fragment) => match self.reassemble(fragment) {
                    Some(packet) => self.send_outside(from, action, &packet),
                    None => Outcome::Carried,
                },
            };
        }
        if !self.permits(from, action, bytes) {
            return self.deny(from, bytes);
        }
        match action {
            // The kernel of a Machine knows the MTU. A peer may have configured another one.
            PacketAction::Here { .. } | PacketAction::Node(_) if bytes.len() > sixpn::MTU as usize => {
                self.answer(from, reply::too_big(bytes), Outcome::TooBig)
            }
            PacketAction::Here { from, to } => {
                self.answer_if_absent(from, bytes, self.deliver(from, to, bytes))
            }
            PacketAction::Node(node) => self.answer_if_absent(from, bytes, self.delivery.send(node, bytes)),
            PacketAction::Server(_) => self.serve(from, bytes),
            PacketAction::Flycast(to) => self.serve_flycast(from, to, bytes),
            // Peers reach other computers without the private network.
            PacketAction::Outside(_) => self.answer(from, reply::no_route(bytes), Outcome::Unreachable),
            PacketAction::Drop(why) => why.into(),
        }
    }

    /// Whether the policies of a Machine permit a packet that it sends. They do not apply to DNS and to the
    /// proxy: Flycast addresses, and public addresses of apps.
    fn permits(&self, from: PrivateAddress, action: PacketAction, bytes: &[u8]) -> bool {
        match action {
            PacketAction::Here { to, .. } => self.policies.permits_sent(from, to, bytes),
            PacketAction::Node(_) => match policies::target_ip(bytes) {
                Some(IpAddr::V6(to)) => {
                    PrivateAddress::of(to).is_none_or(|to| self.policies.permits_sent(from, to, bytes))
                }
                Some(IpAddr::V4(_)) | None => true,
            },
            PacketAction::Outside(_) | PacketAction::Server(_) => {
                let is_server = matches!(action, PacketAction::Server(_));
                let port = match classify(bytes) {
                    PacketKind::Dependent => return true,
                    PacketKind::Flow { target: DNS_PORT, .. } if is_server => return true,
                    PacketKind::Flow { protocol, target, .. } => Some((protocol, target)),
                    PacketKind::EchoRequest | PacketKind::EchoReply | PacketKind::Other => None,
                };
                self.policies.permits_outbound(from, port, || {
                    policies::target_ip(bytes).is_some_and(|to| self.outside.is_proxied(to))
                })
            }
            PacketAction::Flycast(_) | PacketAction::Drop(_) => true,
        }
    }

    /// Answers a packet that a policy denies: a new connection fails at once, and an open one ends.
    fn deny(&self, from: PrivateAddress, bytes: &[u8]) -> Outcome {
        let is_open =
            matches!(classify(bytes), PacketKind::Flow { protocol: Transport::Tcp, begins: false, .. });
        let answer = if is_open { reply::reset(bytes) } else { reply::prohibited(bytes) };
        self.answer(from, answer, Outcome::Denied)
    }

    /// Sends the payload of a Machine's packet to another computer. Policies do not apply to the responses of UDP
    /// services.
    fn send_outside(&self, from: PrivateAddress, action: PacketAction, bytes: &[u8]) -> Outcome {
        if self.handle_udp_service_packet(from, bytes) {
            return Outcome::Served;
        }
        if !self.permits(from, action, bytes) {
            return self.deny(from, bytes);
        }
        self.pass_to_flow(from, bytes, || true).unwrap_or_else(|| {
            // Only TCP and UDP leave the private network, so an echo request does not.
            self.answer(from, reply::no_route(bytes), Outcome::Unreachable)
        })
    }

    /// Handles a packet that concerns a client of a UDP service; `false` if it does not.
    fn handle_udp_service_packet(&self, from: PrivateAddress, bytes: &[u8]) -> bool {
        match transport::read(bytes) {
            TransportPacket::Udp { addresses, payload } => {
                let response =
                    self.service_clients.match_response(from, addresses, payload, clock::monotonic_ms());
                response.map(|(edge, response)| self.outside.respond(edge, response)).is_some()
            }
            TransportPacket::Other => transport::refused_udp_port(bytes).is_some_and(|port| {
                for packet in self.service_clients.on_ipv6_refused(from, port, clock::monotonic_ms()) {
                    self.delivery.deliver(from, &packet);
                }
                true
            }),
            TransportPacket::Tcp { .. } => false,
        }
    }

    /// Delivers a packet to a Machine of this node or a peer. For a Machine without a network of its own,
    /// this node answers and connects to its process.
    fn deliver(&self, from: PrivateAddress, to: PrivateAddress, bytes: &[u8]) -> Outcome {
        if !self.policies.permits_received(to, from, bytes) {
            // The reset comes from the Machine's address, so other nodes accept it.
            return self.answer(from, reply::reset(bytes), Outcome::Denied);
        }
        let outcome = self.delivery.deliver(to, bytes);
        if outcome != Outcome::Absent {
            return outcome;
        }
        self.pass_to_flow(from, bytes, || self.is_own(to) || self.outside.is_machine_without_network(to))
            .unwrap_or(outcome)
    }

    /// Answers a packet for the node's own servers.
    fn serve(&self, from: PrivateAddress, bytes: &[u8]) -> Outcome {
        match transport::read(bytes) {
            TransportPacket::Udp { addresses, payload } if addresses.to.port() == DNS_PORT => {
                match self.flows.query(from, addresses, payload.to_vec()) {
                    true => Outcome::Served,
                    false => Outcome::Full,
                }
            }
            TransportPacket::Tcp { .. } => {
                self.pass_to_flow(from, bytes, || true).unwrap_or(Outcome::Malformed)
            }
            TransportPacket::Udp { .. } | TransportPacket::Other => self.answer_without_flow(from, bytes),
        }
    }

    /// Answers an echo request, and refuses UDP.
    fn answer_without_flow(&self, from: PrivateAddress, bytes: &[u8]) -> Outcome {
        match reply::echo(bytes) {
            Some(echo) => self.answer(from, Some(echo), Outcome::Served),
            None => self.answer(from, reply::no_port(bytes), Outcome::Unreachable),
        }
    }

    /// Answers a packet for a Flycast address. This node's edge serves its TCP connections.
    fn serve_flycast(&self, from: PrivateAddress, to: Ipv6Addr, bytes: &[u8]) -> Outcome {
        if !self.outside.serves_flycast(to) {
            return self.answer(from, reply::no_route(bytes), Outcome::Absent);
        }
        match transport::read(bytes) {
            TransportPacket::Tcp { .. } => {
                self.pass_to_flow(from, bytes, || true).unwrap_or(Outcome::Malformed)
            }
            TransportPacket::Udp { .. } | TransportPacket::Other => self.answer_without_flow(from, bytes),
        }
    }

    /// Passes a packet to its flow. If there is none, opens a flow if `may_open` returns `true`. Returns `None` if
    /// the packet belongs to no flow.
    fn pass_to_flow(
        &self,
        from: PrivateAddress,
        bytes: &[u8],
        may_open: impl FnOnce() -> bool,
    ) -> Option<Outcome> {
        let is_open = match transport::read(bytes) {
            TransportPacket::Tcp { addresses, begins } => {
                match self.flows.pass(from, Protocol::Tcp, addresses, bytes) {
                    FlowDelivery::Queued => return Some(Outcome::Carried),
                    FlowDelivery::Full => return Some(Outcome::Full),
                    FlowDelivery::Unknown if !may_open() => return None,
                    // The connection has ended here, or is from before a restart of the node.
                    FlowDelivery::Unknown if !begins => {
                        return Some(self.answer(from, reply::reset(bytes), Outcome::Unreachable));
                    }
                    // The Machine repeats the packet, and the next process of this node gets it.
                    FlowDelivery::Unknown if self.flows.is_closed() => return Some(Outcome::Absent),
                    FlowDelivery::Unknown => self.flows.open_tcp(from, addresses, bytes.to_vec()),
                }
            }
            TransportPacket::Udp { addresses, payload } => {
                match self.flows.pass(from, Protocol::Udp, addresses, payload) {
                    FlowDelivery::Queued => return Some(Outcome::Carried),
                    FlowDelivery::Full => return Some(Outcome::Full),
                    FlowDelivery::Unknown if !may_open() => return None,
                    FlowDelivery::Unknown => {
                        self.flows.open_udp(from, addresses, payload.to_vec(), bytes.to_vec())
                    }
                }
            }
            TransportPacket::Other => return None,
        };
        Some(if is_open {
            Outcome::Carried
        } else {
            self.answer(from, reply::no_route(bytes), Outcome::Full)
        })
    }

    /// Sends the client an ICMP error if the destination of its packet does not exist. Returns `outcome`.
    fn answer_if_absent(&self, client: PrivateAddress, bytes: &[u8], outcome: Outcome) -> Outcome {
        let answer = if outcome == Outcome::Absent { reply::no_route(bytes) } else { None };
        self.answer(client, answer, outcome)
    }

    /// Sends the client an answer, if there is one, and returns `outcome`.
    fn answer(&self, client: PrivateAddress, answer: Option<Vec<u8>>, outcome: Outcome) -> Outcome {
        self.delivery.answer(client, answer);
        outcome
    }

    /// Adds a fragment, and returns the whole packet if it was the last one.
    fn reassemble(&self, fragment: Fragment<'_>) -> Option<Vec<u8>> {
        let mut reassembler = self.reassembler.lock().unwrap_or_else(PoisonError::into_inner);
        reassembler.add(fragment, clock::monotonic_ms())
    }
}
