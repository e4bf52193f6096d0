//! The JSON types of volumes and their snapshots.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::{AppName, MachineId, NodeName, RegionCode, SnapshotId, VolumeId, VolumeName};

pub const VOLUME_COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// A volume. The fields that depend on its node are absent after that node was removed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeJson {
    pub id: VolumeId,
    pub name: VolumeName,
    pub state: String,
    pub region: Option<RegionCode>,
    pub size_gb: u32,
    /// The node that has the volume's files.
    pub zone: Option<NodeName>,
    pub encrypted: bool,
    pub fstype: String,
    pub attached_machine_id: Option<MachineId>,
    pub attached_alloc_id: Option<MachineId>,
    pub auto_backup_enabled: bool,
    pub snapshot_retention: u32,
    pub created_at: String,
    #[serde(default)]
    pub host_status: String,
    #[serde(default)]
    pub app_name: String,
    /// The disk space of its files. Absent if its node has not told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_used: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateVolume {
    pub name: String,
    pub region: Option<String>,
    pub size_gb: Option<u32>,
    pub snapshot_retention: Option<u32>,
    pub auto_backup_enabled: Option<bool>,
    pub fstype: Option<String>,
    pub snapshot_id: Option<String>,
    pub source_volume_id: Option<String>,
    /// The node for the new volume. An extension of Skein: an existing Machine needs its volumes on its own node.
    pub node: Option<NodeName>,
    /// The id that a release has chosen. Other callers cannot choose one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skein_id: Option<VolumeId>,
}

/// A snapshot in the API's form, with sizes in bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeSnapshotJson {
    pub id: SnapshotId,
    pub created_at: String,
    /// `running` while the files are copied, then `created`.
    pub status: String,
    pub size: u64,
    pub volume_size: u64,
    pub retention_days: u32,
    /// Clients expect this field. There are no digests.
    pub digest: String,
}

/// A volume that is being filled by a move, a fork or a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopyJson {
    pub app: AppName,
    pub volume: VolumeId,
    pub node: NodeName,
    /// From 1. A later round compares all bytes, and sends those that have changed.
    pub round: u32,
    pub done_bytes: u64,
    pub total_bytes: u64,
}
