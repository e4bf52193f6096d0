//! What apps have besides addresses and host names: secrets, volumes, images, deferred work and permissions for replays.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::id::{AppId, MachineId, NodeNumber, OrgId, SecretName, VersionId, VolumeId, VolumeName};
use crate::image::{Blob, Digest};

/// The longest value of a secret, in bytes.
pub const MAX_SECRET: usize = 64 << 10;
/// The maximum number of secrets that an app can have.
pub const MAX_SECRETS: usize = 256;

/// The algorithm of a secret key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyKind {
    /// ECDSA over P-256 with SHA-256.
    Es256,
    /// HMAC with SHA-256.
    Hs256,
    /// HMAC with SHA-384.
    Hs384,
    /// HMAC with SHA-512.
    Hs512,
    /// HMAC with SHA-512, truncated to 32 bytes.
    NaclAuth,
    /// Ed25519.
    NaclSign,
    /// XAES-256-GCM, or plain AES-256-GCM for a key from before format level 3.
    Xaes256gcm,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub app: AppId,
    /// The secret's name. For an environment variable, it is the name of the variable.
    pub name: SecretName,
    /// The value, encrypted with the cluster's data key.
    #[serde(with = "crate::codec::byte_string")]
    pub sealed: Vec<u8>,
    /// A keyed hash of the value. Clients use it to detect changes.
    pub digest: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// When the value was last set, in milliseconds since 1970.
    pub updated_ms: u64,
    /// The algorithm of a secret key; `None` for an environment variable.
    pub key: Option<KeyKind>,
}

/// The secrets of an app as the operator has left them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorSecrets {
    pub app: AppId,
    /// The [`Secret::digest`] of each environment variable.
    pub digests: BTreeMap<SecretName, String>,
}

/// The maximum number of volumes that an app can have.
pub const MAX_VOLUMES: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub id: VolumeId,
    pub app: AppId,
    /// The node that stores the files. Only Machines on this node can use the volume.
    pub node: NodeNumber,
    /// The name. Several volumes may have the same one.
    pub name: VolumeName,
    /// The requested size. It is not enforced.
    pub size_gb: u32,
    /// For how many days the snapshots of the volume are kept.
    pub snapshot_retention: u32,
    /// Whether the client requested scheduled snapshots. No snapshots are made by schedule.
    pub auto_backup: bool,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Whether the volume was destroyed and its node still has to remove the files.
    pub is_destroyed: bool,
}

/// The longest configuration of a deferred update, as JSON, in bytes. It is limited because every
/// node stores the cluster store.
pub const MAX_DEFERRED_CONFIG: usize = 64 << 10;

/// Work that a node has to do on one of its Machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferred {
    /// Distinguishes this work from later work on the same Machine.
    pub id: Ulid,
    pub machine: MachineId,
    pub app: AppId,
    pub node: NodeNumber,
    pub work: Work,
}

/// The kinds of work that can be deferred.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// Replace the configuration and start the Machine with the new one.
    Update {
        /// The version that the user changed. If the Machine has another version when its node does the work,
        /// the node leaves the Machine unchanged.
        version: VersionId,
        /// The new configuration, as JSON of at most [`MAX_DEFERRED_CONFIG`] bytes.
        #[serde(with = "crate::codec::byte_string")]
        config: Vec<u8>,
        /// Whether the cluster's operator made the change.
        by_operator: bool,
    },
    /// Destroy the Machine, even if it is running.
    Destroy,
    /// Undo what a move has done to the Machine before the move was given up. From format level 6.
    Resume { starts: bool, uncordons: bool },
}

/// The number of earlier ids that a Machine keeps.
pub(crate) const MAX_PREDECESSORS: usize = 128;

/// The Machines that one continues, through moves and restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub machine: MachineId,
    pub app: AppId,
    /// The id that all of them have as their host name.
    pub first: MachineId,
    /// The newest first.
    pub predecessors: Vec<MachineId>,
}

/// A volume that was restored from another, or that a user has accepted in the place of a lost one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub volume: VolumeId,
    pub original: VolumeId,
    /// What users had set on the original's Machine at the time of the backup.
    pub metadata: BTreeMap<String, String>,
}

/// The maximum number of organizations that can be allowed to replay requests to another organization.
pub const MAX_REPLAY_SOURCES: usize = 1_000;

/// The settings of an organization for replays to its apps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaySettings {
    pub org: OrgId,
    /// Whether the organization's apps may replay requests to its apps on other networks.
    pub cross_network_replays: bool,
    /// The organizations whose apps may replay requests to this organization's apps on any network; at most
    /// [`MAX_REPLAY_SOURCES`].
    pub replay_sources: BTreeSet<OrgId>,
}

impl ReplaySettings {
    pub fn defaults(org: OrgId) -> Self {
        Self { org, cross_network_replays: false, replay_sources: BTreeSet::new() }
    }
}

/// The maximum number of images that an app can have.
pub const MAX_IMAGES: usize = 1_000;
/// The maximum number of tags of one image, and of names under which it was pulled.
pub const MAX_IMAGE_NAMES: usize = 100;

/// A manifest in the repository of an app. Its organization may read the blobs that it lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub app: AppId,
    pub digest: Digest,
    /// The manifest itself, then its configuration and layers.
    pub blobs: Vec<Blob>,
    /// The manifests of an index, which are images of the same app.
    pub parts: Vec<Digest>,
    pub tags: BTreeSet<String>,
    /// The names under which the image was pulled from other registries.
    pub sources: BTreeSet<String>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// When the image was last stored or a node stopped using it, in milliseconds since 1970.
    pub used_ms: u64,
    /// The nodes that have all blobs.
    pub holders: BTreeSet<NodeNumber>,
    /// The nodes that have Machines with this image. A node that is unreachable stays listed.
    pub users: BTreeSet<NodeNumber>,
}

impl Image {
    /// The size of all blobs, in bytes.
    pub fn size(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.size).sum()
    }
}

/// A decision of an app's owner that other facts do not show. A new variant is the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AppChoice {
    /// The shared address was asked for at a format level at which it also serves `pg_tls`. Without this, an upgrade
    /// would make databases public.
    SharesPostgres,
    /// The host name `<app>.<base domain>` was removed, so the cluster does not add it again.
    DeclinesCertificate,
}
