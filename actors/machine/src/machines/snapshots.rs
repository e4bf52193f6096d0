//! Snapshots of volumes: copies of a volume's files, on the node of the volume.
//!
//! The store has a row for each snapshot, and the directory `snapshots` has the files.
//!
//! A clock that is ahead must not make a snapshot expire. The node therefore also counts for how long it has run
//! since each snapshot was made, in small steps of the monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use folder_tree::IdShift;
use serde::{Deserialize, Serialize};
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_entropy::Entropy;
use skein_model::facts::Volume;
use skein_model::{AppId, SnapshotId, VolumeId};

use super::copies::copy_error;
use super::handle::Machines;
use crate::error::MachineError;
use crate::state::host::MachineHost;
use crate::volumes::files;
use crate::volumes::records::store_error;

const TABLE: &str = "volume_snapshots";
/// The counted age of each snapshot, in seconds.
const AGES: &str = "volume_snapshot_ages";

/// The maximum number of snapshots of a volume.
pub const MAX_SNAPSHOTS: usize = 100;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSnapshot {
    /// Its id, which names its directory.
    pub id: SnapshotId,
    pub app: AppId,
    /// The volume. It may be destroyed.
    pub volume: VolumeId,
    pub volume_size_gb: u32,
    /// The snapshot is removed after this number of days.
    pub retention_days: u32,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// The disk space of the files, in bytes. `None` until all of them are copied.
    pub size: Option<u64>,
}

skein_model::formats! {
    VolumeSnapshot: "snapshot of a volume",
}

impl VolumeSnapshot {
    /// Whether the retention has passed both by the wall clock and by the age that the node has counted.
    fn is_expired(&self, now_ms: u64, counted_age: Duration) -> bool {
        // Older versions accepted a retention of 0.
        let retention_ms = u64::from(self.retention_days.max(1)) * DAY_MS;
        // A snapshot from the future was made with a wrong clock, so only the count is of use.
        let is_old = now_ms.checked_sub(self.created_ms).is_none_or(|age_ms| age_ms >= retention_ms);
        is_old && counted_age >= Duration::from_millis(retention_ms)
    }
}

impl Machines {
    /// Copies the files of a volume of this node to a new snapshot. They are on the disk when this returns.
    ///
    /// # Errors
    /// [`MachineError`]; no snapshot is kept then.
    pub fn create_snapshot<'a>(
        &'a self,
        volume: &'a Volume,
    ) -> BoxFuture<'a, Result<VolumeSnapshot, MachineError>> {
        Box::pin(async move {
            if self.snapshots(&volume.id).await?.len() >= MAX_SNAPSHOTS {
                let text = format!(
                    "volume {} has {MAX_SNAPSHOTS} snapshots, the maximum; try again after one has expired",
                    volume.id
                );
                return Err(MachineError::Precondition(text));
            }
            let now = clock::unix_ms();
            let snapshot = VolumeSnapshot {
                id: SnapshotId::generate(self.shared.config.node, now, &mut Entropy::default()),
                app: volume.app,
                volume: volume.id.clone(),
                volume_size_gb: volume.size_gb,
                retention_days: volume.snapshot_retention,
                created_ms: now,
                size: None,
            };
            let store = &self.shared.config.store;
            let id = snapshot.id.clone();
            let _lock = self.shared.snapshot_locks.lock(id.to_string()).await;
            store.put(TABLE, id.as_str(), &snapshot).await.map_err(store_error)?;
            let complete = async {
                let directory = self.shared.snapshots.join(id.as_str());
                self.copy_volume(&volume.id, &directory, IdShift::default()).await?;
                let size = files::size(&directory).await.map_err(copy_error)?;
                let snapshot = VolumeSnapshot { size: Some(size), ..snapshot };
                store.put(TABLE, id.as_str(), &snapshot).await.map_err(store_error)?;
                Ok(snapshot)
            };
            let result = complete.await;
            if result.is_err()
                && let Err(error) = remove(&self.shared, &id).await
            {
                tracing::warn!(snapshot = %id, %error, "a failed snapshot could not be removed; the removal is retried");
            }
            result
        })
    }

    /// The snapshots of a volume, the oldest first.
    pub async fn snapshots(&self, volume: &VolumeId) -> Result<Vec<VolumeSnapshot>, MachineError> {
        let snapshots = all_snapshots(&self.shared).await?;
        Ok(snapshots.into_iter().filter(|snapshot| snapshot.volume == *volume).collect())
    }

    /// Also those of volumes that were destroyed or moved.
    pub async fn all_snapshots(&self) -> Result<Vec<VolumeSnapshot>, MachineError> {
        all_snapshots(&self.shared).await
    }

    /// A snapshot whose files are complete.
    pub async fn snapshot(&self, id: &SnapshotId) -> Result<Option<VolumeSnapshot>, MachineError> {
        let found =
            self.shared.config.store.get::<VolumeSnapshot>(TABLE, id.as_str()).await.map_err(store_error)?;
        Ok(found.filter(|snapshot| snapshot.size.is_some()))
    }

    /// Adds `elapsed`, for which the node has run since the last call, to the counted age of the snapshots.
    pub async fn count_snapshot_age(&self, elapsed: Duration) -> Result<(), MachineError> {
        let elapsed = u32::try_from(elapsed.as_secs()).unwrap_or(u32::MAX);
        let mut before = ages(&self.shared).await?;
        let mut counted = Vec::new();
        for snapshot in all_snapshots(&self.shared).await? {
            // A snapshot without a count may have been made a moment ago.
            let age = before.remove(snapshot.id.as_str()).map_or(0, |age| age.saturating_add(elapsed));
            counted.push((snapshot.id.to_string(), age));
        }
        if counted.is_empty() && before.is_empty() {
            return Ok(());
        }
        let removed = before.into_keys().collect();
        self.shared.config.store.update(AGES, &counted, removed).await.map_err(store_error)
    }

    /// Removes the snapshots that have expired, that were never completed, or whose app `is_destroyed`. That
    /// function is called after the snapshots were read, so the cluster store that it reads is not older than they are.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`] names one that could not be removed. The others are removed.
    pub async fn remove_old_snapshots(
        &self,
        is_destroyed: impl Fn(AppId) -> bool,
    ) -> Result<(), MachineError> {
        let ages = ages(&self.shared).await?;
        let now_ms = clock::unix_ms();
        let mut result = Ok(());
        for snapshot in all_snapshots(&self.shared).await? {
            let id = &snapshot.id;
            let volume = &snapshot.volume;
            let age = Duration::from_secs(ages.get(id.as_str()).copied().unwrap_or_default().into());
            let is_old = snapshot.is_expired(now_ms, age) || is_destroyed(snapshot.app);
            if !is_old && snapshot.size.is_some() {
                continue;
            }
            // The snapshot is being made or restored while it is locked.
            let Some(_lock) = self.shared.snapshot_locks.try_lock(id.to_string()) else { continue };
            // It may have been completed since the table was read.
            if !is_old && self.snapshot(id).await?.is_some() {
                continue;
            }
            match remove(&self.shared, id).await {
                Ok(()) => tracing::info!(snapshot = %id, %volume, "a snapshot was removed"),
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

pub(super) async fn all_snapshots(shared: &MachineHost) -> Result<Vec<VolumeSnapshot>, MachineError> {
    let listing = shared.config.store.list::<VolumeSnapshot>(TABLE).await.map_err(store_error)?;
    Ok(listing.rows.into_iter().map(|(_, snapshot)| snapshot).collect())
}

async fn ages(shared: &MachineHost) -> Result<BTreeMap<String, u32>, MachineError> {
    Ok(shared.config.store.list(AGES).await.map_err(store_error)?.rows.into_iter().collect())
}

/// Removes a snapshot. The row goes last, so that a snapshot whose files could not be removed is tried again.
async fn remove(shared: &MachineHost, id: &SnapshotId) -> Result<(), MachineError> {
    files::remove(&shared.snapshots.join(id.as_str()))
        .await
        .map_err(|error| MachineError::Unavailable(format!("snapshot {id} can't be removed: {error}")))?;
    shared.config.store.delete(TABLE, id.as_str()).await.map_err(store_error).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREATED_DAY: u64 = 100;

    fn is_expired(retention_days: u32, clock_day: u64, counted_days: u64) -> bool {
        let snapshot = VolumeSnapshot {
            id: "vs_01macyhjtkm2ptxgx90qxmmjht3".parse().unwrap(),
            app: AppId(ulid::Ulid(1)),
            volume: "vol_000000000001".parse().unwrap(),
            volume_size_gb: 1,
            retention_days,
            created_ms: CREATED_DAY * DAY_MS,
            size: Some(1),
        };
        snapshot.is_expired(clock_day * DAY_MS, Duration::from_millis(counted_days * DAY_MS))
    }

    #[test]
    fn snapshot_expires_only_when_the_clock_and_the_counted_age_agree() {
        assert!(is_expired(2, CREATED_DAY + 2, 2));
        assert!(!is_expired(2, CREATED_DAY + 1_000, 1), "the clock is ahead");
        assert!(!is_expired(2, CREATED_DAY + 1, 1_000), "the count is ahead");
    }

    #[test]
    fn snapshot_from_the_future_expires_by_the_counted_age() {
        assert!(!is_expired(2, CREATED_DAY - 50, 1));
        assert!(is_expired(2, CREATED_DAY - 50, 2));
    }

    #[test]
    fn stored_retention_of_zero_keeps_a_snapshot_for_a_day() {
        assert!(!is_expired(0, CREATED_DAY, 0));
        assert!(is_expired(0, CREATED_DAY + 1, 1));
    }
}
