//! Deploys an app to each node of a testbed, waits for its routes, and has the sample app.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use skein_api_client::Client;
use skein_api_types::{ClusterJson, SeenMachineJson};
use skein_model::machine::{MachineJson, MachineState, RestartPolicy};
use skein_model::{AppName, RegionCode};
use skein_testbed::ClusterDir;
use tokio::time::Instant;

use crate::ctx::testbed_client;
use crate::deploy::{self, Deploy, Deployed, Placement};
use crate::out;

/// The timeout for every node to know a route to the app's Machines.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a resumed testbed waits for its Machines.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Writes the sample app's configuration. Returns its path.
pub(super) fn write(cluster: &ClusterJson, dir: &ClusterDir) -> anyhow::Result<PathBuf> {
    let first = cluster.nodes.first().context("invariant: a testbed has a node")?.region;
    let path = dir.scratch_file("hello.toml");
    std::fs::write(&path, sample_app_toml(first)).with_context(|| format!("write {}", path.display()))?;
    Ok(path)
}

pub(super) fn sample_app_toml(primary: RegionCode) -> String {
    format!(
        "app = \"hello\"\n\
         primary_region = \"{primary}\"\n\
         \n\
         [build]\n\
         image = \"skein/hello\"\n\
         \n\
         [http_service]\n\
         internal_port = 8080\n\
         force_https = false\n\
         auto_stop_machines = \"off\"\n\
         auto_start_machines = false\n\
         \n\
         [http_service.concurrency]\n\
         type = \"requests\"\n\
         \n\
         [[http_service.checks]]\n\
         path = \"/health\"\n\
         grace_period = \"1s\"\n\
         interval = \"2s\"\n\
         timeout = \"2s\"\n"
    )
}

pub(super) fn on_each_node(config: PathBuf) -> anyhow::Result<Deploy> {
    Ok(Deploy::new(config, "personal".parse()?, Placement::EachNode))
}

/// Deploys an app. Returns when every node can route requests to each Machine.
pub(super) async fn deploy(cluster: &ClusterJson, deploy: Deploy) -> anyhow::Result<AppName> {
    let Deployed { app, machines, .. } = deploy::deploy(&testbed_client(cluster)?, deploy).await?;
    let is_awaited = |machine: &&MachineJson| machine.state == MachineState::Started && !runs_once(machine);
    let started = machines.iter().filter(is_awaited).count();
    let missing = |views: &[SeenMachineJson]| {
        let ready = views.iter().filter(|view| view.app.as_ref() == Some(&app) && routable(view)).count();
        (ready < started).then(|| format!("{ready} of {started} are started, healthy and known there"))
    };
    if let Some(problem) = wait_at_each_node(cluster, ROUTE_TIMEOUT, missing).await {
        bail!("not all Machines of {app} get requests after {} s: {problem}", ROUTE_TIMEOUT.as_secs());
    }
    Ok(app)
}

/// Waits until the Machines of a resumed testbed serve again. Returns its first app with a URL.
pub(super) async fn until_resumed(cluster: &ClusterJson) -> anyhow::Result<Option<AppName>> {
    let client = testbed_client(cluster)?;
    client.barrier().await?;
    let missing = |views: &[SeenMachineJson]| {
        let is_coming = |view: &&SeenMachineJson| {
            let serves = view.healthy && view.configured;
            view.state == MachineState::Starting || (view.state == MachineState::Started && !serves)
        };
        views.iter().find(is_coming).map(|view| format!("Machine {} is not healthy", view.id))
    };
    if let Some(problem) = wait_at_each_node(cluster, RESUME_TIMEOUT, missing).await {
        out::note(&format!("warning: {problem}; see `skein checks list` and `skein logs`"));
    }
    Ok(client.urls().await?.into_keys().next())
}

/// Waits until nothing is `missing` in the Machines that each node sees. Otherwise returns what is missing where.
async fn wait_at_each_node(
    cluster: &ClusterJson,
    timeout: Duration,
    missing: impl Fn(&[SeenMachineJson]) -> Option<String>,
) -> Option<String> {
    let deadline = Instant::now() + timeout;
    for node in &cluster.nodes {
        let client = Client::internal(&node.api, &cluster.api.token).with_timeout(CALL_TIMEOUT);
        let problem = |error| Some(format!("{:#}", anyhow::Error::from(error)));
        while let Some(problem) = client.seen_machines().await.map_or_else(problem, |views| missing(&views)) {
            if Instant::now() >= deadline {
                return Some(format!("at node {}, {problem}", node.name));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    None
}

/// Whether the Machine may end at any time, as that of a migration does.
fn runs_once(MachineJson { config, .. }: &MachineJson) -> bool {
    config.restart.policy == Some(RestartPolicy::No) && config.services.is_empty() && config.checks.is_empty()
}

fn routable(machine: &SeenMachineJson) -> bool {
    machine.state == MachineState::Started && machine.healthy && machine.configured && !machine.cordoned
}
