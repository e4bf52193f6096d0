//! Waits for a single Machine that a command has started. The judge is that of releases.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::releases::Target;
use skein_model::AppName;
use skein_model::machine::MachineJson;
use skein_releases::health::{Demands, Verdict, grace_time};

use crate::fleet::ApiFleet;
use crate::node::quorum::QuorumReport;
use crate::progress::while_pulling;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a process that may end by itself must have run to count as started.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Waits until the Machine is healthy, or has done its work.
pub(crate) async fn wait_until_started(
    client: &Client,
    app: &AppName,
    machine: &MachineJson,
    may_end: bool,
) -> anyhow::Result<()> {
    let id = machine.id;
    let node = machine.node.as_ref().context("the API names no node for the Machine")?;
    let demands = Demands {
        within: START_TIMEOUT.max(grace_time(&machine.config)),
        key: "a check's `grace_period`",
        smoke_time: if may_end { SETTLE_TIME } else { Duration::ZERO },
        must_listen: false,
    };
    let run = ApiFleet::new(client, app).run(Target::default());
    let pull = || async move { Ok(client.machine(app, &id).await?.pull) };
    let (_, verdict) =
        while_pulling(&format!("the node of Machine {id}"), run.watch(id, node, demands), pull).await?;
    ensure!(verdict != Verdict::Stopped, "Machine {id} in {} does not run: it was stopped", machine.region);
    Ok(())
}

/// Warns of a standby that would fail together with a Machine that it stands in for, or would not start without it.
pub(crate) async fn check_standby(client: &Client, standby: &MachineJson) -> anyhow::Result<()> {
    for watched in standby.config.standbys() {
        let places = client.seen_machine(watched).await?;
        let nodes = client.nodes().await?;
        let host = nodes.iter().find(|node| places.iter().any(|seen| seen.node == node.number));
        let Some(node) = host else {
            crate::out::note(&format!("warning: no node knows a Machine {watched} for the standby to watch"));
            continue;
        };
        if standby.node.as_ref() == Some(&node.name) {
            crate::out::note(&format!(
                "warning: the standby shares the server {} with Machine {watched}, and fails with it; add a server in {}, or choose another region",
                node.name, node.region
            ));
        } else if QuorumReport::of(&nodes).critical_servers.contains(&node.name) {
            crate::out::note(&format!(
                "warning: the standby will not start when {} fails, because the cluster store has no quorum without that server; it needs three live servers",
                node.name
            ));
        }
    }
    Ok(())
}
