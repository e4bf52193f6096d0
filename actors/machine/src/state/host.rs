//! The state that the actors of all Machines of a node share.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use folder_tree::Anchor;
use skein_clock as clock;
use skein_cluster::LocalPublisher;
use skein_cluster::metrics::Families;
use skein_entropy::Entropy;
use skein_model::{MachineId, Random, VersionId, VolumeId};
use tokio::sync::Mutex;

use super::table::MachineTable;
use crate::config::{MachinesConfig, StartError};
use crate::error::MachineError;
use crate::faults::FaultTable;
use crate::log::files::LogFiles;
use crate::processes::spawner::Spawner;
use crate::processes::usage::TrafficOfRuns;
use crate::volumes::files::Measurement;
use crate::volumes::mounted::MountedVolumes;
use crate::volumes::{SNAPSHOTS, VOLUMES};
use skein_locks::Locks;

/// The table of node-wide values.
pub(crate) const META: &str = "machine_meta";
/// The key of the last number that a Machine got.
const LAST_NUMBER: &str = "last_number";

/// The state that the actors of all Machines of a node share.
pub(crate) struct MachineHost {
    pub(crate) config: MachinesConfig,
    pub(crate) spawner: Spawner,
    pub(crate) table: Arc<MachineTable>,
    pub(crate) data_dir: Arc<Anchor>,
    /// The directory with the sockets by which a restarted node takes its Machines over.
    pub(crate) adopt_dir: PathBuf,
    /// The directories of volumes, by their ids.
    pub(crate) volumes: PathBuf,
    /// The directories of volumes' snapshots, by their ids.
    pub(crate) snapshots: PathBuf,
    /// A volume is locked while a Machine gets it, and while it is copied or destroyed.
    pub(crate) volume_locks: Locks<String>,
    /// A snapshot is locked while it is made, restored or removed.
    pub(crate) snapshot_locks: Locks<String>,
    /// A Machine is locked here during an update, which may change its volumes.
    pub(crate) update_locks: Locks<MachineId>,
    /// A Machine is locked here while a command is started in it, and while it is paused for a copy. A command
    /// that starts during a pause would not be paused.
    pub(crate) command_locks: Locks<MachineId>,
    pub(crate) volume_sizes: std::sync::Mutex<BTreeMap<VolumeId, Measurement>>,
    pub(crate) log_files: LogFiles,
    pub(crate) mounted: MountedVolumes,
    pub(crate) faults: FaultTable,
    pub(crate) usage: Arc<Mutex<Measurements>>,
    last_number: Mutex<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct Measurements {
    /// The last metrics of the Machines, with their time on the monotonic clock.
    pub(crate) last: Option<(u64, Families)>,
    pub(crate) traffic: TrafficOfRuns,
}

impl MachineHost {
    /// Opens the binary for machine-init, and prepares the directory of the node.
    pub(crate) async fn new(config: MachinesConfig, publisher: LocalPublisher) -> Result<Self, StartError> {
        let last_number = config.store.get::<u32>(META, LAST_NUMBER).await?.unwrap_or(0);
        let adopt_dir = config.data_dir.join("init");
        if !config.adopt_grace.is_zero() {
            // Only the node's own user may open the sockets.
            DirBuilder::new().recursive(true).mode(0o700).create(&adopt_dir)?;
        }
        let data_dir = Arc::new(Anchor::new(&config.data_dir));
        Ok(Self {
            spawner: Spawner::new(&config.exe, config.cgroups.clone())?,
            table: Arc::new(MachineTable::new(publisher)),
            adopt_dir,
            volumes: config.data_dir.join(VOLUMES),
            snapshots: config.data_dir.join(SNAPSHOTS),
            volume_locks: Locks::default(),
            snapshot_locks: Locks::default(),
            update_locks: Locks::default(),
            command_locks: Locks::default(),
            volume_sizes: Default::default(),
            log_files: LogFiles::new(Arc::clone(&data_dir), config.data_dir.join("logs")),
            data_dir,
            mounted: MountedVolumes::default(),
            faults: FaultTable::default(),
            usage: Arc::default(),
            last_number: Mutex::new(last_number),
            config,
        })
    }

    /// A new id for a version or an event. Ids are sorted by time.
    pub(crate) fn new_version(&self) -> VersionId {
        VersionId::generate(clock::unix_ms(), &mut Entropy::default())
    }

    pub(crate) fn new_id(&self) -> MachineId {
        let entries = self.table.entries();
        let mut rng = Entropy::default();
        std::iter::repeat_with(|| MachineId::from_bits(rng.next_u64()))
            .find(|id| !entries.contains_key(id))
            .expect("invariant: 2^56 ids are never all taken")
    }

    /// The number of a new Machine. Numbers are part of addresses and never used twice, so each one is stored
    /// before it is used.
    pub(crate) async fn next_number(&self) -> Result<u32, MachineError> {
        let mut last = self.last_number.lock().await;
        let number =
            last.checked_add(1).ok_or_else(|| MachineError::Unavailable("all numbers are used up".into()))?;
        self.config
            .store
            .put(META, LAST_NUMBER, &number)
            .await
            .map_err(|error| MachineError::Unavailable(format!("the node could not store it: {error}")))?;
        *last = number;
        Ok(number)
    }
}
