//! The addresses in the namespace that ends TCP connections.
//!
//! All connections come from one client, and each goes to an address of its own, which contains its number. The opposite
//! would take an entry for each connection in the table of neighbours, which the namespace shares with the host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use skein_model::sixpn::FlowAddresses;

/// The addresses of the namespace's interface, with the lengths of their prefixes.
pub const INTERFACE_ADDRESSES: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 1)), 24),
    (IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1)), 64),
];
/// The networks whose addresses the namespace accepts as its own, with the lengths of their prefixes.
pub const LOCAL_NETWORKS: [(IpAddr, u8); 2] =
    [(IpAddr::V4(NUMBERED_V4), 32 - NUMBER_BITS), (IpAddr::V6(NUMBERED_V6), 128 - NUMBER_BITS)];
/// The port of the listener, and of the client.
pub const PORT: u16 = 4_000;

const CLIENT_V4: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 2);
const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);
const NUMBERED_V4: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 0);
const NUMBERED_V6: Ipv6Addr = Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, 0);
/// At 10,000 connections a second, a number returns after 28 minutes, when the kernel has long forgotten it.
const NUMBER_BITS: u8 = 24;

/// Identifies a connection in the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Number(u32);

impl Number {
    /// The number that a counter stands for. Numbers wrap around.
    pub(super) fn from_count(count: u32) -> Self {
        Self(count % (1 << NUMBER_BITS))
    }

    pub(super) fn count(self) -> u32 {
        self.0
    }

    /// The number in the local address of a connection; `None` for any other address.
    pub(super) fn of(local: SocketAddr) -> Option<Self> {
        let offset = match local.ip().to_canonical() {
            IpAddr::V4(ip) => ip.to_bits() ^ NUMBERED_V4.to_bits(),
            IpAddr::V6(ip) => u32::try_from(ip.to_bits() ^ NUMBERED_V6.to_bits()).ok()?,
        };
        (offset < 1 << NUMBER_BITS && local.port() == PORT).then_some(Self(offset))
    }

    /// The addresses that stand for `original` in the namespace. They have the same family.
    pub(super) fn addresses(self, original: FlowAddresses) -> FlowAddresses {
        let (client, local): (IpAddr, IpAddr) = if original.to.is_ipv4() {
            (CLIENT_V4.into(), Ipv4Addr::from_bits(NUMBERED_V4.to_bits() | self.0).into())
        } else {
            (CLIENT_V6.into(), Ipv6Addr::from_bits(NUMBERED_V6.to_bits() | u128::from(self.0)).into())
        };
        FlowAddresses { from: (client, PORT).into(), to: (local, PORT).into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_read_from_its_address_and_from_no_other() {
        for original in ["192.0.2.1:80", "[2001:db8::1]:80"].map(|to| to.parse().unwrap()) {
            for number in [0, 1, 0xff_ffff, u32::MAX].map(Number::from_count) {
                let inner = number.addresses(FlowAddresses { from: original, to: original });
                assert_eq!(inner.to.is_ipv4(), original.is_ipv4());
                assert_eq!((Number::of(inner.to), Number::of(inner.from)), (Some(number), None));
            }
        }
        assert_eq!(Number::of("[::ffff:10.0.1.0]:4000".parse().unwrap()), Some(Number(256)));
        for other in ["11.0.0.1:4000", "10.0.0.1:80", "[fd01::100:0]:4000", "[fd01:1::1]:4000"] {
            assert_eq!(Number::of(other.parse().unwrap()), None, "{other}");
        }
    }
}
