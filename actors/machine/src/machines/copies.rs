//! Copies the files of volumes and snapshots, and removes what interrupted copies leave.
//!
//! Most files of a volume are copied while its Machine runs. Its processes are paused only for those that have changed
//! meanwhile, so that a copy shows one point in time.

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use folder_tree::{Capture, CapturedTree, IdShift};
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_model::{AppId, SnapshotId, VolumeId};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use super::handle::Machines;
use super::volumes::{self, machine_with_volume};
use super::wait::WaitFor;
use crate::error::MachineError;
use crate::state::message::Message;
use crate::volumes::files;
use crate::volumes::records::{self, DirectoryRecord, store_error};

/// How long a copy waits for a Machine that is starting or stopping.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The files of a new volume that may not be in the cluster store yet. If this is dropped, or the node ends,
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

    /// Keeps the files, because the cluster store has the volume.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`]; the copy counts as abandoned then.
    pub async fn keep(self) -> Result<(), MachineError> {
        self.record(DirectoryRecord::Expected).await
    }

    /// Removes the files, because the volume will not be in the cluster store.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`]; the copy counts as abandoned then.
    pub async fn discard(self) -> Result<(), MachineError> {
        volumes::remove(&self.machines.shared, &self.id).await
    }

    async fn record(&self, record: DirectoryRecord) -> Result<(), MachineError> {
        let store = &self.machines.shared.config.store;
        store.put(records::TABLE, self.id.as_str(), &record).await.map_err(store_error)
    }
}

/// A directory on the disk of the volumes, which only the node can enter. If this is dropped, or the node ends,
/// [`Machines::remove_unfinished_copies`] removes it.
#[derive(Debug)]
pub struct VolumeScratch {
    pub directory: PathBuf,
    _lock: OwnedMutexGuard<()>,
}

impl VolumeScratch {
    pub async fn remove(self) {
        let directory = self.directory.clone();
        if let Err(error) = files::blocking(move || folder_tree::remove(&directory)).await {
            tracing::warn!(%error, "the remains of a copy could not be removed; the removal is retried");
        }
    }
}

/// Until this is dropped, no other Machine gets the volume, and it is neither destroyed nor copied by anyone else.
#[derive(Debug)]
pub struct HeldVolume {
    machines: Machines,
    id: VolumeId,
    pub directory: PathBuf,
    _lock: OwnedMutexGuard<()>,
}

impl HeldVolume {
    /// Swaps the volume's directory with another one, unless a process has the volume.
    pub async fn exchange(self, other: PathBuf) -> Result<(), MachineError> {
        if let Some(machine) = self.machines.shared.mounted.machine(self.id.as_str()) {
            return Err(MachineError::VolumeInUse(format!("machine {machine} runs with volume {}", self.id)));
        }
        let directory = self.directory.clone();
        files::blocking(move || folder_tree::exchange(&directory, &other)).await.map_err(copy_error)
    }

    pub async fn complete(self, capture: Capture) -> Result<CapturedTree, MachineError> {
        self.while_paused(|is_cancelled| capture.complete(is_cancelled)).await
    }

    /// Runs `work` on a thread that may block, while no process changes the volume.
    pub async fn while_paused<T: Send + 'static>(
        self,
        work: impl FnOnce(&dyn Fn() -> bool) -> io::Result<T> + Send + 'static,
    ) -> Result<T, MachineError> {
        let Self { machines, id, .. } = &self;
        let Some(machine) = machine_with_volume(&machines.shared, id.as_str(), None) else {
            return files::cancellable(&CancellationToken::new(), work).await.map_err(copy_error);
        };
        let settled = WaitFor { settled: true, ..WaitFor::default() };
        if let Err(error) = machines.wait(machine, settled, SETTLE_TIMEOUT).await {
            tracing::debug!(%machine, %error, "the Machine is asked to pause although it has not settled");
        }
        let _no_commands = machines.shared.command_locks.lock(machine).await;
        let began = clock::now();
        let pause = machines.ask(machine, Message::Pause).await?;
        let result = files::cancellable(&pause.resumed, work).await;
        if pause.resumed.is_cancelled() {
            return Err(MachineError::Precondition(format!(
                "machine {machine} was started or stopped while its volume was copied; try again"
            )));
        }
        tracing::info!(%machine, volume = %id, ms = (clock::now() - began).as_millis(), "a Machine was paused for a copy");
        result.map_err(copy_error)
    }
}

pub(super) fn copy_error(error: io::Error) -> MachineError {
    MachineError::Unavailable(format!("the files of the volume were not copied: {error}"))
}

impl Machines {
    /// Copies the files of a snapshot to the directory of a new volume. They are on the disk when this returns.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the snapshot are missing.
    pub async fn restore_snapshot(
        &self,
        id: &SnapshotId,
        to: &VolumeId,
        app: AppId,
    ) -> Result<VolumeCopy, MachineError> {
        let restore = |directory: PathBuf, shift| async move {
            let (from, _lock) = self.lock_snapshot(id).await?;
            let copy = move |is_cancelled: &dyn Fn() -> bool| {
                folder_tree::copy(&from, &directory, &shift, is_cancelled)?.finish()
            };
            files::cancellable(&CancellationToken::new(), copy).await.map_err(copy_error)
        };
        self.fill_new_volume(to, app, restore).await
    }

    /// The directory of a snapshot, which stays until the guard is dropped.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the snapshot are missing.
    pub async fn lock_snapshot(
        &self,
        id: &SnapshotId,
    ) -> Result<(PathBuf, OwnedMutexGuard<()>), MachineError> {
        let directory = self.shared.snapshots.join(id.as_str());
        let lock = self.shared.snapshot_locks.lock(id.to_string()).await;
        if !tokio::fs::try_exists(&directory).await.map_err(copy_error)? {
            return Err(MachineError::Precondition(format!(
                "the files of snapshot {id} are missing: its node has no directory {}; put a copy there, or use \
                 another snapshot",
                directory.display()
            )));
        }
        Ok((directory, lock))
    }

    /// Copies the files of a volume of this node to the directory of a new volume. They are on the disk when this
    /// returns.
    ///
    /// # Errors
    /// [`MachineError`], also if the files of the volume are missing.
    pub fn fork_volume<'a>(
        &'a self,
        from: &'a VolumeId,
        to: &'a VolumeId,
        app: AppId,
    ) -> BoxFuture<'a, Result<VolumeCopy, MachineError>> {
        Box::pin(async move {
            self.fill_new_volume(to, app, |directory, shift| async move {
                self.copy_volume(from, &directory, shift).await
            })
            .await
        })
    }

    /// Lets `fill` create the directory of a new volume, with the ids that the users of `app` have on this node.
    pub async fn fill_new_volume<E: From<MachineError>, F: Future<Output = Result<(), E>>>(
        &self,
        id: &VolumeId,
        app: AppId,
        fill: impl FnOnce(PathBuf, IdShift) -> F,
    ) -> Result<VolumeCopy, E> {
        let shift = self.id_shift(app).await?;
        let lock = self.shared.volume_locks.lock(id.to_string()).await;
        if self.is_registered(id) == Some(true) {
            return Err(MachineError::Precondition(format!("volume {id} exists already")).into());
        }
        let copy = VolumeCopy { machines: self.clone(), id: id.clone(), _lock: lock };
        copy.record(DirectoryRecord::Unregistered).await?;
        let directory = self.shared.volumes.join(id.as_str());
        files::prepare(&directory).await.map_err(copy_error)?;
        let Err(error) = fill(directory, shift).await else { return Ok(copy) };
        if let Err(error) = copy.discard().await {
            tracing::warn!(volume = %id, %error, "a failed copy could not be removed; the removal is retried");
        }
        Err(error)
    }

    /// Gives files of another node the ids that the users of `app` have on this one.
    pub async fn id_shift(&self, app: AppId) -> Result<IdShift, MachineError> {
        let Some(images) = &self.shared.config.images else { return Ok(IdShift::default()) };
        Ok(images.id_shift(app).await?)
    }

    pub async fn volume_scratch(&self, number: u64) -> Result<VolumeScratch, MachineError> {
        let name = format!("incoming-{number:016x}");
        let directory = folder_tree::unfinished_name(&self.shared.volumes.join(&name));
        let scratch =
            VolumeScratch { directory: directory.clone(), _lock: self.shared.volume_locks.lock(name).await };
        let create = move || std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
        files::blocking(create).await.map_err(copy_error)?;
        Ok(scratch)
    }

    /// The disk space that the unfinished copy for a new volume takes by now.
    pub async fn copied_bytes(&self, id: &VolumeId) -> io::Result<u64> {
        let directory = folder_tree::unfinished_name(&self.shared.volumes.join(id.as_str()));
        files::blocking(move || Ok(files::measure(&directory).bytes)).await
    }

    fn is_registered(&self, volume: &VolumeId) -> Option<bool> {
        self.shared.config.volume_apps.as_ref().map(|apps| (apps.0)(volume.clone()).is_some())
    }

    /// Copies the files that a volume has at one moment. They are on the disk when this returns.
    ///
    /// # Errors
    /// [`MachineError`]. The caller has to remove `to` then.
    pub async fn copy_volume(
        &self,
        volume: &VolumeId,
        to: &Path,
        shift: IdShift,
    ) -> Result<(), MachineError> {
        let held = self.hold_volume(volume).await?;
        files::prepare(to).await.map_err(copy_error)?;
        let from = held.directory.clone();
        let to = to.to_owned();
        let advance = move |is_cancelled: &dyn Fn() -> bool| {
            let mut capture = Capture::new(&from, &to)?;
            capture.advance(u64::MAX, is_cancelled)?;
            Ok(capture)
        };
        let capture = files::cancellable(&CancellationToken::new(), advance).await.map_err(copy_error)?;
        let moment = held.complete(capture).await?;
        files::blocking(move || moment.build(&shift)?.finish()).await.map_err(copy_error)
    }

    /// # Errors
    /// [`MachineError`], also if the files of the volume are missing.
    pub async fn hold_volume(&self, id: &VolumeId) -> Result<HeldVolume, MachineError> {
        let lock = self.shared.volume_locks.lock(id.to_string()).await;
        // The volume may have been destroyed while this waited for the lock.
        if self.is_registered(id) == Some(false) {
            return Err(MachineError::Precondition(format!("volume {id} was destroyed")));
        }
        let directory = self.shared.volumes.join(id.as_str());
        records::create_or_check(&self.shared.config.store, &directory, id.as_str()).await?;
        Ok(HeldVolume { machines: self.clone(), id: id.clone(), directory, _lock: lock })
    }

    /// The copies for new volumes that were neither kept nor discarded, and that no call works on. The caller
    /// decides about them after its cluster store has caught up.
    pub async fn abandoned_copies(&self) -> Result<Vec<VolumeCopy>, MachineError> {
        let store = &self.shared.config.store;
        let rows = store.list::<DirectoryRecord>(records::TABLE).await.map_err(store_error)?.rows;
        let mut copies = Vec::new();
        for (key, _) in rows.into_iter().filter(|(_, record)| *record == DirectoryRecord::Unregistered) {
            let (Ok(id), Some(lock)) = (key.parse(), self.shared.volume_locks.try_lock(key.clone())) else {
                continue;
            };
            // The call may have completed the copy since the table was read.
            if store.get(records::TABLE, &key).await.map_err(store_error)?
                == Some(DirectoryRecord::Unregistered)
            {
                copies.push(VolumeCopy { machines: self.clone(), id, _lock: lock });
            }
        }
        Ok(copies)
    }

    /// Removes the directories that interrupted copies and removals have left.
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
            for id in files::list(&shared.data_dir, parent).await.map_err(failed)?.unfinished {
                // The copy is under way while it is locked.
                let Some(_lock) = locks.try_lock(id.clone()) else { continue };
                result = result.and(files::remove_unfinished(&parent.join(id)).await.map_err(failed));
            }
        }
        result
    }
}
