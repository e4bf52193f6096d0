//! The blobs of a node, as files that are named by their digests. A blob gets its name only after it was verified.

use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use skein_model::OrgId;
use skein_model::image::{Blob, Digest};
use tokio::task::spawn_blocking;

use crate::error::ImageError;
use crate::limits::{MAX_DOCUMENT_BYTES, MAX_IMAGE_BYTES};

/// How many bytes of a transfer are written at once.
const BATCH_BYTES: usize = 1 << 20;

pub fn digest_of(bytes: &[u8]) -> Digest {
    Digest(skein_cluster::identity::sha256(bytes))
}

/// The digest and the size of everything that a reader has.
pub(crate) fn measure(mut reader: impl Read) -> io::Result<Blob> {
    let mut context = Context::new(&SHA256);
    let mut buffer = vec![0; BATCH_BYTES];
    let mut size = 0;
    while let length @ 1.. = reader.read(&mut buffer)? {
        context.update(&buffer[..length]);
        size += length as u64;
    }
    let digest = context.finish().as_ref().try_into().map_err(io::Error::other)?;
    Ok(Blob { digest: Digest(digest), size })
}

/// Refuses further data when the disk of `file` is nearly full.
pub(crate) fn check_space(file: &File) -> Result<(), ImageError> {
    if folder_tree::Disk::of(file)?.has_room(0) { Ok(()) } else { Err(ImageError::DiskFull) }
}

/// Creates a directory that only the node can enter. Images contain set-user-id programs.
pub(crate) fn create_private(directory: PathBuf) -> io::Result<PathBuf> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    Ok(directory)
}

#[derive(Debug, Clone)]
pub(crate) struct BlobStore {
    pub(crate) blobs: PathBuf,
    /// Transfers that are under way, or that broke and can be resumed.
    pub(crate) partial: PathBuf,
    /// An empty file `<organization>-<digest>` says that the organization has brought a blob that no image of it lists
    /// yet.
    pub(crate) grants: PathBuf,
}

impl BlobStore {
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let below = |name| create_private(directory.join(name));
        Ok(Self { blobs: below("blobs")?, partial: below("partial")?, grants: below("grants")? })
    }

    pub(crate) fn path(&self, digest: Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    pub(crate) fn size(&self, digest: Digest) -> Option<u64> {
        fs::metadata(self.path(digest)).ok().map(|file| file.len())
    }

    pub(crate) fn has(&self, blob: &Blob) -> bool {
        self.size(blob.digest) == Some(blob.size)
    }

    pub(crate) fn grant(&self, org: OrgId, digest: Digest) -> io::Result<()> {
        File::create(self.grants.join(format!("{org}-{}", digest.hex()))).map(drop)
    }

    pub(crate) fn is_granted(&self, org: OrgId, digest: Digest) -> bool {
        self.grants.join(format!("{org}-{}", digest.hex())).exists()
    }

    /// Reads a manifest or a configuration.
    pub(crate) async fn document(&self, digest: Digest) -> Result<Vec<u8>, ImageError> {
        let this = self.clone();
        spawn_blocking(move || {
            let mut bytes = Vec::new();
            File::open(this.path(digest))?.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes)?;
            if digest_of(&bytes) != digest {
                this.verify(digest)?;
            }
            Ok(bytes)
        })
        .await?
    }

    /// Removes a blob that the disk has changed, so that it is fetched again. Blocks.
    pub(crate) fn verify(&self, digest: Digest) -> Result<(), ImageError> {
        if measure(File::open(self.path(digest))?)?.digest == digest {
            return Ok(());
        }
        fs::remove_file(self.path(digest))?;
        Err(ImageError::Unavailable(format!(
            "the node's copy of {digest} was damaged and is removed; try again"
        )))
    }

    pub(crate) async fn read(&self, digest: Digest, offset: u64, length: usize) -> Result<Bytes, ImageError> {
        let path = self.path(digest);
        spawn_blocking(move || {
            let mut bytes = vec![0; length];
            File::open(path)?.read_exact_at(&mut bytes, offset)?;
            Ok(bytes.into())
        })
        .await?
    }

    /// Opens the transfer with this name, which continues where it has ended. The caller ensures that no other task has
    /// it open.
    pub(crate) fn partial(&self, name: &str) -> io::Result<PartialBlob> {
        let path = self.partial.join(name);
        let file = File::options().create(true).append(true).open(&path)?;
        let length = file.metadata()?.len();
        Ok(PartialBlob {
            store: self.clone(),
            file: Arc::new(file),
            path,
            length,
            pending: Vec::new(),
            lock: None,
        })
    }
}

/// A blob that arrives.
#[derive(Debug)]
pub struct PartialBlob {
    store: BlobStore,
    file: Arc<File>,
    path: PathBuf,
    /// With the bytes that are pending.
    length: u64,
    pending: Vec<u8>,
    pub(crate) lock: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl PartialBlob {
    /// The number of bytes so far.
    pub fn offset(&self) -> u64 {
        self.length
    }

    /// # Errors
    /// Beyond the limit of an image, and when the disk is full. The bytes so far are removed then.
    pub async fn append(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.length += bytes.len() as u64;
        if self.length > MAX_IMAGE_BYTES {
            self.discard()?;
            return Err(ImageError::Invalid(format!("a blob has more than {} GiB", MAX_IMAGE_BYTES >> 30)));
        }
        self.pending.extend_from_slice(bytes);
        if self.pending.len() >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    /// # Errors
    /// When the disk is full. The bytes so far are removed then.
    pub async fn flush(&mut self) -> Result<(), ImageError> {
        let file = Arc::clone(&self.file);
        let pending = std::mem::take(&mut self.pending);
        let write = move || check_space(&file).and_then(|()| Ok((&*file).write_all(&pending)?));
        let written = spawn_blocking(write).await?;
        if written.is_err() {
            self.discard()?;
        }
        written
    }

    pub fn discard(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }

    /// Verifies the bytes and makes them a blob, which `org` may use from then on.
    ///
    /// # Errors
    /// [`ImageError::Mismatch`] if they have another digest. They are removed then.
    pub async fn commit(mut self, digest: Digest, org: Option<OrgId>) -> Result<(), ImageError> {
        self.flush().await?;
        spawn_blocking(move || {
            let found = measure(File::open(&self.path)?)?;
            if found.digest != digest {
                self.discard()?;
                let Blob { digest: other, size } = found;
                return Err(ImageError::Mismatch(format!(
                    "the {size} bytes of blob {digest} have the digest {other}"
                )));
            }
            self.file.sync_data()?;
            org.map_or(Ok(()), |org| self.store.grant(org, digest))?;
            fs::rename(&self.path, self.store.path(digest))?;
            Ok(folder_tree::sync_names(&self.store.blobs)?)
        })
        .await?
    }
}
