//! Names of images, by the grammar of Docker: `[registry/]repository[:tag][@digest]`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skein_model::image::Digest;

use crate::error::ImageError;

/// The platform's name for its own registry. Here it means the cluster, so that programs need no change.
pub const CLUSTER_REGISTRY: &str = "registry.fly.io";
pub const DOCKER_HUB: &str = "docker.io";
const OTHER_NAMES_OF_DOCKER_HUB: [&str; 3] =
    ["index.docker.io", "registry-1.docker.io", "docker-hub-mirror.fly.io"];
const MAX_LENGTH: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageName {
    /// Host and port, in lower case.
    pub registry: Option<String>,
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<Digest>,
}

impl ImageName {
    /// The registry, also if the name leaves it out.
    pub fn host(&self) -> &str {
        self.registry
            .as_deref()
            .filter(|host| !OTHER_NAMES_OF_DOCKER_HUB.contains(host))
            .unwrap_or(DOCKER_HUB)
    }

    /// The repository as its registry knows it.
    pub(crate) fn path(&self) -> String {
        let is_official = self.host() == DOCKER_HUB && !self.repository.contains('/');
        format!("{}{}", if is_official { "library/" } else { "" }, self.repository)
    }

    /// The digest, or else the tag.
    pub fn version(&self) -> String {
        self.digest.map_or_else(|| self.tag.clone().unwrap_or_else(|| "latest".to_owned()), String::from)
    }
}

/// The same text for all spellings of a name.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.digest.is_some() { '@' } else { ':' };
        write!(f, "{}/{}{separator}{}", self.host(), self.path(), self.version())
    }
}

impl FromStr for ImageName {
    type Err = ImageError;

    fn from_str(text: &str) -> Result<Self, ImageError> {
        let invalid = |rule: &str| {
            let quoted: String = text.chars().take(120).collect();
            ImageError::Invalid(format!("{quoted:?} is no name of an image: {rule}"))
        };
        if text.len() > MAX_LENGTH {
            return Err(invalid("it is too long"));
        }
        let name = text.trim().trim_start_matches("docker://");
        let (name, digest) = name.split_once('@').map_or((name, None), |(name, digest)| (name, Some(digest)));
        let digest = digest.map(Digest::from_str).transpose().map_err(|error| invalid(error.rule))?;
        let (registry, rest) = match name.split_once('/') {
            Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), rest),
            Some(_) | None => (None, name),
        };
        let (repository, tag) = rest.split_once(':').map_or((rest, None), |(name, tag)| (name, Some(tag)));
        if registry.is_some_and(|host| {
            !host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
        }) {
            return Err(invalid("the registry is no host name"));
        }
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_segment = |part: &str| {
            part.starts_with(is_alphanumeric) && part.chars().all(|c| is_alphanumeric(c) || "._-".contains(c))
        };
        if !repository.split('/').all(is_segment) {
            return Err(invalid("write [REGISTRY/]REPOSITORY[:TAG], with the repository in lower case"));
        }
        if tag.is_some_and(|tag| !is_tag(tag)) {
            return Err(invalid("a tag has up to 128 letters, digits, dots, dashes and underscores"));
        }
        let registry = registry.map(str::to_ascii_lowercase);
        let tag = tag.map(str::to_owned);
        Ok(Self { registry, repository: repository.to_owned(), tag, digest })
    }
}

pub fn is_tag(text: &str) -> bool {
    let has_valid_bytes = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (1..=128).contains(&text.len()) && has_valid_bytes && !text.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_name_have_one_text() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (text, expected) in [
            ("nginx", "docker.io/library/nginx:latest"),
            (" index.docker.io/nginx:1.27\n", "docker.io/library/nginx:1.27"),
            ("flyio/postgres:16", "docker.io/flyio/postgres:16"),
            ("GHCR.io/a/b/c", "ghcr.io/a/b/c:latest"),
            ("[::1]:5000/web:V1", "[::1]:5000/web:V1"),
            (&format!("localhost/web:1@{digest}"), &format!("localhost/web@{digest}")),
        ] {
            assert_eq!(text.parse::<ImageName>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn name_cannot_change_the_url_of_its_registry() {
        for text in [
            "",
            "Nginx",
            "a.io/../b",
            "a.io/b?c",
            "a.io/b:c/d",
            "a.io#/b",
            "u:p@a.io/b",
            "a.io//b",
            "b:",
            "b@md5:1",
        ] {
            assert!(text.parse::<ImageName>().is_err(), "{text}");
        }
    }
}
