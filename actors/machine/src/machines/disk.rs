//! Measures what Machines and volumes take of the disk, and ends Machines that take too much.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use folder_tree::{Disk, Usage};
use skein_clock as clock;
use skein_model::machine::MachineState;
use skein_model::{MachineId, VolumeId};
use skein_storage::database::{MIN_FREE_SPACE, free_space, release_reserve};

use super::handle::Machines;
use super::wait::WaitFor;
use crate::error::MachineError;
use crate::layers::{Excess, Layer, LayerJudge, tolerance};
use crate::processes::unnamed_files::unnamed_bytes;
use crate::protocol::{Output, mount_source};
use crate::state::host::{META, MachineHost};
use crate::state::message::{Call, Message};
use crate::volumes::files::{self, Measurement, blocking, measure};
use crate::volumes::records::store_error;

/// The key of the time, in seconds since 1970, from which new versions of Machines have a limit for their layer.
const LIMITS_SINCE: &str = "layer_limits_since";
/// Layers are measured when the free space has changed, and after this time even if it has not.
const LAYER_INTERVAL: Duration = Duration::from_secs(30);
/// The time in which the layer of an ended Machine is removed. No other Machine is ended meanwhile.
const REMOVAL_TIME: Duration = Duration::from_secs(4);
/// A volume that takes longer to measure is not measured for each question.
const QUICK_MEASUREMENT: Duration = Duration::from_millis(100);
/// How long a call on a full disk waits for the end of the process.
const END_TIMEOUT: Duration = Duration::from_secs(45);

/// Watches the writable layers of a node's Machines.
#[derive(Debug)]
pub struct LayerWatch {
    machines: Machines,
    judge: LayerJudge,
    began_s: u32,
    limits_since_s: Option<u32>,
    /// With the free bytes and inodes at that time.
    last: Option<Measurement>,
    last_ended: Option<(MachineId, Instant)>,
}

impl LayerWatch {
    pub fn new(machines: Machines) -> Self {
        Self {
            machines,
            judge: LayerJudge::default(),
            began_s: (clock::unix_ms() / 1_000) as u32,
            limits_since_s: None,
            last: None,
            last_ended: None,
        }
    }

    /// Measures the layers if that is due, and ends the Machines that take too much. Returns the state of the disk.
    pub async fn check(&mut self) -> io::Result<Disk> {
        let shared = Arc::clone(&self.machines.shared);
        let disk = blocking(move || Disk::at(&shared.config.data_dir)).await?;
        let at = clock::now();
        let is_due = |last: Measurement| {
            let rest = last.took * if disk.has_room(0) { 20 } else { 2 };
            let has_changed = last.bytes.abs_diff(disk.free) > tolerance(disk).bytes / 2
                || last.inodes.abs_diff(disk.free_inodes) > tolerance(disk).inodes / 2;
            at > last.at + rest && (has_changed || at > last.at + LAYER_INTERVAL)
        };
        let has_waited = self.last_ended.take_if(|(_, ended)| at > *ended + REMOVAL_TIME).is_some();
        if !has_waited && !self.last.is_none_or(is_due) {
            return Ok(disk);
        }
        if let Err(error) = self.load_limits_since().await {
            tracing::debug!(%error, "the limits of writable layers count from this start for now");
        }
        let shared = Arc::clone(&self.machines.shared);
        let since_ms = u64::from(self.limits_since_s.unwrap_or(self.began_s)) * 1_000;
        // In this order, so that nothing which was written into the reserve counts as written before.
        let measuring = move || Ok((measure_layers(&shared, since_ms)?, Disk::at(&shared.config.data_dir)?));
        let (layers, disk) = blocking(measuring).await?;
        self.last =
            Some(Measurement { bytes: disk.free, inodes: disk.free_inodes, at, took: clock::now() - at });
        for (machine, excess) in self.judge.judge(disk, &layers) {
            if self.last_ended.is_none_or(|(last, _)| last == machine) || excess.is_over_limit() {
                self.end(machine, excess);
                self.last_ended.get_or_insert((machine, at));
            }
        }
        Ok(disk)
    }

    async fn load_limits_since(&mut self) -> Result<(), MachineError> {
        let store = &self.machines.shared.config.store;
        if self.limits_since_s.is_none() {
            let stored = store.get(META, LIMITS_SINCE).await.map_err(store_error)?;
            if stored.is_none() {
                store.put(META, LIMITS_SINCE, &self.began_s).await.map_err(store_error)?;
            }
            self.limits_since_s = stored.or(Some(self.began_s));
        }
        Ok(())
    }

    /// As when memory runs out, the restart policy says what follows.
    fn end(&self, machine: MachineId, excess: Excess) {
        let Some(entry) = self.machines.shared.table.entry(machine) else { return };
        let reason = format!("the node ends the Machine because {excess}");
        tracing::warn!(%machine, "{reason}");
        entry.log.writer().write(Output::Stderr, format!("skein: {reason}\n").as_bytes());
        self.machines.add_event(machine, "out_of_disk", serde_json::json!({ "error": reason }));
        if let Some(actor) = entry.actor.load_full() {
            // Fails if the actor has ended, and the process with it.
            drop(actor.cast(Message::Kill));
        }
    }
}

fn measure_layers(shared: &MachineHost, limits_since_ms: u64) -> io::Result<Vec<Layer>> {
    let Some(images) = &shared.config.images else { return Ok(Vec::new()) };
    let unnamed = std::cell::LazyCell::new(unnamed_bytes);
    let layer = |(machine, directory): (MachineId, PathBuf)| {
        let view = Arc::clone(&shared.table.entry(machine)?.view.borrow());
        // While it is replaced, the process is still that of the version before.
        let has_limit = view.stored.version.0.timestamp_ms() >= limits_since_ms
            && view.stored.state != MachineState::Replacing;
        let limit_gb = has_limit.then(|| shared.config.sizes.rootfs_gb(&view.stored.config));
        let Measurement { bytes, inodes, .. } = measure(&directory);
        let bytes = bytes + unnamed.get(&mount_source(directory.parent()?)).unwrap_or(&0);
        Some(Layer { machine, directory, usage: Usage { bytes, inodes }, limit_gb })
    };
    Ok(images.writable_layers()?.into_iter().filter_map(layer).collect())
}

impl Machines {
    fn with_volume_sizes<T>(&self, work: impl FnOnce(&mut BTreeMap<VolumeId, Measurement>) -> T) -> T {
        work(&mut self.shared.volume_sizes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The disk space of each volume at its last measurement.
    pub fn volume_sizes(&self) -> BTreeMap<VolumeId, u64> {
        self.with_volume_sizes(|sizes| sizes.iter().map(|(id, size)| (id.clone(), size.bytes)).collect())
    }

    /// The disk space of a volume: now if that is quick to learn, and else at its last measurement.
    pub async fn volume_size(&self, id: &VolumeId) -> io::Result<u64> {
        self.measure_volume(id, |last| last.took < QUICK_MEASUREMENT).await
    }

    /// Measures the volumes, each for at most a hundredth of the time.
    pub async fn measure_volumes(&self) -> io::Result<()> {
        let names = files::list(&self.shared.data_dir, &self.shared.volumes).await?.finished;
        let ids: Vec<VolumeId> = names.iter().filter_map(|name| name.parse().ok()).collect();
        self.with_volume_sizes(|sizes| sizes.retain(|id, _| ids.contains(id)));
        for id in &ids {
            self.measure_volume(id, |last| clock::now() > last.at + last.took * 100).await?;
        }
        Ok(())
    }

    async fn measure_volume(&self, id: &VolumeId, is_due: impl Fn(Measurement) -> bool) -> io::Result<u64> {
        if let Some(last) = self.with_volume_sizes(|sizes| sizes.get(id).copied())
            && !is_due(last)
        {
            return Ok(last.bytes);
        }
        let directory = self.shared.volumes.join(id.as_str());
        let size = blocking(move || Ok(measure(&directory))).await?;
        self.with_volume_sizes(|sizes| sizes.insert(id.clone(), size));
        Ok(size.bytes)
    }

    /// Whether the node's stores can't be written.
    pub(super) fn is_disk_full(&self) -> bool {
        free_space(&self.shared.config.data_dir).is_ok_and(|free| free < MIN_FREE_SPACE)
    }

    pub(super) async fn release_reserve(&self) -> Result<(), MachineError> {
        let data_dir = self.shared.config.data_dir.clone();
        let released = blocking(move || release_reserve(&data_dir)).await;
        released.map(drop).map_err(|error| MachineError::Unavailable(format!("the disk is full: {error}")))
    }

    /// Makes a call that ends the Machine's process. On a full disk, it is stored in the node's last reserve, once the
    /// process can't take that any more.
    pub(super) async fn call_to_end(&self, id: MachineId, call: Call) -> Result<MachineState, MachineError> {
        if !self.is_disk_full() {
            return self.call(id, call).await;
        }
        let before = self.get(id)?.state;
        match self.call(id, call).await {
            Err(MachineError::Unavailable(_)) => {}
            answer => return answer,
        }
        let ended =
            WaitFor { states: vec![MachineState::Stopped, MachineState::Destroyed], ..WaitFor::default() };
        self.wait(id, ended, END_TIMEOUT).await?;
        self.release_reserve().await?;
        match self.call(id, Call::Save).await {
            Ok(_) | Err(MachineError::NotFound(_)) => Ok(before),
            Err(error) => Err(error),
        }
    }
}
