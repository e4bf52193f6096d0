//! Keeps the images that one run of a scenario has built or pulled, for the clusters of further runs.
//!
//! Each image is an OCI layout in a directory of its own. The cache lives as long as one command, so it never asks
//! whether a tag or a source file has changed.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use http_body_util::BodyExt as _;
use serde::{Deserialize, Serialize};
use skein_api_client::Client;
use skein_images::digest_of;
use skein_images::local::LocalImage;
use skein_images::manifest::Manifest;
use skein_model::AppName;
use skein_model::image::Digest;
use tempfile::TempDir;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ImageCache {
    pub(crate) directory: PathBuf,
}

/// The place of one image.
#[derive(Debug, Clone)]
pub(crate) struct CacheEntry(PathBuf);

impl ImageCache {
    /// `key` is everything that decides the content of the image.
    pub(super) fn entry(&self, key: &impl Serialize) -> anyhow::Result<CacheEntry> {
        let key = serde_json::to_vec(key).context("name the image in the cache")?;
        Ok(CacheEntry(self.directory.join(digest_of(&key).hex())))
    }
}

impl CacheEntry {
    /// Blocks.
    pub(super) fn read(&self, architecture: &str) -> anyhow::Result<Option<LocalImage>> {
        if !self.0.exists() {
            return Ok(None);
        }
        Ok(Some(LocalImage::read(&self.0, None, architecture)?))
    }

    /// Blocks.
    pub(super) fn write(&self, image: &LocalImage) -> anyhow::Result<()> {
        let layout = self.begin(&image.manifest)?;
        for local in &image.blobs {
            io::copy(&mut local.open()?, &mut File::create(blob_path(layout.path(), local.blob.digest))?)?;
        }
        Ok(self.commit(layout)?)
    }

    /// Copies an image of `app` out of the cluster.
    pub(super) async fn download(&self, client: &Client, app: &AppName, image: Digest) -> anyhow::Result<()> {
        let manifest = client.manifest(app, image).await?;
        let layout = self.begin(&manifest)?;
        for blob in Manifest::parse(&manifest)?.0.blobs() {
            let mut file = File::create(blob_path(layout.path(), blob.digest))?;
            let mut body = client.blob(app, blob.digest).await?;
            while let Some(frame) = body.frame().await {
                if let Some(bytes) = frame?.data_ref() {
                    file.write_all(bytes)?;
                }
            }
        }
        Ok(self.commit(layout)?)
    }

    /// A layout with the manifest, but without its blobs.
    fn begin(&self, manifest: &[u8]) -> anyhow::Result<TempDir> {
        let layout = tempfile::tempdir_in(self.0.with_file_name(""))?;
        let digest = digest_of(manifest);
        fs::create_dir_all(layout.path().join("blobs/sha256"))?;
        fs::write(blob_path(layout.path(), digest), manifest)?;

        let index = serde_json::json!({
            "schemaVersion": 2,
            "manifests": [{ "digest": digest, "size": manifest.len() }],
        });
        fs::write(layout.path().join("index.json"), index.to_string())?;
        Ok(layout)
    }

    /// Parallel runs see a whole image or none.
    fn commit(&self, mut layout: TempDir) -> io::Result<()> {
        match fs::rename(layout.path(), &self.0) {
            Ok(()) => layout.disable_cleanup(true),
            // Another run has stored the image meanwhile.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn blob_path(layout: &Path, digest: Digest) -> PathBuf {
    layout.join(format!("blobs/sha256/{}", digest.hex()))
}
