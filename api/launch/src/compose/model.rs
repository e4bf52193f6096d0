//! The output of `docker compose config --format json`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::error::Error;

/// The keys of a table that have no translation.
pub(super) type OtherKeys = BTreeMap<String, IgnoredAny>;

/// A Compose project. It has no `Debug` output, because it contains secrets.
#[derive(Deserialize)]
pub struct Compose {
    #[serde(default)]
    pub(super) services: BTreeMap<String, Service>,
    #[serde(default)]
    pub(super) volumes: BTreeMap<String, Value>,
    #[serde(default)]
    pub(super) secrets: BTreeMap<String, FileSource>,
    #[serde(default)]
    pub(super) configs: BTreeMap<String, FileSource>,
    #[serde(flatten)]
    pub(super) other: OtherKeys,
    /// The project as its files have it, before variables are replaced.
    #[serde(skip)]
    written: Value,
}

impl Compose {
    /// Reads the output of `config`, and that of `config --no-interpolate`.
    ///
    /// # Errors
    /// When one of them is not what Compose prints.
    pub fn parse(resolved: &str, written: &str) -> Result<Self, Error> {
        let mut resolved = serde_json::from_str(resolved)?;
        unescape(&mut resolved);
        let mut compose: Self = serde_json::from_value(resolved)?;
        compose.other.retain(|key, _| !["name", "version", "networks"].contains(&key.as_str()));
        for service in compose.services.values_mut() {
            service.other.retain(|key, _| !["profiles", "env_file"].contains(&key.as_str()));
        }
        compose.written = serde_json::from_str(written)?;
        Ok(compose)
    }

    /// A service before its variables are replaced.
    pub(super) fn written(&self, service: &str) -> &Value {
        &self.written["services"][service]
    }

    /// A key at the top of the file, before its variables are replaced.
    pub(super) fn written_section(&self, key: &str) -> &Value {
        &self.written[key]
    }

    pub(super) fn inactive_services(&self) -> impl Iterator<Item = &str> {
        let all = self.written["services"].as_object().into_iter().flat_map(|services| services.keys());
        all.filter(|name| !self.services.contains_key(*name)).map(String::as_str)
    }

    /// The further host names of a service.
    pub(super) fn aliases(&self, name: &str) -> BTreeSet<&str> {
        let service = &self.services[name];
        let of_networks = service.networks.values().flatten().flat_map(|network| &network.aliases);
        let own = service.container_name.iter().chain(&service.hostname).chain(of_networks);
        let links = self.services.values().flat_map(|other| &other.links);
        let of_links = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
        own.map(String::as_str).chain(of_links).collect()
    }
}

/// Compose doubles each `$` of its output.
fn unescape(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace("$$", "$"),
        Value::Array(items) => items.iter_mut().for_each(unescape),
        Value::Object(entries) => entries.values_mut().for_each(unescape),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) image: Option<String>,
    pub(super) build: Option<Build>,
    pub(super) command: Option<Vec<String>>,
    pub(super) entrypoint: Option<Vec<String>>,
    /// A variable without a value is not set.
    pub(super) environment: BTreeMap<String, Option<String>>,
    pub(super) ports: Vec<Port>,
    pub(super) expose: Vec<String>,
    pub(super) volumes: Vec<Mount>,
    pub(super) secrets: Vec<FileUse>,
    pub(super) configs: Vec<FileUse>,
    pub(super) depends_on: BTreeMap<String, Dependency>,
    pub(super) restart: Option<String>,
    pub(super) user: Option<String>,
    pub(super) working_dir: Option<String>,
    pub(super) networks: BTreeMap<String, Option<Network>>,
    container_name: Option<String>,
    hostname: Option<String>,
    links: Vec<String>,
    #[serde(flatten)]
    pub(super) other: OtherKeys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Build {
    pub(super) context: String,
    pub(super) dockerfile: Option<String>,
    pub(super) dockerfile_inline: Option<String>,
    pub(super) target: Option<String>,
    pub(super) args: BTreeMap<String, Option<String>>,
    #[serde(flatten)]
    pub(super) other: OtherKeys,
}

#[derive(Deserialize)]
pub(super) struct Port {
    pub(super) target: u16,
    pub(super) protocol: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Mount {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) source: Option<String>,
    pub(super) target: String,
    #[serde(default)]
    pub(super) volume: Value,
}

#[derive(Deserialize)]
pub(super) struct Dependency {
    pub(super) condition: String,
}

#[derive(Deserialize)]
pub(super) struct Network {
    #[serde(default)]
    aliases: Vec<String>,
}

/// An entry of the top-level `secrets` or `configs`.
#[derive(Deserialize)]
pub(super) struct FileSource {
    pub(super) file: Option<String>,
}

/// An entry of a service's `secrets` or `configs`.
#[derive(Deserialize)]
pub(super) struct FileUse {
    pub(super) source: String,
    pub(super) target: Option<String>,
}
