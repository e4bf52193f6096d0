//! The facts of the registry, and the keys under which they are stored. Facts with rules of their own, such as
//! certificates, have their types in the other files of this folder.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::authority::AppAuthority;
use super::certificates::{Certificate, HostnameEntry, Source};
use super::challenges::Challenge;
use super::command::{Outcome, Refusal};
use super::deferred::Deferred;
use super::domains::{AcmeAccount, Duty, Issuance, Lease, Ownership};
use super::egress::{EgressAssignment, EgressPair};
use super::flycast::FlycastAddress;
use super::peers::Peer;
use super::pools::Pools;
use super::replay_settings::ReplaySettings;
use super::secrets::Secret;
use super::tenancy::OperatorSecrets;
use super::volumes::Volume;
use crate::id::{
    AppId, AppName, HostName, MachineId, NetworkId, NetworkName, NodeName, NodeNumber, OrgId, OrgSlug,
    PeerName, PolicyId, SecretName, TokenId, VolumeId,
};
use crate::policy::NetworkPolicy;
use crate::region::RegionCode;

/// An organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Org {
    pub id: OrgId,
    pub slug: OrgSlug,
    /// The display name.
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

/// An app.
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

/// The kind of a public address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressKind {
    /// A dedicated IPv4 address.
    V4,
    /// A dedicated IPv6 address.
    V6,
    /// The IPv4 address that all apps share. Requests are routed by host name.
    SharedV4,
}

/// A public address of an app. The shared address has one entry for each app that uses it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub ip: IpAddr,
    pub app: AppId,
    pub kind: AddressKind,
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
    /// The display name.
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
    /// cluster has [`Pools`].
    pub v4_pool: [u8; 3],
    /// The /64 network from which dedicated IPv6 addresses are taken, unless the cluster has [`Pools`].
    pub v6_pool: Ipv6Addr,
    /// The certificate of the authority for nodes, DER.
    pub authority: Vec<u8>,
    /// The private key of that authority, PKCS#8, encrypted with the cluster's data key.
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

/// The key under which a fact is stored. New variants are added at the end, because the encoding contains the
/// index of the variant. Each variant belongs to a format level ([`Command::level`](super::Command::level)).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is the key of the fact of that name")]
pub enum FactKey {
    Settings,
    Counters,
    Org(OrgId),
    Network(NetworkId),
    App(AppId),
    Address(IpAddr, AppId),
    Node(NodeNumber),
    Fenced([u8; 32]),
    Token(TokenId),
    JoinToken(TokenId),
    Answered(Ulid),
    ReplaySettings(OrgId),
    AppAuthority,
    Pools,
    Hostname(HostName),
    Certificate(HostName, Source),
    Challenge(HostName),
    Ownership(HostName),
    Issuance(HostName),
    Lease(Duty),
    AcmeAccount(String),
    Peer(OrgId, PeerName),
    LastPeer,
    Level,
    Deferred(MachineId),
    Secret(AppId, SecretName),
    Volume(VolumeId),
    Flycast(NetworkId, u32),
    LastFlycast,
    PrivateAuthority,
    Policy(AppId, PolicyId),
    Egress(Ipv4Addr),
    EgressAssignment(MachineId),
    OperatorSecrets(AppId),
    FormerTenant(OrgId),
}

/// A fact, as it is stored and as snapshots contain it. New variants are added at the end and belong to a
/// format level. Existing variants get no new fields, so that every program can read the data of older ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant holds the fact of that name")]
pub enum Fact {
    Settings(Settings),
    Counters(Counters),
    Org(Org),
    Network(Network),
    App(App),
    Address(Address),
    Node(Node),
    /// The key of a removed node. The node is rejected although its certificate is still valid.
    Fenced([u8; 32]),
    Token(Token),
    JoinToken(JoinToken),
    /// The request id of a proposal, its position in the order of all proposals, and its outcome.
    Answered(Ulid, u64, Result<Outcome, Refusal>),
    ReplaySettings(ReplaySettings),
    AppAuthority(AppAuthority),
    Pools(Pools),
    Hostname(HostnameEntry),
    Certificate(Certificate),
    Challenge(Challenge),
    Ownership(Ownership),
    Issuance(Issuance),
    Lease(Lease),
    AcmeAccount(AcmeAccount),
    Peer(Peer),
    /// How many WireGuard peers have ever been created.
    LastPeer(u32),
    /// The format level of the cluster.
    Level(u32),
    Deferred(Deferred),
    Secret(Secret),
    Volume(Volume),
    Flycast(FlycastAddress),
    /// The last number that was assigned to a Flycast address.
    LastFlycast(u32),
    PrivateAuthority(AppAuthority),
    Policy(NetworkPolicy),
    Egress(EgressPair),
    EgressAssignment(EgressAssignment),
    OperatorSecrets(OperatorSecrets),
    /// An organization of which a token that could change apps was revoked.
    FormerTenant(OrgId),
}

crate::formats! {
    FactKey: "key of a fact",
    Fact: "fact",
}

impl Fact {
    /// The key under which the fact is stored.
    pub fn key(&self) -> FactKey {
        match self {
            Self::Settings(_) => FactKey::Settings,
            Self::Counters(_) => FactKey::Counters,
            Self::Org(org) => FactKey::Org(org.id),
            Self::Network(network) => FactKey::Network(network.id),
            Self::App(app) => FactKey::App(app.id),
            Self::Address(address) => FactKey::Address(address.ip, address.app),
            Self::Node(node) => FactKey::Node(node.number),
            Self::Fenced(key) => FactKey::Fenced(*key),
            Self::Token(token) => FactKey::Token(token.id),
            Self::JoinToken(token) => FactKey::JoinToken(token.id),
            Self::Answered(request, ..) => FactKey::Answered(*request),
            Self::ReplaySettings(settings) => FactKey::ReplaySettings(settings.org),
            Self::AppAuthority(_) => FactKey::AppAuthority,
            Self::Pools(_) => FactKey::Pools,
            Self::Hostname(hostname) => FactKey::Hostname(hostname.name.clone()),
            Self::Certificate(certificate) => {
                FactKey::Certificate(certificate.host.clone(), certificate.source)
            }
            Self::Challenge(challenge) => FactKey::Challenge(challenge.host.clone()),
            Self::Ownership(ownership) => FactKey::Ownership(ownership.host.clone()),
            Self::Issuance(issuance) => FactKey::Issuance(issuance.host.clone()),
            Self::Lease(lease) => FactKey::Lease(lease.duty),
            Self::AcmeAccount(account) => FactKey::AcmeAccount(account.directory.clone()),
            Self::Peer(peer) => FactKey::Peer(peer.org, peer.name.clone()),
            Self::LastPeer(_) => FactKey::LastPeer,
            Self::Level(_) => FactKey::Level,
            Self::Deferred(deferred) => FactKey::Deferred(deferred.machine),
            Self::Secret(secret) => FactKey::Secret(secret.app, secret.name.clone()),
            Self::Volume(volume) => FactKey::Volume(volume.id.clone()),
            Self::Flycast(address) => FactKey::Flycast(address.network, address.number),
            Self::LastFlycast(_) => FactKey::LastFlycast,
            Self::PrivateAuthority(_) => FactKey::PrivateAuthority,
            Self::Policy(policy) => FactKey::Policy(policy.app, policy.id),
            Self::Egress(pair) => FactKey::Egress(pair.addresses.v4),
            Self::EgressAssignment(assignment) => FactKey::EgressAssignment(assignment.machine),
            Self::OperatorSecrets(secrets) => FactKey::OperatorSecrets(secrets.app),
            Self::FormerTenant(org) => FactKey::FormerTenant(*org),
        }
    }
}
