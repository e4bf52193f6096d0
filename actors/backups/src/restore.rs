//! Restores a whole backup into a new cluster, or some of its volumes into a living one.

mod cluster;
mod living;
mod search;

use futures_util::TryStreamExt as _;
use skein_api_types::backups::{RestoreBackup, RestoredJson};
use skein_cluster::BoxFuture;
use skein_model::facts::{App, Command, Image, Volume};
use skein_model::image::Digest;
use skein_model::{OrgId, VolumeId};

use crate::catalog::{Object, StoredCopy, blob_part};
use crate::error::BackupError;
use crate::handle::Backups;
use crate::meters::Reading;
use crate::opened::Opened;
use crate::requests::{Repositories, Request};
use crate::store::ObjectChunks;
use crate::streams::QUEUED_PARTS;

impl Backups {
    pub fn restore(&self, request: RestoreBackup) -> BoxFuture<'_, Result<RestoredJson, BackupError>> {
        Box::pin(async move {
            if request.is_partial() {
                self.restore_volumes(request).await
            } else {
                self.restore_cluster(request).await
            }
        })
    }

    /// Lets the node of `volume` add it, with the files of the copy of an original.
    async fn add_volume(
        &self,
        repositories: &Repositories,
        backup: Option<&Opened>,
        (original, object): (&VolumeId, &Object),
        volume: Volume,
    ) -> Result<(), BackupError> {
        if let Some(copy) = StoredCopy::named(&object.name).filter(|copy| copy.volume == *original) {
            let password = backup.map(|backup| backup.key.password(copy.seal)).transpose()?;
            return self
                .ask(
                    volume.node,
                    Request::Load { repositories: repositories.clone(), copy, password, volume },
                )
                .await
                .map(drop);
        }
        let backup = backup.ok_or_else(|| BackupError::needs_key(original))?;
        let chunks = backup.store.unseal(&backup.key, &object.name).await?;
        if self.has_streams() {
            return self.stream_archive(chunks, object.size, volume).await;
        }
        let archive = self.spool(chunks).await?;
        let added = self.ask(volume.node, Request::AddVolume(volume, archive)).await;
        self.discard(archive).await;
        added.map(drop)
    }

    /// Passes an archive of the store on to the node of `volume`, which also reports a failure to read it.
    async fn stream_archive(
        &self,
        chunks: ObjectChunks<'_>,
        total: u64,
        volume: Volume,
    ) -> Result<(), BackupError> {
        let producer = self.streams.open(QUEUED_PARTS);
        producer.meter.set(Reading { done: 0, total });
        let stream = producer.name;
        let sending = async {
            let result = producer.forward(chunks).await;
            producer.end(result).await;
        };
        let adding = async {
            let added = self
                .ask(volume.node, Request::AddStreamedVolume { volume, node: self.config.node, stream })
                .await;
            self.streams.close(stream);
            added
        };
        let (added, ()) = tokio::join!(adding, sending);
        added.map(drop)
    }

    /// Restores the images of an app that no live node has, and the `needed` one even if the cluster has removed it.
    async fn restore_images(
        &self,
        backup: &Opened,
        app: &App,
        needed: Option<Digest>,
    ) -> Result<(), BackupError> {
        let facts = self.facts();
        let is_missing = |image: &Image| match facts.image(app.id, image.digest) {
            Some(known) => !known.holders.iter().any(|node| self.is_alive(*node)),
            None => Some(image.digest) == needed,
        };
        let missing: Vec<_> = backup.facts.images_of(app.id).filter(|image| is_missing(image)).collect();
        for image in missing {
            self.restore_blobs(backup, app.org, image).await?;
            // Its tags and names may belong to newer images now.
            let image = Image {
                holders: [self.config.node].into(),
                users: Default::default(),
                tags: Default::default(),
                sources: Default::default(),
                used_ms: skein_clock::unix_ms(),
                ..Image::clone(image)
            };
            self.config.cluster_store.propose(Command::PutImage { image }).await?;
        }
        Ok(())
    }

    async fn restore_blobs(&self, backup: &Opened, org: OrgId, image: &Image) -> Result<(), BackupError> {
        for blob in &image.blobs {
            let Some(object) = backup.parts.get(&blob_part(backup.key.public(), blob.digest)) else {
                continue;
            };
            let Some(mut file) = self.config.images.restore_blob(org, *blob)? else { continue };
            let mut pieces = backup.store.unseal(&backup.key, &object.name).await?;
            while let Some(piece) = pieces.try_next().await? {
                file.append(&piece).await?;
            }
            file.commit(blob.digest, Some(org)).await?;
        }
        Ok(())
    }
}
