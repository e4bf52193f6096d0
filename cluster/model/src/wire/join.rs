//! The messages with which a new node joins the cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeNumber;
use crate::region::RegionCode;

/// The ALPN protocols for joining the cluster, used by nodes without a certificate. Each number is the newest
/// [format level](crate::facts::NEWEST_LEVEL) that the joining binary reads. The newest comes first.
pub const JOIN_ALPNS: [(u32, &[u8]); 6] = [
    (6, b"skein-join/6"),
    (5, b"skein-join/5"),
    (4, b"skein-join/4"),
    (3, b"skein-join/3"),
    (2, b"skein-join/2"),
    (1, b"skein-join/1"),
];

/// The request of a new node to join the cluster, sent to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token: String,
    pub secret: String,
    /// The requested node name. By default, the name is made from the region and a number.
    pub name: Option<crate::NodeName>,
    pub region: RegionCode,
    /// The certificate signing request, in DER. The private key never leaves the new node.
    pub csr: Vec<u8>,
    /// The address at which the new node's backhaul will listen.
    pub backhaul: SocketAddr,
}

/// Why a member did not admit a node. The text is meant for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The refusal is permanent: the same request would be refused again.
    #[error("{0}")]
    Final(String),
    /// The cluster store reached no quorum or did not answer in time. The new node can retry the same request,
    /// at this member or another.
    #[error("{0}")]
    NotNow(String),
}

/// The data that a new node receives when it is admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    pub number: NodeNumber,
    pub name: crate::NodeName,
    /// The certificate of the new node, in DER.
    pub certificate: Vec<u8>,
    /// The certificate of the cluster's CA, in DER.
    pub authority: Vec<u8>,
    /// The key that encrypts secrets in the cluster store: 32 bytes.
    pub data_key: Vec<u8>,
    /// Nodes that the new node can connect to immediately.
    pub peers: Vec<(NodeNumber, SocketAddr)>,
}

crate::formats! {
    JoinRequest: "request to join",
    Result<JoinReply, JoinRefusal>: "answer to a join",
}
