//! The volumes that processes have. After an update, the old process keeps its volumes until it has ended,
//! although the Machine's configuration may no longer name them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use skein_model::MachineId;
use skein_model::machine::MachineConfig;

#[derive(Debug, Default)]
pub(crate) struct MountedVolumes(Mutex<Vec<Weak<Mounts>>>);

/// The volumes of one process, which has them until this is dropped.
#[derive(Debug)]
pub(crate) struct Mounts {
    machine: MachineId,
    volumes: Vec<String>,
}

impl MountedVolumes {
    pub(crate) fn add(&self, machine: MachineId, config: &MachineConfig) -> Arc<Mounts> {
        let volumes = config.mounts.iter().map(|mount| mount.volume.clone()).collect();
        let mounts = Arc::new(Mounts { machine, volumes });
        if !mounts.volumes.is_empty() {
            self.lock().push(Arc::downgrade(&mounts));
        }
        mounts
    }

    /// The Machine whose process has a volume.
    pub(crate) fn machine(&self, volume: &str) -> Option<MachineId> {
        let all = self.lock();
        let found =
            all.iter().filter_map(Weak::upgrade).find(|mounts| mounts.volumes.iter().any(|id| id == volume));
        found.map(|mounts| mounts.machine)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<Mounts>>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|mounts| mounts.strong_count() > 0);
        all
    }
}
