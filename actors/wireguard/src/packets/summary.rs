//! Reads from a packet what a fault between apps needs. Checksums are not verified.

use std::net::IpAddr;

use skein_model::sixpn::FlowAddresses;
use smoltcp::wire::{IpProtocol, TcpPacket, UdpPacket};

use super::packet::{parse_v4, parse_v6};
use super::transport::parse_ip;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The ports are 0 unless it is a TCP segment or an unfragmented UDP datagram.
    pub(crate) addresses: FlowAddresses,
    pub(crate) segment: Option<Segment>,
}

/// What a TCP segment does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Segment {
    Opens,
    Accepts,
    CarriesData,
    /// It only acknowledges data, or keeps the connection alive.
    Empty,
    /// It closes the connection, and has no data.
    Closes,
    Resets,
}

impl Summary {
    pub(crate) fn of(bytes: &[u8]) -> Option<Self> {
        let parsed = parse_ip(bytes);
        if let Some((from, to, IpProtocol::Udp, payload)) = parsed
            && let Ok(packet) = UdpPacket::new_checked(payload)
        {
            let addresses =
                FlowAddresses { from: (from, packet.src_port()).into(), to: (to, packet.dst_port()).into() };
            return Some(Self { addresses, segment: None });
        }
        if let Some((from, to, IpProtocol::Tcp, payload)) = parsed {
            let packet = TcpPacket::new_checked(payload).ok()?;
            let segment = match (packet.syn(), packet.ack()) {
                _ if packet.rst() => Segment::Resets,
                (true, false) => Segment::Opens,
                (true, true) => Segment::Accepts,
                (false, _) if packet.payload().is_empty() && packet.fin() => Segment::Closes,
                (false, _) if packet.payload().is_empty() => Segment::Empty,
                // A keep-alive of the node's stack has one byte (RFC 1122, section 4.2.3.6). A byte of an app is pushed.
                (false, _) if packet.payload() == [0] && !packet.psh() && !packet.fin() => Segment::Empty,
                (false, _) => Segment::CarriesData,
            };
            let addresses =
                FlowAddresses { from: (from, packet.src_port()).into(), to: (to, packet.dst_port()).into() };
            return Some(Self { addresses, segment: Some(segment) });
        }
        let (from, to): (IpAddr, IpAddr) = match parse_v4(bytes) {
            Some(packet) => (packet.src_addr().into(), packet.dst_addr().into()),
            None => parse_v6(bytes).map(|packet| (packet.src_addr().into(), packet.dst_addr().into()))?,
        };
        Some(Self { addresses: FlowAddresses { from: (from, 0).into(), to: (to, 0).into() }, segment: None })
    }
}
