//! Backups: their store, their plan, and their restore.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::{AppName, MachineId, NodeName, ProcessGroup, VolumeId, VolumeName};

/// How long a backup or a restore may take.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A place for backups. Its `Debug` output has no credentials.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupStore {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory on a server.
    pub location: String,
    /// The node that has the directory. By default, the node that gets the call.
    pub node: Option<NodeName>,
    /// The URL of a service other than Amazon's.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
}

impl BackupStore {
    pub fn is_directory(&self) -> bool {
        self.location.starts_with('/')
    }
}

impl fmt::Debug for BackupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupStore").field("location", &self.location).finish_non_exhaustive()
    }
}

/// Changes the plan for backups. What is absent stays; the first plan needs `store` and `public_key`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SetBackupPlan {
    pub store: Option<BackupStore>,
    /// The public part of the key of backups (X25519), in hexadecimal.
    pub public_key: Option<String>,
    /// With 0, backups are made only on request.
    pub every_seconds: Option<u64>,
    pub keep: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlanJson {
    pub location: String,
    /// The node that has the directory.
    pub node: Option<NodeName>,
    /// 0 if backups are made only on request.
    pub every_seconds: u64,
    pub keep: u32,
    pub key_id: String,
    pub last_complete_at: Option<String>,
    /// What has gone wrong since the last complete backup.
    pub trouble: Option<String>,
    /// The volumes on the node that has the directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes_beside_backups: Vec<NamedVolumeJson>,
    /// The volumes of removed nodes whose last copies are kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_volumes: Vec<NamedVolumeJson>,
    /// In the answer to a new store: what does not work there, and only costs space.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedVolumeJson {
    pub id: VolumeId,
    /// `None` if the app was destroyed.
    pub app: Option<AppName>,
}

impl fmt::Display for NamedVolumeJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.id, self.app.as_ref().map_or("a destroyed app", AppName::as_str))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupJson {
    pub id: String,
    pub created_at: String,
    /// Names the key that opens the backup.
    pub key_id: String,
    /// In bytes, with all that it shares with other backups.
    pub size: u64,
    pub apps: usize,
    pub volumes: usize,
    pub images: usize,
    /// What the backup lacks, or has only from an earlier one.
    pub gaps: Vec<String>,
    /// What went wrong after the backup was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// A volume in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVolumeJson {
    pub id: VolumeId,
    pub app: Option<AppName>,
    pub name: Option<VolumeName>,
    /// The Machine that had it. Known only with the key.
    pub machine: Option<MachineId>,
    pub size: u64,
    /// The backup at whose time the files were copied.
    pub backup: String,
    /// Whether it was lost with a node, and is neither restored nor given up.
    pub is_lost: bool,
    /// Its id in the cluster, which a move changes. `None` if it is gone.
    pub present_id: Option<VolumeId>,
}

/// The fields are those of [`RestoreBackup`].
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyBackup {
    pub store: Option<BackupStore>,
    pub backup: Option<String>,
    pub key: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifiedJson {
    pub backup: String,
    pub size: u64,
    /// A line for each part that can't be restored.
    pub damaged: Vec<String>,
    pub gaps: Vec<String>,
}

/// Restores a backup into a cluster without apps, or some volumes into any cluster.
///
/// It has no `Debug` output, because it contains the key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreBackup {
    /// By default, the store of the cluster's own backups.
    pub store: Option<BackupStore>,
    /// By default, the newest one that the key opens.
    pub backup: Option<String>,
    /// The private key. No node stores it. Volumes that are on a live node need none.
    pub key: String,
    /// Whether Machines and volumes go to another region if theirs has no node.
    pub any_region: bool,
    /// Whether the restore goes on without damaged parts.
    pub skip_damaged: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeId>,
    /// Stands for the volumes that this app has lost with a node, or else for all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<AppName>,
    /// Whether the cluster begins the releases of [`RestoredJson::attachments`] itself. From format level 5.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub attach: bool,
}

impl RestoreBackup {
    pub fn is_partial(&self) -> bool {
        self.app.is_some() || !self.volumes.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoredJson {
    pub backup: String,
    pub apps: usize,
    pub machines: usize,
    pub volumes: usize,
    /// What the operator has to do or know.
    pub notes: Vec<String>,
    /// This and the following fields are only for a restore of some volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<RestoredVolumeJson>,
    /// The releases that replace the deployed Machines that were lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<AttachmentJson>,
    /// The Machines of the Machines API that are starting again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub started: Vec<(AppName, MachineId)>,
    /// Why other volumes were not restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVolumeJson {
    pub original: VolumeId,
    pub id: VolumeId,
    pub app: AppName,
    pub node: String,
    /// The backup at whose time the files were copied.
    pub backup: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentJson {
    pub app: AppName,
    pub group: ProcessGroup,
    pub volumes: Vec<VolumeId>,
    /// The number of the release, unless it is left to the client to begin it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u32>,
}
