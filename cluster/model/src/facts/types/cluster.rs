//! The cluster, its nodes and its tenants.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::id::{AppId, AppName, NetworkId, NetworkName, NodeName, NodeNumber, OrgId, OrgSlug, TokenId};
use crate::region::RegionCode;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Org {
    pub id: OrgId,
    pub slug: OrgSlug,
    pub name: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// A private network of an organization. Fly.io calls such networks 6PN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The network's id, which is never reused.
    pub id: NetworkId,
    /// The organization that the network belongs to.
    pub org: OrgId,
    /// The network's name, unique in the organization.
    pub name: NetworkName,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    pub id: AppId,
    pub name: AppName,
    /// The organization that the app belongs to.
    pub org: OrgId,
    /// The app's network, which never changes.
    pub network: NetworkId,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// A node that was admitted to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's number, which is never reused.
    pub number: NodeNumber,
    pub name: NodeName,
    pub region: RegionCode,
    /// SHA-256 of the node's public key, which the node's certificate proves.
    pub key: [u8; 32],
    /// The address at which the node accepts connections of other nodes (its backhaul).
    pub backhaul: SocketAddr,
    /// Milliseconds since 1970.
    pub joined_ms: u64,
}

/// What an API token gives access to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// The whole cluster, with the rights of the operator.
    Cluster,
    /// One organization.
    Org(OrgId),
}

/// An API token. Only the hash of its secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's public id.
    pub id: TokenId,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    /// What the token gives access to.
    pub scope: Scope,
    /// Whether the token only allows reading.
    pub read_only: bool,
    pub name: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// A token with which new nodes join the cluster. Only the hash of its secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The token's public id.
    pub id: TokenId,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    /// When the token expires, in milliseconds since 1970.
    pub expires_ms: u64,
    /// How many more nodes can join with the token.
    pub uses_left: u32,
}

/// The settings of the cluster. They are set once, when the cluster is initialized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub cluster: Ulid,
    /// The domain below which every app is available, at `<app>.<base domain>`.
    pub base_domain: String,
    /// The IPv4 address that all apps share.
    pub shared_v4: Ipv4Addr,
    /// The first three octets of the /24 network from which dedicated IPv4 addresses are taken, unless the
    /// cluster has [`Pools`](crate::facts::Pools).
    pub v4_pool: [u8; 3],
    /// The /64 network from which dedicated IPv6 addresses are taken, unless the cluster has [`Pools`](crate::facts::Pools).
    pub v6_pool: Ipv6Addr,
    /// The certificate of the CA for nodes, DER.
    pub authority: Vec<u8>,
    /// The private key of that CA, PKCS#8, encrypted with the cluster's data key.
    pub authority_key: Vec<u8>,
}

/// Counters that never decrease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counters {
    /// The last network id that was assigned.
    pub network: u32,
    /// The last node number that was assigned.
    pub node: u32,
    /// Not used. The field remains because the encoding is positional.
    pub v4: u8,
    /// The host part of the last dedicated IPv6 address that was assigned.
    pub v6: u64,
}
