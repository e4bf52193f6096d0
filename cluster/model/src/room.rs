//! Whether a node has room for further Machines and volumes.

use serde::{Deserialize, Serialize};

/// Memory is full once less than this, and less than a twentieth of it, is available.
const MEMORY_RESERVE_MB: u64 = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskRoom {
    Enough,
    /// Only the reserve is left, so no image can be stored.
    Short,
    /// Half of the reserve is gone too.
    Full,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    pub disk: DiskRoom,
    pub memory_mb: u64,
    /// What programs can still take without swapping, by the kernel's estimate.
    pub available_mb: u64,
}

crate::formats! { Room: "room of a node", }

impl Room {
    pub fn is_memory_full(self) -> bool {
        self.available_mb < MEMORY_RESERVE_MB.min(self.memory_mb / 20)
    }

    /// Whether the change is worth gossip. The available memory changes all the time.
    pub fn differs_from(self, reported: Self) -> bool {
        self.disk != reported.disk
            || self.is_memory_full() != reported.is_memory_full()
            || self.available_mb.abs_diff(reported.available_mb) > self.memory_mb / 20
    }
}
