//! Stores configurations on disk, so that a restarted node need not fetch them again.
//! Configurations that are missing or damaged in the file are fetched from their owners.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skein_model::ConfigHash;
use skein_model::cluster_view::ClusterView;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use crate::store::{Store, StoreError};
use skein_cluster::configs::{Configs, verify};
use skein_cluster::published_view::ClusterViewReader;

const TABLE: &str = "configurations";
/// The maximum number of configurations in one transaction.
const MAX_BATCH: usize = 256;
/// The interval at which the cache looks for unused configurations.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// How long an unused configuration is kept. After a start, it takes a while until gossip has
/// delivered all Machines.
const KEEP_UNUSED: Duration = Duration::from_secs(600);

/// The file of configurations.
#[derive(Debug)]
pub struct ConfigCache {
    store: Store,
    /// The configurations in the file, each with the time since when no Machine uses it.
    unused_since: BTreeMap<ConfigHash, Option<Instant>>,
}

impl ConfigCache {
    /// Opens the file and reads its configurations. A damaged file is replaced.
    ///
    /// # Errors
    /// [`StoreError`] if the file cannot be opened, or no new file can be created.
    pub async fn open(path: &Path) -> Result<(Self, Configs), StoreError> {
        match Self::read(path.to_owned()).await {
            Ok(read) => Ok(read),
            // The content can be intact, and another process can use it.
            Err(error @ (StoreError::InUse(_) | StoreError::Open { .. })) => Err(error),
            Err(error) => {
                tracing::warn!(%error, "the cached configurations cannot be read; they are fetched again");
                // If the file cannot be removed, opening it fails again and reports the reason.
                let _ = std::fs::remove_file(path);
                Self::read(path.to_owned()).await
            }
        }
    }

    async fn read(path: PathBuf) -> Result<(Self, Configs), StoreError> {
        let opened = spawn_blocking(move || Store::open(&path)).await;
        let store = opened.map_err(|_| StoreError::Cancelled)??;
        let listing = store.list::<String>(TABLE).await?;
        let mut configs = Configs::new();
        let mut damaged: Vec<String> = listing.bad.into_iter().map(|row| row.key).collect();
        for (key, json) in listing.rows {
            let hash: Option<ConfigHash> = key.parse().ok();
            match hash.and_then(|hash| Some((hash, verify(hash, json.as_bytes()).ok()?))) {
                Some((hash, config)) => configs.push((hash, Arc::new(config))),
                None => damaged.push(key),
            }
        }
        if !damaged.is_empty() {
            tracing::warn!(
                count = damaged.len(),
                "damaged cached configurations were dropped; they are fetched again"
            );
            match store.update::<String>(TABLE, &[], damaged).await {
                // On a full disk, the damaged rows stay until the next start.
                Ok(()) | Err(StoreError::Full(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let unused_since = configs.iter().map(|(hash, _)| (*hash, None)).collect();
        Ok((Self { store, unused_since }, configs))
    }

    /// Stores configurations as they arrive, and removes those that no Machine has used for ten
    /// minutes, until cancelled.
    pub async fn run(
        mut self,
        mut arrived: mpsc::Receiver<(ConfigHash, Bytes)>,
        reader: ClusterViewReader,
        cancel: CancellationToken,
    ) {
        let mut cleanup = time::interval(CLEANUP_INTERVAL);
        let mut batch = Vec::with_capacity(MAX_BATCH);
        loop {
            let result = tokio::select! {
                () = cancel.cancelled() => return,
                count = arrived.recv_many(&mut batch, MAX_BATCH) => {
                    if count == 0 {
                        return;
                    }
                    self.write(std::mem::take(&mut batch)).await
                }
                _ = cleanup.tick() => {
                    let unused = self.find_unused(&reader.load(), Instant::now());
                    self.remove(unused).await
                }
            };
            if let Err(error) = result {
                tracing::warn!(%error, "the configurations of Machines can't be cached; a restart fetches them again");
            }
        }
    }

    async fn write(&mut self, arrived: Vec<(ConfigHash, Bytes)>) -> Result<(), StoreError> {
        let new = arrived.into_iter().filter(|(hash, _)| !self.unused_since.contains_key(hash));
        let new: BTreeMap<ConfigHash, Bytes> = new.collect();
        let text = |json: &Bytes| String::from_utf8_lossy(json).into_owned();
        let rows: Vec<_> = new.iter().map(|(hash, json)| (hash.to_string(), text(json))).collect();
        self.store.update(TABLE, &rows, Vec::new()).await?;
        self.unused_since.extend(new.into_keys().map(|hash| (hash, None)));
        Ok(())
    }

    /// Updates since when each configuration is unused. Returns those that no Machine has used for
    /// [`KEEP_UNUSED`].
    fn find_unused(&mut self, cluster_view: &ClusterView, now: Instant) -> Vec<ConfigHash> {
        let machines = cluster_view.nodes.values().flat_map(|node| node.machines.values());
        let used: BTreeSet<ConfigHash> = machines.map(|machine| machine.record.config).collect();
        let mut unused = Vec::new();
        for (hash, since) in &mut self.unused_since {
            if used.contains(hash) {
                *since = None;
            } else if now.duration_since(*since.get_or_insert(now)) >= KEEP_UNUSED {
                unused.push(*hash);
            }
        }
        unused
    }

    async fn remove(&mut self, unused: Vec<ConfigHash>) -> Result<(), StoreError> {
        if unused.is_empty() {
            return Ok(());
        }
        self.store.update::<String>(TABLE, &[], unused.iter().map(ToString::to_string).collect()).await?;
        self.unused_since.retain(|hash, _| !unused.contains(hash));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
