//! The JSON types of private networks and their WireGuard peers.

use std::net::{Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skein_model::id::{AppName, NetworkName, NodeName, PeerName};
use skein_model::region::RegionCode;

/// A network of an organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkJson {
    pub name: NetworkName,
    /// The network's address prefix, for example `fdaa:0:1::/48`.
    pub prefix: String,
    pub apps: Vec<AppName>,
    /// The number of WireGuard peers on the network.
    pub peers: usize,
}

/// The request that creates a WireGuard peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreatePeer {
    /// The peer's name, which must be unique in the organization.
    pub name: PeerName,
    /// The region of the peer's gateway. If absent, the region of the answering node, or the nearest region
    /// with a gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The peer's network; `default` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkName>,
    /// The peer's public key in the format of WireGuard (base64).
    pub public_key: String,
}

/// A node that accepts WireGuard peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayJson {
    pub node: NodeName,
    pub region: RegionCode,
    /// The address at which the gateway listens.
    pub endpoint: SocketAddr,
    /// The gateway's public key.
    pub key: String,
}

/// A WireGuard peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerJson {
    pub name: PeerName,
    pub network: NetworkName,
    pub node: NodeName,
    pub region: RegionCode,
    pub address: Ipv6Addr,
    pub public_key: String,
    /// The address at which the gateway listens; `null` while it is unknown.
    pub endpoint: Option<SocketAddr>,
    /// The gateway's public key.
    pub gateway_key: Option<String>,
    /// When the peer was created (RFC 3339).
    pub created_at: String,
}
