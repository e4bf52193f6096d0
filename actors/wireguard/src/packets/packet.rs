//! Decides what to do with a packet of the private network.
//!
//! The decision depends on where the packet came from and on its destination. The source address in the
//! packet is only verified. Arbitrary bytes are accepted.

use std::net::Ipv6Addr;

use skein_model::id::{NetworkId, NodeNumber};
use skein_model::sixpn::{GLOBAL_SERVICES, GLOBAL_SERVICES_V6, NAMESERVER, PrivateAddress, server};
use smoltcp::wire::{Ipv4Packet, Ipv6Packet};

/// The network of the nodes themselves. The networks of apps begin with 1.
pub const NETWORK: NetworkId = NetworkId(0);

/// The sender of a packet, as known from the interface or tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A Machine or WireGuard peer of this node, which has this address.
    Own(Ipv6Addr),
    /// Another node, which sends packets of its own Machines and of peers whose tunnel it has. The caller
    /// must check whether the peer exists.
    Node(NodeNumber),
}

/// What to do with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketAction {
    /// Deliver it to a Machine of this node, if the Machine exists, or to a WireGuard peer, which may be
    /// connected to another node.
    Here {
        from: PrivateAddress,
        to: PrivateAddress,
    },
    /// Send it to another node. If the packet came from a node, this node acts as an intermediate node (see
    /// [`relay`](super::relay)).
    Node(NodeNumber),
    /// Deliver it to this node's own servers, as a request from this network.
    Server(NetworkId),
    /// Deliver it to this node's edge, which serves the Flycast address.
    Flycast(Ipv6Addr),
    /// Send it out of the private network, on behalf of this network.
    Outside(NetworkId),
    Drop(Dropped),
}

/// Why a packet is dropped without a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dropped {
    /// It is not a complete IP packet.
    Malformed,
    /// The source address does not belong to the sender.
    Spoofed,
    /// The destination is in another network.
    Foreign,
    /// Another node sent it, but it is not for a Machine or peer of this node.
    Misrouted,
    /// The destination is a multicast or broadcast address, which the private network does not support.
    Multicast,
}

/// Decides at node `here` what to do with a packet.
pub fn route(bytes: &[u8], origin: Origin, here: NodeNumber) -> PacketAction {
    if let Origin::Own(address) = origin
        && let Some(packet) = parse_v4(bytes)
    {
        let target = packet.dst_addr();
        return match PrivateAddress::of(address) {
            _ if target.is_multicast() || target.is_broadcast() => PacketAction::Drop(Dropped::Multicast),
            Some(own) if packet.src_addr() == GLOBAL_SERVICES.0 => PacketAction::Outside(own.network),
            Some(_) | None => PacketAction::Drop(Dropped::Spoofed),
        };
    }
    let Some(packet) = parse_v6(bytes) else { return PacketAction::Drop(Dropped::Malformed) };
    let source = packet.src_addr();
    let target = packet.dst_addr();
    if target.is_multicast() {
        return PacketAction::Drop(Dropped::Multicast);
    }
    // Responses to the clients of UDP services may have this source. It is not valid within the private network.
    if source == GLOBAL_SERVICES_V6
        && PrivateAddress::of(target).is_none()
        && let Origin::Own(address) = origin
        && let Some(own) = PrivateAddress::of(address)
    {
        return PacketAction::Outside(own.network);
    }
    let Some(from) = PrivateAddress::of(source) else { return PacketAction::Drop(Dropped::Spoofed) };
    let (is_valid_source, local) = match origin {
        // A Machine may use every address in its /112.
        Origin::Own(address) => (PrivateAddress::of(address) == Some(from), true),
        Origin::Node(node) => {
            // Packets between nodes may arrive through a third node.
            let is_relayed =
                from.network == NETWORK && PrivateAddress::of(target).is_some_and(|to| to.node == here);
            ((from.node == node || from.is_peer() || is_relayed) && node != here, false)
        }
    };
    if !is_valid_source {
        return PacketAction::Drop(Dropped::Spoofed);
    }
    if target == NAMESERVER || target == server(from.network) {
        return if local {
            PacketAction::Server(from.network)
        } else {
            PacketAction::Drop(Dropped::Misrouted)
        };
    }
    match PrivateAddress::of(target) {
        Some(to) if to.network != from.network => PacketAction::Drop(Dropped::Foreign),
        Some(to) if to.is_flycast() && local => PacketAction::Flycast(target),
        Some(to) if to.is_flycast() => PacketAction::Drop(Dropped::Misrouted),
        Some(to) if to.node == here || to.is_peer() => PacketAction::Here { from, to },
        Some(to) if local || to.network == NETWORK => PacketAction::Node(to.node),
        None if local => PacketAction::Outside(from.network),
        Some(_) | None => PacketAction::Drop(Dropped::Misrouted),
    }
}

/// The location of an IPv6 packet's source, if that is in a private network.
pub fn private_source(bytes: &[u8]) -> Option<PrivateAddress> {
    PrivateAddress::of(parse_v6(bytes)?.src_addr())
}

/// Parses an IPv6 packet whose length field matches its length.
pub(super) fn parse_v6(bytes: &[u8]) -> Option<Ipv6Packet<&[u8]>> {
    let packet = Ipv6Packet::new_checked(bytes).ok()?;
    (packet.version() == 6 && packet.total_len() == bytes.len()).then_some(packet)
}

/// Parses an IPv4 packet whose length field matches its length.
pub(super) fn parse_v4(bytes: &[u8]) -> Option<Ipv4Packet<&[u8]>> {
    let packet = Ipv4Packet::new_checked(bytes).ok()?;
    (packet.version() == 4 && usize::from(packet.total_len()) == bytes.len()).then_some(packet)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;
    use skein_model::sixpn::{FIRST_PEER, PREFIX, flycast, machine};

    use super::*;
    use crate::packets::{reply, transport};

    const HERE: NodeNumber = NodeNumber(1);
    const THERE: NodeNumber = NodeNumber(2);

    fn own() -> Ipv6Addr {
        machine(NetworkId(7), HERE, 5)
    }

    fn udp(source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
        reply::datagram((source, 40_000).into(), (target, 9).into(), b"x").unwrap()
    }

    #[test]
    fn packets_stay_in_their_network_and_need_a_valid_source() {
        let near = machine(NetworkId(7), HERE, 6);
        let far = machine(NetworkId(7), THERE, 6);
        let from = Origin::Own(own());
        let foreign = machine(NetworkId(8), HERE, 6);
        let other_own = Ipv6Addr::from(u128::from(own()) + 900);
        let from_node = Origin::Node(THERE);
        let private_address = |node, number| PrivateAddress { network: NetworkId(7), node, number };
        let here = |from| PacketAction::Here { from, to: private_address(HERE, 6) };
        for (source, target, origin, verdict) in [
            (own(), near, from, here(private_address(HERE, 5))),
            (other_own, near, from, here(private_address(HERE, 5))),
            (own(), far, from, PacketAction::Node(THERE)),
            (own(), foreign, from, PacketAction::Drop(Dropped::Foreign)),
            (near, far, from, PacketAction::Drop(Dropped::Spoofed)),
            (foreign, machine(NetworkId(8), HERE, 7), from, PacketAction::Drop(Dropped::Spoofed)),
            (own(), NAMESERVER, from, PacketAction::Server(NetworkId(7))),
            (own(), "fdaa:0:7::3".parse().unwrap(), from, PacketAction::Server(NetworkId(7))),
            (own(), "fdaa:0:8::3".parse().unwrap(), from, PacketAction::Drop(Dropped::Foreign)),
            (own(), flycast(NetworkId(7), 5), from, PacketAction::Flycast(flycast(NetworkId(7), 5))),
            (own(), flycast(NetworkId(8), 5), from, PacketAction::Drop(Dropped::Foreign)),
            (far, flycast(NetworkId(7), 5), from_node, PacketAction::Drop(Dropped::Misrouted)),
            (own(), "2001:db8::1".parse().unwrap(), from, PacketAction::Outside(NetworkId(7))),
            (GLOBAL_SERVICES_V6, "2001:db8::1".parse().unwrap(), from, PacketAction::Outside(NetworkId(7))),
            (GLOBAL_SERVICES_V6, near, from, PacketAction::Drop(Dropped::Spoofed)),
            (
                GLOBAL_SERVICES_V6,
                "2001:db8::1".parse().unwrap(),
                from_node,
                PacketAction::Drop(Dropped::Spoofed),
            ),
            (own(), "ff02::1".parse().unwrap(), from, PacketAction::Drop(Dropped::Multicast)),
            (far, near, from_node, here(private_address(THERE, 6))),
            (far, foreign, from_node, PacketAction::Drop(Dropped::Foreign)),
            (own(), near, from_node, PacketAction::Drop(Dropped::Spoofed)),
            (far, machine(NetworkId(7), NodeNumber(3), 1), from_node, PacketAction::Drop(Dropped::Misrouted)),
            (far, NAMESERVER, from_node, PacketAction::Drop(Dropped::Misrouted)),
            (far, "2001:db8::1".parse().unwrap(), from_node, PacketAction::Drop(Dropped::Misrouted)),
        ] {
            let packet = udp(source, target);
            assert_eq!(route(&packet, origin, HERE), verdict, "{source} to {target} from {origin:?}");
            assert_eq!(
                route(&packet[..packet.len() - 1], origin, HERE),
                PacketAction::Drop(Dropped::Malformed)
            );
        }
    }

    #[test]
    fn ipv4_packets_leave_the_private_network() {
        let packet = |source: &str, target: &str| {
            let at = |text: &str| SocketAddr::new(text.parse().unwrap(), 9);
            reply::datagram(at(source), at(target), b"x").unwrap()
        };
        let out = packet("172.19.0.2", "192.0.2.1");
        assert_eq!(route(&out, Origin::Own(own()), HERE), PacketAction::Outside(NetworkId(7)));
        assert_eq!(route(&out, Origin::Node(THERE), HERE), PacketAction::Drop(Dropped::Malformed));
        for (source, target, why) in [
            ("172.19.0.3", "192.0.2.1", Dropped::Spoofed),
            ("172.19.0.2", "224.0.0.251", Dropped::Multicast),
            ("172.19.0.2", "255.255.255.255", Dropped::Multicast),
        ] {
            let verdict = route(&packet(source, target), Origin::Own(own()), HERE);
            assert_eq!(verdict, PacketAction::Drop(why), "{source} to {target}");
        }
    }

    #[test]
    fn peer_packets_may_arrive_through_any_node() {
        let peer = |network, node| machine(NetworkId(network), node, FIRST_PEER + 4);
        let private_address = |node, number| PrivateAddress { network: NetworkId(7), node, number };
        let machine = machine(NetworkId(7), HERE, 6);
        let from_node = Origin::Node(NodeNumber(3));
        let far = peer(7, THERE);
        let laptop = private_address(THERE, FIRST_PEER + 4);
        for (source, target, origin, verdict) in [
            (far, machine, from_node, PacketAction::Here { from: laptop, to: private_address(HERE, 6) }),
            (
                own(),
                far,
                Origin::Own(own()),
                PacketAction::Here { from: private_address(HERE, 5), to: laptop },
            ),
            (far, machine, Origin::Own(own()), PacketAction::Drop(Dropped::Spoofed)),
            (peer(8, THERE), machine, from_node, PacketAction::Drop(Dropped::Foreign)),
            (own(), peer(8, THERE), Origin::Own(own()), PacketAction::Drop(Dropped::Foreign)),
        ] {
            assert_eq!(
                route(&udp(source, target), origin, HERE),
                verdict,
                "{source} to {target} from {origin:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_reach_another_network(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..200),
            shape in 0usize..5, from_node: bool, next in prop_oneof![Just(6u8), Just(17), Just(58), any::<u8>()],
        ) {
            if shape == 4 && bytes.len() >= 20 {
                let length = bytes.len() as u16;
                (bytes[0], bytes[9]) = (0x45, next);
                bytes[2..4].copy_from_slice(&length.to_be_bytes());
                bytes[12..16].copy_from_slice(&GLOBAL_SERVICES.0.octets());
            } else if shape > 0 && bytes.len() >= 40 {
                let length = (bytes.len() - 40) as u16;
                (bytes[0], bytes[6]) = (0x60, next);
                bytes[4..6].copy_from_slice(&length.to_be_bytes());
                let source = if from_node { machine(NetworkId(7), THERE, 6) } else { own() };
                bytes[8..24].copy_from_slice(&source.octets());
                if shape > 1 { bytes[24..26].copy_from_slice(&PREFIX.to_be_bytes()); }
                if shape > 2 { bytes[24..40].copy_from_slice(&NAMESERVER.octets()); }
            }
            let origin = if from_node { Origin::Node(THERE) } else { Origin::Own(own()) };
            match route(&bytes, origin, HERE) {
                PacketAction::Here { from, to } => prop_assert_eq!((from.network, to.network), (NetworkId(7), NetworkId(7))),
                PacketAction::Server(network) | PacketAction::Outside(network) => prop_assert_eq!(network, NetworkId(7)),
                PacketAction::Flycast(address) => {
                    prop_assert_eq!(PrivateAddress::of(address).map(|address| address.network), Some(NetworkId(7)));
                }
                PacketAction::Node(_) | PacketAction::Drop(_) => {}
            }
            let _any = (transport::read(&bytes), reply::echo(&bytes), reply::reset(&bytes));
            for error in [reply::no_route(&bytes), reply::no_port(&bytes)].into_iter().flatten() {
                prop_assert!(error.len() <= 1_280);
            }
        }
    }
}
