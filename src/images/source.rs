//! Brings an image into an app, in two steps. The first can fail without having changed the cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use skein_api_client::Client;
use skein_api_types::StatusJson;
use skein_api_types::images::PulledImage;
use skein_images::local::{Ignore, LocalImage};
use skein_images::manifest::for_each_fitting;
use skein_images::{CLUSTER_REGISTRY, ImageName, digest_of};
use skein_model::AppName;
use skein_model::image::Digest;
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::builder::Build;
use super::cache::{CacheEntry, ImageCache};
use super::ignore_file::{DOCKERIGNORE, is_env_file};
use super::{TRANSFER_TIMEOUT, credentials, upload};
use crate::out;
use crate::progress::while_pulling;

/// As skopeo and Podman write them.
const LOCAL_PREFIXES: [&str; 3] = ["oci:", "oci-archive:", "docker-archive:"];
const ARCHIVE_SUFFIXES: [&str; 3] = [".tar", ".tar.gz", ".tgz"];
const KEEPING: &str = "keep the image for further runs";

/// An image that is ready to be sent.
#[derive(Debug)]
pub(crate) enum ReadyImage {
    /// With one for each architecture, or one for all.
    Local { parts: Vec<(String, LocalImage)>, _build_outputs: Vec<TempDir> },
    /// With the entry of a cache that gets a copy after the pull.
    InRegistry(ImageName, Option<CacheEntry>),
}

/// The architecture of the node that answers.
///
/// # Errors
/// When the cluster runs none.
pub(crate) fn architecture(status: &StatusJson) -> anyhow::Result<&str> {
    if status.isolation == "portable" {
        bail!(
            "the nodes run no images, because their isolation is `portable`: an image needs namespaces, and `skein doctor` \
             says what is missing"
        );
    }
    status.image_architecture.as_deref().context("the cluster runs images once all its nodes are upgraded")
}

impl ReadyImage {
    /// An image in a registry or on this host. A relative path starts at `directory`.
    pub(crate) async fn named(client: &Client, name: &str, directory: &Path) -> anyhow::Result<Self> {
        Self::named_or_cached(client, name, directory, None).await
    }

    /// As [`Self::named`]. An image of a registry is pulled only if the cache lacks it.
    pub(crate) async fn named_or_cached(
        client: &Client,
        name: &str,
        directory: &Path,
        cache: Option<&ImageCache>,
    ) -> anyhow::Result<Self> {
        let usual = architecture(&client.status().await?)?.to_owned();
        let Some((path, tag)) = local_place(name.trim(), directory) else {
            let name: ImageName = name.parse()?;
            let entry = cache.map(|cache| cache.entry(&name)).transpose()?;
            return Ok(match cached(entry.as_ref(), &usual).await? {
                Some(image) => Self::Local { parts: vec![(usual, image)], _build_outputs: Vec::new() },
                None => Self::InRegistry(name, entry),
            });
        };

        let mut architectures = vec![usual];
        for name in client.nodes().await?.into_iter().filter_map(|node| node.build.architecture) {
            if !architectures.contains(&name) {
                architectures.push(name);
            }
        }
        let read =
            move || for_each_fitting(&architectures, |name| LocalImage::read(&path, tag.as_deref(), name));
        let mut parts = spawn_blocking(read).await??;
        parts.dedup_by(|(_, one), (_, other)| one.manifest == other.manifest);
        Ok(Self::Local { parts, _build_outputs: Vec::new() })
    }

    pub(crate) async fn build(
        build: &Build,
        architectures: BTreeSet<String>,
        cache: Option<&ImageCache>,
    ) -> anyhow::Result<Self> {
        let mut parts = Vec::new();
        let mut outputs = Vec::new();
        for architecture in architectures {
            let entry =
                cache.map(|cache| cache.entry(&(build.with_real_paths()?, &architecture))).transpose()?;
            if let Some(image) = cached(entry.as_ref(), &architecture).await? {
                parts.push((architecture, image));
                continue;
            }

            let output = tempfile::Builder::new()
                .prefix("skein-build-")
                .tempdir()
                .context("make a temporary directory")?;
            let archive = build.run(output.path(), &architecture).await?;
            let read = move || {
                let image = LocalImage::read(&archive, None, &architecture)?;
                if let Some(entry) = entry {
                    entry.write(&image).context(KEEPING)?;
                }
                anyhow::Ok((architecture, image))
            };
            parts.push(spawn_blocking(read).await??);
            outputs.push(output);
        }
        Ok(Self::Local { parts, _build_outputs: outputs })
    }

    pub(crate) async fn pack(directory: PathBuf, ignore: Ignore) -> anyhow::Result<Self> {
        out::note(&format!("packing {}", directory.display()));
        let warn = |path: &Path| {
            if is_env_file(path) {
                out::note(&format!(
                    "warning: {} is packed, so every token of the organization can read it; leave it out in {DOCKERIGNORE}, \
                     and use `skein secrets import`",
                    path.display()
                ));
            }
        };
        let image = spawn_blocking(move || LocalImage::pack(&directory, &ignore, warn)).await??;
        Ok(Self::Local { parts: vec![(String::new(), image)], _build_outputs: Vec::new() })
    }

    /// Returns the name for Machines. It has the digest, so that all of them get the same image.
    pub(crate) async fn send(&self, client: &Client, app: &AppName) -> anyhow::Result<String> {
        self.send_as(client, app, None).await
    }

    /// The digest that an image of this host has in the cluster.
    pub(crate) fn digest(&self) -> anyhow::Result<Option<Digest>> {
        let Self::Local { parts, .. } = self else { return Ok(None) };
        Ok(Some(digest_of(&upload::top_manifest(parts)?)))
    }

    /// As [`Self::send`]. An image of this host gets the `tag`.
    pub(crate) async fn send_as(
        &self,
        client: &Client,
        app: &AppName,
        tag: Option<&str>,
    ) -> anyhow::Result<String> {
        let client = client.with_timeout(TRANSFER_TIMEOUT);
        match self {
            Self::Local { parts, .. } => {
                let digest =
                    upload::upload_all(&client, app, parts, tag).await.context("upload the image")?;
                let tag = tag.map(|tag| format!(":{tag}")).unwrap_or_default();
                Ok(format!("{CLUSTER_REGISTRY}/{app}{tag}@{digest}"))
            }
            Self::InRegistry(name, entry) => {
                let registry = name.registry.as_ref().map(|host| format!("{host}/")).unwrap_or_default();
                let tag = name.tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
                let written = format!("{registry}{}{tag}", name.repository);
                let digest = name.digest.map(|digest| format!("@{digest}")).unwrap_or_default();
                let request = credentials::request(format!("{written}{digest}"), name.host());
                let pull = client.pull_image(app, &request).into_future();
                let pinned =
                    while_pulling("the cluster", pull, || client.pull_progress(app).into_future()).await;
                let PulledImage { image, unresolved } =
                    pinned.with_context(|| format!("pull {}", request.image))?;
                if let Some(reason) = unresolved {
                    out::note(&format!(
                        "warning: the image of the last pull of {written} is used, and may be out of date: {reason}"
                    ));
                }
                let digest = image.digest;
                out::note(&format!("{written} is {digest}"));
                if let Some(entry) = entry {
                    entry.download(&client, app, digest).await.context(KEEPING)?;
                }
                Ok(format!("{written}@{digest}"))
            }
        }
    }
}

async fn cached(entry: Option<&CacheEntry>, architecture: &str) -> anyhow::Result<Option<LocalImage>> {
    let Some(entry) = entry.cloned() else { return Ok(None) };
    let architecture = architecture.to_owned();
    spawn_blocking(move || entry.read(&architecture)).await?.context("read the image of an earlier run")
}

/// The path and the tag of an image on this host.
fn local_place(name: &str, directory: &Path) -> Option<(PathBuf, Option<String>)> {
    let Some(rest) = LOCAL_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) else {
        let is_archive = ARCHIVE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) && !name.contains(':');
        return is_archive.then(|| (directory.join(name), None));
    };
    // The name of a directory can contain a colon too.
    match rest.split_once(':').filter(|_| !directory.join(rest).exists()) {
        Some((path, tag)) => Some((directory.join(path), Some(tag.to_owned()).filter(|tag| !tag.is_empty()))),
        None => Some((directory.join(rest), None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_or_suffix_names_an_image_on_this_host() {
        let place = |name| local_place(name, Path::new("/shop"));
        assert_eq!(place("oci:out:v1"), Some(("/shop/out".into(), Some("v1".to_owned()))));
        assert_eq!(place("oci:/out:"), Some(("/out".into(), None)));
        assert_eq!(
            place("docker-archive:a.tar:shop:v1"),
            Some(("/shop/a.tar".into(), Some("shop:v1".to_owned())))
        );
        assert_eq!(place("saved.tar.gz"), Some(("/shop/saved.tar.gz".into(), None)));
        assert_eq!(["nginx", "ghcr.io/oci/x:1.tar"].map(place), [None, None]);
    }
}
