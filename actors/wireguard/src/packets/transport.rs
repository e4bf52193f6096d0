//! Parses the transport protocol of packets that end at this node: they are for the node itself, for its own
//! servers or its edge, or they leave the private network.

use std::net::{IpAddr, SocketAddr};

use skein_model::sixpn::FlowAddresses;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    Icmpv6DstUnreachable, Icmpv6Packet, Icmpv6Repr, IpAddress, IpProtocol, Ipv4Repr, TcpPacket, UdpPacket,
};

use super::packet::{parse_v4, parse_v6};

/// A parsed packet, by its transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransportPacket<'p> {
    Tcp {
        addresses: FlowAddresses,
        /// Whether the segment opens a connection: only its SYN flag is set.
        begins: bool,
    },
    Udp {
        addresses: FlowAddresses,
        payload: &'p [u8],
    },
    /// Another protocol, a fragment, or a malformed packet.
    Other,
}

/// Parses a complete IP packet: source, destination, protocol and payload. Returns `None` for an IPv4
/// fragment. For an IPv6 fragment, the protocol is `Ipv6Frag`.
pub(crate) fn parse_ip(bytes: &[u8]) -> Option<(IpAddr, IpAddr, IpProtocol, &[u8])> {
    if let Some(packet) = parse_v4(bytes) {
        let repr = Ipv4Repr::parse(&packet, &ChecksumCapabilities::default()).ok()?;
        if packet.more_frags() || packet.frag_offset() != 0 {
            return None;
        }
        let payload = bytes.get(usize::from(packet.header_len())..)?;
        return Some((repr.src_addr.into(), repr.dst_addr.into(), repr.next_header, payload));
    }
    let packet = parse_v6(bytes)?;
    let payload = bytes.get(packet.header_len()..)?;
    Some((packet.src_addr().into(), packet.dst_addr().into(), packet.next_header(), payload))
}

/// What a TCP segment does to its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Control {
    /// It has a SYN and no acknowledgement.
    Opens {
        sequence: u32,
    },
    Resets,
    Continues,
}

/// Reads the flags of a packet that [`read`] has found to be TCP.
pub(crate) fn tcp_control(bytes: &[u8]) -> Control {
    match parse_ip(bytes).and_then(|(.., payload)| TcpPacket::new_checked(payload).ok()) {
        Some(segment) if segment.rst() => Control::Resets,
        Some(segment) if segment.syn() && !segment.ack() => {
            Control::Opens { sequence: segment.seq_number().0.cast_unsigned() }
        }
        Some(_) | None => Control::Continues,
    }
}

/// The port of an ICMPv6 error with which a Machine refuses a UDP datagram, because no program listens there on IPv6.
/// `None` for any other packet.
pub fn refused_udp_port(bytes: &[u8]) -> Option<u16> {
    let packet = parse_v6(bytes).filter(|packet| packet.next_header() == IpProtocol::Icmpv6)?;
    let message = Icmpv6Packet::new_checked(packet.payload()).ok()?;
    let checks = ChecksumCapabilities::default();
    let error = Icmpv6Repr::parse(&packet.src_addr(), &packet.dst_addr(), &message, &checks).ok()?;
    let Icmpv6Repr::DstUnreachable { reason: Icmpv6DstUnreachable::PortUnreachable, header, data } = error
    else {
        return None;
    };
    if header.next_header != IpProtocol::Udp {
        return None;
    }
    Some(u16::from_be_bytes([*data.get(2)?, *data.get(3)?]))
}

/// Parses a packet. A packet with a wrong checksum is [`TransportPacket::Other`].
pub fn read(bytes: &[u8]) -> TransportPacket<'_> {
    let Some((from, to, protocol, payload)) = parse_ip(bytes) else { return TransportPacket::Other };
    let source = IpAddress::from(from);
    let target = IpAddress::from(to);
    let addresses = |source, target| FlowAddresses {
        from: SocketAddr::new(from, source),
        to: SocketAddr::new(to, target),
    };
    if protocol == IpProtocol::Tcp
        && let Ok(packet) = TcpPacket::new_checked(payload)
        && packet.verify_checksum(&source, &target)
    {
        let begins = packet.syn() && !packet.ack() && !packet.rst() && !packet.fin();
        return TransportPacket::Tcp { addresses: addresses(packet.src_port(), packet.dst_port()), begins };
    }
    if protocol == IpProtocol::Udp
        && let Ok(packet) = UdpPacket::new_checked(payload)
        && packet.verify_checksum(&source, &target)
    {
        let length = usize::from(packet.len());
        let addresses = addresses(packet.src_port(), packet.dst_port());
        let payload = payload.get(8..length);
        return payload.map_or(TransportPacket::Other, |payload| TransportPacket::Udp { addresses, payload });
    }
    TransportPacket::Other
}
