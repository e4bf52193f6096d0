//! How full the disk of a node is.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::VolumeId;

/// The use from which people are warned. The alert `SkeinDiskFilling` has the same number.
const WARNING_PERCENT: u8 = 85;

/// The disk of `data_dir`. It is coarse, so that gossip seldom has news of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    pub size_mb: u64,
    /// Of the bytes, or of the inodes if more of these are used. Rounded up, as by `df`.
    pub used_percent: u8,
}

/// The disk space of volumes, in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeSizes(pub BTreeMap<VolumeId, u64>);

crate::formats! {
    DiskReport: "disk report",
    VolumeSizes: "sizes of volumes",
}

impl DiskReport {
    pub fn new(size: u64, free: u64) -> Self {
        let used_percent = size.saturating_sub(free).saturating_mul(100).div_ceil(size.max(1));
        Self { size_mb: size >> 20, used_percent: used_percent as u8 }
    }

    pub fn with_inodes(self, inodes: u64, free: u64) -> Self {
        Self { used_percent: self.used_percent.max(Self::new(inodes, free).used_percent), ..self }
    }

    pub fn is_nearly_full(self) -> bool {
        self.used_percent >= WARNING_PERCENT
    }
}

impl fmt::Display for DiskReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} % of {:.1} GB", self.used_percent, self.size_mb as f64 / 1024.0)
    }
}
