//! Decides who may have a volume of this node: one Machine of its app at a time. Other nodes know of Machines
//! only through gossip, so they leave these decisions to this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_model::machine::{EXTERNAL_KEY, MachineConfig, MachineState};
use skein_model::{AppId, MachineId, VolumeId};
use tokio::sync::OwnedMutexGuard;

use super::handle::Machines;
use crate::config::VolumeApps;
use crate::error::MachineError;
use crate::state::host::MachineHost;
use crate::state::row::Row;
use crate::state::stored::StoredMachine;
use crate::volumes::files;
use crate::volumes::records::{self, DirectoryRecord, store_error};

/// How long [`Machines::lock_unused_volume`] waits for the end of a copy.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// A volume that no Machine has. Until this is dropped, no Machine gets it and it is not copied.
#[derive(Debug)]
pub struct UnusedVolume {
    id: VolumeId,
    _lock: OwnedMutexGuard<()>,
}

impl Machines {
    /// Locks a volume in order to destroy it.
    pub async fn lock_unused_volume(&self, id: &VolumeId) -> Result<UnusedVolume, MachineError> {
        let check_unused = || match machine_with_volume(&self.shared, id.as_str(), None) {
            None => Ok(()),
            Some(machine) => Err(MachineError::VolumeInUse(format!(
                "volume {id} is attached to machine {machine}; destroy the machine first"
            ))),
        };
        if let Some(machine) = machine_with_volume(&self.shared, id.as_str(), None) {
            self.wait_while_destroying(machine).await;
        }
        check_unused()?;
        let lock = tokio::time::timeout(RELEASE_TIMEOUT, self.shared.volume_locks.lock(id.to_string())).await;
        let lock = lock.map_err(|_| {
            MachineError::VolumeInUse(format!(
                "volume {id} is being copied; try again when the copy is complete"
            ))
        })?;
        check_unused()?;
        Ok(UnusedVolume { id: id.clone(), _lock: lock })
    }

    /// On a full disk, makes the room that the cluster store needs to record the end of a volume: by the node's last
    /// reserve, or else by deleting the volume's files first.
    pub async fn make_room_to_destroy(&self, volume: &UnusedVolume) -> Result<(), MachineError> {
        self.release_reserve().await?;
        if self.is_disk_full() { remove_files(&self.shared, &volume.id).await } else { Ok(()) }
    }

    /// Deletes the files of a volume.
    ///
    /// # Errors
    /// [`MachineError::Unavailable`] names what could not be removed.
    pub async fn remove_volume(&self, volume: UnusedVolume) -> Result<(), MachineError> {
        remove(&self.shared, &volume.id).await
    }
}

/// Deletes the files of a volume and their record. The caller holds the volume's lock.
pub(super) async fn remove(shared: &MachineHost, id: &VolumeId) -> Result<(), MachineError> {
    remove_files(shared, id).await?;
    shared.config.store.delete(records::TABLE, id.as_str()).await.map_err(store_error).map(drop)
}

async fn remove_files(shared: &MachineHost, id: &VolumeId) -> Result<(), MachineError> {
    files::remove(&shared.volumes.join(id.as_str())).await.map_err(|error| {
        MachineError::Unavailable(format!("the files of volume {id} can't be removed: {error}"))
    })
}

/// Checks that a Machine of `app` may have the volumes of `config`, and creates the directories of those that were
/// never used. Until the guards are dropped, no other Machine gets them and they can't be destroyed.
pub(super) async fn reserve(
    shared: &MachineHost,
    app: AppId,
    config: &MachineConfig,
    machine: Option<MachineId>,
) -> Result<Vec<OwnedMutexGuard<()>>, MachineError> {
    let mut added: BTreeSet<&str> = config.mounts.iter().map(|mount| mount.volume.as_str()).collect();
    let mut guards = Vec::new();
    if let Some(machine) = machine {
        // The volumes that the Machine keeps are not locked, so that an update does not wait for a snapshot.
        // This lock keeps another update from giving them up in the meantime.
        guards.push(shared.update_locks.lock(machine).await);
        let current = shared.table.entry(machine).ok_or(MachineError::NotFound(machine))?;
        let current = Arc::clone(&current.view.borrow().stored.config);
        for mount in &current.mounts {
            added.remove(mount.volume.as_str());
        }
    }
    // In the order of their ids, so that two callers never wait for each other.
    for volume in added {
        // Before the lock too, which is held for long while the volume is copied.
        check_available(shared, app, volume, machine)?;
        guards.push(shared.volume_locks.lock(volume.to_owned()).await);
        check_available(shared, app, volume, machine)?;
        records::create_or_check(&shared.config.store, &shared.volumes.join(volume), volume).await?;
    }
    Ok(guards)
}

/// Call this with the guards of [`reserve`]. A copy takes the same locks, so it then sees the Machine or refuses it.
pub(super) fn check_not_moving(
    shared: &MachineHost,
    app: AppId,
    config: &MachineConfig,
    machine: MachineId,
) -> Result<(), MachineError> {
    let Some(moves) = &shared.config.moves else { return Ok(()) };
    config.mounts.iter().try_for_each(|mount| moves.check_mount(app, &mount.volume, machine))
}

fn check_available(
    shared: &MachineHost,
    app: AppId,
    volume: &str,
    machine: Option<MachineId>,
) -> Result<(), MachineError> {
    let is_of_app = |VolumeApps(app_of): &VolumeApps| volume.parse().is_ok_and(|id| app_of(id) == Some(app));
    if !shared.config.volume_apps.as_ref().is_none_or(is_of_app) {
        let node = &shared.config.node_name;
        return Err(MachineError::Invalid(format!("the app has no volume {volume:?} on node {node}")));
    }
    match machine_with_volume(shared, volume, machine) {
        Some(other) => Err(MachineError::Invalid(format!("volume {volume} belongs to machine {other}"))),
        None => Ok(()),
    }
}

/// The Machine, other than `except`, that has a volume in its configuration or in its process.
pub(super) fn machine_with_volume(
    shared: &MachineHost,
    volume: &str,
    except: Option<MachineId>,
) -> Option<MachineId> {
    let entries = shared.table.entries();
    let mut others = entries.iter().filter(|(id, _)| Some(**id) != except);
    let found = others.find(|(_, entry)| {
        let stored = &entry.view.borrow().stored;
        let mut mounts = stored.config.mounts.iter();
        stored.state != MachineState::Destroyed && mounts.any(|mount| mount.volume == volume)
    });
    found.map(|(id, _)| *id).or_else(|| shared.mounted.machine(volume).filter(|id| Some(*id) != except))
}

/// Adds the records that the store lacks because an older version wrote it, or because it was replaced. Older
/// versions create the directory of a volume only when a process starts with it.
pub(super) async fn record_directories(
    shared: &MachineHost,
    rows: &[(String, Row)],
) -> Result<(), MachineError> {
    let store = &shared.config.store;
    let listing = files::list(&shared.data_dir, &shared.volumes).await.map_err(|error| {
        MachineError::Unavailable(format!("{} can't be read: {error}", shared.volumes.display()))
    })?;
    let mut used = BTreeSet::from_iter(listing.finished);
    let mut unused = BTreeSet::new();
    // The caller reports the rows that can't be read.
    for stored in rows.iter().filter_map(|(_, row)| StoredMachine::from_row(row.clone()).ok()) {
        let volumes = if has_run(&stored) { &mut used } else { &mut unused };
        volumes.extend(stored.config.mounts.iter().map(|mount| mount.volume.clone()));
    }
    for (volume, _) in store.list::<DirectoryRecord>(records::TABLE).await.map_err(store_error)?.rows {
        used.remove(&volume);
        unused.remove(&volume);
    }
    for volume in unused.difference(&used).filter(|volume| volume.parse::<VolumeId>().is_ok()) {
        records::create_or_check(store, &shared.volumes.join(volume), volume).await?;
    }
    let added: Vec<_> = used.into_iter().map(|volume| (volume, DirectoryRecord::Expected)).collect();
    if added.is_empty() {
        return Ok(());
    }
    store.update(records::TABLE, &added, Vec::new()).await.map_err(store_error)
}

/// Whether a process has run with the current configuration of a Machine.
fn has_run(stored: &StoredMachine) -> bool {
    let since_ms = stored.version.0.timestamp_ms();
    let mut events = stored.events.iter().filter(|event| event.timestamp >= since_ms);
    !stored.config.metadata.contains_key(EXTERNAL_KEY)
        && events.any(|event| event.status == MachineState::Started.to_string())
}
