//! The addresses of apps and of WireGuard peers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::id::{AppId, MachineId, NetworkId, NetworkName, NodeNumber, OrgId, PeerName};
use crate::region::RegionCode;
use crate::service::PublicPort;
use crate::sixpn;

/// The kind of a public address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressKind {
    /// A dedicated IPv4 address.
    V4,
    /// A dedicated IPv6 address.
    V6,
    /// The IPv4 address that all apps share. Requests are routed by host name.
    SharedV4,
}

/// A public address of an app. The shared address has one entry for each app that uses it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub ip: IpAddr,
    pub app: AppId,
    pub kind: AddressKind,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The maximum number of ports that a node opens for TCP, and as many for UDP. No app can claim more.
pub const MAX_PUBLIC_PORTS: usize = 1_000;

/// The ports that one app has for itself at the shared addresses. A claim takes the place of a dedicated address, so
/// the app's other ports are served there too, by host name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortClaim {
    pub app: AppId,
    pub ports: BTreeSet<PublicPort>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The longest prefix of an IPv6 pool, in bits. Such a pool has 65,536 addresses.
const LONGEST_V6: u8 = 112;
/// The IPv4 addresses that cannot be public: unspecified, loopback, multicast and broadcast.
const NOT_PUBLIC_V4: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32),
];
/// The IPv6 addresses that cannot be public: unspecified, loopback, multicast and those of private networks.
const NOT_PUBLIC_V6: [Ipv6Net; 4] = [
    Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 128),
    Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128),
    Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8),
    Ipv6Net::new_assert(Ipv6Addr::new(0xfdaa, 0, 0, 0, 0, 0, 0, 0), 16),
];

/// The pools of dedicated addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pools {
    /// The networks from which dedicated IPv4 addresses are taken, in this order. The first and the last
    /// address of a network are not used, unless the network has at most two addresses. If this is empty,
    /// there are no dedicated IPv4 addresses.
    pub v4: Vec<Ipv4Net>,
    /// The network from which dedicated IPv6 addresses are taken, in ascending order. Each address is
    /// assigned only once.
    pub v6: Ipv6Net,
}

impl Pools {
    /// The addresses of testbeds, which are reserved for documentation (RFC 5737).
    pub const PLACEHOLDER_V4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(203, 0, 113, 0), 24);
    /// The same for IPv6 (RFC 3849).
    pub const PLACEHOLDER_V6: Ipv6Net =
        Ipv6Net::new_assert(Ipv6Addr::new(0x2001, 0xdb8, 0x5ce1, 0, 0, 0, 0, 0), 64);

    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.v4.iter().copied().map(IpNet::V4).chain([self.v6.into()])
    }

    /// Checks that all addresses of the pools can be public, and that the IPv6 pool is large enough.
    pub fn check(&self) -> Result<(), InvalidPools> {
        let Self { v4, v6 } = self;
        // Two networks overlap only if one contains the other.
        let is_not_public =
            |net: &&Ipv4Net| NOT_PUBLIC_V4.iter().any(|other| other.contains(*net) || net.contains(other));
        if let Some(net) = v4.iter().find(is_not_public) {
            return Err(InvalidPools::NotPublic((*net).into()));
        }
        if v6.prefix_len() > LONGEST_V6 {
            return Err(InvalidPools::Small(*v6));
        }
        if NOT_PUBLIC_V6.iter().any(|other| other.contains(v6) || v6.contains(other)) {
            return Err(InvalidPools::NotPublic((*v6).into()));
        }
        Ok(())
    }
}

/// Why pools are not valid. The operator caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPools {
    /// The IPv6 pool is too small.
    #[error("an IPv6 pool has a prefix of at most {LONGEST_V6}, unlike {0}")]
    Small(Ipv6Net),
    /// A pool contains addresses that cannot be public.
    #[error(
        "{0} is not a range of public addresses: it overlaps with loopback, multicast or the private network"
    )]
    NotPublic(IpNet),
}

/// The maximum number of Machines that can share a pair.
pub const MAX_EGRESS_MACHINES: usize = 64;
/// The maximum number of pairs that an app can have.
pub const MAX_EGRESS_PAIRS: usize = 100;

/// An IPv4 and an IPv6 address of the same host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPair {
    pub v4: Ipv4Addr,
    pub v6: Ipv6Addr,
}

impl AddressPair {
    /// Whether the pair only simulates public addresses, as in a testbed. Such a pair has a loopback IPv4 address, so
    /// it can be the source only of connections to the same host.
    pub fn is_simulated(&self) -> bool {
        self.v4.is_loopback()
    }

    /// The address from which connections to `destination` leave.
    pub fn source_for(&self, destination: IpAddr) -> IpAddr {
        if destination.is_ipv4() { self.v4.into() } else { self.v6.into() }
    }

    pub(in crate::facts) fn overlaps(&self, other: &Self) -> bool {
        self.v4 == other.v4 || self.v6 == other.v6
    }
}

/// A pair of static egress addresses of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressPair {
    pub addresses: AddressPair,
    /// The app whose Machines use them.
    pub app: AppId,
    /// The only Machine that uses them; `None` if all Machines of the app in the region can.
    pub machine: Option<MachineId>,
    /// The node on whose host the addresses are configured.
    pub node: NodeNumber,
    /// The region of that node when the pair was allocated.
    pub region: RegionCode,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The pair that a Machine uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressAssignment {
    pub machine: MachineId,
    pub node: NodeNumber,
    /// The IPv4 address of the pair.
    pub v4: Ipv4Addr,
}

/// The maximum number of Flycast addresses that an app can have.
pub const MAX_FLYCAST: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlycastAddress {
    /// The network whose Machines and peers can use the address.
    pub network: NetworkId,
    /// The number in the address. It is never reused, so that a client with an old DNS answer does not reach
    /// another app.
    pub number: u32,
    pub app: AppId,
    /// The region whose Machines are preferred; `None` for the nearest ones.
    pub region: Option<RegionCode>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

impl FlycastAddress {
    pub fn ip(&self) -> Ipv6Addr {
        sixpn::flycast(self.network, self.number)
    }
}

/// A user's laptop on a private network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The organization of the network. The peer's name is unique in it.
    pub org: OrgId,
    pub name: PeerName,
    pub network: NetworkId,
    pub node: NodeNumber,
    /// The peer's number, greater than [`sixpn::FIRST_PEER`]. It is never reused, so that no other peer ever
    /// gets the same address.
    pub number: u32,
    /// The peer's public key (Curve25519).
    pub key: [u8; 32],
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

impl Peer {
    /// The peer's address on its private network.
    pub fn address(&self) -> Ipv6Addr {
        sixpn::machine(self.network, self.node, self.number)
    }

    /// Whether the peer has a DNS name. Peers that a tool created for a single use have none.
    pub fn is_named(&self) -> bool {
        !self.name.as_str().starts_with("interactive-")
    }
}

/// The parameters of a new peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPeer {
    pub org: OrgId,
    /// The peer's network, which has to exist in the organization.
    pub network: NetworkName,
    /// The peer's name, which must be unique in the organization.
    pub name: PeerName,
    /// The node that becomes the peer's gateway.
    pub node: NodeNumber,
    /// The peer's public key. No other peer may have the same one.
    pub key: [u8; 32],
}
