//! Decides where each packet goes.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::PoisonError;

use skein_clock as clock;
use skein_cluster::interface::TcpFrame;
use skein_model::policy::{Direction, Transport};
use skein_model::sixpn::PrivateAddress;
use skein_model::{NodeNumber, sixpn};

use super::{DNS_PORT, Inner};
use crate::delivery::{Delivery, outcome_of_write};
use crate::endpoints::TunnelRemote;
use crate::flow_table::{FlowDelivery, Protocol};
use crate::outcome::Outcome;
use crate::packets::filter::{PacketKind, classify};
use crate::packets::halves::Half;
use crate::packets::packet::{Origin, PacketAction};
use crate::packets::reassembly::Fragment;
use crate::packets::transport::TransportPacket;
use crate::packets::{packet, probe, relay, reply, transport};
use crate::policies;

/// The smallest MTU that IPv6 has (RFC 8200, section 5).
const MIN_IPV6_MTU: u16 = 1_280;

impl Inner {
    /// Whether the connections to an address end behind a tunnel or an interface, and not at this node.
    pub(super) fn takes_packets(&self, address: PrivateAddress) -> bool {
        !address.is_flycast()
            && (address.node != self.delivery.here || address.is_peer() || self.delivery.is_attached(address))
    }

    /// Whether an address is the source of the connections that this node opens for callers of its API.
    pub(super) fn is_own(&self, address: PrivateAddress) -> bool {
        address.node == self.delivery.here && address.number == 0
    }

    /// Routes a packet that came through the tunnel of another node. It is for a Machine or peer here, a
    /// probe of the tunnel, or has to be forwarded to a third node.
    pub(super) fn route_node_packet(&self, node: NodeNumber, bytes: &[u8]) -> Outcome {
        let Delivery { here, .. } = &*self.delivery;
        match packet::route(bytes, Origin::Node(node), *here) {
            // Packets in the network of the probes are probes, or wrap a packet that a third node relays. A
            // relayed packet is checked as if it came through the tunnel of the node that wrapped it.
            PacketAction::Here { from, to } if to.network == probe::NETWORK => match relay::unwrap(bytes) {
                Some(packet) => self.handle_remote_packet(
                    from.node,
                    packet::route(packet, Origin::Node(from.node), *here),
                    packet,
                ),
                None if from.node == node => self.receive_message(node, bytes),
                None => Outcome::Spoofed,
            },
            PacketAction::Node(to) => {
                let outcome = self.delivery.send_direct(to, bytes);
                if outcome == Outcome::Sent { Outcome::PassedOn } else { outcome }
            }
            action @ (PacketAction::Here { .. }
            | PacketAction::Server(_)
            | PacketAction::Flycast(_)
            | PacketAction::Outside(_)
            | PacketAction::Drop(_)) => self.handle_remote_packet(node, action, bytes),
        }
    }

    /// Handles what another node itself sends: a probe, or half of a packet.
    fn receive_message(&self, node: NodeNumber, bytes: &[u8]) -> Outcome {
        let Some(half) = Half::parse(bytes) else { return self.probes.receive(node, bytes) };
        let joined = self.joiner.lock().unwrap_or_else(PoisonError::into_inner).add(node, half);
        joined.map_or(Outcome::Served, |packet| self.route_node_packet(node, &packet))
    }

    /// Sends a packet of a Machine or peer to another node. If it has to travel in halves, TCP is also told to send
    /// smaller ones. A connected UDP socket would report that message as an error.
    fn send_to_node(&self, from: PrivateAddress, node: NodeNumber, bytes: &[u8]) -> Outcome {
        if let Some(mtu @ MIN_IPV6_MTU..) = self.delivery.exceeded_mtu(node, bytes)
            && matches!(classify(bytes), PacketKind::Flow { protocol: Transport::Tcp, .. })
        {
            self.delivery.answer(from, reply::too_big(bytes, mtu.into()));
        }
        self.answer_if_absent(from, bytes, self.delivery.send(node, bytes))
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
                self.faults.observe(to, bytes);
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
    pub(super) fn route_client_packet(&self, from: PrivateAddress, bytes: &[u8]) -> Outcome {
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
            self.reset_instead_of_sending(from, action, bytes);
            return self.deny(from, bytes);
        }
        match action {
            // The kernel of a Machine knows the MTU. A peer may have configured another one.
            PacketAction::Here { .. } | PacketAction::Node(_) if bytes.len() > sixpn::MTU as usize => {
                self.answer(from, reply::too_big(bytes, sixpn::MTU), Outcome::TooBig)
            }
            PacketAction::Here { from, to } => {
                self.answer_if_absent(from, bytes, self.deliver(from, to, bytes))
            }
            PacketAction::Node(node) => self.send_to_node(from, node, bytes),
            PacketAction::Server(_) => self.serve(from, bytes),
            PacketAction::Flycast(to) => self.serve_flycast(from, to, bytes),
            // Peers reach other hosts without the private network.
            PacketAction::Outside(_) => self.answer(from, reply::no_route(bytes), Outcome::Unreachable),
            PacketAction::Drop(why) => why.into(),
        }
    }

    /// Routes a frame to another interface of this node, or to the namespace that ends its connection. Its packets have
    /// the same addresses, ports and kind, so one decision holds for all. Returns `None`, and has no effect, if they have
    /// to be routed one by one.
    pub(super) fn route_local_frame(&self, sender: Ipv6Addr, frame: TcpFrame<'_>) -> Option<Outcome> {
        if self.faults.is_active() || frame.longest > sixpn::MTU as usize {
            return None;
        }
        let from = PrivateAddress::of(sender)?;
        let bytes = frame.packet();
        let action = packet::route(bytes, Origin::Own(sender), self.delivery.here);
        let interface = match action {
            PacketAction::Here { to, .. } => self.delivery.interface(to),
            PacketAction::Flycast(to) if self.outside.serves_flycast(to) => None,
            PacketAction::Server(_) | PacketAction::Outside(_) => None,
            PacketAction::Flycast(_) | PacketAction::Node(_) | PacketAction::Drop(_) => return None,
        };

        match interface {
            Some(interface) if interface.has_offloads() => {
                Some(self.pass_frame_if_permitted(from, action, bytes, || {
                    self.answer_if_absent(
                        from,
                        bytes,
                        outcome_of_write(&interface, interface.deliver_frame(frame)),
                    )
                }))
            }
            Some(_) => None,
            None => {
                let pass = self.flows.kernel.as_ref()?.prepare_frame(from, frame)?;
                Some(self.pass_frame_if_permitted(from, action, bytes, pass))
            }
        }
    }

    /// Calls `pass`, or resets the connection if a policy of the sender or of the receiver denies the frame.
    fn pass_frame_if_permitted(
        &self,
        from: PrivateAddress,
        action: PacketAction,
        bytes: &[u8],
        pass: impl FnOnce() -> Outcome,
    ) -> Outcome {
        if !self.permits(from, action, bytes) {
            self.reset_instead_of_sending(from, action, bytes);
        } else if let PacketAction::Here { to, .. } = action
            && !self.policies.permits_received(to, from, bytes)
        {
            self.reset_instead_of_delivering(to, bytes);
        } else {
            return pass();
        }
        self.answer(from, reply::reset_offloaded(bytes), Outcome::Denied)
    }

    /// Ends a connection at the receiver of a segment that the policies of its sender deny.
    fn reset_instead_of_sending(&self, from: PrivateAddress, action: PacketAction, bytes: &[u8]) {
        let Some(reset) = self.policies.reset_for_receiver(from, Direction::Egress, bytes) else { return };
        // Connections to anything else are flows of this node, which end when a policy denies them.
        if let PacketAction::Here { to, .. } = action {
            self.deliver(from, to, &reset);
        } else if let PacketAction::Node(node) = action {
            self.delivery.send(node, &reset);
        }
    }

    /// Ends a connection at the receiver of a segment that the policies of this receiver deny.
    fn reset_instead_of_delivering(&self, to: PrivateAddress, bytes: &[u8]) {
        if let Some(reset) = self.policies.reset_for_receiver(to, Direction::Ingress, bytes) {
            self.delivery.deliver(to, &reset);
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

    /// Sends the payload of a Machine's packet to another host. Policies do not apply to the responses of UDP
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
    pub(super) fn deliver(&self, from: PrivateAddress, to: PrivateAddress, bytes: &[u8]) -> Outcome {
        if !self.policies.permits_received(to, from, bytes) {
            self.reset_instead_of_delivering(to, bytes);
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
                if let Some(kernel) = &self.flows.kernel
                    && let Some(outcome) = kernel.pass(from, addresses, bytes)
                {
                    return Some(outcome);
                }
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
    pub(super) fn answer(
        &self,
        client: PrivateAddress,
        answer: Option<Vec<u8>>,
        outcome: Outcome,
    ) -> Outcome {
        self.delivery.answer(client, answer);
        outcome
    }

    /// Adds a fragment, and returns the whole packet if it was the last one.
    fn reassemble(&self, fragment: Fragment<'_>) -> Option<Vec<u8>> {
        let mut reassembler = self.reassembler.lock().unwrap_or_else(PoisonError::into_inner);
        reassembler.add(fragment, clock::monotonic_ms())
    }
}
