//! Lists the volumes in a backup.

use std::collections::BTreeMap;

use skein_api_types::backups::{StoredVolumeJson, VerifyBackup};
use skein_cluster::BoxFuture;
use skein_model::VolumeId;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::opened::Opened;
use crate::s3::RetryLimit;

impl Backups {
    /// Without the key, apps and names are known only for the volumes that the cluster still has or misses.
    pub fn stored_volumes(
        &self,
        request: VerifyBackup,
    ) -> BoxFuture<'_, Result<Vec<StoredVolumeJson>, BackupError>> {
        Box::pin(async move {
            let store = self.store_or_own(request.store, RetryLimit::Minutes)?;
            let wanted = request.backup.as_deref();
            let now = self.facts();
            let mut then = None;
            let mut holders = BTreeMap::new();
            let parts = if request.key.is_empty() {
                let mut all = store.summaries().await?;
                all.retain(|summary| {
                    wanted.is_none_or(|id| summary.backup.id.eq_ignore_ascii_case(id.trim()))
                });
                let summary = all.pop().ok_or_else(|| BackupError::NotFound("backup".into()))?;
                if summary.parts.is_empty() {
                    return Err(BackupError::Damaged(format!("the summary of backup {}", summary.backup.id)));
                }
                summary.parts
            } else {
                let backup = Opened::find(store, request.key.parse()?, wanted).await?;
                holders = backup.holders().await?;
                then = Some(backup.facts);
                backup.parts
            };
            let facts = then.as_ref().unwrap_or(&now);
            let mut volumes = Vec::new();
            for (part, object) in parts {
                let Some(Ok(id)) = part.strip_prefix("volume-").map(str::parse::<VolumeId>) else { continue };
                let present = now.present_id(&id).clone();
                let volume = facts.volume(&id).or(now.volume(&present)).or(now.lost_volume(&present));
                volumes.push(StoredVolumeJson {
                    app: volume.and_then(|volume| Some(facts.app(volume.app)?.name.clone())),
                    name: volume.map(|volume| volume.name.clone()),
                    machine: holders.get(id.as_str()).copied(),
                    size: object.size,
                    backup: object.backup().to_owned(),
                    is_lost: now.lost_volume(&present).is_some(),
                    present_id: now.volume(&present).map(|volume| volume.id.clone()),
                    id,
                });
            }
            Ok(volumes)
        })
    }
}
