//! Makes a backup.

use std::collections::BTreeMap;

use skein_api_types::backups::BackupJson;
use skein_cluster::clock;
use skein_model::facts::{Command, Facts};
use skein_model::{NodeNumber, codec};

use crate::archives::{Original, Request, read_file};
use crate::catalog::{
    MANIFEST, Manifest, Object, Parts, Summary, backup_id, blob_part, machines_part, volume_part,
};
use crate::cipher::{PublicKey, sealed_size};
use crate::error::BackupError;
use crate::handle::{Backups, Destination};
use crate::store::{Store, folder_of, one_piece};

/// The longest reason for a failure that the registry keeps, in characters.
const MAX_REASON: usize = 1_000;

/// A backup that is under way.
struct Draft<'a> {
    backups: &'a Backups,
    store: Store,
    key: PublicKey,
    id: String,
    /// The parts of the previous backup, which stand in for those that can't be had now.
    previous: Parts,
    parts: Parts,
    gaps: Vec<String>,
}

impl Backups {
    /// Makes a backup, removes old ones, and records the result in the registry.
    pub async fn create(&self) -> Result<BackupJson, BackupError> {
        let _busy = self.busy.lock().await;
        let (plan, destination) = self.destination()?;
        let result = self.write(destination, plan.keep as usize).await;
        let failure = match &result {
            Ok(backup) if backup.gaps.is_empty() => None,
            Ok(backup) => Some(format!("it has gaps: {}", backup.gaps.join("; "))),
            Err(error) => Some(error.to_string()),
        };
        match &failure {
            None => tracing::info!(store = plan.location, "a backup was made"),
            Some(reason) => tracing::error!(reason, "a backup has failed"),
        }
        let failure = failure.map(|reason| reason.chars().take(MAX_REASON).collect());
        if let Err(error) = self.config.registry.propose(Command::RecordBackup { failure }).await {
            tracing::warn!(%error, "the result of a backup is not recorded");
        }
        result
    }

    async fn write(
        &self,
        Destination { store, key }: Destination,
        keep: usize,
    ) -> Result<BackupJson, BackupError> {
        if let Some(outdated) = self.config.registry.outdated() {
            return Err(BackupError::Unavailable(self.config.registry.explain(&outdated)));
        }
        let (store, facts, now_ms) = (Store::open(&store, true)?, self.facts(), clock::unix_ms());
        if let Some(backup) = facts.restoring() {
            return Err(BackupError::Invalid(format!(
                "the restore of {backup} has not ended; repeat it first"
            )));
        }
        let previous =
            store.summaries().await?.into_iter().rfind(|summary| summary.backup.key_id == key.id());
        let previous = previous.map(|summary| summary.parts).unwrap_or_default();
        let mut draft = Draft {
            backups: self,
            store,
            key,
            id: backup_id(now_ms),
            previous,
            parts: Parts::new(),
            gaps: Vec::new(),
        };
        // The Machines come first, so that they fit the facts.
        for node in facts.nodes() {
            let part = machines_part(&cluster_of(&facts)?, node.number);
            draft
                .add(part, &format!("the Machines of {}", node.name), node.number, Request::PackMachines)
                .await?;
        }
        let volumes: Vec<_> =
            facts.all_volumes().filter(|volume| !volume.is_destroyed && volume.auto_backup).collect();
        for volume in &volumes {
            let request = Request::Pack(Original::Volume(volume.id.clone()));
            draft
                .add(volume_part(&volume.id), &format!("volume {}", volume.id), volume.node, request)
                .await?;
        }
        draft.add_images(&facts).await?;
        draft.add_manifest(&facts).await?;
        let Draft { store, id, parts, gaps, .. } = draft;
        let backup = BackupJson {
            id,
            created_at: clock::rfc3339(now_ms / 1_000 * 1_000),
            key_id: key.id(),
            size: parts.values().map(|object| object.size).sum(),
            apps: facts.apps().count(),
            volumes: volumes.len(),
            images: facts.images().count(),
            gaps,
        };
        store.put_summary(&Summary { backup: backup.clone(), parts }).await?;
        store.prune(key, keep).await?;
        Ok(backup)
    }
}

pub(crate) fn cluster_of(facts: &Facts) -> Result<String, BackupError> {
    Ok(facts.settings().ok_or_else(|| BackupError::NotFound("cluster".into()))?.cluster.to_string())
}

impl Draft<'_> {
    /// Adds what a node packs. Only a failure of the store is an error; any other one leaves a gap.
    async fn add(
        &mut self,
        part: String,
        what: &str,
        node: NodeNumber,
        request: Request,
    ) -> Result<(), BackupError> {
        let (backups, name) = (self.backups, format!("{part}.{}", self.id));
        let stored = async {
            let archive = backups.pack_at(node, request).await?;
            let sealed =
                async { self.store.seal(self.key, &name, archive.size, backups.read(archive).await?).await };
            let sealed = sealed.await;
            backups.discard(archive).await;
            sealed.map(|()| archive.size)
        };
        match stored.await {
            Ok(size) => drop(self.parts.insert(part, Object { name, size })),
            Err(error @ BackupError::Store { .. }) => return Err(error),
            Err(error) => {
                // Summaries are not authenticated, so the name has to show that the object is this part.
                let earlier = self.previous.get(&part).and_then(|object| {
                    Some((object.name.strip_prefix(&part)?.strip_prefix('.')?, object.clone()))
                });
                let state = earlier
                    .as_ref()
                    .map_or_else(|| "missing".to_owned(), |(backup, _)| format!("as in backup {backup}"));
                self.gaps.push(format!("{what}: {state}, because {error}"));
                self.parts.extend(earlier.map(|(_, object)| (part, object)));
            }
        }
        Ok(())
    }

    /// Adds the blobs of all images, and uploads those that the store lacks.
    async fn add_images(&mut self, facts: &Facts) -> Result<(), BackupError> {
        let stored = self.store.list(&folder_of(self.key)).await?;
        let mut sizes: BTreeMap<String, u64> = stored
            .iter()
            .filter_map(|object| Some((object.location.filename()?.to_owned(), object.size)))
            .collect();
        let blobs: Vec<_> =
            facts.images().flat_map(|image| image.blobs.iter().map(move |blob| (image, *blob))).collect();
        for (image, blob) in blobs {
            let name = blob_part(self.key, blob.digest);
            if sizes.get(&name) != Some(&sealed_size(blob.size)) {
                match self.backups.config.images.blob_file(image.app, blob).await {
                    Ok(file) => self.store.seal(self.key, &name, blob.size, read_file(file).await?).await?,
                    Err(error) => {
                        self.gaps.push(format!("image {}: missing, because {error}", image.digest));
                        continue;
                    }
                }
                sizes.insert(name.clone(), sealed_size(blob.size));
            }
            self.parts.insert(name.clone(), Object { name, size: blob.size });
        }
        Ok(())
    }

    async fn add_manifest(&mut self, facts: &Facts) -> Result<(), BackupError> {
        let bytes = codec::encode(&Manifest {
            data_keys: self.backups.config.data_key.all(),
            facts: facts.facts().iter().map(|fact| codec::encode(fact).into()).collect(),
            parts: self.parts.clone(),
            gaps: self.gaps.clone(),
        });
        let object = Object { name: format!("{MANIFEST}.{}", self.id), size: bytes.len() as u64 };
        self.store.seal(self.key, &object.name, object.size, one_piece(bytes)).await?;
        self.parts.insert(MANIFEST.to_owned(), object);
        Ok(())
    }
}
