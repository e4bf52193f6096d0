//! Objects in a directory or a bucket, plain or encrypted.

use std::error::Error;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use skein_api_types::backups::BackupStore;
use tokio::io::AsyncWriteExt as _;

use crate::cipher::{BackupKey, Opener, PublicKey, Sealer};
use crate::error::BackupError;
use crate::s3::{self, RetryLimit};

/// The size of the parts of an upload. S3 allows 10,000 of them, so those of larger objects are larger.
const PART_BYTES: u64 = 16 << 20;

/// The next bytes of an object; `None` after the last ones.
pub(crate) type ObjectChunks<'a> = BoxStream<'a, Result<Bytes, BackupError>>;

#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) objects: Arc<dyn ObjectStore>,
    /// Whether a deletion has shown that the bucket keeps deleted objects as versions.
    pub(crate) keeps_versions: Arc<AtomicBool>,
    pub(crate) settings: BackupStore,
}

/// The encrypted objects of one key.
pub(crate) fn directory_of(key: PublicKey) -> String {
    format!("objects/{}", key.id())
}

/// The text of an error, in which the message of an S3 server takes the place of its XML document.
fn without_xml(error: &str) -> String {
    let message = error.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    let text = match (error.split_once('<'), message) {
        (Some((status, _)), Some((message, _))) => format!("{status}{}", message.trim_end_matches('.')),
        _ => error.to_owned(),
    };
    text.chars().take(400).collect()
}

impl Store {
    /// Opens a store, and creates its directory if that is missing.
    pub(crate) fn create(store: &BackupStore, patience: RetryLimit) -> Result<Self, BackupError> {
        if store.is_directory() {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&store.location);
            created.map_err(|error| BackupError::unusable(store, error))?;
        }
        Self::open(store, patience)
    }

    pub(crate) fn open(store: &BackupStore, patience: RetryLimit) -> Result<Self, BackupError> {
        let location = &store.location;
        let keeps_versions = Arc::<AtomicBool>::default();
        let objects: Arc<dyn ObjectStore> = match location.strip_prefix("s3://") {
            Some(path) => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                let bucket = s3::bucket(store, (bucket, prefix), patience, Arc::clone(&keeps_versions))?;
                Arc::new(PrefixStore::new(bucket, prefix))
            }
            None if store.is_directory() => {
                let directory = LocalFileSystem::new_with_prefix(location)
                    .map_err(|error| BackupError::unusable(store, error))?;
                Arc::new(directory.with_fsync(true))
            }
            None => {
                return Err(BackupError::unusable(
                    store,
                    "write s3://BUCKET/PREFIX, or the absolute path of a directory on a server",
                ));
            }
        };
        Ok(Self { objects, keeps_versions, settings: store.clone() })
    }

    pub(crate) fn failed(&self, error: &(dyn Error + 'static)) -> BackupError {
        let cause = std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error);
        BackupError::Store {
            location: self.settings.location.clone(),
            reason: without_xml(&cause.to_string()),
        }
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<ObjectMeta>, BackupError> {
        self.objects.list(Some(&directory.into())).try_collect().await.map_err(|error| self.failed(&error))
    }

    pub(crate) async fn put(&self, path: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.objects.put(&path.into(), bytes.into()).await.map(drop).map_err(|error| self.failed(&error))
    }

    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>, BackupError> {
        match async { self.objects.get(path).await?.bytes().await }.await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            result => result.map(Some).map_err(|error| self.failed(&error)),
        }
    }

    /// Works on a path in the store if that is a directory. A bucket needs no such work.
    pub(crate) async fn in_directory(
        &self,
        path: &str,
        work: impl FnOnce(&std::path::Path) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        if !self.settings.is_directory() {
            return Ok(());
        }
        let path = std::path::Path::new(&self.settings.location).join(path);
        tokio::task::spawn_blocking(move || work(&path)).await?.map_err(|error| self.failed(&error))
    }

    pub(crate) async fn delete(&self, path: &Path) -> Result<(), BackupError> {
        match self.objects.delete(path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Encrypts and stores an object of about `size` bytes. It appears only when it is whole.
    pub(crate) async fn seal(
        &self,
        key: PublicKey,
        name: &str,
        size: u64,
        mut plain: ObjectChunks<'_>,
    ) -> Result<(), BackupError> {
        self.in_directory("", move |directory| folder_tree::Disk::at(directory)?.check_room(size)).await?;
        let path = format!("{}/{name}", directory_of(key));
        let part_bytes = PART_BYTES.max(size / 9_000) as usize;
        let mut writer = BufWriter::with_capacity(Arc::clone(&self.objects), path.into(), part_bytes)
            .with_max_concurrency(2);
        let mut sealer = Sealer::new(key, name);
        let written = async {
            loop {
                let piece = plain.try_next().await?;
                writer
                    .put(sealer.push(piece.as_deref()).into())
                    .await
                    .map_err(|error| self.failed(&error))?;
                if piece.is_none() {
                    return Ok(());
                }
            }
        };
        let Err(error) = written.await else {
            return writer.shutdown().await.map_err(|error| self.failed(&error));
        };
        if let Err(error) = writer.abort().await {
            tracing::warn!(%error, name, "the parts of a failed upload remain in the store");
        }
        Err(error)
    }

    /// The plain bytes of an object. They end with an error unless it is whole.
    pub(crate) async fn unseal(&self, key: &BackupKey, name: &str) -> Result<ObjectChunks<'_>, BackupError> {
        let sealed = match self.objects.get(&format!("{}/{name}", directory_of(key.public())).into()).await {
            Err(object_store::Error::NotFound { .. }) => return Err(BackupError::Damaged(name.to_owned())),
            found => found.map_err(|error| self.failed(&error))?.into_stream(),
        };
        let next = move |state: Option<(BoxStream<'static, object_store::Result<Bytes>>, Opener)>| async move {
            let Some((mut sealed, mut opener)) = state else { return Ok(None) };
            let piece = sealed.try_next().await.map_err(|error| self.failed(&error))?;
            Ok(Some((opener.push(piece.as_deref())?.into(), piece.map(|_| (sealed, opener)))))
        };
        Ok(futures_util::stream::try_unfold(Some((sealed, Opener::new(key, name))), next).boxed())
    }

    pub(crate) async fn unseal_whole(&self, key: &BackupKey, name: &str) -> Result<Vec<u8>, BackupError> {
        Ok(self.unseal(key, name).await?.try_collect::<Vec<_>>().await?.concat())
    }
}

pub(crate) fn one_piece(bytes: impl Into<Bytes>) -> ObjectChunks<'static> {
    futures_util::stream::iter([Ok(bytes.into())]).boxed()
}
