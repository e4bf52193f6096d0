//! Manifests, indexes and configurations, in the formats of OCI and of Docker's schema 2.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use skein_model::image::{Blob, Digest};

use crate::blobs::digest_of;
use crate::error::ImageError;
use crate::limits::{MAX_DOCUMENT_BYTES, MAX_IMAGE_BYTES, MAX_LAYERS};

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
pub(crate) const MEDIA_TYPES: [&str; 4] = [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_INDEX];
/// The label of an image that is a packed directory.
pub(crate) const DIRECTORY_LABEL: &str = "dev.skein.folder";

/// The architecture of this binary, by the name that images use.
pub fn own_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Descriptor {
    pub digest: Digest,
    pub size: u64,
    platform: Option<Platform>,
    pub(crate) annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    pub fn blob(&self) -> Blob {
        Blob { digest: self.digest, size: self.size }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Manifest {
    Image {
        config: Blob,
        layers: Vec<Blob>,
    },
    /// The manifests of several platforms.
    Index(Vec<Descriptor>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema_version: u32,
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

impl Manifest {
    /// Reads a manifest, and returns it with its media type.
    ///
    /// # Errors
    /// When it is none, or describes an image beyond the limits.
    pub fn parse(bytes: &[u8]) -> Result<(Self, &'static str), ImageError> {
        let invalid = |reason: String| Err(ImageError::Invalid(format!("the image's manifest {reason}")));
        let document: Document = match serde_json::from_slice(bytes) {
            Ok(document) => document,
            Err(error) => return invalid(format!("can't be read: {error}")),
        };
        let is = |media_type| document.media_type.as_deref() == Some(media_type);
        let is_docker_image = is(DOCKER_MANIFEST);
        let is_docker_index = is(DOCKER_INDEX);
        match (document.schema_version, document.config, document.manifests) {
            (2, None, Some(parts)) if parts.len() > MAX_LAYERS => {
                invalid(format!("has more than {MAX_LAYERS} platforms"))
            }
            (2, None, Some(parts)) => {
                Ok((Self::Index(parts), if is_docker_index { DOCKER_INDEX } else { OCI_INDEX }))
            }
            (2, Some(config), None) => {
                let layers: Vec<Blob> = document.layers.iter().flatten().map(Descriptor::blob).collect();
                let size = layers.iter().fold(config.size, |sum, layer| sum.saturating_add(layer.size));
                if layers.len() > MAX_LAYERS {
                    return invalid(format!("has {} layers; the limit is {MAX_LAYERS}", layers.len()));
                } else if size > MAX_IMAGE_BYTES {
                    return invalid(format!(
                        "lists {} MiB; the limit is {} GiB",
                        size >> 20,
                        MAX_IMAGE_BYTES >> 30
                    ));
                } else if config.size > MAX_DOCUMENT_BYTES {
                    return invalid(format!(
                        "has a configuration of more than {} MiB",
                        MAX_DOCUMENT_BYTES >> 20
                    ));
                }
                let media_type = if is_docker_image { DOCKER_MANIFEST } else { OCI_MANIFEST };
                Ok((Self::Image { config: config.blob(), layers }, media_type))
            }
            _ => invalid("has neither the format of OCI nor that of Docker's schema 2".into()),
        }
    }

    /// The configuration and the layers.
    pub fn blobs(&self) -> Vec<Blob> {
        match self {
            Self::Image { config, layers } => [&[*config][..], layers].concat(),
            Self::Index(_) => Vec::new(),
        }
    }
}

/// The manifest of an index for Linux on an architecture. The variant that every processor can run comes first.
///
/// # Errors
/// When there is none. The message lists the platforms.
pub fn choose<'a>(parts: &'a [Descriptor], architecture: &str) -> Result<&'a Descriptor, ImageError> {
    let fits = |part: &&Descriptor| {
        part.platform
            .as_ref()
            .is_none_or(|platform| platform.os == "linux" && platform.architecture == architecture)
    };
    let rank = |part: &&'a Descriptor| {
        (part.platform.is_none(), part.platform.as_ref().map(|platform| &platform.variant))
    };
    parts.iter().filter(fits).min_by_key(rank).ok_or_else(|| {
        let platforms = parts.iter().filter_map(|part| part.platform.as_ref());
        wrong_platform(platforms.filter(|platform| platform.os != "unknown"), architecture)
    })
}

/// The results for the architectures for which `find` has one.
///
/// # Errors
/// That of the first architecture, if there is none.
pub fn for_each_fitting<T, E>(
    architectures: &[impl AsRef<str>],
    find: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<(String, T)>, E> {
    let mut found = Vec::new();
    let mut first_error = None;
    for name in architectures.iter().map(AsRef::as_ref) {
        match find(name) {
            Ok(value) => found.push((name.to_owned(), value)),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    match first_error {
        Some(error) if found.is_empty() => Err(error),
        Some(_) | None => Ok(found),
    }
}

/// An index of manifests, each with its architecture. Their order makes no difference.
///
/// # Errors
/// When one is no manifest.
pub fn index_of(parts: &[(String, Vec<u8>)]) -> Result<Vec<u8>, ImageError> {
    let mut manifests = BTreeMap::new();
    for (architecture, bytes) in parts {
        let descriptor = json!({
            "mediaType": Manifest::parse(bytes)?.1,
            "digest": digest_of(bytes),
            "size": bytes.len(),
            "platform": { "os": "linux", "architecture": architecture },
        });
        manifests.insert(architecture, descriptor);
    }
    let manifests = Vec::from_iter(manifests.into_values());
    Ok(json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests }).to_string().into_bytes())
}

fn wrong_platform<'a>(platforms: impl Iterator<Item = &'a Platform>, wanted: &str) -> ImageError {
    let names: Vec<_> = platforms
        .take(12)
        .map(|platform| format!("{:.20}/{:.20}", platform.os, platform.architecture))
        .collect();
    ImageError::Invalid(format!(
        "the image is for {}, and the servers need linux/{wanted}; build it with --platform linux/{wanted}",
        if names.is_empty() { "no platform".to_owned() } else { names.join(", ") }
    ))
}

/// What an image says about its process. Builders write `null` for what is not set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ProcessConfig {
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    /// As `NAME=VALUE`.
    pub env: Option<Vec<String>>,
    pub working_dir: Option<String>,
    pub user: Option<String>,
    pub stop_signal: Option<String>,
    labels: Option<BTreeMap<String, Option<String>>>,
}

impl ProcessConfig {
    /// Reads the configuration of an image.
    ///
    /// # Errors
    /// When it is none, or the image is for another platform. A packed directory is for all.
    pub fn parse(bytes: &[u8], architecture: &str) -> Result<Self, ImageError> {
        #[derive(Deserialize)]
        struct Config {
            #[serde(flatten)]
            platform: Platform,
            config: Option<ProcessConfig>,
        }
        let Config { platform, config } = serde_json::from_slice(bytes).map_err(|error| {
            ImageError::Invalid(format!("the image's configuration can't be read: {error}"))
        })?;
        let config = config.unwrap_or_default();
        if !config.is_directory() && (platform.os != "linux" || platform.architecture != architecture) {
            return Err(wrong_platform([platform].iter(), architecture));
        }
        Ok(config)
    }

    pub fn is_directory(&self) -> bool {
        self.labels.as_ref().is_some_and(|labels| labels.contains_key(DIRECTORY_LABEL))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn descriptor(number: u8, size: u64, platform: Value) -> Value {
        json!({ "digest": Digest([number; 32]), "size": size, "platform": platform })
    }

    fn parse(document: &Value) -> Result<Manifest, ImageError> {
        Manifest::parse(document.to_string().as_bytes()).map(|(manifest, _)| manifest)
    }

    #[test]
    fn index_gives_the_plain_variant_of_the_architecture() {
        let parts = [
            ("windows", "amd64", None),
            ("linux", "amd64", Some("v3")),
            ("linux", "amd64", None),
            ("unknown", "unknown", None),
        ];
        let parts: Vec<_> = (0..)
            .zip(parts)
            .map(|(n, (os, architecture, variant))| {
                descriptor(n, 1, json!({ "os": os, "architecture": architecture, "variant": variant }))
            })
            .collect();
        let Ok(Manifest::Index(parts)) = parse(&json!({ "schemaVersion": 2, "manifests": parts })) else {
            panic!()
        };
        assert_eq!(choose(&parts, "amd64").unwrap().digest, Digest([2; 32]));
        let error = choose(&parts, "arm64").unwrap_err().to_string();
        assert!(
            error.contains("is for windows/amd64, linux/amd64") && error.contains("need linux/arm64"),
            "{error}"
        );
    }

    #[test]
    fn manifest_beyond_a_limit_is_refused() {
        let image = |layers: Vec<Value>| json!({ "schemaVersion": 2, "config": descriptor(0, 1, Value::Null), "layers": layers });
        assert!(parse(&image(vec![descriptor(1, 1, Value::Null); MAX_LAYERS])).is_ok());
        for (document, words) in [
            (image(vec![descriptor(1, 1, Value::Null); MAX_LAYERS + 1]), "the limit is 128"),
            (image(vec![descriptor(1, u64::MAX, Value::Null); 2]), "the limit is 8 GiB"),
            (json!({ "schemaVersion": 1, "fsLayers": [] }), "schema 2"),
        ] {
            assert!(parse(&document).unwrap_err().to_string().contains(words), "{words}");
        }
    }
}
