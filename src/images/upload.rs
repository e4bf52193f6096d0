//! Sends the blobs that the cluster lacks, and then the manifest.

use std::io::Read as _;

use skein_api_client::Client;
use skein_images::digest_of;
use skein_images::local::LocalImage;
use skein_model::AppName;
use skein_model::image::Digest;

use crate::out;
use crate::progress::{Progress, megabytes};

/// The size of one request.
const CHUNK_BYTES: u64 = 2 << 20;

pub(super) async fn upload(client: &Client, app: &AppName, image: &LocalImage) -> anyhow::Result<Digest> {
    let mut missing = Vec::new();
    for local in &image.blobs {
        let is_repeated = missing.iter().any(|(blob, _)| *blob == local.blob);
        if !is_repeated && client.find_blob(app, local.blob.digest).optional().await?.is_none() {
            missing.push((local.blob, local));
        }
    }
    let total: u64 = missing.iter().map(|(blob, _)| blob.size).sum();
    let (mut progress, mut sent) = (Progress::default(), 0);
    for (blob, local) in missing {
        let (path, mut file) = (client.begin_upload(app).await?, local.open()?);
        loop {
            let mut chunk = Vec::new();
            if file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
                break;
            }
            if total > CHUNK_BYTES {
                progress.show("uploading the image", sent, total);
            }
            client.continue_upload(&path, &chunk).await?;
            sent += chunk.len() as u64;
        }
        client.finish_upload(&path, blob.digest).await?;
    }
    let digest = digest_of(&image.manifest);
    client.put_manifest(app, digest, &image.manifest).await?;
    drop(progress);
    let size = megabytes(image.blobs.iter().map(|local| local.blob.size).sum());
    out::note(&format!("image {digest} is stored; it has {size}, of which {sent} bytes were sent"));
    Ok(digest)
}
