//! The repositories of apps: uploads, manifests, and who may read a blob.
//!
//! An organization has a blob if one of its images lists it, or if it has sent all its bytes. A digest alone proves
//! nothing.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use skein_cluster::BoxFuture;
use skein_entropy as entropy;
use skein_model::facts::{Command, Image};
use skein_model::image::{Blob, Digest};
use skein_model::suspicion::Proximity as _;
use skein_model::{AppId, NodeNumber, OrgId};

use crate::blobs::{PartialBlob, digest_of};
use crate::error::ImageError;
use crate::handle::Images;
use crate::manifest::Manifest;
use crate::queries::{ImageQuery, TRANSFER_TIMEOUT};

impl Images {
    /// The blob, if the organization has it and a live node can provide it.
    pub fn find_blob(&self, org: OrgId, digest: Digest) -> Option<Blob> {
        let facts = self.facts();
        let here = self.0.store.size(digest);
        let listed =
            facts.images_of_org(org).flat_map(|image| &image.blobs).find(|blob| blob.digest == digest);
        match listed {
            Some(blob) => (self.0.store.has(blob) || !self.holders(digest).is_empty()).then_some(*blob),
            None => here.filter(|_| self.0.store.is_granted(org, digest)).map(|size| Blob { digest, size }),
        }
    }

    /// The file of a blob of [`Self::find_blob`]. It is fetched if this node lacks it.
    pub fn blob_file(&self, app: AppId, blob: Blob) -> BoxFuture<'_, Result<PathBuf, ImageError>> {
        Box::pin(async move {
            self.fetch((app, blob.digest), &[blob], None).await?;
            Ok(self.0.store.path(blob.digest))
        })
    }

    /// Begins to store a blob from a backup; `None` if this node has it, which `org` may use from then on.
    ///
    /// # Errors
    /// When the node's disk fails.
    pub fn restore_blob(&self, org: OrgId, blob: Blob) -> Result<Option<PartialBlob>, ImageError> {
        let store = &self.0.store;
        let name = format!("restored-{}", blob.digest.hex());
        if store.has(&blob) {
            store.grant(org, blob.digest)?;
            return Ok(None);
        }
        // An earlier attempt may have left a part.
        store.partial(&name)?.discard()?;
        Ok(Some(store.partial(&name)?))
    }

    /// The bytes of an image's manifest.
    pub fn manifest<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Result<Vec<u8>, ImageError>> {
        Box::pin(async move {
            self.fetch((image.app, image.digest), &image.blobs[..1], None).await?;
            self.0.store.document(image.digest).await
        })
    }

    /// Begins an upload on this node, and returns its id.
    ///
    /// # Errors
    /// When its file can't be created.
    pub fn begin_upload(&self, app: AppId) -> Result<String, ImageError> {
        let id = Digest(entropy::secret()).hex();
        self.0.store.partial(&format!("{app}-{id}"))?;
        Ok(id)
    }

    /// Opens an upload, after any other call has finished with it.
    pub async fn upload(&self, app: AppId, id: &str) -> Result<PartialBlob, ImageError> {
        let unknown =
            || ImageError::NotFound("this node has no such upload; send a whole push to one node".into());
        let name = format!("{app}-{}", Digest::from_hex(id).ok_or_else(unknown)?.hex());
        let lock = self.0.transfer_locks.lock(name.clone()).await;
        if !self.0.store.partial.join(&name).exists() {
            return Err(unknown());
        }
        let mut upload = self.0.store.partial(&name)?;
        upload.lock = Some(lock);
        Ok(upload)
    }

    /// Makes a manifest an image of the app, once two live nodes have all its blobs.
    pub fn put_manifest<'a>(
        &'a self,
        app: AppId,
        bytes: &'a [u8],
        tag: Option<String>,
    ) -> BoxFuture<'a, Result<Digest, ImageError>> {
        Box::pin(async move { Ok(self.publish(app, bytes, tag, None).await?.0) })
    }

    /// Returns the digest, and the index of the image's entry in the cluster store.
    pub(crate) async fn publish(
        &self,
        app: AppId,
        bytes: &[u8],
        tag: Option<String>,
        source: Option<String>,
    ) -> Result<(Digest, u64), ImageError> {
        let org = self.org_of(app)?;
        let digest = digest_of(bytes);
        let (manifest, _) = Manifest::parse(bytes)?;
        let parts = self.parts_of(app, &manifest)?;
        let blobs = manifest.blobs();
        for blob in &blobs {
            match self.find_blob(org, blob.digest) {
                Some(found) if found == *blob => {}
                Some(Blob { digest, size }) => {
                    return Err(ImageError::Mismatch(format!(
                        "blob {digest} has {size} bytes, not {}",
                        blob.size
                    )));
                }
                None => {
                    return Err(ImageError::NotFound(format!(
                        "the manifest lists {}, which was not uploaded",
                        blob.digest
                    )));
                }
            }
        }
        self.fetch((app, digest), &blobs, None).await?;
        let mut upload = self.upload(app, &self.begin_upload(app)?).await?;
        upload.append(bytes).await?;
        upload.commit(digest, Some(org)).await?;

        let blobs = [&[Blob { digest, size: bytes.len() as u64 }][..], &blobs].concat();
        let second = self.copy_to_peer(app, org, &blobs).await?;
        let image = Image {
            app,
            digest,
            blobs,
            parts,
            tags: tag.into_iter().collect(),
            sources: source.into_iter().collect(),
            created_ms: 0,
            used_ms: 0,
            holders: second.into_iter().chain([self.0.config.node]).collect(),
            users: BTreeSet::new(),
        };
        let (_, index) = self.0.config.cluster_store.propose(Command::PutImage { image }).await?;
        Ok((digest, index))
    }

    fn parts_of(&self, app: AppId, manifest: &Manifest) -> Result<Vec<Digest>, ImageError> {
        let Manifest::Index(parts) = manifest else { return Ok(Vec::new()) };
        match parts.iter().find(|part| self.facts().image(app, part.digest).is_none()) {
            Some(part) => {
                Err(ImageError::NotFound(format!("the index lists {}, which was not pushed", part.digest)))
            }
            None => Ok(parts.iter().map(|part| part.digest).collect()),
        }
    }

    /// Returns the node that has the second copy, in another region if possible; `None` if no other node is alive and has
    /// room.
    async fn copy_to_peer(
        &self,
        app: AppId,
        org: OrgId,
        blobs: &[Blob],
    ) -> Result<Option<NodeNumber>, ImageError> {
        let mut failure = None;
        let facts = self.facts();
        let region = |node| facts.node(node).map(|node| node.region);
        let mut peers = self.live_peers(|node| self.can_store(node));
        let proximity = self.0.config.backhaul.proximity();
        peers.sort_by_cached_key(|node| {
            (proximity.suspect(*node), region(*node) == region(self.0.config.node))
        });
        for node in peers {
            let query: ImageQuery =
                ImageQuery::Copy { app, org, image: blobs[0].digest, blobs: blobs.to_vec() };
            match self.ask(node, query, TRANSFER_TIMEOUT).await.flatten() {
                Ok(()) => return Ok(Some(node)),
                Err(ImageError::DiskFull) => {
                    tracing::warn!(%node, "a node has no room for a copy of an image")
                }
                Err(error) => failure = Some(format!("{}: {error}", self.name_of(node))),
            }
        }
        failure.map_or(Ok(None), |reason| {
            Err(ImageError::Unavailable(format!("no second node took a copy of the image; {reason}")))
        })
    }

    /// The images of which no other live node has a copy.
    pub fn only_on(&self, node: NodeNumber) -> Vec<Arc<Image>> {
        let has_other =
            |image: &Image| image.holders.iter().any(|other| *other != node && self.is_alive(*other));
        self.facts()
            .images()
            .filter(|image| image.holders.contains(&node) && !has_other(image))
            .cloned()
            .collect()
    }

    /// Copies the images that only this node has to others, where these have room.
    pub fn hand_over(&self) -> BoxFuture<'_, Result<(), ImageError>> {
        Box::pin(async move {
            for image in self.only_on(self.0.config.node) {
                let Image { app, digest, .. } = *image;
                if let Some(node) = self.copy_to_peer(app, self.org_of(app)?, &image.blobs).await? {
                    let uses = image.users.contains(&node);
                    self.0
                        .config
                        .cluster_store
                        .propose(Command::SetImageRoles { app, digest, node, holds: true, uses })
                        .await?;
                }
            }
            Ok(())
        })
    }

    /// Answers [`ImageQuery::Copy`].
    pub(crate) async fn take_copy(
        &self,
        sender: NodeNumber,
        org: OrgId,
        image: (AppId, Digest),
        blobs: &[Blob],
    ) -> Result<(), ImageError> {
        // No image lists the blobs yet, so they would count as unused.
        blobs.iter().try_for_each(|blob| self.0.store.grant(org, blob.digest))?;
        self.fetch(image, blobs, Some(sender)).await
    }
}
