//! The handle of a node's backups, and the plan that the cluster store has for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, fs, io};

use folder_tree::SentAhead;
use serde::{Deserialize, Serialize};
use skein_api_types::backups::{BackupJson, BackupPlanJson, BackupStore, NamedVolumeJson, SetBackupPlan};
use skein_clock as clock;
use skein_cluster::backhaul::Backhaul;
use skein_cluster::identity::DataKey;
use skein_cluster::sealed::BACKUP_CONTEXT;
use skein_cluster::{BoxFuture, ClusterViewReader};
use skein_images::Images;
use skein_locks::Locks;
use skein_machine::{Machines, VolumeSnapshot};
use skein_model::facts::{BackupPlan, Command, DISKS_LEVEL, Facts, Volume};
use skein_model::{AppId, NodeNumber, SnapshotId, VolumeId};
use skein_storage::cluster_store::ClusterStore;
use tokio_util::task::TaskTracker;

use crate::cipher::PublicKey;
use crate::error::BackupError;
use crate::jobs::Jobs;
use crate::meters::Meters;
use crate::requests::Repositories;
use crate::s3::RetryLimit;
use crate::schedule::{maker, trouble};
use crate::sessions::Sessions;
use crate::store::{Store, directory_of};
use crate::streams::Streams;

const DEFAULT_INTERVAL_MS: u64 = 24 * 3_600_000;
const DEFAULT_KEEP: u32 = 14;

/// What the backups of a node need of the node.
pub struct BackupsConfig {
    pub node: NodeNumber,
    /// The directory that contains the next two.
    pub data_dir: Arc<folder_tree::Anchor>,
    /// The directory for archives on their way. It is emptied at the start.
    pub directory: PathBuf,
    /// The directory for the keys of the repositories of this node's volumes.
    pub keys_directory: PathBuf,
    pub data_key: DataKey,
    pub cluster_store: ClusterStore,
    pub backhaul: Backhaul,
    pub reader: ClusterViewReader,
    pub machines: Machines,
    pub images: Images,
}

/// The backups of a node. Clones share them.
#[derive(Clone)]
pub struct Backups {
    pub(crate) config: Arc<BackupsConfig>,
    /// Held during a backup and during a restore.
    pub(crate) busy: Arc<tokio::sync::Mutex<()>>,
    /// Held during a restore into the living cluster.
    pub(crate) restoring: Arc<tokio::sync::Mutex<()>>,
    /// Held while a volume's repository is written to.
    pub(crate) repository_locks: Arc<Locks<VolumeId>>,
    /// What this node has sent of the volumes that are moving, by the original, with the id of its copy.
    pub(crate) sent_ahead: Arc<tokio::sync::Mutex<BTreeMap<VolumeId, (VolumeId, SentAhead)>>>,
    pub(crate) jobs: Jobs,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) streams: Streams,
    pub(crate) meters: Meters,
    pub(crate) tasks: TaskTracker,
}

impl fmt::Debug for Backups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Backups")
    }
}

/// The encrypted part of the plan, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct Destination {
    pub(crate) store: BackupStore,
    pub(crate) key: PublicKey,
}

impl Backups {
    pub fn new(config: BackupsConfig) -> Self {
        if let Err(error) = folder_tree::remove(&config.directory) {
            tracing::warn!(%error, "the archives of the node's last run remain on the disk");
        }
        Self {
            config: Arc::new(config),
            busy: Arc::default(),
            restoring: Arc::default(),
            repository_locks: Arc::default(),
            sent_ahead: Arc::default(),
            jobs: Jobs::default(),
            sessions: Arc::default(),
            streams: Streams::default(),
            meters: Meters::default(),
            tasks: TaskTracker::new(),
        }
    }

    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.config.cluster_store.state()
    }

    pub(crate) fn volume(&self, id: &VolumeId) -> Result<Arc<Volume>, BackupError> {
        self.facts().volume(id).cloned().ok_or_else(|| BackupError::NotFound("volume".into()))
    }

    pub(crate) async fn accessible_snapshot(
        &self,
        id: &SnapshotId,
        apps: &BTreeSet<AppId>,
    ) -> Result<VolumeSnapshot, BackupError> {
        let found = self.config.machines.snapshot(id).await?.filter(|snapshot| apps.contains(&snapshot.app));
        found.ok_or_else(|| BackupError::NotFound("snapshot".into()))
    }

    /// Creates the directory for archives. Only the node can enter it, because volumes contain set-user-id programs.
    pub(crate) fn create_directory(&self) -> io::Result<()> {
        std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700)
            .create(&self.config.directory)
    }

    pub(crate) fn is_alive(&self, node: NodeNumber) -> bool {
        node == self.config.node || self.config.reader.load().nodes.get(&node).is_some_and(|node| node.alive)
    }

    pub(crate) fn destination(&self) -> Result<(Arc<BackupPlan>, Destination), BackupError> {
        let unplanned = || {
            BackupError::Invalid(
                "the cluster has no backups; set them up with `skein backup setup --to STORE`".into(),
            )
        };
        let plan = self.facts().backup_plan().cloned().ok_or_else(unplanned)?;
        let json = self.config.data_key.open(BACKUP_CONTEXT, &plan.sealed).map_err(io::Error::other)?;
        Ok((plan, serde_json::from_slice(&json)?))
    }

    /// The store of a request, or else that of the plan.
    pub(crate) fn store_or_own(
        &self,
        store: Option<BackupStore>,
        patience: RetryLimit,
    ) -> Result<Store, BackupError> {
        Store::open(&store.map_or_else(|| self.destination().map(|(_, own)| own.store), Ok)?, patience)
    }

    /// For other nodes, which reach a directory through this one.
    pub(crate) fn repositories(&self, store: &Store, key: PublicKey) -> Result<Repositories, BackupError> {
        Repositories::new(&store.settings, self.config.node, key)
    }

    pub(crate) fn require_level(&self, level: u32, what: &str) -> Result<(), BackupError> {
        if self.facts().level() < level {
            return Err(BackupError::Invalid(format!(
                "{what} needs every node upgraded; see `skein node list`"
            )));
        }
        Ok(())
    }

    /// # Errors
    /// [`BackupError::Invalid`] if the cluster has no plan.
    pub fn plan(&self) -> Result<BackupPlanJson, BackupError> {
        let (plan, destination) = self.destination()?;
        let facts = self.facts();
        let keeper = plan.node.and(maker(&facts, self.config.cluster_store.status().leader));
        let named = |volume: &Arc<Volume>| NamedVolumeJson {
            id: volume.id.clone(),
            app: facts.app(volume.app).map(|app| app.name.clone()),
        };
        let beside = facts.all_volumes().filter(|volume| Some(volume.node) == keeper && !volume.is_destroyed);
        Ok(BackupPlanJson {
            location: plan.location.clone(),
            node: keeper.and_then(|node| facts.node(node)).map(|node| node.name.clone()),
            every_seconds: plan.interval_ms.unwrap_or(0) / 1_000,
            keep: plan.keep,
            key_id: destination.key.id(),
            last_complete_at: plan.complete_ms.map(clock::rfc3339),
            trouble: trouble(&plan, clock::unix_ms()),
            volumes_beside_backups: beside.map(named).collect(),
            warnings: Vec::new(),
            lost_volumes: facts.lost_volumes().map(named).collect(),
        })
    }

    /// Changes the plan. A new store is tried first; a directory is one of this node. Returns the warnings of that trial.
    pub fn set_plan(&self, change: SetBackupPlan) -> BoxFuture<'_, Result<Vec<String>, BackupError>> {
        Box::pin(async move {
            let invalid = |text: &str| BackupError::Invalid(text.to_owned());
            let (before, known) = self.facts().backup_plan().map(|_| self.destination()).transpose()?.unzip();
            let key = change
                .public_key
                .as_deref()
                .map(str::parse)
                .transpose()?
                .or(known.as_ref().map(|known| known.key));
            let key: PublicKey = key.ok_or_else(|| invalid("the first plan needs a public_key"))?;
            if change.keep == Some(0) {
                return Err(invalid("at least one backup has to be kept"));
            }
            let mut node = before.as_ref().and_then(|before| before.node);
            let mut warnings = Vec::new();
            if let Some(settings) = &change.store {
                warnings = self.try_store(settings, key).await?;
                node = settings.is_directory().then_some(self.config.node);
            }
            // A new store or key has no backup yet. New credentials, which may come every hour, must not put off the next.
            let is_same = known.as_ref().is_some_and(|known| {
                let store = change.store.as_ref().unwrap_or(&known.store);
                (known.key, &known.store.location, &known.store.endpoint)
                    == (key, &store.location, &store.endpoint)
            });
            let history = before.as_ref().filter(|before| is_same && before.node == node);
            let store = change.store.or(known.map(|known| known.store));
            let store = store.ok_or_else(|| invalid("name a store for the backups, with --to"))?;
            let plan = BackupPlan {
                location: store.location.clone(),
                sealed: self
                    .config
                    .data_key
                    .seal(BACKUP_CONTEXT, &serde_json::to_vec(&Destination { store, key })?),
                node,
                interval_ms: match change.every_seconds {
                    Some(seconds) => Some(seconds.saturating_mul(1_000)).filter(|ms| *ms > 0),
                    None => before.as_ref().map_or(Some(DEFAULT_INTERVAL_MS), |before| before.interval_ms),
                },
                keep: change.keep.or(before.as_ref().map(|before| before.keep)).unwrap_or(DEFAULT_KEEP),
                since_ms: history.map_or_else(clock::unix_ms, |before| before.since_ms),
                complete_ms: history.and_then(|before| before.complete_ms),
                failure: history.and_then(|before| before.failure.clone()),
            };
            self.config.cluster_store.propose(Command::PutBackupPlan { plan }).await?;
            Ok(warnings)
        })
    }

    async fn try_store(&self, settings: &BackupStore, key: PublicKey) -> Result<Vec<String>, BackupError> {
        if settings.session_token.is_some() {
            self.require_level(DISKS_LEVEL, "a session token")?;
        }
        let store = Store::create(settings, RetryLimit::Seconds)?;
        let warnings =
            store.try_operations(&directory_of(key), &format!("probe.{}", clock::unix_ms())).await?;
        store.summaries().await?;
        Ok(warnings)
    }

    /// The backups in a store, by default that of the plan. The oldest comes first.
    pub fn list(&self, store: Option<BackupStore>) -> BoxFuture<'_, Result<Vec<BackupJson>, BackupError>> {
        Box::pin(async move {
            Ok(self
                .store_or_own(store, RetryLimit::Seconds)?
                .summaries()
                .await?
                .into_iter()
                .map(|summary| summary.backup)
                .collect())
        })
    }
}
