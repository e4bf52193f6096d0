//! The registry: the replicated data about organizations, apps and nodes (facts), and the commands that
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
mod command;
mod deferred;
mod domains;
mod egress;
mod entrances;
mod fact;
mod flycast;
mod images;
mod keys;
mod level;
mod nodes;
mod peers;
mod policies;
mod pools;
mod releases;
mod replay_settings;
mod rollouts;
mod secrets;
mod storage;
mod tables;
mod tenancy;
mod tokens;
mod types;
mod volumes;

pub use command::{Command, Outcome, Proposal, Refusal};
pub use entrances::is_placeholder;
pub use fact::{Fact, FactKey};
pub use level::{
    DISKS_LEVEL, IMAGES_LEVEL, NEWEST_LEVEL, OPERATIONS_LEVEL, RELEASES_LEVEL, RESTARTS_LEVEL,
    ROLLOUTS_LEVEL, TENANCY_LEVEL,
};
pub use replay_settings::ReplayDenied;
pub use tables::Facts;
pub use types::addresses::{
    Address, AddressKind, AddressPair, EgressAssignment, EgressPair, FlycastAddress, InvalidPools,
    MAX_EGRESS_MACHINES, MAX_EGRESS_PAIRS, MAX_FLYCAST, NewPeer, Peer, Pools,
};
pub use types::apps::{
    Deferred, Image, KeyKind, MAX_DEFERRED_CONFIG, MAX_IMAGE_NAMES, MAX_IMAGES, MAX_REPLAY_SOURCES,
    MAX_SECRET, MAX_SECRETS, MAX_VOLUMES, OperatorSecrets, ReplaySettings, Secret, Volume, Work,
};
pub use types::cluster::{App, Counters, JoinToken, Network, Node, Org, Scope, Settings, Token};
pub use types::hostnames::{
    AcmeAccount, AppAuthority, Certificate, Challenge, ChallengeKind, Duty, EXPIRY_WARNING_MS, HostnameEntry,
    Issuance, Lease, MAX_HOSTNAMES, Ownership, Source,
};
pub use types::operations::{BackupPlan, Entrance, NewAuthorities, TokenLimits};
pub use types::releases::{
    DueRestart, KEPT_RELEASES, MAX_RELEASE_BYTES, MAX_RELEASE_LINES, Release, ReleaseProgress, ReleaseStatus,
    ReleasedMachine, ReplacedSecret, Rollout, RolloutPhase, SecretsChange,
};

#[cfg(test)]
mod tests;
