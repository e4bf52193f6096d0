//! Sends the blobs that the cluster lacks, and then the manifest.

use std::io::Read as _;
use std::time::Duration;

use skein_api_client::Client;
use skein_images::digest_of;
use skein_images::local::LocalImage;
use skein_images::manifest::index_of;
use skein_model::AppName;
use skein_model::image::Digest;
use tokio::time::Instant;

use crate::out;
use crate::progress::{Progress, megabytes};

/// The size of the first request.
const CHUNK_BYTES: u64 = 2 << 20;
/// Each request ends with an idle round trip, so requests double up to this size while they are quick.
const MAX_CHUNK_BYTES: u64 = 32 << 20;
const QUICK: Duration = Duration::from_secs(1);

/// The manifest of the only image, or an index of all.
pub(super) fn top_manifest(parts: &[(String, LocalImage)]) -> anyhow::Result<Vec<u8>> {
    if let [(_, only)] = parts {
        return Ok(only.manifest.clone());
    }
    let manifests = parts.iter().map(|(architecture, image)| (architecture.clone(), image.manifest.clone()));
    Ok(index_of(&manifests.collect::<Vec<_>>())?)
}

/// Sends the images for several architectures as one, and returns its digest.
pub(super) async fn upload_all(
    client: &Client,
    app: &AppName,
    parts: &[(String, LocalImage)],
    tag: Option<&str>,
) -> anyhow::Result<Digest> {
    for (_, image) in parts {
        upload(client, app, image).await?;
    }
    let manifest = top_manifest(parts)?;
    let digest = digest_of(&manifest);
    if tag.is_some() || parts.len() > 1 {
        client.put_manifest(app, &tag.map_or_else(|| digest.to_string(), str::to_owned), &manifest).await?;
    }
    Ok(digest)
}

async fn upload(client: &Client, app: &AppName, image: &LocalImage) -> anyhow::Result<()> {
    let mut missing = Vec::new();
    for local in &image.blobs {
        let is_repeated = missing.iter().any(|(blob, _)| *blob == local.blob);
        if !is_repeated && client.find_blob(app, local.blob.digest).optional().await?.is_none() {
            missing.push((local.blob, local));
        }
    }
    let total: u64 = missing.iter().map(|(blob, _)| blob.size).sum();
    let mut progress = Progress::default();
    let mut sent = 0;
    let mut chunk_bytes = CHUNK_BYTES;
    for (blob, local) in missing {
        let path = client.begin_upload(app).await?;
        let mut file = local.open()?;
        loop {
            let mut chunk = Vec::new();
            if file.by_ref().take(chunk_bytes).read_to_end(&mut chunk)? == 0 {
                break;
            }
            if total > CHUNK_BYTES {
                progress.show("uploading the image", sent, total);
            }
            let began = Instant::now();
            client.continue_upload(&path, &chunk).await?;
            if chunk.len() as u64 == chunk_bytes && began.elapsed() < QUICK {
                chunk_bytes = (chunk_bytes * 2).min(MAX_CHUNK_BYTES);
            }
            sent += chunk.len() as u64;
        }
        client.finish_upload(&path, blob.digest).await?;
    }
    let digest = digest_of(&image.manifest);
    client.put_manifest(app, &digest, &image.manifest).await?;
    drop(progress);
    let size = megabytes(image.blobs.iter().map(|local| local.blob.size).sum());
    out::note(&format!("image {digest} is stored; it has {size}, of which {sent} bytes were sent"));
    Ok(())
}
