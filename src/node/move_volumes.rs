//! Moves the volumes of a node that is removed, with their Machines, to other nodes.
//!
//! Each volume and each Machine gets a successor with a new id. The originals are destroyed once the successor works.
//! A release does that.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::NodeJson;
use skein_api_types::volumes::VolumeJson;
use skein_model::machine::MachineJson;
use skein_model::{AppName, NodeName};
use skein_releases::placement::{KnownNode, Needs, place};
use skein_releases::watched_machines;

use crate::moves::move_one;
use crate::progress::while_copying;
use crate::{older_clusters, releases};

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

pub(crate) async fn run(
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
        let to = destination(client, from, to, &[], Vec::new()).await?;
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
            let avoided = standby_nodes(&client.machines(&app).await?.machines, name);
            let to = destination(client, from, to, &volumes, avoided).await?;
            let moved = move_one(client, &app, name, &to, None).await;
            moved.with_context(|| format!("a volume of {app} was not moved, and {name} stays"))?;
        }
    }
    Ok(client.barrier().await?)
}

/// The nodes of the standbys for the Machines with volumes on `from`, and of the Machines that those are standbys for.
fn standby_nodes(machines: &[MachineJson], from: &NodeName) -> Vec<NodeName> {
    let watches =
        |standby: &MachineJson, other: &MachineJson| watched_machines(&standby.config).contains(&other.id);
    let moving = Vec::from_iter(
        machines
            .iter()
            .filter(|machine| machine.node.as_ref() == Some(from) && !machine.config.mounts.is_empty()),
    );
    let partners = machines
        .iter()
        .filter(|other| moving.iter().any(|moved| watches(other, moved) || watches(moved, other)));
    partners.filter_map(|partner| partner.node.clone()).collect()
}

/// The `named` node, or else one of the same region, apart from the app's other `volumes` that are in use and
/// from the `avoided` nodes.
async fn destination(
    client: &Client,
    from: &NodeJson,
    named: Option<&NodeName>,
    volumes: &[VolumeJson],
    avoided: Vec<NodeName>,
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
        siblings: in_use.filter_map(|volume| volume.zone.clone()).chain(avoided).collect(),
        ..Needs::default()
    };
    let node = place(&nodes, &needs)
        .context("no node can take the volumes; name a live one with --move-volumes --to NODE")?;
    Ok(node.name.clone())
}
