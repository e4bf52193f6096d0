//! Moves the volumes of a node, with their Machines, before the node is removed.
//!
//! Each volume and each Machine gets a successor with a new id. The originals are destroyed once the successor works.
//! A release does that.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use skein_api_client::Client;
use skein_api_types::NodeJson;
use skein_api_types::releases::Change;
use skein_api_types::volumes::VolumeJson;
use skein_model::{AppName, NodeName};
use skein_releases::placement::{KnownNode, Needs, place};
use tokio::time::{Instant, sleep};

use crate::progress::while_copying;
use crate::{older_clusters, releases};

/// How long the command waits for a destination that has died.
const LOSS_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The volumes of all apps on a node.
pub(crate) async fn volumes_on(client: &Client, node: &NodeName) -> anyhow::Result<Vec<VolumeJson>> {
    let mut volumes = Vec::new();
    for org in client.orgs().await? {
        for app in client.apps(&org.slug).await?.apps {
            volumes.extend(
                client
                    .volumes(&app.name)
                    .await?
                    .into_iter()
                    .filter(|volume| volume.zone.as_ref() == Some(node)),
            );
        }
    }
    Ok(volumes)
}

pub(super) async fn run(
    client: &Client,
    from: &NodeJson,
    to: Option<&NodeName>,
    volumes: &[VolumeJson],
) -> anyhow::Result<()> {
    let name = &from.name;
    if volumes.is_empty() {
        return Ok(());
    }
    ensure!(from.alive, "{name} is dead, so its volumes can't be read");
    if !client.status().await?.has_rollouts {
        let to = destination(client, from, to, &[]).await?;
        return older_clusters::move_volumes(client, name, &to, volumes).await;
    }
    for app in
        volumes.iter().map(|volume| volume.app_name.parse()).collect::<Result<BTreeSet<AppName>, _>>()?
    {
        // That may be the move of an interrupted command.
        while_copying(client, Some(&app), releases::wait_for_other(client, &app)).await?;
        loop {
            let volumes = client.volumes(&app).await?;
            if volumes.iter().all(|volume| volume.zone.as_ref() != Some(name)) {
                break;
            }
            let to = destination(client, from, to, &volumes).await?;
            let change = Change::Move { from: name.clone(), to: to.clone() };
            let moved = tokio::select! {
                moved = while_copying(client, Some(&app), releases::release(client, &app, &change)) => moved,
                () = until_lost(client, &to) => Err(stalled(client, &app, name, &to).await?),
            };
            moved.with_context(|| format!("a volume of {app} was not moved, and {name} stays"))?;
        }
    }
    Ok(client.barrier().await?)
}

async fn until_lost(client: &Client, name: &NodeName) {
    let mut deadline = Instant::now() + LOSS_TIME;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        // If the API fails, the release's progress reports it.
        if !client.nodes().await.is_ok_and(|nodes| nodes.iter().any(|node| node.name == *name && !node.alive))
        {
            deadline = Instant::now() + LOSS_TIME;
        }
    }
}

/// Explains a move that waits for its dead destination.
async fn stalled(
    client: &Client,
    app: &AppName,
    from: &NodeName,
    to: &NodeName,
) -> anyhow::Result<anyhow::Error> {
    let volumes = client.volumes(app).await?;
    let on = |node| {
        let there = volumes.iter().filter(|volume| volume.zone.as_ref() == Some(node));
        Vec::from_iter(there.map(|volume| volume.id.as_str())).join(", ")
    };
    Ok(anyhow!(
        "{to} is dead, and its copy may have newer writes, so both volumes stay: {} on {from}, and {} on {to}. The move \
         ends when {to} is back. After `skein node remove {to}`, the app runs on {from} again, without those writes",
        on(from),
        on(to)
    ))
}

/// The `named` node, or else one of the same region, apart from the app's other `volumes` that are in use.
async fn destination(
    client: &Client,
    from: &NodeJson,
    named: Option<&NodeName>,
    volumes: &[VolumeJson],
) -> anyhow::Result<NodeName> {
    let mut nodes = Vec::from_iter(client.nodes().await?.iter().map(KnownNode::from));
    nodes.retain(|node| node.name != from.name && named.is_none_or(|name| node.name == *name));
    let in_use = volumes.iter().filter(|volume| volume.attached_machine_id.is_some());
    let needs = Needs {
        region: named.is_none().then_some(from.region.as_str()),
        disk_mb: volumes
            .iter()
            .filter(|volume| volume.zone.as_ref() == Some(&from.name))
            .filter_map(|volume| volume.bytes_used)
            .sum::<u64>()
            >> 20,
        siblings: in_use.filter_map(|volume| volume.zone.clone()).collect(),
        ..Needs::default()
    };
    let node = place(&nodes, &needs)
        .context("no node can take the volumes; name a live one with --move-volumes --to NODE")?;
    Ok(node.name.clone())
}
