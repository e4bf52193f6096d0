//! Reads a backup through.

use futures_util::TryStreamExt as _;
use skein_api_types::backups::{VerifiedJson, VerifyBackup};
use skein_cluster::BoxFuture;

use crate::catalog::{Object, StoredCopy};
use crate::error::BackupError;
use crate::handle::Backups;
use crate::opened::Opened;
use crate::requests::Request;
use crate::s3::RetryLimit;
use crate::store::directory_of;

impl Backups {
    pub fn verify(&self, request: VerifyBackup) -> BoxFuture<'_, Result<VerifiedJson, BackupError>> {
        Box::pin(async move {
            let _busy = self.busy.lock().await;
            let is_own = request.store.is_none();
            let store = self.store_or_own(request.store, RetryLimit::Minutes)?;
            let backup = Opened::find(store, request.key.parse()?, request.backup.as_deref()).await?;
            let mut damaged = Vec::new();
            for (part, object) in &backup.parts {
                match self.read_through(&backup, object).await {
                    Err(BackupError::Damaged(file)) => {
                        let mut line = format!("{part}: {file} is missing, cut off or altered");
                        if is_own && let Err(error) = self.distrust(&backup, object).await {
                            line += &format!(", and later backups may still rely on it: {error}");
                        }
                        damaged.push(line);
                    }
                    result => result?,
                }
            }
            let size = backup.parts.values().map(|object| object.size).sum();
            Ok(VerifiedJson { backup: backup.id, size, damaged, gaps: backup.notes })
        })
    }

    pub(crate) async fn read_through(&self, backup: &Opened, object: &Object) -> Result<(), BackupError> {
        if let Some(copy) = StoredCopy::named(&object.name) {
            let password = backup.key.password(copy.seal)?;
            return self
                .verify_copy(&self.repositories(&backup.store, backup.key.public())?, copy, password)
                .await;
        }
        backup
            .store
            .unseal(&backup.key, &object.name)
            .await?
            .try_for_each(|_| std::future::ready(Ok(())))
            .await
    }

    /// Makes the next backup store a part anew that it would otherwise share with this one.
    async fn distrust(&self, backup: &Opened, object: &Object) -> Result<(), BackupError> {
        if let Some(copy) = StoredCopy::named(&object.name)
            && let Some(volume) = self.facts().volume(&copy.volume)
        {
            self.ask(volume.node, Request::Retire(copy)).await?;
        } else if object.is_blob() {
            backup
                .store
                .delete(&format!("{}/{}", directory_of(backup.key.public()), object.name).into())
                .await?;
        }
        Ok(())
    }
}
