//! What the operation of servers adds: where clients reach nodes, limits of tokens, backups, the collector and new keys.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::hostnames::AppAuthority;
use crate::id::{AppId, AppName, NodeNumber, TokenId};

/// Where clients outside the cluster reach a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entrance {
    pub node: NodeNumber,
    /// The addresses at which its edge serves all apps, by their host names.
    pub addresses: Vec<IpAddr>,
    /// The addresses at which it answers public DNS queries.
    pub name_server: Vec<IpAddr>,
    /// The API with TLS.
    pub api: Option<SocketAddr>,
    /// The gateway for WireGuard clients, if they can't use the address that other nodes use.
    pub wireguard: Option<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenLimits {
    pub token: TokenId,
    /// Milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// The only app that the token gives access to.
    pub app: Option<AppId>,
}

/// Where backups go, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlan {
    /// The URL or directory of the store, for display.
    pub location: String,
    /// The store with its credentials, and the public key of backups, encrypted with the data key.
    #[serde(with = "crate::codec::byte_string")]
    pub sealed: Vec<u8>,
    /// The node that has the directory. The leader writes to other stores.
    pub node: Option<NodeNumber>,
    /// `None` if backups are made only on request.
    pub interval_ms: Option<u64>,
    /// The number of backups that are kept.
    pub keep: u32,
    /// When the plan was made, in milliseconds since 1970.
    pub since_ms: u64,
    /// When a backup last had all parts, in milliseconds since 1970.
    pub complete_ms: Option<u64>,
    /// The time and the reason of the last failure, if no complete backup has followed.
    pub failure: Option<(u64, String)>,
}

/// The collector to which all nodes send their telemetry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCollector {
    pub url: String,
    /// The app that the URL named when it was set; `None` for a host outside. A later app of that name gets nothing.
    pub app: Option<(AppId, AppName)>,
    /// The `service.name` of nodes, with `{node}` and `{region}`.
    pub service_name: String,
    /// The headers of each request as a JSON object, encrypted with the data key.
    #[serde(with = "crate::codec::byte_string")]
    pub sealed_headers: Vec<u8>,
}

/// The CAs that replace those of the cluster. Their keys are encrypted with the new data key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewAuthorities {
    /// The certificate of the CA for nodes that is replaced.
    pub replaces: Vec<u8>,
    /// The nodes that have stored the new data key.
    pub prepared: BTreeSet<NodeNumber>,
    pub nodes: AppAuthority,
    pub apps: AppAuthority,
    pub private: AppAuthority,
}
