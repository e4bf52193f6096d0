//! The operation of servers: checks of their network, their shared settings, and the replacement of keys.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use skein_model::facts::Source;
use skein_model::{AppName, HostName, NodeName, SecretName};

/// What a node has found out about its way to another one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkCheckJson {
    pub from: NodeName,
    pub to: NodeName,
    pub backhaul: SocketAddr,
    /// Why a new connection to the backhaul has failed.
    pub backhaul_error: Option<String>,
    /// The port of the private network; absent if the other node has never been heard of.
    pub wireguard: Option<SocketAddr>,
    /// The largest IP packet that reaches that port, up to 1,500 bytes; absent if none does.
    pub mtu: Option<u16>,
    /// The largest packet of a Machine that passes the tunnel whole; absent if the test has failed, or one of the nodes
    /// has version 0.4.0 or an earlier one.
    pub tunnel_mtu: Option<u16>,
    /// Why a packet of the full size has not passed the tunnel.
    pub tunnel_error: Option<String>,
    /// By how much the clock of `to` is ahead; absent if it does not answer.
    pub clock_ahead_ms: Option<f64>,
    /// Absent if `to` does not answer, or `from` is older than 0.4.0.
    pub quality: Option<LinkQualityJson>,
}

/// One direction of a link during a check.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LinkQualityJson {
    pub rtt_ms: f64,
    /// The share of the packets that were lost, 0 to 1.
    pub loss: f64,
    /// The Mbit/s of the traffic on the backhaul.
    pub mbit: f64,
}

/// Asks a node whether its datagrams reach a server that is being set up. The answer is a [`ProbeJson`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbePort {
    pub address: SocketAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeJson {
    /// As [`LinkCheckJson::mtu`].
    pub mtu: Option<u16>,
}

/// What a new server takes over from the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerSettingsJson {
    /// The keys of `node.toml` that all nodes need alike, as TOML.
    pub settings: String,
    /// The content of the file that `acme.root` names.
    pub acme_root: Option<String>,
    /// The certificate of the CA for nodes, as PEM.
    pub authority: String,
    /// The addresses of the backhauls.
    pub nodes: Vec<(NodeName, SocketAddr)>,
    /// The addresses for packets between Machines, of the nodes that are alive.
    #[serde(default)]
    pub wireguard: Vec<(NodeName, SocketAddr)>,
}

/// The result of a replacement of the keys, and what a thief of a server still knows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RotatedJson {
    /// The certificate of the new CA for nodes and for the API, as PEM.
    pub authority: String,
    pub secrets: Vec<(AppName, SecretName)>,
    pub certificates: Vec<(AppName, HostName, Source)>,
    /// The ids of the tokens that nodes had written to `operator.token`.
    pub revoked_tokens: Vec<String>,
    /// What else the operator has to do.
    pub notes: Vec<String>,
}

/// Something that only one node has, and that the cluster would lose with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldingJson {
    pub kind: HoldingKind,
    pub description: String,
    /// Whether the removal of a live node tries to give it to another one. Volumes move only if the operator asks for that.
    pub is_movable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HoldingKind {
    Volumes,
    Snapshots,
    Machines,
    Images,
    Backups,
    Egress,
    Peers,
    Dns,
}

impl HoldingKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::Snapshots => "snapshots",
            Self::Machines => "machines",
            Self::Images => "images",
            Self::Backups => "backups",
            Self::Egress => "egress",
            Self::Peers => "peers",
            Self::Dns => "dns",
        }
    }
}

/// Asks a node to give its images or its backups to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    pub kind: HoldingKind,
}
