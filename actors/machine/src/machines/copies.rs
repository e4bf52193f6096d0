//! Copies the files of volumes and snapshots, and removes what interrupted copies leave.
//!
//! The processes of the Machine that has a volume are paused while its files are read, so that a copy shows
//! one point in time. They run again while the copy is written to the disk.

use std::io::Read;
use std::path::{Path, PathBuf};

use skein_model::{SnapshotId, VolumeId};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use super::handle::Machines;
use super::volumes::{self, machine_with_volume};
use crate::error::MachineError;
use crate::state::message::Message;
use crate::volumes::files;
use crate::volumes::records::{self, FolderRecord, store_error};

/// The files of a new volume that may not be in the registry yet. If this is dropped, or the node ends,
/// [`Machines::abandoned_copies`] returns them.
#[derive(Debug)]
#[must_use = "the files have to be kept or discarded"]
pub struct VolumeCopy {
    machines: Machines,
    id: VolumeId,
    _lock: OwnedMutexGuard<()>,
}

impl VolumeCopy {
    pub fn id(&self) -> &VolumeId {
        &self.id
    }

    /// Keeps the files, because the registry has the volume.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`]; the copy counts as abandoned then.
    pub async fn keep(self) -> Result<(), MachineError> {
        self.record(FolderRecord::Expected).await
    }

    /// Removes the files, because the volume will not be in the registry.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`]; the copy counts as abandoned then.
    pub async fn discard(self) -> Result<(), MachineError> {
        volumes::remove(&self.machines.shared, &self.id).await
    }

    async fn record(&self, record: FolderRecord) -> Result<(), MachineError> {
        let store = &self.machines.shared.config.store;
        store.put(records::TABLE, self.id.as_str(), &record).await.map_err(store_error)
    }
}

pub(super) fn copy_error(error: std::io::Error) -> MachineError {
    MachineError::Unavailable(format!("the files of the volume were not copied: {error}"))
}

impl Machines {
    /// Copies the files of a snapshot to the folder of a new volume. They are on the disk when this returns.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the snapshot are missing.
    pub async fn restore_snapshot(&self, id: &SnapshotId, to: &VolumeId) -> Result<VolumeCopy, MachineError> {
        let restore = async {
            let (from, _lock) = self.lock_snapshot(id).await?;
            files::copy(&from, &self.volume_folder(to), &CancellationToken::new(), ())
                .await
                .map_err(copy_error)
        };
        self.fill_new_volume(to, restore).await
    }

    /// The folder of a snapshot, which stays until the guard is dropped.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the snapshot are missing.
    pub async fn lock_snapshot(
        &self,
        id: &SnapshotId,
    ) -> Result<(PathBuf, OwnedMutexGuard<()>), MachineError> {
        let (folder, lock) =
            (self.shared.snapshots.join(id.as_str()), self.shared.snapshot_locks.lock(id.to_string()).await);
        if !tokio::fs::try_exists(&folder).await.map_err(copy_error)? {
            return Err(MachineError::Precondition(format!(
                "the files of snapshot {id} are missing: its node has no folder {}; put a copy there, or use \
                 another snapshot",
                folder.display()
            )));
        }
        Ok((folder, lock))
    }

    /// Creates the folder of a new volume from the output of [`folder_tree::pack`]. It is on the disk when this returns.
    pub async fn unpack_volume(
        &self,
        archive: Box<dyn Read + Send>,
        to: &VolumeId,
    ) -> Result<VolumeCopy, MachineError> {
        let folder = self.volume_folder(to);
        self.fill_new_volume(to, async { files::unpack(archive, &folder).await.map_err(copy_error) }).await
    }

    fn volume_folder(&self, id: &VolumeId) -> PathBuf {
        self.shared.volumes.join(id.as_str())
    }

    /// Copies the files of a volume of this node to the folder of a new volume. They are on the disk when this
    /// returns.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the volume are missing.
    pub async fn fork_volume(&self, from: &VolumeId, to: &VolumeId) -> Result<VolumeCopy, MachineError> {
        self.fill_new_volume(to, self.copy_volume(from, &self.volume_folder(to))).await
    }

    async fn fill_new_volume(
        &self,
        id: &VolumeId,
        fill: impl Future<Output = Result<(), MachineError>>,
    ) -> Result<VolumeCopy, MachineError> {
        let lock = self.shared.volume_locks.lock(id.to_string()).await;
        let copy = VolumeCopy { machines: self.clone(), id: id.clone(), _lock: lock };
        copy.record(FolderRecord::Unregistered).await?;
        let Err(error) = fill.await else { return Ok(copy) };
        if let Err(error) = copy.discard().await {
            tracing::warn!(volume = %id, %error, "a failed copy could not be removed; the removal is retried");
        }
        Err(error)
    }

    /// Copies the files of a volume while no process changes them.
    ///
    /// # Errors
    /// [`MachineError`]. The caller has to remove `to` then.
    pub async fn copy_volume(&self, volume: &VolumeId, to: &Path) -> Result<(), MachineError> {
        let (shared, from) = (&self.shared, self.shared.volumes.join(volume.as_str()));
        let lock = shared.volume_locks.lock(volume.to_string()).await;
        // The volume may have been destroyed while this waited for the lock.
        if shared.config.volume_apps.as_ref().is_some_and(|apps| (apps.0)(volume.clone()).is_none()) {
            return Err(MachineError::Precondition(format!("volume {volume} was destroyed")));
        }
        records::create_or_check(&shared.config.store, &from, volume.as_str()).await?;
        let Some(machine) = machine_with_volume(shared, volume.as_str(), None) else {
            return files::copy(&from, to, &CancellationToken::new(), lock).await.map_err(copy_error);
        };
        let no_commands = shared.command_locks.lock(machine).await;
        let pause = self.ask(machine, Message::Pause).await?;
        let resumed = pause.resumed.clone();
        files::copy(&from, to, &resumed, (pause, no_commands, lock)).await.map_err(|error| {
            if !resumed.is_cancelled() {
                return copy_error(error);
            }
            MachineError::Precondition(format!(
                "machine {machine} was started or stopped while its volume was copied; try again"
            ))
        })
    }

    /// The copies for new volumes that were neither kept nor discarded, and that no call works on. The caller
    /// decides about them after its registry has caught up.
    pub async fn abandoned_copies(&self) -> Result<Vec<VolumeCopy>, MachineError> {
        let store = &self.shared.config.store;
        let rows = store.list::<FolderRecord>(records::TABLE).await.map_err(store_error)?.rows;
        let mut copies = Vec::new();
        for (key, _) in rows.into_iter().filter(|(_, record)| *record == FolderRecord::Unregistered) {
            let (Ok(id), Some(lock)) = (key.parse(), self.shared.volume_locks.try_lock(key.clone())) else {
                continue;
            };
            // The call may have completed the copy since the table was read.
            if store.get(records::TABLE, &key).await.map_err(store_error)? == Some(FolderRecord::Unregistered)
            {
                copies.push(VolumeCopy { machines: self.clone(), id, _lock: lock });
            }
        }
        Ok(copies)
    }

    /// Removes the folders that interrupted copies and removals have left.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`] names one that could not be removed. The others are removed.
    pub async fn remove_unfinished_copies(&self) -> Result<(), MachineError> {
        let shared = &self.shared;
        let failed =
            |error| MachineError::Unavailable(format!("an unfinished copy can't be removed: {error}"));
        let mut result = Ok(());
        for (parent, locks) in
            [(&shared.volumes, &shared.volume_locks), (&shared.snapshots, &shared.snapshot_locks)]
        {
            for id in files::list(parent).await.map_err(failed)?.unfinished {
                // The copy is under way while it is locked.
                let Some(_lock) = locks.try_lock(id.clone()) else { continue };
                result = result.and(files::remove_unfinished(&parent.join(id)).await.map_err(failed));
            }
        }
        result
    }
}
