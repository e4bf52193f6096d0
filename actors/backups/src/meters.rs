//! How far the copies of volumes are that this node receives.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use serde::{Deserialize, Serialize};
use skein_model::{AppId, VolumeId};

#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) done: AtomicU64,
    total: AtomicU64,
}

/// In bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) done: u64,
    pub(crate) total: u64,
}

impl Meter {
    pub(crate) fn set(&self, Reading { done, total }: Reading) {
        self.total.store(total, Ordering::Relaxed);
        self.done.store(done, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// A volume can grow while it is copied.
    pub(crate) fn read(&self) -> Reading {
        let done = self.done.load(Ordering::Relaxed);
        Reading { done, total: self.total.load(Ordering::Relaxed).max(done) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyLabel {
    pub(crate) app: AppId,
    /// The volume that gets the files.
    pub(crate) volume: VolumeId,
    /// From 1. The later ones have only changes.
    pub(crate) round: u32,
}

type Listed = Vec<(CopyLabel, Weak<Meter>)>;

/// Clones share their list.
#[derive(Clone, Default)]
pub(crate) struct Meters(Arc<Mutex<Listed>>);

impl Meters {
    fn all(&self) -> MutexGuard<'_, Listed> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(_, meter)| meter.strong_count() > 0);
        all
    }

    /// The copy is listed until the meter is dropped.
    pub(crate) fn begin(&self, app: AppId, volume: &VolumeId, round: u32) -> Arc<Meter> {
        let meter = Arc::default();
        self.all().push((CopyLabel { app, volume: volume.clone(), round }, Arc::downgrade(&meter)));
        meter
    }

    pub(crate) fn read(&self) -> Vec<(CopyLabel, Reading)> {
        self.all()
            .iter()
            .filter_map(|(label, meter)| Some((label.clone(), meter.upgrade()?.read())))
            .collect()
    }
}
