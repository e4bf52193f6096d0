//! Prepares the first deploy of each app of a new cluster.

use std::path::Path;

use anyhow::Context as _;
use skein_api_types::ClusterJson;
use skein_chaos::{AppSpec, DeployOptions};
use skein_model::RegionCode;
use skein_testbed::ClusterDir;

use super::apps::App;
use crate::deploy::{Deploy, Placement};
use crate::secrets;

/// The organization of the apps.
const ORG: &str = "personal";

/// The regions of a cluster, each once, in the order of its nodes.
pub(super) fn regions(cluster: &ClusterJson) -> Vec<RegionCode> {
    let mut regions = Vec::new();
    for node in &cluster.nodes {
        if !regions.contains(&node.region) {
            regions.push(node.region);
        }
    }
    regions
}

/// The deploys of the apps of `-c`, on a cluster with these regions. A single `fly.toml` runs in the current directory.
pub(crate) fn of_project(
    apps: &[App],
    command: &[String],
    regions: &[RegionCode],
    dir: &ClusterDir,
) -> anyhow::Result<Vec<Deploy>> {
    let mut deploys = Vec::new();
    for app in apps {
        let mut deploy = match &app.description {
            Some(description) => of_described(&description.clone().within(regions), regions, dir)?,
            None => {
                let config = std::path::absolute(&app.config).context("find the configuration")?;
                Deploy {
                    app: Some(app.name.clone()),
                    directory: if apps.len() > 1 { config.parent().map(Path::to_owned) } else { None },
                    command: command.to_vec(),
                    ..Deploy::new(config, ORG.parse()?, Placement::EachNode)
                }
            }
        };
        deploy.secrets.extend(app.secrets.clone());
        deploys.push(deploy);
    }
    Ok(deploys)
}

/// The deploy of an app that a scenario describes. A `fly.toml` that it has as text is written to the cluster's
/// directory.
pub(crate) fn of_described(
    app: &AppSpec,
    regions: &[RegionCode],
    dir: &ClusterDir,
) -> anyhow::Result<Deploy> {
    let config = match &app.file {
        Some(file) => file.path.clone(),
        None => {
            let path = dir.scratch_file(&format!("{}.toml", app.name));
            std::fs::write(&path, &app.config).with_context(|| format!("write {}", path.display()))?;
            path
        }
    };
    let placement = if app.regions.is_empty() && app.machines == 1 {
        Placement::EachNode
    } else {
        let regions = if app.regions.is_empty() { regions } else { &app.regions };
        let regions =
            regions.iter().flat_map(|region| std::iter::repeat_n(region.to_string(), app.machines as usize));
        Placement::Regions(regions.collect())
    };

    let DeployOptions { secrets, command, env, external, flycast, directory: _ } = app.options.clone();
    let mut deploy = Deploy {
        app: Some(app.name.clone()),
        network: app.network.clone(),
        directory: app.directory().map(Path::to_owned),
        command,
        external,
        flycast,
        env: env.into_iter().collect(),
        ..Deploy::new(config, ORG.parse()?, placement)
    };
    for file in secrets {
        deploy.secrets.extend(secrets::read_file(&file).with_context(|| format!("read {}", file.display()))?);
    }
    Ok(deploy)
}
