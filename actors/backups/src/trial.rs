//! Tries each operation that backups need of a store.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use crate::error::BackupError;
use crate::store::Store;

const CONTENT: &[u8] = b"This object is left from a trial of the store, and can be deleted.\n";

/// The operations that have failed, with the store's words.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    /// Returns whether the operation has worked.
    fn note<T>(&mut self, operation: &str, result: Result<T, BackupError>) -> bool {
        let Err(error) = result else { return true };
        let reason = if let BackupError::Store { reason, .. } = error { reason } else { error.to_string() };
        self.0.push(format!("{operation} fails ({reason})"));
        false
    }
}

impl Store {
    /// Tries the store with objects whose names begin with `name` in `directory`. Returns warnings about what does not
    /// work and only costs space.
    ///
    /// # Errors
    /// [`BackupError::Store`] with each operation that fails and that backups can't do without.
    pub(crate) async fn try_operations(
        &self,
        directory: &str,
        name: &str,
    ) -> Result<Vec<String>, BackupError> {
        let [whole, in_parts, aborted] =
            ["whole", "parts", "aborted"].map(|kind| format!("{directory}/{name}.{kind}"));
        let mut failures = Failures::default();
        let mut warnings = Failures::default();
        // After this failure, the store is mostly down or refuses the credentials, and each operation would wait for it.
        if failures.note("writing an object", self.put(&whole, CONTENT.to_vec()).await) {
            let [whole, in_parts, aborted] = [whole, in_parts, aborted].map(Path::from);
            failures.note("reading an object", self.expect(&whole, Some(CONTENT)).await);
            failures.note("asking for an object that does not exist", self.expect(&aborted, None).await);
            failures.note("listing objects", self.expect_listed(directory, &whole).await);
            if failures.note("a multipart upload", self.upload_in_parts(&in_parts).await) {
                let aborting = async { self.objects.put_multipart(&aborted).await?.abort().await };
                warnings.note(
                    "the parts of failed uploads will stay in the store: aborting a multipart upload",
                    aborting.await.map_err(|error| self.failed(&error)),
                );
            }
            let deleted = self.delete(&whole).await.and(self.delete(&in_parts).await);
            warnings.note("old backups will stay in the store: deleting an object", deleted);
        }
        if self.keeps_versions.load(Ordering::Relaxed) {
            warnings.0.push(
                "the bucket keeps deleted objects as versions, so old backups take space until a lifecycle rule of the \
                 bucket removes them"
                    .into(),
            );
        }
        if failures.0.is_empty() { Ok(warnings.0) } else { Err(self.wrong(&failures.0.join(", and "))) }
    }

    fn wrong(&self, reason: &str) -> BackupError {
        BackupError::Store { location: self.settings.location.clone(), reason: reason.to_owned() }
    }

    async fn expect(&self, path: &Path, content: Option<&[u8]>) -> Result<(), BackupError> {
        let is_right = self.get(path).await?.as_deref() == content;
        if is_right { Ok(()) } else { Err(self.wrong("the answer is not what was written")) }
    }

    async fn expect_listed(&self, directory: &str, path: &Path) -> Result<(), BackupError> {
        let is_listed = self.list(directory).await?.iter().any(|object| object.location == *path);
        if is_listed { Ok(()) } else { Err(self.wrong("a new object is not listed")) }
    }

    async fn upload_in_parts(&self, path: &Path) -> Result<(), BackupError> {
        let uploading = async {
            let mut upload = self.objects.put_multipart(path).await?;
            upload.put_part(Bytes::from_static(CONTENT).into()).await?;
            upload.complete().await
        };
        uploading.await.map(drop).map_err(|error| self.failed(&error))
    }
}
