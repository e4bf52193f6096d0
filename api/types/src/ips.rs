//! The JSON types of the addresses of apps.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skein_model::{NetworkName, NodeName, OrgSlug};

/// The request for an address. Empty fields take their defaults.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocateIp {
    #[serde(rename = "type")]
    pub kind: String,
    pub region: String,
    pub service_name: String,
    pub network: String,
    pub org_slug: String,
    /// With `v4`: claims the app's ports at the shared addresses, although the cluster has a pool. An extension of Skein.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub claim: bool,
}

/// The kind of private addresses in the API.
pub const PRIVATE: &str = "private_v6";

/// An address, public or private. `skein ips list` shows egress addresses in the same form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpJson {
    pub ip: IpAddr,
    /// `global`, the region that a private address prefers, or the region of an egress address.
    pub region: String,
    /// Always empty.
    pub service_name: String,
    /// Whether the address is shared with other apps.
    pub shared: bool,
    /// The time of the allocation, in RFC 3339 format.
    pub created_at: String,
    /// `v4`, `v6`, `shared_v4`, `private_v6`, `egress_v4` or `egress_v6`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The network that can use a private address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<IpNetwork>,
    #[serde(flatten)]
    pub on_servers: OnServers,
}

/// What an address means on servers. An extension of Skein.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OnServers {
    /// The addresses of further servers, which serve the app as `ip` does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_ips: Vec<IpAddr>,
    /// The ports that the app has for itself, such as `5000/tcp`, if it has them instead of a dedicated address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimed_ports: Option<Vec<String>>,
    /// What the user has to know about a new address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Whether `ip` is a placeholder that no client reaches.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_placeholder: bool,
}

impl IpJson {
    pub fn all_ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.ip].into_iter().chain(self.on_servers.further_ips.iter().copied())
    }
}

/// The network of a private address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpNetwork {
    pub name: NetworkName,
    /// The organization of the network.
    pub org_slug: OrgSlug,
}

/// The addresses of an app.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct IpList {
    pub ips: Vec<IpJson>,
    /// The app's stored addresses that no client reaches. They can still be released. An extension of Skein.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placeholders: Vec<IpAddr>,
}

/// Where clients reach a range of an app's ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachJson {
    /// For example `443/tcp` or `5000-5009/udp`.
    pub ports: String,
    pub addresses: Vec<IpAddr>,
    /// The app's own name, if clients have to send a host name at some of the addresses.
    pub host: Option<String>,
    /// Why clients do not reach the ports, or not at every server.
    pub problems: Vec<String>,
}

/// The pools whose addresses clients can use.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PoolList {
    pub pools: Vec<PoolJson>,
    /// Whether apps without an address of a pool can claim ports. They can't in a testbed, or during an upgrade.
    pub allows_claims: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolJson {
    pub network: IpNet,
    /// The number of its addresses that apps have.
    pub used: usize,
}

/// The request to add or remove a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePool {
    pub network: IpNet,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedPool {
    pub network: IpNet,
    /// The servers that take packets for its addresses.
    pub accepted_by: Vec<NodeName>,
    /// An open TCP port at an address of the pool, with which the caller can test the route.
    pub probe: Option<SocketAddr>,
}
