//! Brings an image from another registry into the cluster. One node makes all pulls, so that each blob comes once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_cluster::BoxFuture;
use skein_events::EventKind;
use skein_model::facts::{Command, Image};
use skein_model::image::{Blob, Digest, PullProgress};
use skein_model::suspicion::Proximity as _;
use skein_model::{AppId, NodeNumber, OrgId};
use tokio::time::{Instant, timeout, timeout_at};

use crate::blobs::digest_of;
use crate::error::ImageError;
use crate::handle::Images;
use crate::manifest::{self, Manifest, ProcessConfig};
use crate::name::ImageName;
use crate::progress::Progress;
use crate::pulled_tags::{PulledTag, TagKey};
use crate::queries::{ImageQuery, TRANSFER_TIMEOUT, encode};
use crate::remote::{Credentials, Remote};

const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which this node's cluster store gets an image that another node has added.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a registry has to resolve a tag, before the image of its last pull is used.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a name means at its registry.
enum Resolved {
    /// An image that the app has.
    Unchanged(Arc<Image>),
    Manifest(Vec<u8>),
}

/// A request to pull an image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pull {
    pub app: AppId,
    pub name: ImageName,
    pub architecture: String,
    /// Those of further nodes.
    #[serde(default)]
    pub other_architectures: Vec<String>,
    pub credentials: Option<Credentials>,
    /// Whether the pull may reach addresses that Machines can't, such as loopback.
    pub by_operator: bool,
}

impl Pull {
    fn architectures(&self) -> Vec<&str> {
        std::iter::once(&self.architecture).chain(&self.other_architectures).map(String::as_str).collect()
    }

    fn key(&self) -> TagKey {
        let mut architectures: Vec<String> = self.architectures().into_iter().map(str::to_owned).collect();
        architectures.sort_unstable();
        TagKey { app: self.app, name: self.name.to_string(), architectures }
    }
}

impl Images {
    /// Resolves the name at its registry, and returns the digest once the app has the image.
    pub async fn pull(&self, pull: Pull) -> Result<Digest, ImageError> {
        for node in self.pullers() {
            match self.ask(node, ImageQuery::Pull(&pull), TRANSFER_TIMEOUT).await {
                Ok(Err(error @ ImageError::DiskFull)) | Err(error) => {
                    tracing::info!(%error, image = %pull.name, "the next node pulls an image")
                }
                Ok(answer) => {
                    let (digest, index): (Digest, u64) = answer?;
                    let mut states = self.0.config.cluster_store.watch();
                    let applied =
                        timeout(CATCH_UP_TIMEOUT, states.wait_for(|(applied, _)| *applied >= index));
                    let behind =
                        |_| ImageError::Unavailable("this node's cluster store is behind; try again".into());
                    return applied.await.map(|_| digest).map_err(behind);
                }
            }
        }
        Ok(self.pull_here(pull).await?.0)
    }

    /// The pull that is under way for an app.
    pub fn pull_progress(&self, app: AppId) -> BoxFuture<'_, Result<Option<PullProgress>, ImageError>> {
        Box::pin(async move {
            match self.pullers().first() {
                Some(node) => self.ask(*node, ImageQuery::<()>::Progress(app), PROGRESS_TIMEOUT).await?,
                None => Ok(self.progress(app)),
            }
        })
    }

    /// The nodes that are asked to pull before this one, in their order.
    fn pullers(&self) -> Vec<NodeNumber> {
        let peers = self.0.config.backhaul.proximity();
        let mut nodes =
            self.live_peers(|node| node < self.0.config.node && !peers.suspect(node) && self.can_store(node));
        nodes.sort_unstable();
        nodes
    }

    /// Answers [`Query::Images`](skein_model::wire::Query::Images).
    pub async fn answer(&self, peer: NodeNumber, query: &str) -> Result<Bytes, String> {
        // The message of the error could quote credentials.
        match serde_json::from_slice(query.as_bytes())
            .map_err(|_| "this version does not know the query".to_owned())?
        {
            ImageQuery::Copy { app, org, image, blobs } => {
                encode(&self.take_copy(peer, org, (app, image), &blobs).await)
            }
            ImageQuery::Pull(pull) => encode(&self.pull_here(pull).await),
            ImageQuery::Progress(app) => encode(&Ok(self.progress(app))),
        }
    }

    async fn pull_here(&self, pull: Pull) -> Result<(Digest, u64), ImageError> {
        if self.org_of(pull.app).is_err() {
            // The app may be only moments old.
            self.0.config.cluster_store.catch_up().await?;
        }
        let event =
            skein_events::event(EventKind::ImagePull, format!("{} is pulled from its registry", pull.name));
        skein_events::traced(event.of_app(pull.app), self.resolve_and_download(pull)).await
    }

    /// Only downloads wait for each other, so that a silent registry holds up each caller once.
    async fn resolve_and_download(&self, pull: Pull) -> Result<(Digest, u64), ImageError> {
        let org = self.org_of(pull.app)?;
        let check = (!pull.by_operator).then_some(self.0.config.check_address);
        let mut remote = Remote::new(&pull.name, &self.0.config.mirrors, pull.credentials.clone(), check)?;
        let manifest = match self.resolve(org, &pull, &mut remote).await? {
            Resolved::Manifest(bytes) => bytes,
            Resolved::Unchanged(image) => {
                // This counts as a use, so the image is not removed before a Machine has it.
                let image = Image {
                    tags: BTreeSet::new(),
                    sources: [pull.name.to_string()].into(),
                    ..Image::clone(&image)
                };
                let digest = image.digest;
                return Ok((
                    digest,
                    self.0.config.cluster_store.propose(Command::PutImage { image }).await?.1,
                ));
            }
        };
        let lock = self.0.pull_locks.lock(org).await;
        let this = self.clone();
        self.detached(async move {
            let _lock = lock;
            let late = |_| ImageError::Unavailable(format!("the pull of {} took over an hour", pull.name));
            let download = this.download(&mut remote, org, &pull, &manifest);
            let (stored, index) = timeout(TRANSFER_TIMEOUT, download).await.map_err(late)??;
            let tag = PulledTag { at_registry: digest_of(&manifest), stored };
            this.0.pulled_tags.insert(pull.key(), tag, &this.facts());
            Ok((stored, index))
        })
        .await
    }

    async fn resolve(&self, org: OrgId, pull: &Pull, remote: &mut Remote) -> Result<Resolved, ImageError> {
        let version = pull.name.version();
        if self.find(pull.app, &pull.name, false).is_none() {
            return verified(remote.manifest(&version).await?, pull.name.digest).map(Resolved::Manifest);
        }
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        let silent = |_| {
            ImageError::Unresolved(format!(
                "{} does not answer within {} s",
                pull.name.host(),
                RESOLVE_TIMEOUT.as_secs()
            ))
        };
        let unresolved = |error| match error {
            ImageError::Unavailable(reason) => ImageError::Unresolved(reason),
            // The last pull had the credentials of a command line.
            ImageError::Denied(reason) if pull.credentials.is_none() => ImageError::Unresolved(reason),
            ImageError::NotFound(_)
            | ImageError::Invalid(_)
            | ImageError::Mismatch(_)
            | ImageError::Denied(_)
            | ImageError::InUse(_)
            | ImageError::DiskFull
            | ImageError::Unresolved(_) => error,
        };
        let told = timeout_at(deadline, remote.manifest_digest(&version)).await.map_err(silent)?;
        let Some(digest) = told.map_err(unresolved)? else {
            let manifest = timeout_at(deadline, remote.manifest(&version)).await.map_err(silent)?;
            return verified(manifest.map_err(unresolved)?, pull.name.digest).map(Resolved::Manifest);
        };
        // From here on the meaning of the tag is known, so no failure lets an earlier image take its place.
        let last = self.0.pulled_tags.get(&pull.key());
        let stored = last.filter(|last| last.at_registry == digest).map_or(digest, |last| last.stored);
        match self.facts().image(pull.app, stored).filter(|image| self.is_whole(org, image)) {
            Some(image) => Ok(Resolved::Unchanged(Arc::clone(image))),
            None => {
                verified(remote.manifest(&digest.to_string()).await?, Some(digest)).map(Resolved::Manifest)
            }
        }
    }

    /// Whether live nodes have all blobs of an image.
    fn is_whole(&self, org: OrgId, image: &Image) -> bool {
        let facts = self.facts();
        let has_part =
            |part: &Digest| facts.image(image.app, *part).is_some_and(|part| self.is_whole(org, part));
        image.blobs.iter().all(|blob| self.find_blob(org, blob.digest).is_some())
            && image.parts.iter().all(has_part)
    }

    /// Of an index, the cluster keeps the images for its own architectures, with a new index if these are several.
    async fn download(
        &self,
        remote: &mut Remote,
        org: OrgId,
        pull: &Pull,
        manifest: &[u8],
    ) -> Result<(Digest, u64), ImageError> {
        let source = Some(pull.name.to_string());
        let (Manifest::Index(listed), _) = Manifest::parse(manifest)? else {
            self.download_image(remote, org, pull, manifest).await?;
            return self.publish(pull.app, manifest, None, source).await;
        };
        let mut parts = Vec::new();
        for (architecture, part) in
            manifest::for_each_fitting(&pull.architectures(), |name| manifest::choose(&listed, name))?
        {
            let bytes = verified(remote.manifest(&part.digest.to_string()).await?, Some(part.digest))?;
            self.download_image(remote, org, pull, &bytes).await?;
            parts.push((architecture, bytes));
        }
        parts.dedup_by(|(_, one), (_, other)| one == other);
        if let [(_, only)] = &parts[..] {
            return self.publish(pull.app, only, None, source).await;
        }
        for (_, bytes) in &parts {
            self.publish(pull.app, bytes, None, None).await?;
        }
        self.publish(pull.app, &manifest::index_of(&parts)?, None, source).await
    }

    async fn download_image(
        &self,
        remote: &mut Remote,
        org: OrgId,
        pull: &Pull,
        manifest: &[u8],
    ) -> Result<(), ImageError> {
        let (Manifest::Image { config, layers }, _) = Manifest::parse(manifest)? else {
            return Err(ImageError::Invalid(format!("{} is an index of indexes", pull.name)));
        };
        let total = config.size + layers.iter().map(|layer| layer.size).sum::<u64>();
        let progress = self.0.transfers.begin(pull.app, pull.name.to_string(), "pulling", total);
        self.download_blob(remote, org, config, &progress).await?;
        self.fetch((pull.app, digest_of(manifest)), &[config], None).await?;
        let config = self.0.store.document(config.digest).await?;
        manifest::for_each_fitting(&pull.architectures(), |name| ProcessConfig::parse(&config, name))?;
        for layer in layers {
            self.download_blob(remote, org, layer, &progress).await?;
        }
        Ok(())
    }

    /// A blob that only other organizations have is downloaded again, because any registry can list any digest.
    async fn download_blob(
        &self,
        remote: &mut Remote,
        org: OrgId,
        blob: Blob,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let before = progress.done();
        if self.find_blob(org, blob.digest).is_none() {
            let mut partial = self.0.store.partial(&format!("{org}-{}", blob.digest.hex()))?;
            remote.blob(blob, &mut partial, &|offset| progress.set_done(before + offset)).await?;
            partial.commit(blob.digest, Some(org)).await?;
        }
        progress.set_done(before + blob.size);
        Ok(())
    }
}

fn verified(manifest: Vec<u8>, expected: Option<Digest>) -> Result<Vec<u8>, ImageError> {
    match (expected, digest_of(&manifest)) {
        (Some(expected), found) if expected != found => Err(ImageError::Mismatch(format!(
            "the registry sends a manifest with the digest {found} for {expected}"
        ))),
        _ => Ok(manifest),
    }
}
