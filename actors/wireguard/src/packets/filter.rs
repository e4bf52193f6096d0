//! Reads from a packet what a [packet filter](skein_model::policy::PacketFilter) needs: the ports and the side that
//! opened the connection.
//!
//! All functions accept arbitrary bytes.

use skein_model::policy::Transport;
use smoltcp::wire::{IpProtocol, TcpPacket, UdpPacket};

use super::packet::{parse_v4, parse_v6};

/// The first port that clients use for outgoing connections: the kernel's default range on Linux.
const FIRST_EPHEMERAL: u16 = 32_768;
/// The protocol number of an IPv6 fragment header (RFC 8200 section 4.5).
const FRAGMENT_PROTOCOL: u8 = 44;
/// The length of an IPv6 fragment header, in bytes.
const FRAGMENT_HEADER_LEN: usize = 8;

/// What a packet is part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketKind {
    /// A TCP connection or an exchange of UDP datagrams.
    Flow {
        protocol: Transport,
        /// The sender's port.
        source: u16,
        /// The receiver's port.
        target: u16,
        /// Whether the packet opens a TCP connection.
        begins: bool,
        /// Whether the packet accepts a TCP connection.
        accepts: bool,
    },
    /// An ICMPv6 echo request.
    EchoRequest,
    /// An ICMPv6 echo reply.
    EchoReply,
    /// A packet that is only useful together with others: an ICMPv6 error, or a fragment after the first.
    Dependent,
    /// Anything else.
    Other,
}

/// Classifies a packet. Checksums are not verified.
pub fn classify(bytes: &[u8]) -> PacketKind {
    let (protocol, payload) = match parse_v4(bytes) {
        Some(packet) if packet.frag_offset() != 0 => return PacketKind::Dependent,
        Some(packet) => (packet.next_header(), bytes.get(usize::from(packet.header_len())..)),
        None => {
            let Some(packet) = parse_v6(bytes) else { return PacketKind::Other };
            let protocol = packet.next_header();
            let payload = bytes.get(packet.header_len()..);
            match payload {
                Some([next, _, offset, flags, ..]) if u8::from(protocol) == FRAGMENT_PROTOCOL => {
                    // The lowest three bits are not part of the offset.
                    if u16::from_be_bytes([*offset, *flags]) >> 3 != 0 {
                        return PacketKind::Dependent;
                    }
                    (IpProtocol::from(*next), payload.and_then(|payload| payload.get(FRAGMENT_HEADER_LEN..)))
                }
                _ => (protocol, payload),
            }
        }
    };
    let payload = payload.unwrap_or_default();
    if protocol == IpProtocol::Tcp
        && let Ok(packet) = TcpPacket::new_checked(payload)
    {
        return PacketKind::Flow {
            protocol: Transport::Tcp,
            source: packet.src_port(),
            target: packet.dst_port(),
            begins: packet.syn() && !packet.ack(),
            accepts: packet.syn() && packet.ack(),
        };
    }
    // Skip the check of the UDP length field: it covers the whole datagram, and this packet may be only a fragment.
    if protocol == IpProtocol::Udp && payload.len() >= smoltcp::wire::UDP_HEADER_LEN {
        let packet = UdpPacket::new_unchecked(payload);
        let source = packet.src_port();
        let target = packet.dst_port();
        return PacketKind::Flow { protocol: Transport::Udp, source, target, begins: false, accepts: false };
    }
    match payload.first().filter(|_| protocol == IpProtocol::Icmpv6) {
        Some(128) => PacketKind::EchoRequest,
        Some(129) => PacketKind::EchoReply,
        // Errors have the types below 128 (RFC 4443 section 2.1).
        Some(0..128) => PacketKind::Dependent,
        Some(_) | None => PacketKind::Other,
    }
}

/// Whether the sender of a packet probably opened its connection. This is a guess for connections whose first packet is
/// unknown: clients use ephemeral ports, and servers do not. If both ports or neither are ephemeral, the sender counts
/// as the client.
pub fn is_probably_client(source: u16, target: u16) -> bool {
    source >= FIRST_EPHEMERAL || target < FIRST_EPHEMERAL
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::packets::reply;

    fn datagram(from: &str, to: &str) -> Vec<u8> {
        let [from, to]: [SocketAddr; 2] = [from, to].map(|address| address.parse().unwrap());
        reply::datagram(from, to, b"payload").unwrap()
    }

    fn udp(source: u16, target: u16) -> PacketKind {
        PacketKind::Flow { protocol: Transport::Udp, source, target, begins: false, accepts: false }
    }

    #[test]
    fn ports_are_read_from_whole_packets_and_first_fragments() {
        assert_eq!(classify(&datagram("172.19.0.2:5", "192.0.2.1:53")), udp(5, 53));
        let whole = datagram("[fdaa::2]:5", "[fdaa::7]:53");
        assert_eq!(classify(&whole), udp(5, 53));
        let fragment = |offset: u16| {
            let mut bytes = whole.clone();
            let [high, low] = (offset << 3 | 1).to_be_bytes();
            bytes.splice(40..40, [17, 0, high, low, 0, 0, 0, 9]);
            bytes[6] = FRAGMENT_PROTOCOL;
            let length = (bytes.len() - 40) as u16;
            bytes[4..6].copy_from_slice(&length.to_be_bytes());
            bytes
        };
        assert_eq!(classify(&fragment(0)), udp(5, 53));
        assert_eq!(classify(&fragment(4)), PacketKind::Dependent);
    }

    #[test]
    fn client_is_recognized_by_its_ephemeral_port() {
        assert!(is_probably_client(40_000, 5_432) && !is_probably_client(5_432, 40_000));
        assert!(is_probably_client(53, 53), "with no ephemeral port, the sender counts as the client");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_classified(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _kind = classify(&bytes);
        }
    }
}
