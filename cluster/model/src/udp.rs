//! UDP services: the message with which nodes exchange a client's datagrams.
//!
//! A flow is all datagrams between one client and one public address and port. The edge that receives them
//! chooses a Machine for the flow, and sends each datagram to the Machine's node. The Machine's responses take
//! the same way back.
//!
//! Source: `networking/udp-and-tcp` of `superfly/docs`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use bytes::{BufMut, Bytes, BytesMut};

use crate::id::MachineId;

/// The method in the record of a flow for `skein explain`. Its path is the text of the [`FlowKey`].
pub const FLOW_METHOD: &str = "UDP";

/// The largest payload of a UDP datagram over IPv6, in bytes. Over IPv4 it is 20 bytes shorter, because the
/// length in the IPv4 header includes that header.
pub const MAX_PAYLOAD: usize = 65_527;

/// The length of an encoded message without its payload.
const HEADER: usize = 1 + 8 + 2 * ADDRESS;
/// The length of an encoded address.
const ADDRESS: usize = 18;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToMachine,
    ToClient,
    /// Tells another edge the Machine of a flow, in case the client's route changes. It has no payload. From format level 3.
    ToEdge,
}

/// A client and the public address and port that it sends to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FlowKey {
    pub client: SocketAddr,
    /// The public address and port of the app. The Machine listens on the same port.
    pub public: SocketAddr,
}

impl fmt::Display for FlowKey {
    /// Formats the flow as, for example, `192.0.2.1:40000 to 203.0.113.2:53`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.client, self.public)
    }
}

/// A datagram between an edge and the node of a Machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceDatagram {
    pub direction: Direction,
    pub machine: MachineId,
    pub flow: FlowKey,
    pub payload: Bytes,
}

impl ServiceDatagram {
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER + self.payload.len());
        bytes.put_u8(match self.direction {
            Direction::ToMachine => 0,
            Direction::ToClient => 1,
            Direction::ToEdge => 2,
        });
        bytes.put_u64(self.machine.bits());
        for address in [self.flow.client, self.flow.public] {
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            bytes.put_slice(&ip.octets());
            bytes.put_u16(address.port());
        }
        bytes.put_slice(&self.payload);
        bytes.freeze()
    }

    /// Decodes a datagram. `None` if the bytes are malformed.
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.len() < HEADER {
            return None;
        }
        let payload = bytes.split_off(HEADER);
        let direction = match bytes[0] {
            0 => Direction::ToMachine,
            1 => Direction::ToClient,
            2 => Direction::ToEdge,
            _ => return None,
        };
        let machine = u64::from_be_bytes(bytes[1..9].try_into().ok()?);
        let address = |at: usize| {
            let ip: [u8; 16] = bytes[at..at + 16].try_into().ok()?;
            let port = u16::from_be_bytes([bytes[at + 16], bytes[at + 17]]);
            Some(SocketAddr::new(IpAddr::from(Ipv6Addr::from(ip)).to_canonical(), port))
        };
        let flow = FlowKey { client: address(9)?, public: address(9 + ADDRESS)? };
        Some(Self { direction, machine: MachineId::from_bits(machine), flow, payload })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn datagram_of_each_family_round_trips() {
        for (client, public) in [("192.0.2.1:5", "203.0.113.2:53"), ("[2001:db8::1]:5", "[2001:db8::2]:53")] {
            let flow = FlowKey { client: client.parse().unwrap(), public: public.parse().unwrap() };
            for direction in [Direction::ToMachine, Direction::ToClient, Direction::ToEdge] {
                let payload = Bytes::from_static(b"hello");
                let datagram = ServiceDatagram { direction, machine: MachineId::from_bits(7), flow, payload };
                assert_eq!(ServiceDatagram::decode(datagram.encode()), Some(datagram));
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            if let Some(datagram) = ServiceDatagram::decode(Bytes::from(bytes)) {
                prop_assert_eq!(ServiceDatagram::decode(datagram.encode()), Some(datagram));
            }
        }
    }
}
