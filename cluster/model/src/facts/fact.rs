//! The facts of the cluster store, and the keys under which they are stored.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::command::{Outcome, Refusal};
use super::types::addresses::{
    Address, EgressAssignment, EgressPair, FlycastAddress, Peer, Pools, PortClaim,
};
use super::types::apps::{
    AppChoice, Deferred, Image, Lineage, OperatorSecrets, Replacement, ReplaySettings, Secret, Volume,
};
use super::types::cluster::{App, Counters, JoinToken, Network, Node, Org, Settings, Token};
use super::types::hostnames::{
    AcmeAccount, AppAuthority, Certificate, Challenge, Duty, HostnameEntry, Issuance, KeptCertificate, Lease,
    Ownership, Source,
};
use super::types::operations::{BackupPlan, ClusterCollector, Entrance, TokenLimits};
use super::types::releases::{DueRestart, Mounts, Release, Rollout};
use crate::id::{
    AppId, HostName, MachineId, NetworkId, NodeNumber, OrgId, PeerName, PolicyId, SecretName, TokenId,
    VolumeId,
};
use crate::image::Digest;
use crate::policy::NetworkPolicy;

/// The key under which a fact is stored. New variants are added at the end, because the encoding contains the
/// index of the variant. Each variant belongs to a format level ([`Command::level`](super::Command::level)).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    Image(AppId, Digest),
    Release(AppId, u32),
    DueRestart(AppId, NodeNumber),
    Entrance(NodeNumber),
    TokenLimits(TokenId),
    BackupPlan,
    Restoring,
    Rollout(AppId),
    LostVolume(VolumeId),
    PortClaim(AppId),
    AppChoice(AppId, AppChoice),
    KeptCertificate(HostName),
    Collector,
    RemovedNode(NodeNumber),
    Mounts(AppId, u32),
    EarlierIds(VolumeId),
    Lineage(MachineId),
    Replacement(VolumeId),
}

/// A fact, as it is stored and as snapshots contain it. New variants are added at the end and belong to a
/// format level. Existing variants get no new fields, so that every binary can read the data of older ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    Image(Image),
    Release(Release),
    DueRestart(DueRestart),
    Entrance(Entrance),
    TokenLimits(TokenLimits),
    BackupPlan(BackupPlan),
    /// The backup whose restore has begun and not ended.
    Restoring(String),
    Rollout(Rollout),
    /// A volume of a removed node that was neither restored nor given up.
    LostVolume(Volume),
    PortClaim(PortClaim),
    AppChoice(AppId, AppChoice),
    KeptCertificate(KeptCertificate),
    Collector(ClusterCollector),
    /// Releases remember Machines by the numbers of their nodes, and this tells the region of a missing one.
    RemovedNode(Node),
    /// With the number of the release.
    Mounts(AppId, u32, Mounts),
    /// The ids that a volume had before it was moved, the newest first.
    EarlierIds(VolumeId, Vec<VolumeId>),
    Lineage(Lineage),
    Replacement(Replacement),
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
            Self::Image(image) => FactKey::Image(image.app, image.digest),
            Self::Release(release) => FactKey::Release(release.app, release.number),
            Self::DueRestart(restart) => FactKey::DueRestart(restart.app, restart.node),
            Self::Entrance(entrance) => FactKey::Entrance(entrance.node),
            Self::TokenLimits(limits) => FactKey::TokenLimits(limits.token),
            Self::BackupPlan(_) => FactKey::BackupPlan,
            Self::Collector(_) => FactKey::Collector,
            Self::RemovedNode(node) => FactKey::RemovedNode(node.number),
            Self::Mounts(app, number, _) => FactKey::Mounts(*app, *number),
            Self::EarlierIds(id, _) => FactKey::EarlierIds(id.clone()),
            Self::Lineage(lineage) => FactKey::Lineage(lineage.machine),
            Self::Replacement(replacement) => FactKey::Replacement(replacement.volume.clone()),
            Self::Restoring(_) => FactKey::Restoring,
            Self::LostVolume(volume) => FactKey::LostVolume(volume.id.clone()),
            Self::PortClaim(claim) => FactKey::PortClaim(claim.app),
            Self::AppChoice(app, choice) => FactKey::AppChoice(*app, *choice),
            Self::KeptCertificate(kept) => FactKey::KeptCertificate(kept.certificate.host.clone()),
            Self::Rollout(rollout) => FactKey::Rollout(rollout.app),
        }
    }
}
