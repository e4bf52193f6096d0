//! Brings an image from another registry into the cluster. One node makes all pulls, so that each blob comes once.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_events::EventKind;
use skein_model::image::{Blob, Digest, PullProgress};
use skein_model::suspicion::Proximity as _;
use skein_model::{AppId, NodeNumber, OrgId};
use skein_storage::registry::Registry as _;
use tokio::time::timeout;

use crate::blobs::digest_of;
use crate::error::ImageError;
use crate::handle::Images;
use crate::manifest::{self, Manifest, ProcessConfig};
use crate::name::ImageName;
use crate::progress::Progress;
use crate::queries::{ImageQuery, TRANSFER_TIMEOUT, encode};
use crate::remote::{Credentials, Remote};

const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which this node's registry gets an image that another node has added.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// A request to pull an image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pull {
    pub app: AppId,
    pub name: ImageName,
    pub architecture: String,
    pub credentials: Option<Credentials>,
    /// Whether the pull may reach addresses that Machines can't, such as loopback.
    pub by_operator: bool,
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
                    let mut states = self.0.config.registry.watch();
                    let applied =
                        timeout(CATCH_UP_TIMEOUT, states.wait_for(|(applied, _)| *applied >= index));
                    let behind =
                        |_| ImageError::Unavailable("this node's registry is behind; try again".into());
                    return applied.await.map(|_| digest).map_err(behind);
                }
            }
        }
        Ok(self.pull_here(pull).await?.0)
    }

    /// The pull that is under way for an app.
    pub async fn pull_progress(&self, app: AppId) -> Result<Option<PullProgress>, ImageError> {
        match self.pullers().first() {
            Some(node) => self.ask(*node, ImageQuery::<()>::Progress(app), PROGRESS_TIMEOUT).await?,
            None => Ok(self.progress(app)),
        }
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
            .map_err(|_| "this release does not know the query".to_owned())?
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
            self.0.config.registry.catch_up().await?;
        }
        let (this, org) = (self.clone(), self.org_of(pull.app)?);
        let lock = self.0.pull_locks.lock(org).await;
        self.detached(async move {
            let _lock = lock;
            let event = skein_events::event(
                EventKind::ImagePull,
                format!("{} is pulled from its registry", pull.name),
            );
            let pulled = timeout(TRANSFER_TIMEOUT, this.download(org, &pull)).await;
            let error = match &pulled {
                Ok(result) => result.as_ref().err().map(ToString::to_string),
                Err(elapsed) => Some(elapsed.to_string()),
            };
            skein_events::finish(event.of_app(pull.app).with_error(error));
            pulled.unwrap_or_else(|_| {
                Err(ImageError::Unavailable(format!("the pull of {} took over an hour", pull.name)))
            })
        })
        .await
    }

    async fn download(&self, org: OrgId, pull: &Pull) -> Result<(Digest, u64), ImageError> {
        let Pull { app, name, architecture, credentials, by_operator } = pull;
        let check = (!by_operator).then_some(self.0.config.check_address);
        let mut remote = Remote::new(name, &self.0.config.mirrors, credentials.clone(), check)?;
        let mut bytes = verified(remote.manifest(&name.version()).await?, name.digest)?;
        if let (Manifest::Index(parts), _) = Manifest::parse(&bytes)? {
            let digest = manifest::choose(&parts, architecture)?.digest;
            bytes = verified(remote.manifest(&digest.to_string()).await?, Some(digest))?;
        }
        let (Manifest::Image { config, layers }, _) = Manifest::parse(&bytes)? else {
            return Err(ImageError::Invalid(format!("{name} is an index of indexes")));
        };
        let total = config.size + layers.iter().map(|layer| layer.size).sum::<u64>();
        let progress = self.0.transfers.begin(*app, name.to_string(), "pulling", total);
        self.download_blob(&mut remote, org, config, &progress).await?;
        self.fetch((*app, digest_of(&bytes)), &[config], None).await?;
        ProcessConfig::parse(&self.0.store.document(config.digest).await?, architecture)?;
        for layer in layers {
            self.download_blob(&mut remote, org, layer, &progress).await?;
        }
        self.publish(*app, &bytes, None, Some(name.to_string())).await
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
