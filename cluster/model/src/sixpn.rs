//! Addresses of the private network (6PN): the prefix `fdaa` (16 bits), network (32), node (32), Machine
//! (32), and 16 bits that are free for the Machine.
//!
//! Source: `networking/private-networking` of `superfly/docs`.

pub mod outside;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::Ipv6Net;

use crate::id::{NetworkId, NodeNumber};

/// The first 16 bits of every 6PN address.
pub const PREFIX: u16 = 0xfdaa;
/// The prefix length of a Machine's own addresses. The Machine may use every address in this range.
pub const MACHINE_BITS: u8 = 112;
/// The longest packet between Machines, in bytes.
pub const MTU: u32 = 1420;
/// The address of the DNS server for Machines.
pub const NAMESERVER: Ipv6Addr = Ipv6Addr::new(PREFIX, 0, 0, 0, 0, 0, 0, 3);
/// The IPv4 address of each Machine in its own network, known to programs as `fly-global-services`, and the
/// prefix length of its subnet. The networks of Machines are not connected by IPv4, so all Machines use the
/// same address.
pub const GLOBAL_SERVICES: (Ipv4Addr, u8) = (Ipv4Addr::new(172, 19, 0, 2), 29);

/// The IPv6 address at which the proxy reaches a Machine. Like [`GLOBAL_SERVICES`], it is the same in all Machines. The
/// proxy must not use the 6PN address, to which programs bind the sockets that they want to keep private.
pub const GLOBAL_SERVICES_V6: Ipv6Addr = Ipv6Addr::new(0xfd5c, 0xe172, 0x19, 0, 0, 0, 0, 2);

/// The first number of WireGuard peers. Smaller numbers belong to Machines.
pub const FIRST_PEER: u32 = 1 << 31;
/// The prefix length of a WireGuard peer's addresses in its configuration.
pub const PEER_BITS: u8 = 120;
/// The port of the Machines API on the private network.
pub const API_PORT: u16 = 4280;
/// The ports of OTLP over gRPC and over HTTP. A node with a collector serves both protocols at each.
pub const OTLP_PORTS: [u16; 2] = [4317, 4318];

/// The node number in Flycast addresses. No node has it, since the cluster store assigns numbers from 1. Each node
/// serves these addresses for its own Machines and peers.
const FLYCAST: NodeNumber = NodeNumber(0);

/// The range of all addresses of a network.
pub fn prefix(network: NetworkId) -> Ipv6Net {
    let [high, low] = halves(network.0);
    Ipv6Net::new_assert(Ipv6Addr::new(PREFIX, high, low, 0, 0, 0, 0, 0), 48)
}

/// The address `<network>::3`, at which the network's peers reach the node's servers.
pub fn server(network: NetworkId) -> Ipv6Addr {
    let [high, low] = halves(network.0);
    Ipv6Addr::new(PREFIX, high, low, 0, 0, 0, 0, 3)
}

/// The address of the Machine with this number on the node. The last 16 bits of the address are 2.
pub fn machine(network: NetworkId, node: NodeNumber, number: u32) -> Ipv6Addr {
    let [n1, n2] = halves(network.0);
    let [h1, h2] = halves(node.0);
    let [m1, m2] = halves(number);
    Ipv6Addr::new(PREFIX, n1, n2, h1, h2, m1, m2, 2)
}

/// A Flycast address, at which the edge of the client's node serves an app.
pub fn flycast(network: NetworkId, number: u32) -> Ipv6Addr {
    machine(network, FLYCAST, number)
}

/// The network, node and number in a Machine's address. Returns `None` outside `fdaa::/16`, or if the last 16
/// bits are not 2.
pub fn parts(address: Ipv6Addr) -> Option<(NetworkId, NodeNumber, u32)> {
    let PrivateAddress { network, node, number } = PrivateAddress::of(address)?;
    (address.segments()[7] == 2).then_some((network, node, number))
}

/// The location of a Machine or WireGuard peer on the private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrivateAddress {
    pub network: NetworkId,
    /// The node that has the Machine, or the peer's gateway. The peer may be connected to another node.
    pub node: NodeNumber,
    /// The number on the node. Numbers from [`FIRST_PEER`] belong to WireGuard peers.
    pub number: u32,
}

impl PrivateAddress {
    /// The location of an address. Ignores the last 16 bits, and returns `None` outside `fdaa::/16`.
    pub fn of(address: Ipv6Addr) -> Option<Self> {
        let [prefix, n1, n2, h1, h2, m1, m2, _] = address.segments();
        let join = |high: u16, low: u16| (u32::from(high) << 16) | u32::from(low);
        let network = NetworkId(join(n1, n2));
        let node = NodeNumber(join(h1, h2));
        (prefix == PREFIX).then(|| Self { network, node, number: join(m1, m2) })
    }

    pub fn address(self) -> Ipv6Addr {
        machine(self.network, self.node, self.number)
    }

    /// All addresses of the Machine at this location.
    pub fn range(self) -> Ipv6Net {
        Ipv6Net::new_assert(self.address(), MACHINE_BITS).trunc()
    }

    /// The addresses of all Machines of the same network and node, without those of WireGuard peers.
    pub fn neighbours(self) -> Ipv6Net {
        // The prefix, the network, the node, and the bit of `FIRST_PEER`.
        Ipv6Net::new_assert(machine(self.network, self.node, 0), 16 + 32 + 32 + 1).trunc()
    }

    /// Whether the location belongs to a WireGuard peer.
    pub fn is_peer(self) -> bool {
        self.number >= FIRST_PEER
    }

    /// Whether this is a Flycast address. Number 0 belongs to the node's own servers, see [`server`].
    pub fn is_flycast(self) -> bool {
        self.node == FLYCAST && self.number != 0 && !self.is_peer()
    }
}

/// The location of an address, if it is in a private network.
pub fn private_address(ip: IpAddr) -> Option<PrivateAddress> {
    match ip {
        IpAddr::V6(ip) => PrivateAddress::of(ip),
        IpAddr::V4(_) => None,
    }
}

fn halves(value: u32) -> [u16; 2] {
    [(value >> 16) as u16, value as u16]
}

/// The source and the destination of a connection or datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FlowAddresses {
    /// The sender. For a flow, this is the Machine or WireGuard peer, whichever side opened it.
    pub from: SocketAddr,
    pub to: SocketAddr,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn address_and_parts_round_trip(network: u32, host: u32, number: u32) {
            let address = machine(NetworkId(network), NodeNumber(host), number);
            prop_assert_eq!(parts(address), Some((NetworkId(network), NodeNumber(host), number)));
        }

        #[test]
        fn parts_of_arbitrary_addresses_round_trip(bits: u128) {
            if let Some((network, host, number)) = parts(Ipv6Addr::from(bits)) {
                prop_assert_eq!(machine(network, host, number), Ipv6Addr::from(bits));
            }
        }
    }
}
