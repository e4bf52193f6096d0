//! The JSON types of the addresses of apps.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skein_model::{NetworkName, OrgSlug};

/// The request for an address. Empty members take their defaults.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocateIp {
    #[serde(rename = "type")]
    pub kind: String,
    pub region: String,
    pub service_name: String,
    pub network: String,
    pub org_slug: String,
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
}
