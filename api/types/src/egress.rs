//! The JSON types of static egress addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skein_model::id::{MachineId, NodeName};
use skein_model::region::RegionCode;

/// A pair of static egress addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressJson {
    /// The IPv4 address.
    pub v4: Ipv4Addr,
    /// The IPv6 address.
    pub v6: Ipv6Addr,
    /// The region whose Machines can use the pair.
    pub region: RegionCode,
    /// The only Machine that uses the pair; `null` for the pairs of the app.
    pub machine: Option<MachineId>,
    /// The node whose server has the addresses; `null` after that node was removed.
    pub node: Option<NodeName>,
    /// The Machines that use the pair.
    pub machines: Vec<MachineId>,
    /// The time of the allocation, in RFC 3339 format.
    pub created_at: String,
}

/// The request for a pair.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AllocateEgress {
    /// The region. Required without `machine`, and refused with it: the pair is then in the Machine's region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The Machine that is the only one to use the pair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineId>,
}

/// The request for test connections from a Machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckEgress {
    /// The destination, as `host:port`.
    pub to: String,
}

/// The result of a test connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressCheckJson {
    /// The address that was connected to.
    pub to: SocketAddr,
    /// The address that the destination saw; `null` if the connection failed.
    pub source: Option<IpAddr>,
    /// Why the connection failed.
    pub error: Option<String>,
}
