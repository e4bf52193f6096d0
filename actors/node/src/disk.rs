//! Watches the node's disk, and tells the others how full it and the memory are.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use folder_tree::Disk;
use skein_clock as clock;
use skein_cluster::ClusterViewReader;
use skein_cluster::gossip::Gossip;
use skein_machine::{LayerWatch, Machines};
use skein_model::NodeNumber;
use skein_model::disk::DiskReport;
use skein_model::facts::{DISKS_LEVEL, PLACEMENT_LEVEL};
use skein_model::room::Room;
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use skein_storage::database::MIN_FREE_SPACE;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::reserve;

const INTERVAL: Duration = Duration::from_secs(1);
/// For a disk that a program could fill within the usual interval.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
const QUICKLY_WRITTEN_BYTES: u64 = 2 << 30;
const QUICKLY_CREATED_FILES: u64 = 100_000;
/// A disk of any size that is less full than this has its reserve.
const SAFE_PERCENT: u8 = 95;
const VOLUME_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FreeSpace {
    Enough,
    /// Half of the reserve is gone, which only volumes and other programs cause.
    Little,
    None,
}

impl FreeSpace {
    fn on(disk: Disk) -> Self {
        match disk.free {
            _ if disk.size == 0 => Self::Enough,
            ..MIN_FREE_SPACE => Self::None,
            free if free < disk.reserve() / 2 => Self::Little,
            _ => Self::Enough,
        }
    }
}

/// What gossip has of this node.
#[derive(Default)]
struct Reported {
    disk: Option<DiskReport>,
    room: Option<Room>,
}

#[derive(Clone)]
pub(crate) struct DiskWatch {
    pub(crate) data_dir: PathBuf,
    pub(crate) machines: Machines,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) gossip: Gossip,
    pub(crate) own: NodeNumber,
    pub(crate) reader: ClusterViewReader,
}

impl DiskWatch {
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let (room, changes) = watch::channel(FreeSpace::Enough);
        let watching = async {
            tokio::join!(self.watch_layers(room), self.watch_volumes(), self.spare_the_cluster_store(changes))
        };
        cancel.run_until_cancelled(watching).await;
    }

    /// Keeps a full disk from stopping the changes of other nodes.
    async fn spare_the_cluster_store(&self, mut changes: watch::Receiver<FreeSpace>) {
        while changes.changed().await.is_ok() {
            let room = *changes.borrow_and_update();
            if room == FreeSpace::Little && self.should_step_aside() {
                tracing::warn!(
                    "the disk is nearly full, so the other node takes over the cluster store's only vote"
                );
                progress::record(&self.cluster_store.step_aside().await);
            } else if room == FreeSpace::None && self.reader.load().nodes.len() > 1 {
                // The cluster store notices a full disk, and elects another leader, at its next write. That should not
                // be a user's.
                progress::record(&self.cluster_store.catch_up().await);
            }
        }
    }

    fn should_step_aside(&self) -> bool {
        let status = self.cluster_store.status();
        let cluster_view = self.reader.load();
        let mut others =
            cluster_view.nodes.values().filter(|node| node.record.number != self.own && node.alive);
        status.voters.len() == 1
            && status.leader == Some(self.own)
            && others.any(|node| node.disk.is_some_and(|disk| disk.used_percent < SAFE_PERCENT))
    }

    async fn watch_layers(&self, room: watch::Sender<FreeSpace>) {
        let mut layers = LayerWatch::new(self.machines.clone());
        let mut reported = Reported::default();
        loop {
            let checked = self.check(&mut layers, &mut reported, &room).await;
            progress::record(&checked);
            clock::next_tick(checked.unwrap_or(INTERVAL)).await;
        }
    }

    /// Returns the time until the next check.
    async fn check(
        &self,
        layers: &mut LayerWatch,
        reported: &mut Reported,
        room: &watch::Sender<FreeSpace>,
    ) -> io::Result<Duration> {
        let disk = layers.check().await?;
        room.send_if_modified(|room| std::mem::replace(room, FreeSpace::on(disk)) != *room);
        let report = DiskReport::new(disk.size, disk.free).with_inodes(disk.inodes, disk.free_inodes);
        // On some file systems the size changes all the time.
        if reported.disk.is_none_or(|last| last.used_percent != report.used_percent) {
            if self.cluster_store.state().level() >= DISKS_LEVEL {
                self.gossip.set_disk(report).map_err(io::Error::other)?;
                reported.disk = Some(report);
            }
            let data_dir = self.data_dir.clone();
            if let Err(error) = spawn_blocking(move || reserve::create_if_missing(&data_dir)).await? {
                tracing::warn!(%error, "no disk space could be reserved for a start on a full disk");
            }
        }
        if self.cluster_store.state().level() >= PLACEMENT_LEVEL {
            let measured = crate::room::measure(disk)?;
            if reported.room.is_none_or(|last| measured.differs_from(last)) {
                self.gossip.set_room(measured).map_err(io::Error::other)?;
                reported.room = Some(measured);
            }
        }
        let is_roomy = disk.has_bytes(QUICKLY_WRITTEN_BYTES) && disk.has_inodes(QUICKLY_CREATED_FILES);
        Ok(if is_roomy { INTERVAL } else { SHORT_INTERVAL })
    }

    async fn watch_volumes(&self) {
        loop {
            progress::record(&self.machines.measure_volumes().await);
            clock::next_tick(VOLUME_INTERVAL).await;
        }
    }
}
