//! Backups: their store, their plan, and their restore.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::NodeName;

/// How long a backup or a restore may take.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A place for backups. Its `Debug` output has no credentials.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupStore {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a folder on a server.
    pub location: String,
    /// The node that has the folder. By default, the node that gets the call.
    pub node: Option<NodeName>,
    /// The URL of a service other than Amazon's.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<String>,
}

impl BackupStore {
    pub fn is_folder(&self) -> bool {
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
    /// The node that has the folder.
    pub node: Option<NodeName>,
    /// 0 if backups are made only on request.
    pub every_seconds: u64,
    pub keep: u32,
    pub key_id: String,
    pub last_complete_at: Option<String>,
    /// What has gone wrong since the last complete backup.
    pub trouble: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupJson {
    pub id: String,
    pub created_at: String,
    /// Names the key that opens the backup.
    pub key_id: String,
    /// In bytes, with the images that it shares with other backups.
    pub size: u64,
    pub apps: usize,
    pub volumes: usize,
    pub images: usize,
    /// What the backup lacks, or has only from an earlier one.
    pub gaps: Vec<String>,
}

/// Restores a backup into a cluster without apps. It has no `Debug` output, because it contains the key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreBackup {
    /// By default, the store of the cluster's own backups.
    pub store: Option<BackupStore>,
    /// By default, the newest one that the key opens.
    pub backup: Option<String>,
    /// The private key. No node stores it.
    pub key: String,
    /// Whether Machines and volumes go to another region if theirs has no node.
    pub any_region: bool,
    /// Whether the restore goes on without damaged parts.
    pub skip_damaged: bool,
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
}
