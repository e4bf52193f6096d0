//! Packets that a node creates itself: UDP datagrams, and replies that need no connection, such as ICMP
//! errors and TCP resets.
//!
//! All functions accept arbitrary bytes. `None` means that no reply is sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use skein_model::sixpn::{NAMESERVER, PrivateAddress, server};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IPV4_HEADER_LEN, Icmpv4DstUnreachable, Icmpv4Packet, Icmpv4Repr, Icmpv6DstUnreachable, Icmpv6Packet,
    Icmpv6Repr, IpAddress, IpProtocol, IpRepr, Ipv4Repr, Ipv6Repr, TcpControl, TcpPacket, TcpRepr,
    TcpSeqNumber, UDP_HEADER_LEN, UdpPacket, UdpRepr,
};

use super::packet::{parse_v4, parse_v6};
use super::transport::parse_ip;

const HOP_LIMIT: u8 = 64;
/// The maximum number of bytes of the original packet that an ICMP error quotes. RFC 4443 allows more.
const MAX_QUOTED: usize = 512;
/// The source address of ICMP errors over IPv4: the other end of the Machine's link.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 19, 0, 1);

/// Creates a UDP datagram. Returns `None` if the address families differ or the payload is too long.
pub fn datagram(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Option<Vec<u8>> {
    let length = UDP_HEADER_LEN + payload.len();
    // The length in an IPv4 header includes that header. The length in an IPv6 header does not.
    let counted_header = if to.is_ipv4() { IPV4_HEADER_LEN } else { 0 };
    if counted_header + length > usize::from(u16::MAX) {
        return None;
    }
    let ports = UdpRepr { src_port: from.port(), dst_port: to.port() };
    build_packet(from.ip(), to.ip(), IpProtocol::Udp, length, |bytes, source, target| {
        let checks = ChecksumCapabilities::default();
        let fill = |buffer: &mut [u8]| buffer.copy_from_slice(payload);
        ports.emit(&mut UdpPacket::new_unchecked(bytes), source, target, payload.len(), fill, &checks);
    })
}

/// The reply to an ICMPv6 echo request.
pub fn echo(bytes: &[u8]) -> Option<Vec<u8>> {
    let packet = parse_v6(bytes).filter(|packet| packet.next_header() == IpProtocol::Icmpv6)?;
    let source = packet.src_addr();
    let target = packet.dst_addr();
    let message = Icmpv6Packet::new_checked(packet.payload()).ok()?;
    let request = Icmpv6Repr::parse(&source, &target, &message, &ChecksumCapabilities::default()).ok()?;
    let Icmpv6Repr::EchoRequest { ident, seq_no, data } = request else { return None };
    icmp_v6(target.into(), source.into(), &Icmpv6Repr::EchoReply { ident, seq_no, data })
}

/// The TCP reset for a segment of an unknown or unwanted connection (RFC 9293 section 3.5.2).
pub fn reset(bytes: &[u8]) -> Option<Vec<u8>> {
    reset_if_valid(bytes, &ChecksumCapabilities::default())
}

/// As [`reset`], for a packet whose checksum the kernel has left incomplete.
pub(crate) fn reset_offloaded(bytes: &[u8]) -> Option<Vec<u8>> {
    reset_if_valid(bytes, &ChecksumCapabilities::ignored())
}

fn reset_if_valid(bytes: &[u8], checks: &ChecksumCapabilities) -> Option<Vec<u8>> {
    let (from, to, protocol, payload) = parse_ip(bytes)?;
    if protocol != IpProtocol::Tcp {
        return None;
    }
    let packet = TcpPacket::new_checked(payload).ok()?;
    let segment = TcpRepr::parse(&packet, &from.into(), &to.into(), checks).ok()?;
    if segment.control == TcpControl::Rst {
        return None;
    }
    let (seq_number, ack_number) = match segment.ack_number {
        Some(expected) => (expected, None),
        None => (TcpSeqNumber(0), Some(segment.seq_number + segment.segment_len())),
    };
    let from = (from, segment.src_port).into();
    let to = (to, segment.dst_port).into();
    empty_segment(to, from, TcpControl::Rst, seq_number, ack_number, 0)
}

/// The TCP reset that takes the place of a segment, and ends the connection at its receiver.
pub(crate) fn reset_instead(bytes: &[u8]) -> Option<Vec<u8>> {
    let (from, to, IpProtocol::Tcp, payload) = parse_ip(bytes)? else { return None };
    let packet = TcpPacket::new_checked(payload).ok()?;
    let from = (from, packet.src_port()).into();
    let to = (to, packet.dst_port()).into();
    empty_segment(from, to, TcpControl::Rst, packet.seq_number(), Some(packet.ack_number()), 0)
}

/// A TCP segment without data. Unless the `random` sequence number is in its window, the receiver answers with an
/// acknowledgement, and the connection stays as it is (RFC 9293 section 3.10.7.4).
pub fn stray_segment(from: SocketAddr, to: SocketAddr, random: u32) -> Option<Vec<u8>> {
    let number = TcpSeqNumber(random.cast_signed());
    empty_segment(from, to, TcpControl::None, number, Some(number), 0)
}

pub(crate) fn empty_segment(
    from: SocketAddr,
    to: SocketAddr,
    control: TcpControl,
    seq_number: TcpSeqNumber,
    ack_number: Option<TcpSeqNumber>,
    window_len: u16,
) -> Option<Vec<u8>> {
    let segment = TcpRepr {
        src_port: from.port(),
        dst_port: to.port(),
        control,
        seq_number,
        ack_number,
        window_len,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    };
    build_packet(from.ip(), to.ip(), IpProtocol::Tcp, segment.buffer_len(), |bytes, source, target| {
        segment.emit(&mut TcpPacket::new_unchecked(bytes), source, target, &ChecksumCapabilities::default());
    })
}

/// The ICMP error for a port on which no program listens.
pub fn no_port(bytes: &[u8]) -> Option<Vec<u8>> {
    unreachable(bytes, Icmpv6DstUnreachable::PortUnreachable, Icmpv4DstUnreachable::PortUnreachable)
}

/// The ICMP error for a packet without a route to its destination.
pub fn no_route(bytes: &[u8]) -> Option<Vec<u8>> {
    unreachable(bytes, Icmpv6DstUnreachable::NoRoute, Icmpv4DstUnreachable::NetUnreachable)
}

/// The ICMP error for a packet that a network policy denies.
pub fn prohibited(bytes: &[u8]) -> Option<Vec<u8>> {
    unreachable(bytes, Icmpv6DstUnreachable::AdminProhibit, Icmpv4DstUnreachable::CommProhibited)
}

/// The ICMPv6 error for a packet above an MTU (RFC 4443 section 3.2).
pub fn too_big(bytes: &[u8], mtu: u32) -> Option<Vec<u8>> {
    let packet = parse_v6(bytes)?;
    let header = Ipv6Repr::parse(&packet).ok()?;
    let data = &packet.payload()[..packet.payload().len().min(MAX_QUOTED)];
    icmp_v6(
        error_source(packet.src_addr()),
        packet.src_addr().into(),
        &Icmpv6Repr::PktTooBig { mtu, header, data },
    )
}

/// The source address of ICMPv6 errors for a client. The address belongs to the client's private network,
/// since a WireGuard peer accepts no other addresses from its tunnel.
fn error_source(to: Ipv6Addr) -> IpAddr {
    PrivateAddress::of(to).map_or(NAMESERVER, |to| server(to.network)).into()
}

/// The source address of the error that `destination` can't be reached. Within a private network this is the destination
/// itself: the error may come from the destination's node, and other nodes accept only that node's addresses from it.
fn unreachable_source(client: Ipv6Addr, destination: Ipv6Addr) -> IpAddr {
    match (PrivateAddress::of(client), PrivateAddress::of(destination)) {
        (Some(from), Some(to)) if from.network == to.network => destination.into(),
        _ => error_source(client),
    }
}

fn unreachable(bytes: &[u8], v6: Icmpv6DstUnreachable, v4: Icmpv4DstUnreachable) -> Option<Vec<u8>> {
    if bytes.first()? >> 4 == 4 {
        return unreachable_v4(bytes, v4);
    }
    let packet = parse_v6(bytes)?;
    // RFC 4443 section 2.4: an ICMP error must not cause another error. Errors have types below 128.
    if packet.next_header() == IpProtocol::Icmpv6 && packet.payload().first().is_none_or(|kind| *kind < 128) {
        return None;
    }
    let header = Ipv6Repr::parse(&packet).ok()?;
    let data = &packet.payload()[..packet.payload().len().min(MAX_QUOTED)];
    icmp_v6(
        unreachable_source(packet.src_addr(), packet.dst_addr()),
        packet.src_addr().into(),
        &Icmpv6Repr::DstUnreachable { reason: v6, header, data },
    )
}

fn unreachable_v4(bytes: &[u8], reason: Icmpv4DstUnreachable) -> Option<Vec<u8>> {
    let checks = ChecksumCapabilities::default();
    let packet = parse_v4(bytes)?;
    let header = Ipv4Repr::parse(&packet, &checks).ok()?;
    if header.next_header == IpProtocol::Icmp
        || header.dst_addr.is_multicast()
        || header.dst_addr.is_broadcast()
    {
        return None;
    }
    let data = &packet.payload()[..packet.payload().len().min(MAX_QUOTED)];
    let message = Icmpv4Repr::DstUnreachable { reason, header, data };
    let from = GATEWAY.into();
    let to = header.src_addr.into();
    build_packet(from, to, IpProtocol::Icmp, message.buffer_len(), |bytes, _, _| {
        message.emit(&mut Icmpv4Packet::new_unchecked(bytes), &checks);
    })
}

fn icmp_v6(from: IpAddr, to: IpAddr, message: &Icmpv6Repr<'_>) -> Option<Vec<u8>> {
    let (IpAddr::V6(source), IpAddr::V6(target)) = (from, to) else { return None };
    build_packet(from, to, IpProtocol::Icmpv6, message.buffer_len(), |bytes, _, _| {
        let checks = ChecksumCapabilities::default();
        message.emit(&source, &target, &mut Icmpv6Packet::new_unchecked(bytes), &checks);
    })
}

/// Creates a packet with `length` bytes after the IP header, which `fill` writes.
pub(super) fn build_packet(
    from: IpAddr,
    to: IpAddr,
    protocol: IpProtocol,
    length: usize,
    fill: impl FnOnce(&mut [u8], &IpAddress, &IpAddress),
) -> Option<Vec<u8>> {
    if from.is_ipv4() != to.is_ipv4() {
        return None;
    }
    let source = IpAddress::from(from);
    let target = IpAddress::from(to);
    let head = IpRepr::new(source, target, protocol, length, HOP_LIMIT);
    let mut bytes = vec![0; head.buffer_len()];
    head.emit(&mut bytes[..], &ChecksumCapabilities::default());
    fill(&mut bytes[head.header_len()..], &source, &target);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use skein_model::sixpn::FlowAddresses;
    use skein_model::udp::MAX_PAYLOAD;
    use skein_model::{NetworkId, NodeNumber};

    use super::*;
    use crate::packets::packet::{Origin, PacketAction, route};
    use crate::packets::transport::{TransportPacket, read};

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn datagrams_round_trip_and_corrupt_ones_are_rejected() {
        for (from, to) in
            [("[fdaa::2]:5", "[fdaa::3]:53"), ("172.19.0.2:5", "192.0.2.1:9")].map(|(a, b)| (at(a), at(b)))
        {
            let mut bytes = datagram(from, to, b"query").unwrap();
            assert_eq!(
                read(&bytes),
                TransportPacket::Udp { addresses: FlowAddresses { from, to }, payload: b"query" }
            );
            let error = no_port(&bytes).unwrap();
            assert_eq!(parse_ip(&error).unwrap().1, from.ip());
            assert_eq!(
                (no_route(&error), no_port(&error)),
                (None, None),
                "an ICMP error must not cause another error"
            );
            *bytes.last_mut().unwrap() ^= 1;
            assert_eq!(read(&bytes), TransportPacket::Other);
        }
        assert_eq!(datagram(at("[fdaa::2]:5"), at("192.0.2.1:9"), b""), None);
    }

    #[test]
    fn error_from_the_node_of_the_destination_is_accepted_at_the_node_of_the_client() {
        let machine = |node| PrivateAddress { network: NetworkId(7), node: NodeNumber(node), number: 1 };
        let client = machine(1);
        let server = machine(2);
        let sent = datagram((client.address(), 5).into(), (server.address(), 9).into(), b"x").unwrap();
        for error in [no_port(&sent), no_route(&sent)] {
            let action = route(&error.unwrap(), Origin::Node(server.node), client.node);
            assert_eq!(action, PacketAction::Here { from: server, to: client });
        }
    }

    #[test]
    fn datagram_has_the_largest_payload_that_its_ip_version_allows() {
        for (from, to, max) in [
            ("[fdaa::2]:5", "[fdaa::3]:53", MAX_PAYLOAD),
            ("172.19.0.2:5", "192.0.2.1:9", MAX_PAYLOAD - IPV4_HEADER_LEN),
        ] {
            let from = at(from);
            let to = at(to);
            let payload = vec![7; max + 1];
            let bytes = datagram(from, to, &payload[..max]).unwrap();
            assert_eq!(
                read(&bytes),
                TransportPacket::Udp { addresses: FlowAddresses { from, to }, payload: &payload[..max] }
            );
            assert_eq!(datagram(from, to, &payload), None);
        }
    }

    #[test]
    fn echo_requests_are_answered_and_errors_are_short() {
        let own = "fdaa::2".parse().unwrap();
        let checks = ChecksumCapabilities::default();
        let ping = Icmpv6Repr::EchoRequest { ident: 1, seq_no: 2, data: b"abc" };
        let pong = echo(&icmp_v6(IpAddr::V6(own), NAMESERVER.into(), &ping).unwrap()).unwrap();
        let packet = parse_v6(&pong).unwrap();
        let message = Icmpv6Packet::new_checked(packet.payload()).unwrap();
        let message = Icmpv6Repr::parse(&NAMESERVER, &own, &message, &checks).unwrap();
        assert_eq!(message, Icmpv6Repr::EchoReply { ident: 1, seq_no: 2, data: b"abc" });
        assert_eq!(echo(&pong), None);
        let error =
            no_route(&datagram(at("[fdaa::2]:5"), at("[2001:db8::1]:9"), &[7; 1_300]).unwrap()).unwrap();
        assert!(error.len() < 1_280 && parse_v6(&error).unwrap().dst_addr() == own);
        let error =
            too_big(&datagram(at("[fdaa::2]:5"), at("[fdaa::7]:9"), &[7; 1_400]).unwrap(), 1_420).unwrap();
        let packet = parse_v6(&error).unwrap();
        let message = Icmpv6Packet::new_checked(packet.payload()).unwrap();
        let message = Icmpv6Repr::parse(&NAMESERVER, &own, &message, &checks).unwrap();
        assert!(matches!(message, Icmpv6Repr::PktTooBig { mtu: 1_420, .. }), "{message:?}");
        let long =
            datagram(at("[fdaa:0:7:0:1:8000:1:2]:5"), at("[fdaa:0:7:0:1:0:1:2]:9"), &[7; 1_400]).unwrap();
        let from = parse_v6(&too_big(&long, 1_420).unwrap()).unwrap().src_addr();
        assert_eq!(from, server(NetworkId(7)), "a peer accepts only addresses of its own network");
    }

    #[test]
    fn unknown_connections_are_reset_but_resets_are_not_answered() {
        let from = at("172.19.0.2:5");
        let to = at("192.0.2.1:80");
        let syn = TcpRepr {
            src_port: 5,
            dst_port: 80,
            control: TcpControl::Syn,
            seq_number: TcpSeqNumber(7),
            ack_number: None,
            window_len: 1_000,
            window_scale: None,
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: &[],
        };
        let write = |repr: TcpRepr<'_>| {
            let checks = ChecksumCapabilities::default();
            build_packet(from.ip(), to.ip(), IpProtocol::Tcp, repr.buffer_len(), |bytes, source, target| {
                repr.emit(&mut TcpPacket::new_unchecked(bytes), source, target, &checks);
            })
            .unwrap()
        };
        let bytes = write(syn);
        assert_eq!(
            read(&bytes),
            TransportPacket::Tcp { addresses: FlowAddresses { from, to }, begins: true }
        );
        let answer = reset(&bytes).unwrap();
        let (.., payload) = parse_ip(&answer).unwrap();
        let packet = TcpPacket::new_checked(payload).unwrap();
        assert!(packet.rst() && packet.ack_number() == TcpSeqNumber(8), "{packet}");
        assert_eq!(reset(&answer), None);
        let later = write(TcpRepr { control: TcpControl::None, ack_number: Some(TcpSeqNumber(99)), ..syn });
        assert_eq!(
            read(&later),
            TransportPacket::Tcp { addresses: FlowAddresses { from, to }, begins: false }
        );
        let answer = reset(&later).unwrap();
        assert_eq!(
            TcpPacket::new_checked(parse_ip(&answer).unwrap().3).unwrap().seq_number(),
            TcpSeqNumber(99)
        );
    }
}
