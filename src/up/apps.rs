//! The apps that `skein up` deploys, with their secrets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_model::{AppName, RegionCode};
use skein_testbed::{ClusterDir, NodeSpec};

use super::args::ClusterArgs;
use super::demo;
use crate::deploy::Deploy;
use crate::{config, secrets};

/// An app of the user. It has no `Debug` output, because it contains secrets.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct App {
    pub(crate) name: AppName,
    pub(crate) config: PathBuf,
    /// Whether it has a service on port 80.
    pub(crate) serves_http: bool,
    /// The names of its process groups.
    pub(crate) groups: Vec<String>,
    pub(super) primary: Option<RegionCode>,
    pub(crate) secrets: BTreeMap<String, String>,
}

impl App {
    /// Reads and checks a `fly.toml`.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let file = config::load_valid(path)?;
        let groups = file.groups().into_iter().map(str::to_owned).collect();
        let name = file
            .app
            .with_context(|| format!("{} names no app; write app = \"…\" at its top", path.display()))?;
        let mut ports = file.services.iter().flat_map(|service| &service.ports);
        Ok(Self {
            name: name.parse()?,
            config: path.to_owned(),
            serves_http: file.http_service.is_some() || ports.any(|port| port.port == Some(80)),
            groups,
            primary: file.primary_region.as_deref().map(str::parse).transpose()?,
            secrets: BTreeMap::new(),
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

/// Reads and checks the files, before anything is started.
pub(crate) fn read(
    configs: &[PathBuf],
    secret_files: &[String],
    command: &[String],
) -> anyhow::Result<Vec<App>> {
    ensure!(
        command.is_empty() || configs.len() == 1,
        "the words after -- are the command of one app; give each of several apps its command in [processes]"
    );
    let mut apps: Vec<App> = Vec::new();
    for path in configs {
        let app = App::read(path)?;
        let name = &app.name;
        if let Some(other) = apps.iter().find(|other| other.name == *name) {
            bail!(
                "{} and {} are both the app {name}; give one of them another name",
                other.config.display(),
                path.display()
            );
        }
        apps.push(app);
    }
    for option in secret_files {
        let named = option.split_once('=').filter(|_| !Path::new(option).exists());
        let (app, file) = named.map_or((None, option.as_str()), |(app, file)| (Some(app), file));
        let is_meant = |known: &App| app.is_none_or(|app| known.name.as_str() == app);
        ensure!(
            apps.iter().any(is_meant),
            "--secrets: no file of -c has the app {}",
            app.unwrap_or_default()
        );
        let values =
            secrets::read_file(file.as_ref()).with_context(|| format!("read the secrets in {file}"))?;
        apps.iter_mut()
            .filter(|known| is_meant(known))
            .for_each(|known| known.secrets.extend(values.clone()));
    }
    Ok(apps)
}

/// Deploys the apps one after the other, or else the sample app if it is wanted. Returns the first one.
pub(super) async fn deploy(
    (cluster, dir): (&ClusterJson, &ClusterDir),
    apps: &[App],
    args: &ClusterArgs,
    command: &[String],
) -> anyhow::Result<Option<AppName>> {
    if apps.is_empty() && !args.no_demo {
        return demo::deploy(cluster, demo::on_each_node(demo::write(cluster, dir)?)?).await.map(Some);
    }
    for App { name, config, secrets, .. } in apps {
        let config = std::path::absolute(config).context("find the configuration")?;
        let directory = config.parent().filter(|_| apps.len() > 1).map(Path::to_owned);
        let flycast = args.flycast;
        let command = command.to_vec();
        let secrets = secrets.clone();
        let deployed = demo::deploy(
            cluster,
            Deploy { flycast, command, directory, secrets, ..demo::on_each_node(config)? },
        )
        .await;
        if apps.len() > 1 {
            deployed.with_context(|| format!("deploy {name}"))?
        } else {
            deployed?
        };
    }
    Ok(apps.first().map(|app| app.name.clone()))
}
