//! `skein node remove`: removes a node from the cluster for good.

use std::collections::BTreeMap;

use anyhow::bail;
use skein_api_client::Client;
use skein_api_types::SeenMachineJson;
use skein_api_types::backups::BackupPlanJson;
use skein_api_types::volumes::VolumeJson;
use skein_model::NodeName;

use super::move_volumes;
use crate::backup::key_file;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};

/// Removes the node with exactly this name, after showing which Machines are lost with it.
pub(crate) async fn run(
    client: &Client,
    name: &NodeName,
    (move_volumes, to): (bool, Option<NodeName>),
    confirmed: Confirmed,
    ctx: &Ctx,
) -> anyhow::Result<()> {
    let nodes = client.nodes().await?;
    let Some(node) = nodes.iter().find(|node| node.name == *name) else {
        let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        bail!("there is no node {name}; the nodes are {}", known.join(", "));
    };
    let mut volumes = move_volumes::volumes_on(client, name).await?;
    let names: Vec<String> =
        volumes.iter().map(|volume| format!("{} of {}", volume.id, volume.app_name)).collect();
    let offer = format!(
        "{name} has the volumes {}. They can move to another node first, which restarts their Machines.",
        names.join(", ")
    );
    if !volumes.is_empty() && (move_volumes || (node.alive && confirmed.offer(&offer)?)) {
        move_volumes::run(client, node, to.as_ref(), &std::mem::take(&mut volumes)).await?;
    }
    let advice =
        if volumes.is_empty() || !node.alive { "" } else { " --move-volumes would move them first." };
    let mut machines = client.seen_machines().await?;
    machines.retain(|machine| machine.node == node.number && !machine.state.is_final());
    let lost = describe_lost_machines(&machines);
    let status = client.status().await?;
    let replaced = if status.remembers_machines && !machines.is_empty() {
        " Deployed Machines without volumes are replaced in its region."
    } else {
        ""
    };
    if !confirmed.confirm_irreversible(&format!(
        "{name} leaves the cluster for good{lost}.{replaced} The volumes on it are lost.{advice}"
    ))? {
        return Ok(());
    }
    let plan = client.backup_plan().optional().await?;
    if node.alive && node.draining && !replaced.is_empty() {
        evacuate(client, name).await?;
        let left = client.seen_machines().await?;
        machines.retain(|machine| left.iter().any(|other| other.id == machine.id && !other.state.is_final()));
    }
    client.remove_node(name).await?;
    out::note(&format!("{name} is removed{}", describe_lost_machines(&machines)));
    if !replaced.is_empty() && !machines.is_empty() {
        out::note(&format!(
            "deployed Machines without volumes return once a server in {} has room; until then `skein status` shows them as missing",
            node.region
        ));
    }
    if let Some(plan) = plan {
        let has_neighbour =
            nodes.iter().any(|other| other.region == node.region && other.alive && other.name != *name);
        advise_restore(name, &plan, &volumes, has_neighbour, ctx);
    }
    Ok(())
}

/// Returns once the node's deployed Machines without volumes have successors, where its region has room for them.
pub(crate) async fn evacuate(client: &Client, name: &NodeName) -> anyhow::Result<()> {
    out::note(&format!("replacing the Machines of {name} that have no volumes"));
    Ok(client.evacuate(name).await?)
}

fn advise_restore(
    node: &NodeName,
    plan: &BackupPlanJson,
    volumes: &[VolumeJson],
    has_neighbour: bool,
    ctx: &Ctx,
) {
    let key = key_file::find(&plan.key_id, ctx).unwrap_or_else(|| key_file::name(&plan.key_id).into());
    let mut options = format!("--key '{}'", key.display().to_string().replace('\'', r"'\''"));
    if !has_neighbour {
        options += " --any-region";
    }
    if plan.node.as_ref() == Some(node) {
        out::note(&format!(
            "warning: {node} had the backups; choose a new store with `skein backup setup --to STORE`"
        ));
        options += " --from COPY_OF_ITS_BACKUPS";
    }
    for volume in volumes.iter().filter(|volume| volume.auto_backup_enabled) {
        let VolumeJson { id, name, app_name, .. } = volume;
        out::note(&format!(
            "to get the volume {name} of {app_name} back: skein backup restore --volume {id} {options}"
        ));
    }
}

/// Lists the Machines that are lost with their node, by app.
fn describe_lost_machines(machines: &[SeenMachineJson]) -> String {
    let mut apps: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for machine in machines {
        let app = machine.app.as_ref().map_or("no app", |app| app.as_str());
        apps.entry(app).or_default().push(machine.id.to_string());
    }
    if apps.is_empty() {
        return String::new();
    }
    let apps: Vec<String> = apps.iter().map(|(app, ids)| format!("{} of {app}", ids.join(", "))).collect();
    format!(", with its Machines {}", apps.join("; "))
}
