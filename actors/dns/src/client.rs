//! Where a query comes from.

use std::net::{IpAddr, Ipv4Addr};

use skein_model::NetworkId;
use skein_model::sixpn::PrivateAddress;

/// The client that sent a query. It determines which names the answer can contain, and each client has its own limit
/// of waiting queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DnsClient {
    /// A Machine or WireGuard peer, known by the interface or tunnel that the query came from. It sees its own network.
    Member(PrivateAddress),
    /// A program on this host, or a user of `skein dig`, that may see this network.
    Network(NetworkId),
    /// A client with this address, on a public port. Such clients see only the cluster's base domain, and their queries are
    /// never forwarded to upstream servers.
    Public(IpAddr),
}

impl DnsClient {
    /// The clients of a public port, before their addresses are known.
    pub const PUBLIC: Self = Self::Public(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

    /// The client of a query that has arrived from `ip` at a port for such clients.
    pub(crate) fn at(self, ip: IpAddr) -> Self {
        if self.network().is_none() { Self::Public(ip.to_canonical()) } else { self }
    }

    /// The private network whose names the client sees.
    pub(crate) fn network(self) -> Option<NetworkId> {
        match self {
            Self::Member(address) => Some(address.network),
            Self::Network(network) => Some(network),
            Self::Public(_) => None,
        }
    }
}

/// The transport of a query, which determines the maximum length of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    /// TCP. Each message is preceded by its length.
    Tcp,
}
