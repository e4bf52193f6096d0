//! The cluster store: the replicated data about organizations, apps and nodes (facts), and the commands that
//! change it.
//!
//! [`Facts`] is the state machine that Raft replicates. [`Facts::apply`] is deterministic and has an outcome
//! for every proposal, so all nodes that apply the same log have the same facts. The current time, ids and
//! random bits are part of the proposal. `apply` returns the keys of the changed facts, and the caller stores
//! those facts.

mod apply;
mod apps;
mod authority;
mod backups;
mod certificates;
mod challenges;
mod claims;
mod collector;
mod command;
mod deferred;
mod domains;
mod egress;
mod entrances;
mod fact;
mod flycast;
mod images;
mod keys;
mod labels;
mod level;
mod nodes;
mod own_names;
mod peers;
mod policies;
mod pools;
mod releases;
mod replay_settings;
mod rollouts;
mod secrets;
mod storage;
mod successors;
mod tables;
mod tenancy;
mod tokens;
mod types;
mod volumes;

pub use claims::ClosedPort;
pub use command::{Command, Outcome, Proposal, Refusal};
pub use entrances::{Allocation, is_placeholder};
pub use fact::{Fact, FactKey};
pub use level::{
    ADDRESSES_LEVEL, DISKS_LEVEL, EVENTS_LEVEL, FAILOVER_LEVEL, IMAGES_LEVEL, LARGE_CLUSTER, NEWEST_LEVEL,
    OPERATIONS_LEVEL, PLACEMENT_LEVEL, RELEASES_LEVEL, RESTARTS_LEVEL, ROLLOUTS_LEVEL, SUCCESSORS_LEVEL,
    TELEMETRY_LEVEL, TENANCY_LEVEL,
};
pub use own_names::WILDCARD_OWNER;
pub use replay_settings::ReplayDenied;
pub use tables::Facts;
pub use types::addresses::{
    Address, AddressKind, AddressPair, EgressAssignment, EgressPair, FlycastAddress, InvalidPools,
    MAX_EGRESS_MACHINES, MAX_EGRESS_PAIRS, MAX_FLYCAST, MAX_PUBLIC_PORTS, NewPeer, Peer, Pools, PortClaim,
};
pub use types::apps::{
    AppChoice, Deferred, Image, KeyKind, Lineage, MAX_DEFERRED_CONFIG, MAX_IMAGE_NAMES, MAX_IMAGES,
    MAX_REPLAY_SOURCES, MAX_SECRET, MAX_SECRETS, MAX_VOLUMES, OperatorSecrets, Replacement, ReplaySettings,
    Secret, Volume, Work,
};
pub use types::cluster::{App, Counters, JoinToken, Network, Node, Org, Scope, Settings, Token};
pub use types::hostnames::{
    AcmeAccount, AppAuthority, Certificate, Challenge, ChallengeKind, Duty, EXPIRY_WARNING_MS, HostnameEntry,
    Issuance, KeptCertificate, Lease, MAX_HOSTNAMES, Ownership, Source,
};
pub use types::operations::{BackupPlan, ClusterCollector, Entrance, NewAuthorities, TokenLimits};
pub use types::releases::{
    DueRestart, KEPT_RELEASES, MAX_RELEASE_BYTES, MAX_RELEASE_LINES, Mounts, Release, ReleaseProgress,
    ReleaseStatus, ReleasedMachine, ReplacedSecret, Rollout, RolloutPhase, SecretsChange,
};

#[cfg(test)]
mod server_tests;
#[cfg(test)]
mod tests;
