//! Brings an image into an app, in two steps. The first can fail without having changed the cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use skein_api_client::Client;
use skein_api_types::StatusJson;
use skein_images::local::{Ignore, LocalError, LocalImage};
use skein_images::{CLUSTER_REGISTRY, ImageName};
use skein_model::AppName;
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::builder::Build;
use super::{TRANSFER_TIMEOUT, credentials, upload};
use crate::progress::while_pulling;
use crate::{out, text};

/// As skopeo and Podman write them.
const LOCAL_PREFIXES: [&str; 3] = ["oci:", "oci-archive:", "docker-archive:"];
const ARCHIVE_SUFFIXES: [&str; 3] = [".tar", ".tar.gz", ".tgz"];

/// An image that is ready to be sent.
#[derive(Debug)]
pub(crate) enum ReadyImage {
    Local { image: LocalImage, _build_output: Option<TempDir> },
    InRegistry(ImageName),
}

/// The architecture of the cluster's images.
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
    /// An image in a registry or on this computer. A relative path starts at `folder`.
    pub(crate) async fn named(name: &str, folder: &Path, architecture: &str) -> anyhow::Result<Self> {
        let Some((path, tag)) = local_place(name.trim(), folder) else {
            return Ok(Self::InRegistry(name.parse()?));
        };
        let architecture = architecture.to_owned();
        Self::local(None, move || LocalImage::read(&path, tag.as_deref(), &architecture)).await
    }

    pub(crate) async fn build(build: &Build, architecture: &str) -> anyhow::Result<Self> {
        let output =
            tempfile::Builder::new().prefix("skein-build-").tempdir().context("make a temporary folder")?;
        let (archive, architecture) =
            (build.run(output.path(), architecture).await?, architecture.to_owned());
        Self::local(Some(output), move || LocalImage::read(&archive, None, &architecture)).await
    }

    /// Packs a folder. `ignore_file` replaces its `.dockerignore`.
    pub(crate) async fn pack(folder: PathBuf, ignore_file: Option<PathBuf>) -> anyhow::Result<Self> {
        let usual = || Some(folder.join(".dockerignore")).filter(|path| path.exists());
        let patterns = match ignore_file.or_else(usual) {
            Some(path) => text::read_file(&path)
                .and_then(|text| text.context("there is no such file"))
                .with_context(|| format!("read {}", path.display()))?,
            None => String::new(),
        };
        out::note(&format!("packing {}", folder.display()));
        Self::local(None, move || LocalImage::pack(&folder, &Ignore::parse(&patterns))).await
    }

    async fn local(
        build_output: Option<TempDir>,
        read: impl FnOnce() -> Result<LocalImage, LocalError> + Send + 'static,
    ) -> anyhow::Result<Self> {
        Ok(Self::Local { image: spawn_blocking(read).await??, _build_output: build_output })
    }

    /// Returns the name for Machines. It has the digest, so that all of them get the same image.
    pub(crate) async fn send(&self, client: &Client, app: &AppName) -> anyhow::Result<String> {
        let client = client.with_timeout(TRANSFER_TIMEOUT);
        match self {
            Self::Local { image, .. } => {
                let digest = upload::upload(&client, app, image).await.context("upload the image")?;
                Ok(format!("{CLUSTER_REGISTRY}/{app}@{digest}"))
            }
            Self::InRegistry(name) => {
                let registry = name.registry.as_ref().map(|host| format!("{host}/")).unwrap_or_default();
                let tag = name.tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
                let written = format!("{registry}{}{tag}", name.repository);
                let digest = name.digest.map(|digest| format!("@{digest}")).unwrap_or_default();
                let request = credentials::request(format!("{written}{digest}"), name.host());
                let pull = client.pull_image(app, &request).into_future();
                let pinned =
                    while_pulling("the cluster", pull, || client.pull_progress(app).into_future()).await;
                let digest = pinned.with_context(|| format!("pull {}", request.image))?.digest;
                out::note(&format!("{written} is {digest}"));
                Ok(format!("{written}@{digest}"))
            }
        }
    }
}

/// The path and the tag of an image on this computer.
fn local_place(name: &str, folder: &Path) -> Option<(PathBuf, Option<String>)> {
    let Some(rest) = LOCAL_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) else {
        let is_archive = ARCHIVE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) && !name.contains(':');
        return is_archive.then(|| (folder.join(name), None));
    };
    // The name of a folder can contain a colon too.
    match rest.split_once(':').filter(|_| !folder.join(rest).exists()) {
        Some((path, tag)) => Some((folder.join(path), Some(tag.to_owned()).filter(|tag| !tag.is_empty()))),
        None => Some((folder.join(rest), None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_or_suffix_names_an_image_on_this_computer() {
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
