//! Where a query comes from.

use skein_model::NetworkId;
use skein_model::sixpn::PrivateAddress;

/// The client that sent a query. It determines which names the answer can contain, and each client has its own limit
/// of waiting queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DnsClient {
    /// A Machine or WireGuard peer, known by the interface or tunnel that the query came from. It sees its own network.
    Member(PrivateAddress),
    /// A program on this computer, or a user of `skein dig`, that may see this network.
    Network(NetworkId),
    /// Any client, on a public port. Such clients see only the cluster's base domain, and their queries are
    /// never forwarded to upstream servers.
    Public,
}

impl DnsClient {
    /// The private network whose names the client sees.
    pub(crate) fn network(self) -> Option<NetworkId> {
        match self {
            Self::Member(address) => Some(address.network),
            Self::Network(network) => Some(network),
            Self::Public => None,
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
