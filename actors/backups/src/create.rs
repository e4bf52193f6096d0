//! Makes a backup.

use std::collections::BTreeMap;

use skein_api_types::backups::BackupJson;
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_events::EventKind;
use skein_model::facts::{BackupPlan, Command, DISKS_LEVEL, Facts, Volume};
use skein_model::{NodeNumber, codec};

use crate::archives::read_file;
use crate::catalog::{
    MANIFEST, Manifest, Object, Parts, StoredCopy, Summary, backup_id, blob_part, cluster_of, machines_part,
    volume_part,
};
use crate::cipher::{PublicKey, sealed_size};
use crate::error::BackupError;
use crate::handle::{Backups, Destination};
use crate::requests::{Original, Outcome, Request};
use crate::s3::RetryLimit;
use crate::store::{Store, directory_of, one_piece};

/// The longest reason for a failure that the cluster store keeps, in characters.
const MAX_REASON: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupTrigger {
    Request,
    /// Until the next backup is due, the schedule only closes the gaps of the last one.
    Schedule,
}

/// A backup that is under way.
struct Draft<'a> {
    backups: &'a Backups,
    store: &'a Store,
    key: PublicKey,
    id: String,
    /// Volumes that were copied since this time are not copied again.
    round_ms: u64,
    /// The parts of the previous backup, which stand in for those that can't be had now.
    previous: Parts,
    parts: Parts,
    gaps: Vec<String>,
}

impl Backups {
    /// Makes a backup, removes old ones, and records the result in the cluster store.
    pub fn create(&self) -> BoxFuture<'_, Result<BackupJson, BackupError>> {
        Box::pin(async move { self.create_on(BackupTrigger::Request).await.map(|summary| summary.backup) })
    }

    pub(crate) async fn create_on(&self, trigger: BackupTrigger) -> Result<Summary, BackupError> {
        let _busy = self.busy.lock().await;
        let (plan, destination) = self.destination()?;
        let event = skein_events::event(EventKind::Backup, "a backup of the cluster is made");
        let result = self.write(&plan, destination, trigger).await;
        let failure = match result.as_ref().map(|summary| &summary.backup) {
            Ok(backup) if backup.gaps.is_empty() => None,
            Ok(backup) => Some(format!("it has gaps: {}", backup.gaps.join("; "))),
            Err(error) => Some(error.to_string()),
        };
        match &failure {
            None => tracing::info!(store = plan.location, "a backup was made"),
            Some(reason) => tracing::error!(reason, "a backup has failed"),
        }
        skein_events::finish(event.with_error(failure.as_ref()));
        let failure = failure.map(|reason| reason.chars().take(MAX_REASON).collect());
        if let Err(error) = self.config.cluster_store.propose(Command::RecordBackup { failure }).await {
            tracing::warn!(%error, "the result of a backup is not recorded");
        }
        result
    }

    async fn write(
        &self,
        plan: &BackupPlan,
        destination: Destination,
        trigger: BackupTrigger,
    ) -> Result<Summary, BackupError> {
        if let Some(outdated) = self.config.cluster_store.outdated() {
            return Err(BackupError::Unavailable(self.config.cluster_store.explain(&outdated)));
        }
        let key = destination.key;
        let store = &Store::create(&destination.store, RetryLimit::Minutes)?;
        let mut earlier = store.summaries().await?;
        earlier.retain(|summary| summary.backup.key_id == key.id() && !summary.parts.is_empty());
        let previous = earlier.pop().unwrap_or_default();
        let now_ms = clock::unix_ms();
        let round = previous.round_ms..previous.round_ms.saturating_add(plan.interval_ms.unwrap_or(0));
        let is_retry =
            trigger == BackupTrigger::Schedule && !previous.backup.gaps.is_empty() && round.contains(&now_ms);
        let id = backup_id(now_ms);
        let draft = Draft {
            backups: self,
            store,
            key,
            id: id.clone(),
            round_ms: if is_retry { previous.round_ms } else { now_ms },
            previous: previous.parts,
            parts: Parts::new(),
            gaps: Vec::new(),
        };
        let facts = self.facts();
        if let Some(backup) = facts.restoring() {
            return Err(BackupError::Invalid(format!(
                "the restore of {backup} has not ended; repeat it first"
            )));
        }
        let mut result = draft.write(&facts, now_ms).await;
        // Also after a failure, so that a lower `--keep` makes room in a store that is full.
        if let Err(error) = self.prune(store, &self.repositories(store, key)?, plan.keep as usize, &id).await
        {
            let warning = format!("old backups were not removed: {error}");
            tracing::warn!("{warning}");
            result.iter_mut().for_each(|summary| summary.backup.warning = Some(warning.clone()));
        }
        result
    }
}

impl Draft<'_> {
    async fn write(mut self, facts: &Facts, now_ms: u64) -> Result<Summary, BackupError> {
        // The Machines come first, so that they fit the facts, and so that no app pauses for a store that is down.
        for node in facts.nodes() {
            let part = machines_part(&cluster_of(facts)?, node.number);
            match self.store_archive(&part, node.number, Request::PackMachines).await {
                Err(error @ BackupError::Store { .. }) => return Err(error),
                stored => self.add(part, &format!("the Machines of {}", node.name), stored),
            }
        }
        self.add_images(facts).await?;
        let volumes: Vec<_> =
            facts.all_volumes().filter(|volume| !volume.is_destroyed && volume.auto_backup).collect();
        for volume in &volumes {
            let stored = self.store_volume(facts, volume).await;
            if matches!(stored, Err(BackupError::Store { .. })) {
                // The store may fail only for that node, or lack room only for that volume.
                self.store.list(&directory_of(self.key)).await?;
            }
            self.add(volume_part(&volume.id), &format!("volume {}", volume.id), stored);
        }
        self.add_manifest(facts).await?;
        let Self { store, key, id, round_ms, parts, gaps, .. } = self;
        let backup = BackupJson {
            id,
            created_at: clock::rfc3339(now_ms / 1_000 * 1_000),
            key_id: key.id(),
            size: parts.values().map(|object| object.size).sum(),
            apps: facts.apps().count(),
            volumes: volumes.len(),
            images: facts.images().count(),
            gaps,
            warning: None,
        };
        let summary = Summary { backup, parts, round_ms };
        store.put_summary(&summary).await?;
        Ok(summary)
    }

    /// Summaries are not authenticated, so the name has to show that the object is this part.
    fn earlier(&self, part: &str) -> Option<&Object> {
        self.previous.get(part).filter(|object| object.name.split('.').next() == Some(part))
    }

    /// A failure leaves a gap.
    fn add(&mut self, part: String, what: &str, stored: Result<Object, BackupError>) {
        let earlier = self.earlier(&part).cloned();
        if let Err(error) = &stored {
            let state = earlier
                .as_ref()
                .map_or("missing".to_owned(), |object| format!("as in backup {}", object.backup()));
            self.gaps.push(format!("{what}: {state}, because {error}"));
        }
        self.parts.extend(stored.ok().or(earlier).map(|object| (part, object)));
    }

    async fn store_volume(&self, facts: &Facts, volume: &Volume) -> Result<Object, BackupError> {
        let part = volume_part(&volume.id);
        let earlier = self.earlier(&part);
        let round = backup_id(self.round_ms)..self.id.clone();
        if let Some(object) = earlier.filter(|object| round.contains(&object.backup().to_owned())) {
            return Ok(object.clone());
        } else if facts.level() < DISKS_LEVEL {
            return self
                .store_archive(&part, volume.node, Request::Pack(Original::Volume(volume.id.clone())))
                .await;
        }
        let request = Request::Save {
            repositories: self.backups.repositories(self.store, self.key)?,
            volume: volume.id.clone(),
            backup: self.id.clone(),
            parent: earlier.and_then(|object| StoredCopy::named(&object.name)),
        };
        let Outcome::Saved(object) = self.backups.ask(volume.node, request).await? else {
            return Err(BackupError::NotFound("snapshot".into()));
        };
        Ok(object)
    }

    /// Stores what a node packs as one object.
    async fn store_archive(
        &self,
        part: &str,
        node: NodeNumber,
        request: Request,
    ) -> Result<Object, BackupError> {
        let name = format!("{part}.{}", self.id);
        let archive = self.backups.pack_at(node, request).await?;
        let sealing =
            async { self.store.seal(self.key, &name, archive.size, self.backups.read(archive).await?).await };
        let sealed = sealing.await;
        self.backups.discard(archive).await;
        sealed.map(|()| Object { name, size: archive.size })
    }

    /// Adds the blobs of all images, and uploads those that the store lacks.
    async fn add_images(&mut self, facts: &Facts) -> Result<(), BackupError> {
        let stored = self.store.list(&directory_of(self.key)).await?;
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
