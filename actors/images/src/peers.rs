//! Fetches blobs from other nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::bulk::{PART_BYTES, Parts};
use skein_model::image::{Blob, Digest};
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber};

use crate::blobs::PartialBlob;
use crate::error::ImageError;
use crate::handle::Images;
use crate::progress::Progress;

/// A transfer ends after this many rounds through all nodes without a further byte.
const MAX_IDLE_ROUNDS: u32 = 3;
const ROUND_PAUSE: Duration = Duration::from_secs(1);

impl Images {
    /// Answers [`Query::Blob`].
    pub async fn answer_blob(&self, digest: Digest, offset: u64, length: u32) -> Result<Bytes, String> {
        let length = u64::from(length).min(PART_BYTES) as usize;
        self.0.store.read(digest, offset, length).await.map_err(|error| error.to_string())
    }

    /// Fetches the blobs that this node lacks, from their holders and from `sender`.
    pub(crate) async fn fetch(
        &self,
        (app, image): (AppId, Digest),
        blobs: &[Blob],
        sender: Option<NodeNumber>,
    ) -> Result<(), ImageError> {
        let missing: Vec<Blob> = blobs.iter().filter(|blob| !self.0.store.has(blob)).copied().collect();
        if missing.is_empty() {
            return Ok(());
        }
        let total = missing.iter().map(|blob| blob.size).sum();
        let this = self.clone();
        let progress = self.0.transfers.begin(app, image.to_string(), "fetching", total);
        self.detached(async move {
            for blob in missing {
                let before = progress.done();
                this.fetch_blob(blob, sender, &progress).await?;
                progress.set_done(before + blob.size);
            }
            Ok(())
        })
        .await
    }

    async fn fetch_blob(
        &self,
        blob: Blob,
        sender: Option<NodeNumber>,
        progress: &Arc<Progress>,
    ) -> Result<(), ImageError> {
        let name = blob.digest.hex();
        let before = progress.done();
        let _lock = self.0.transfer_locks.lock(name.clone()).await;
        let mut reason = "no live node has it".to_owned();
        let mut idle_rounds = 0;
        let mut furthest = 0;
        while !self.0.store.has(&blob) {
            if idle_rounds == MAX_IDLE_ROUNDS {
                return Err(ImageError::Unavailable(format!(
                    "blob {} of the image can't be fetched: {reason}; deploy or push the image again, or see `skein status`",
                    blob.digest
                )));
            }
            tokio::time::sleep(ROUND_PAUSE * idle_rounds).await;
            idle_rounds += 1;
            for node in sender.into_iter().chain(self.holders(blob.digest)) {
                let mut partial = self.0.store.partial(&name)?;
                let report = |offset| progress.set_done(before + offset);
                let received = self.receive(node, blob, &mut partial, &report).await;
                if partial.offset() > furthest {
                    furthest = partial.offset();
                    idle_rounds = 0;
                }
                let stored = match received {
                    Ok(()) => partial.commit(blob.digest, None).await,
                    Err(ImageError::DiskFull) => Err(ImageError::DiskFull),
                    Err(error) => partial.flush().await.and(Err(error)),
                };
                match stored {
                    Ok(()) | Err(ImageError::DiskFull) => return stored,
                    Err(error) => reason = format!("from {}: {error}", self.name_of(node)),
                }
            }
        }
        Ok(())
    }

    /// Appends the rest of a blob from one node.
    async fn receive(
        &self,
        node: NodeNumber,
        Blob { digest, size }: Blob,
        partial: &mut PartialBlob,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<(), ImageError> {
        let query = move |offset, length| Query::Blob { digest, offset, length };
        let mut parts = Parts::new(self.0.config.backhaul.clone(), node, partial.offset()..size, query);
        while let Some(part) = parts.next().await {
            partial.append(&part.map_err(|error| ImageError::Unavailable(error.to_string()))?).await?;
            report(partial.offset());
        }
        Ok(())
    }
}
