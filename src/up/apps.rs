//! The apps that `skein up` deploys, with their secrets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use fly_toml::Addresses;
use serde::{Deserialize, Serialize};
use skein_chaos::AppSpec;
use skein_model::{AppName, RegionCode};
use skein_testbed::NodeSpec;

use super::namespaces;
use crate::config;

/// An app of the user. It has no `Debug` output, because it contains secrets.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct App {
    pub(crate) name: AppName,
    pub(crate) config: PathBuf,
    /// Whether it has a public service on port 80.
    pub(crate) serves_http: bool,
    /// The names of its process groups.
    pub(crate) groups: Vec<String>,
    pub(super) primary: Option<RegionCode>,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) needs_namespaces: bool,
    /// Its `[[app]]`, if a scenario has brought it.
    pub(crate) description: Option<AppSpec>,
}

impl App {
    /// Reads and checks a `fly.toml`.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let file = config::load_valid(path)?;
        let groups = file.groups().into_iter().map(str::to_owned).collect();
        let needs_namespaces = namespaces::are_needed_by(&file);
        let name = file
            .app
            .with_context(|| format!("{} names no app; write app = \"…\" at its top", path.display()))?;
        let mut ports = file.services.iter().flat_map(|service| &service.ports);
        let has_port_80 = file.http_service.is_some() || ports.any(|port| port.port == Some(80));
        Ok(Self {
            name: name.parse()?,
            config: path.to_owned(),
            serves_http: has_port_80 && file.skein.addresses != Some(Addresses::Private),
            groups,
            primary: file.primary_region.as_deref().map(str::parse).transpose()?,
            secrets: BTreeMap::new(),
            needs_namespaces,
            description: None,
        })
    }

    /// An app of the scenario in the file `scenario`.
    pub(super) fn described(description: AppSpec, scenario: &Path) -> anyhow::Result<Self> {
        let name = description.name.clone();
        let serves_http = description.takes_requests();
        Ok(match &description.file {
            Some(file) => {
                let app = Self::read(&file.path)?;
                Self { name, serves_http, description: Some(description), ..app }
            }
            None => Self {
                name,
                config: scenario.to_owned(),
                serves_http,
                groups: Vec::new(),
                primary: None,
                secrets: BTreeMap::new(),
                needs_namespaces: false,
                description: Some(description),
            },
        })
    }

    /// A warning about a setting that is valid but probably not intended.
    pub(super) fn warning(&self, nodes: &[NodeSpec]) -> Option<String> {
        let primary = self.primary.filter(|primary| nodes.iter().all(|node| node.region != *primary))?;
        Some(format!(
            "warning: {}: primary_region is {primary}, where this cluster has no node",
            self.config.display()
        ))
    }
}
