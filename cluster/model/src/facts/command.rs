//! The commands that change facts, and their outcomes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::fact::Fact;
use super::types::addresses::EgressAssignment;
use super::types::addresses::{
    Address, AddressKind, AddressPair, EgressPair, FlycastAddress, MAX_EGRESS_MACHINES, MAX_EGRESS_PAIRS,
    MAX_FLYCAST, NewPeer, Peer, Pools,
};
use super::types::apps::{
    Deferred, Image, MAX_IMAGE_NAMES, MAX_IMAGES, MAX_REPLAY_SOURCES, MAX_SECRETS, MAX_VOLUMES, Replacement,
    Secret, Volume,
};
use super::types::cluster::{App, JoinToken, Settings, Token};
use super::types::hostnames::{
    AcmeAccount, AppAuthority, Certificate, Challenge, Issuance, Lease, MAX_HOSTNAMES, Source,
};
use super::types::operations::{BackupPlan, ClusterCollector, Entrance, NewAuthorities, TokenLimits};
use super::types::releases::{DueRestart, Mounts, Release, ReleaseProgress, ReleasedMachine, SecretsChange};
use crate::domain::Proof;
use crate::id::{
    AppId, AppName, HostName, MachineId, NetworkId, NetworkName, NodeName, NodeNumber, OrgId, OrgSlug,
    PeerName, PolicyId, SecretName, TokenId, VolumeId,
};
use crate::image::Digest;
use crate::policy::{MAX_POLICIES, NetworkPolicy};
use crate::region::RegionCode;
use crate::service::PublicPort;

/// A command with a request id, so that it can safely be proposed twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The request id. Commands with the same id are applied once: the outcomes of the last 1,024 proposals
    /// are stored.
    pub request: Ulid,
    /// When the command was proposed, in milliseconds since 1970.
    pub now_ms: u64,
    pub command: Command,
}

/// A change of facts. New variants are added at the end and belong to a format level ([`Command::level`]).
/// Existing variants get no new fields, so that every binary can read the log of older ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Initializes the cluster. This is the first command in the log.
    Init {
        settings: Settings,
        org: OrgId,
        slug: OrgSlug,
        token: Token,
    },
    CreateOrg {
        id: OrgId,
        slug: OrgSlug,
        name: String,
    },
    /// Creates an app. Creates `network` as well if the organization has no network of that name.
    CreateApp {
        id: AppId,
        name: AppName,
        org: OrgId,
        network: NetworkName,
    },
    /// Destroys an app, and removes everything that belongs to it. The files of its volumes are removed later by their
    /// nodes.
    DestroyApp {
        id: AppId,
    },
    /// Allocates a public address to an app.
    Allocate {
        app: AppId,
        kind: AddressKind,
    },
    /// Releases a public address of an app.
    Release {
        app: AppId,
        ip: IpAddr,
    },
    CreateToken {
        token: Token,
    },
    RevokeToken {
        id: TokenId,
    },
    CreateJoinToken {
        token: JoinToken,
    },
    /// Admits a node, which uses up one use of the join token. If `name` is `None`, the name consists of the
    /// region and a number.
    ///
    /// A node whose key is already known keeps its number and name, and no use is taken. The node can thus
    /// repeat the request when it received no response, even if the token has expired or is used up by then.
    /// The region and the address are updated from the last request.
    ///
    /// A node that was removed is admitted as a new one, and its key is no longer rejected.
    AddNode {
        token: TokenId,
        secret_hash: [u8; 32],
        name: Option<NodeName>,
        region: RegionCode,
        key: [u8; 32],
        backhaul: SocketAddr,
    },
    /// Admits the first node of a cluster, without a token.
    AddFirstNode {
        name: NodeName,
        region: RegionCode,
        key: [u8; 32],
        backhaul: SocketAddr,
    },
    /// Changes the address at which a node accepts backhaul connections.
    MoveNode {
        number: NodeNumber,
        backhaul: SocketAddr,
    },
    /// Removes a node. Its key is rejected until a node is admitted with it again.
    RemoveNode {
        number: NodeNumber,
    },
    /// Sets whether the organization's apps may replay requests to its apps on other networks.
    SetCrossNetworkReplays {
        org: OrgId,
        enabled: bool,
    },
    /// Allows the apps of `sources` to replay requests to those of `org`. Either all sources are added or
    /// none. Sources that are already allowed are not an error.
    AddReplaySources {
        org: OrgId,
        sources: BTreeSet<OrgId>,
    },
    /// No longer allows the apps of `sources` to replay requests to those of `org`. Sources that were not allowed are
    /// not an error.
    RemoveReplaySources {
        org: OrgId,
        sources: BTreeSet<OrgId>,
    },
    /// Stores the certificate authority for apps. Returns [`Refusal::AlreadyInitialized`] if there already
    /// is one.
    CreateAppAuthority {
        authority: AppAuthority,
    },
    /// Replaces the pools of dedicated addresses. Apps keep the addresses that they have.
    SetPools {
        pools: Pools,
    },
    /// Stores a certificate. It replaces the one with the same name and source. If the host name belongs to
    /// no app, it is assigned to this one, but only for an imported certificate.
    PutCertificate {
        app: AppId,
        certificate: Certificate,
    },
    /// Removes the host name from the app, together with its certificates.
    RemoveHostname {
        app: AppId,
        name: HostName,
    },
    /// Removes a certificate. The host name stays with the app.
    RemoveCertificate {
        app: AppId,
        name: HostName,
        source: Source,
    },
    /// Stores the pending ACME challenge of a host name, and replaces the previous one. All edges respond to the
    /// challenge until it is removed: when the certificate is stored, after a failed attempt, when no more certificates
    /// are ordered for the host name, or with the host name.
    PutChallenge {
        challenge: Challenge,
    },
    /// Assigns a host name to the app. A name that belongs to another app only moves with a proof, and only
    /// if `from` is that app.
    ClaimHostname {
        app: AppId,
        name: HostName,
        /// Whether the cluster has to order a certificate. `false` does not cancel an earlier request.
        acme: bool,
        proof: Option<Proof>,
        from: Option<AppId>,
    },
    /// Stores the proof that the host name belongs to the app.
    ProveHostname {
        app: AppId,
        name: HostName,
        proof: Proof,
    },
    /// Removes the pending challenge of a host name, if there is one.
    EndChallenge {
        host: HostName,
    },
    /// Stores the result of the last attempt to get a certificate, and replaces the previous result.
    PutIssuance {
        issuance: Issuance,
    },
    /// Stops ordering certificates for the host name, and removes the ordered certificate. The host name stays with
    /// the app.
    StopAcme {
        app: AppId,
        name: HostName,
    },
    /// Takes or renews the lease of a duty. Returns [`Refusal::LeaseHeld`] while another node has it. A lease
    /// that ends at the current time releases the duty.
    TakeLease {
        lease: Lease,
    },
    /// Stores an ACME account. It replaces the one with the same directory URL.
    PutAcmeAccount {
        account: AcmeAccount,
    },
    /// Adds a WireGuard peer.
    AddPeer {
        peer: NewPeer,
    },
    /// Removes a WireGuard peer. Its address is never reused.
    RemovePeer {
        org: OrgId,
        name: PeerName,
    },
    /// Raises the format level. Every node has to be able to read the commands and facts of this level.
    RaiseLevel {
        level: u32,
    },
    /// Stores work on a Machine whose node is unreachable.
    Defer {
        deferred: Deferred,
    },
    /// Removes deferred work after the node has done the work, or has found that it cannot be done.
    EndDeferred {
        machine: MachineId,
        id: Ulid,
    },
    /// Sets and removes secrets of an app. Either all changes are applied or none.
    ChangeSecrets {
        app: AppId,
        set: Vec<Secret>,
        unset: BTreeSet<SecretName>,
    },
    /// Creates or updates a volume, or marks it as destroyed.
    PutVolume {
        volume: Volume,
    },
    /// Removes a destroyed volume after its node has removed the files.
    EndVolume {
        id: VolumeId,
    },
    /// Allocates a Flycast address to the app in a network, which can belong to another organization.
    AllocateFlycast {
        app: AppId,
        network: NetworkId,
        region: Option<RegionCode>,
    },
    ReleaseFlycast {
        app: AppId,
        ip: Ipv6Addr,
    },
    /// Stores the certificate authority for private names. Returns [`Refusal::AlreadyInitialized`] if there
    /// already is one.
    CreatePrivateAuthority {
        authority: AppAuthority,
    },
    /// Creates or replaces a network policy.
    PutPolicy {
        policy: NetworkPolicy,
    },
    RemovePolicy {
        app: AppId,
        id: PolicyId,
    },
    /// Gives the app the first of the candidates that no app has: a pair of static egress addresses. If `machine` is
    /// set, only that Machine uses the new pair, and it no longer uses a pair that it shared with others.
    AllocateEgress {
        app: AppId,
        machine: Option<(MachineId, NodeNumber)>,
        candidates: Vec<(NodeNumber, AddressPair)>,
    },
    /// Releases a pair of static egress addresses of the app.
    ReleaseEgress {
        app: AppId,
        v4: Ipv4Addr,
    },
    /// Lets all Machines of the app in the region use the pair of one Machine.
    PromoteEgress {
        app: AppId,
        v4: Ipv4Addr,
    },
    /// Moves the pair of a removed node to the node that has its addresses now.
    MoveEgress {
        v4: Ipv4Addr,
        node: NodeNumber,
    },
    /// Assigns pairs of static egress addresses of the app to its Machines on a node. Returns [`Refusal::EgressFull`]
    /// if the app has pairs in the region but none of them has room.
    AssignEgress {
        app: AppId,
        node: NodeNumber,
        machines: BTreeSet<MachineId>,
        random: u32,
    },
    /// Ends the use of static egress addresses by destroyed Machines, and releases the pairs that only these Machines
    /// could use.
    EndEgress {
        machines: BTreeSet<MachineId>,
    },
    /// As [`Self::ChangeSecrets`], and records that the operator made the change.
    ChangeSecretsAsOperator {
        app: AppId,
        set: Vec<Secret>,
        unset: BTreeSet<SecretName>,
    },
    /// Removes a join token. Nodes that have joined with it stay.
    RevokeJoinToken {
        id: TokenId,
    },
    /// Adds an image, or further names and holders of it.
    PutImage {
        image: Image,
    },
    /// Records whether a node has all blobs of an image, and whether it has Machines with it.
    SetImageRoles {
        app: AppId,
        digest: Digest,
        node: NodeNumber,
        holds: bool,
        uses: bool,
    },
    /// Removes an image that no node uses and no index lists.
    RemoveImage {
        app: AppId,
        digest: Digest,
        /// The image stays if its [`Image::used_ms`] has changed from this.
        if_used_ms: Option<u64>,
    },
    RemoveImageTag {
        app: AppId,
        tag: String,
    },
    /// Adds the next release of an app, unless one is under way.
    BeginRelease {
        release: Release,
    },
    AdvanceRelease {
        app: AppId,
        number: u32,
        driver: NodeNumber,
        progress: ReleaseProgress,
    },
    HandOverRelease {
        app: AppId,
        number: u32,
        from: NodeNumber,
        to: NodeNumber,
    },
    /// Records which deployed Machines a node has after a release.
    ReportMachines {
        app: AppId,
        number: u32,
        node: NodeNumber,
        machines: std::collections::BTreeMap<MachineId, ReleasedMachine>,
    },
    SetDueRestart {
        restart: DueRestart,
        is_due: bool,
    },
    SetEntrance {
        entrance: Entrance,
    },
    CreateLimitedToken {
        token: Token,
        limits: TokenLimits,
    },
    /// Removes an organization that has no apps, with its networks, tokens and WireGuard peers.
    DeleteOrg {
        id: OrgId,
    },
    PutBackupPlan {
        plan: BackupPlan,
    },
    /// Records the end of a backup, and why it is not complete.
    RecordBackup {
        failure: Option<String>,
    },
    /// Makes room for the facts of a backup, unless the cluster has anything to lose. It does nothing if the restore of
    /// this backup has begun already.
    BeginRestore {
        backup: String,
    },
    /// Adds or replaces facts during a restore.
    Restore {
        facts: Vec<Fact>,
    },
    EndRestore,
    /// Replaces the cluster's CAs, and revokes all join tokens.
    ReplaceAuthorities {
        authorities: NewAuthorities,
    },
    /// Replaces the first fact of each pair by the second, which is encrypted with another key. A fact that has changed
    /// in the meantime stays.
    Reseal {
        facts: Vec<(Fact, Fact)>,
    },
    /// Begins a release and changes secrets at once. If the release is undone, so is that change.
    BeginRollout {
        release: Release,
        /// The numbers of releases that stay, however old they are.
        kept: BTreeSet<u32>,
        secrets: SecretsChange,
    },
    CommitRollout {
        app: AppId,
        number: u32,
        driver: NodeNumber,
    },
    CancelRollout {
        app: AppId,
        number: u32,
    },
    /// Lets the last backup of a removed node's volume expire like any other.
    ForgetLostVolume {
        id: VolumeId,
    },
    /// Replaces the ports that an app has for itself at the shared addresses. It gets all of them or none.
    ClaimPorts {
        app: AppId,
        ports: BTreeSet<PublicPort>,
    },
    ReleasePorts {
        app: AppId,
    },
    /// Adds a pool of dedicated addresses. It replaces the placeholders of its IP version.
    AddPool {
        network: IpNet,
    },
    /// Removes a pool of which no app has an address.
    RemovePool {
        network: IpNet,
    },
    /// Makes `*.<base domain>` a host name of the cluster. `acme` is that of [`Self::ClaimHostname`].
    AddWildcard {
        acme: bool,
    },
    /// Replaces or removes the collector of all nodes.
    SetCollector {
        collector: Option<ClusterCollector>,
    },
    /// Records which volumes these deployed Machines have after a release.
    ReportMounts {
        app: AppId,
        number: u32,
        mounts: Mounts,
    },
    /// Records that the volume `to` takes the place of `from`, whose backups are then its own.
    RecordMove {
        from: VolumeId,
        to: VolumeId,
    },
    /// Gives a Machine this shared pair of its app, instead of any other shared one.
    UseEgress {
        app: AppId,
        assignment: EgressAssignment,
    },
    /// Gives a Machine on `node` the names, the policies and the egress pair of the one that it continues.
    RecordSuccessor {
        app: AppId,
        original: MachineId,
        successor: MachineId,
        node: NodeNumber,
    },
    /// Forgets an original whose successor stays, or a successor that is given up.
    RetireMachine {
        machine: MachineId,
    },
    RecordReplacement {
        replacement: Replacement,
    },
}

crate::formats! { Command: "command", }

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Org(OrgId),
    App(App),
    Address(Address),
    Node(NodeNumber, NodeName),
    Peer(Peer),
    Flycast(FlycastAddress),
    Egress(EgressPair),
}

/// Why a command was refused and changed nothing. Unless stated otherwise, the caller caused the refusal. New
/// variants are added at the end, because stored outcomes must stay readable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the name {0:?} is taken")]
    NameTaken(String),
    /// The object does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The cluster is initialized, or it already has a first node or this certificate authority.
    #[error("the cluster is already initialized")]
    AlreadyInitialized,
    /// The cluster has not been initialized.
    #[error("the cluster is not initialized")]
    NotInitialized,
    /// The pool has no free address or number.
    #[error("no {0} is left in the pool")]
    PoolEmpty(String),
    /// The join token does not exist or was revoked, or its secret is wrong.
    #[error("the join token is not valid; create a new one with `skein node token`")]
    JoinTokenInvalid,
    #[error("the join token has expired; create a new one with `skein node token`")]
    JoinTokenExpired,
    /// The join token has no uses left.
    #[error("the join token has been used up; create a new one with `skein node token --uses N`")]
    JoinTokenUsed,
    /// An organization cannot be a replay source of itself.
    #[error(
        "an organization's apps need no grant to replay to each other; between its networks, see `skein orgs cross-network-replays enable -o ORG`"
    )]
    OwnReplaySource,
    /// The organization would have too many replay sources.
    #[error(
        "at most {MAX_REPLAY_SOURCES} organizations may replay to one; remove some with `skein orgs replay-sources remove SOURCE -o ORG`"
    )]
    TooManyReplaySources,
    #[error("the host name {0:?} belongs to another app")]
    HostnameTaken(String),
    /// The host name is at or below the base domain and is not the app's own name.
    #[error("{0:?} belongs to the cluster's base domain, where each app can have only its own name")]
    BelowBaseDomain(String),
    /// The app would have too many host names.
    #[error(
        "an app may have at most {MAX_HOSTNAMES} host names; remove some with `skein certs remove HOSTNAME -a APP`"
    )]
    TooManyHostnames,
    /// Another node has the lease of the duty.
    #[error("node {0} has this duty now")]
    LeaseHeld(NodeNumber),
    /// Another WireGuard peer has the same key.
    #[error("another WireGuard peer has that key; each needs its own")]
    KeyTaken,
    /// The app would have too many secrets, or too many bytes of them.
    #[error(
        "an app may have at most {MAX_SECRETS} secrets of together 1 MiB; remove some with `skein secrets unset NAME -a APP`"
    )]
    TooManySecrets,
    /// The app would have too many volumes.
    #[error(
        "an app may have at most {MAX_VOLUMES} volumes; destroy some with `skein volumes destroy ID -a APP`"
    )]
    TooManyVolumes,
    /// An environment variable and a secret key cannot have the same name.
    #[error("the app has {0} already, as a secret of another kind; choose another name")]
    SecretKindDiffers(SecretName),
    /// The app would have too many Flycast addresses.
    #[error(
        "an app may have at most {MAX_FLYCAST} Flycast addresses; release some with `skein ips release IP -a APP`"
    )]
    TooManyFlycast,
    /// The app would have too many network policies.
    #[error(
        "an app may have at most {MAX_POLICIES} network policies; remove some with `skein policies remove NAME -a APP`"
    )]
    TooManyPolicies,
    /// The app would have too many pairs of static egress addresses.
    #[error(
        "an app may have at most {MAX_EGRESS_PAIRS} pairs of static egress addresses; release some with `skein ips release-egress IP -a APP`"
    )]
    TooManyEgress,
    /// Each pair of static egress addresses has as many Machines as it can serve.
    #[error(
        "a static egress address serves at most {MAX_EGRESS_MACHINES} Machines, and those of the app in {0} have as many; allocate another with `skein ips allocate-egress -a APP -r {0}`"
    )]
    EgressFull(RegionCode),
    /// The Machine has a pair of static egress addresses of its own.
    #[error(
        "Machine {machine} has {} and {} already; to get others, first release them with `skein machines egress-ip release {machine}`",
        .addresses.v4,
        .addresses.v6
    )]
    MachineHasEgress { machine: MachineId, addresses: AddressPair },
    /// The node of the pair still exists, or the other node is not in the region of the pair.
    #[error(
        "the static egress address {0} can't move: only the addresses of a removed node can, to a node in their region"
    )]
    EgressCannotMove(Ipv4Addr),
    #[error(
        "an app may have at most {MAX_IMAGES} images, each with at most {MAX_IMAGE_NAMES} tags; remove some with `skein images remove IMAGE -a APP`"
    )]
    TooManyImages,
    #[error(
        "a Machine runs this image, or an index lists it; update or destroy the Machine, or remove the index first"
    )]
    ImageInUse,
    #[error("release v{0} of this app is under way, or has just ended; try again after it")]
    ReleaseUnderWay(u32),
    #[error("the organization still has the app {0}; destroy its apps first, with `skein apps destroy {0}`")]
    OrgHasApps(AppName),
    #[error(
        "this cluster has the app {0}, which a restore would replace; restore into a new cluster, or destroy the app"
    )]
    ClusterInUse(AppName),
    #[error("the nodes or the keys of the cluster have changed in the meantime; try again")]
    KeysOutdated,
    #[error(
        "another app has the port {0} of the servers; choose another port, have that app release it, or give this \
         one an address of its own (`skein ips pool add`)"
    )]
    PortTaken(PublicPort),
    #[error("{0} overlaps with the pool {1}; see `skein ips pool list`")]
    PoolOverlaps(IpNet, IpNet),
    #[error(
        "the pool contains {0}, which a server uses for all apps or for outgoing connections; leave it out"
    )]
    PoolHasServer(IpAddr),
    #[error("a cluster has one pool for IPv6, and this one has {0}; remove that first")]
    SecondIpv6Pool(IpNet),
    #[error(
        "app {1} has the address {0} of this pool; release it first, with `skein ips release {0} -a {1}`"
    )]
    PoolInUse(IpAddr, AppName),
}
