//! What an app should run, and how far the cluster is with that.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::apps::Secret;
use crate::id::{AppId, MachineId, NodeNumber, SecretName, VersionId, VolumeId};
use crate::image::Digest;

/// The releases of an app that are kept, besides the one that runs.
pub const KEPT_RELEASES: usize = 20;
/// The longest [`Release::target`], in bytes.
pub const MAX_RELEASE_BYTES: usize = 2 << 20;
/// The lines of a release's log. Beyond them, only those of its end are kept.
pub const MAX_RELEASE_LINES: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseStatus {
    /// Its release command has not ended yet.
    Preparing,
    Running,
    /// It has failed, and the Machines return to the previous release.
    RollingBack,
    Complete,
    /// It has failed, and the previous release is restored.
    RolledBack,
    /// It has failed, and its Machines stay as they are.
    Failed,
}

impl ReleaseStatus {
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Complete | Self::RolledBack | Self::Failed)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub app: AppId,
    /// From 1, for each app.
    pub number: u32,
    pub status: ReleaseStatus,
    /// The node that carries it out.
    pub driver: NodeNumber,
    pub created_ms: u64,
    /// The name of the caller's token.
    pub who: String,
    /// Whether all of its configuration is the operator's.
    pub by_operator: bool,
    pub description: String,
    /// What should run, as JSON of the API.
    #[serde(with = "crate::codec::byte_string")]
    pub target: Vec<u8>,
    pub images: Vec<Digest>,
    /// The Machines from before the release; after its end, those that the app has.
    pub machines: BTreeMap<MachineId, ReleasedMachine>,
    pub log: Vec<String>,
    pub error: Option<String>,
}

/// What the cluster remembers of a deployed Machine while its node is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasedMachine {
    pub node: NodeNumber,
    pub group: String,
    pub name: String,
    pub private_ip: String,
    pub version: VersionId,
    /// Whether the release did not reach it.
    pub is_behind: bool,
}

/// The volumes of deployed Machines, each by its name, as their nodes have reported them since a release. Clones and
/// updates through the API change them without one. The entry of a destroyed Machine stays.
pub type Mounts = BTreeMap<MachineId, BTreeMap<String, VolumeId>>;

/// The next part of a release's history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReleaseProgress {
    pub status: Option<ReleaseStatus>,
    pub lines: Vec<String>,
    pub error: Option<String>,
    pub machines: Option<BTreeMap<MachineId, ReleasedMachine>>,
}

/// What an app's latest release has while it is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub app: AppId,
    pub phase: RolloutPhase,
    pub replaced: BTreeMap<SecretName, ReplacedSecret>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutPhase {
    Open,
    Cancelled,
    /// The new Machines are healthy, and old ones may be gone, so the release can't be undone.
    Committed,
}

/// What is needed to undo the change of one secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedSecret {
    pub before: Option<Secret>,
    /// That of the value which the operator had set last.
    pub operator_digest: Option<String>,
    pub new_digest: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SecretsChange {
    pub set: Vec<Secret>,
    pub unset: BTreeSet<SecretName>,
    pub by_operator: bool,
}

impl SecretsChange {
    pub fn is_empty(&self) -> bool {
        self.set.is_empty() && self.unset.is_empty()
    }
}

/// A node has to restart the Machines of an app, because it was unreachable when their secrets changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueRestart {
    pub app: AppId,
    pub node: NodeNumber,
    /// Distinguishes it from a later one.
    pub id: Ulid,
}
