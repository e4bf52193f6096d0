//! Watches the node's disk, and tells the others how full it is.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use skein_cluster::clock;
use skein_cluster::gossip::Gossip;
use skein_machine::{LayerWatch, Machines};
use skein_model::disk::{DiskReport, VolumeSizes};
use skein_model::facts::{DISKS_LEVEL, Facts};
use skein_model::{AppId, NodeNumber};
use skein_storage::registry::RaftRegistry;
use skein_supervise::progress;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::reserve;

const INTERVAL: Duration = Duration::from_secs(1);
/// For a disk that a program could fill within the usual interval.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
const QUICKLY_WRITTEN_BYTES: u64 = 2 << 30;
const VOLUME_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(crate) struct DiskWatch {
    pub(crate) data_dir: PathBuf,
    pub(crate) machines: Machines,
    pub(crate) registry: RaftRegistry,
    pub(crate) gossip: Gossip,
}

impl DiskWatch {
    pub(crate) async fn run(self, cancel: CancellationToken) {
        cancel.run_until_cancelled(async { tokio::join!(self.watch_layers(), self.watch_volumes()) }).await;
    }

    async fn watch_layers(&self) {
        let mut layers = LayerWatch::new(self.machines.clone());
        let mut reported = None;
        loop {
            let checked = self.check(&mut layers, &mut reported).await;
            progress::record(&checked);
            clock::next_tick(checked.unwrap_or(INTERVAL)).await;
        }
    }

    /// Returns the time until the next check.
    async fn check(
        &self,
        layers: &mut LayerWatch,
        reported: &mut Option<DiskReport>,
    ) -> io::Result<Duration> {
        let disk = layers.check().await?;
        let report = DiskReport::new(disk.size, disk.free);
        // On some file systems the size changes all the time.
        if reported.is_none_or(|last| last.used_percent != report.used_percent) {
            if self.registry.state().level() >= DISKS_LEVEL {
                self.gossip.set_disk(report).map_err(io::Error::other)?;
                *reported = Some(report);
            }
            let data_dir = self.data_dir.clone();
            if let Err(error) = spawn_blocking(move || reserve::create_if_missing(&data_dir)).await? {
                tracing::warn!(%error, "no disk space could be reserved for a start on a full disk");
            }
        }
        Ok(if disk.has_room(QUICKLY_WRITTEN_BYTES) { INTERVAL } else { SHORT_INTERVAL })
    }

    async fn watch_volumes(&self) {
        loop {
            progress::record(&self.machines.measure_volumes().await);
            clock::next_tick(VOLUME_INTERVAL).await;
        }
    }
}

/// The disk space of an app's volumes on this node.
pub async fn volume_sizes(
    machines: &Machines,
    facts: &Facts,
    own: NodeNumber,
    app: AppId,
) -> io::Result<VolumeSizes> {
    let volumes: Vec<_> = facts.volumes_of(app).filter(|volume| volume.node == own).collect();
    let mut sizes = VolumeSizes::default();
    for volume in volumes {
        sizes.0.insert(volume.id.clone(), machines.volume_size(&volume.id).await?);
    }
    Ok(sizes)
}
