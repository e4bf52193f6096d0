//! `skein node remove`: removes a node from the cluster for good.

use std::collections::BTreeMap;

use anyhow::bail;
use skein_api_client::Client;
use skein_api_types::backups::BackupPlanJson;
use skein_api_types::volumes::VolumeJson;
use skein_api_types::{NodeJson, SeenMachineJson};
use skein_model::NodeName;

use super::drain::drained_for;
use super::holdings::HoldingsGuard;
use super::move_volumes;
use crate::backup::key_file;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};

/// How a node leaves.
pub(crate) struct Departure<'a> {
    pub(crate) moves_volumes: bool,
    /// The node that gets the volumes.
    pub(crate) to: Option<&'a NodeName>,
    /// Whether a live node is drained also if no volumes move. Otherwise the operator has to do that first.
    pub(crate) drains: bool,
    pub(crate) guard: Option<HoldingsGuard<'a>>,
}

/// Removes the node with exactly this name, after showing which Machines are lost with it. A node that this has to drain
/// serves until everything has moved.
pub(crate) async fn run(
    client: &Client,
    name: &NodeName,
    departure: Departure<'_>,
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
    let moves_volumes =
        departure.moves_volumes || (!volumes.is_empty() && node.alive && confirmed.offer(&offer)?);
    let moving = if moves_volumes { std::mem::take(&mut volumes) } else { Vec::new() };
    let is_upgraded = client.status().await?.remembers_machines;
    let mut machines = machines_on(client, node).await?;
    machines.retain(|machine| moving.iter().all(|volume| volume.attached_machine_id != Some(machine.id)));
    if !confirmed.confirm_irreversible(&consequence(node, &machines, &volumes, is_upgraded))? {
        return Ok(());
    }
    let drains = node.alive && !node.draining && (departure.drains || moves_volumes);
    if is_upgraded {
        move_volumes::run(client, node, departure.to, &moving).await?;
        if drains || (node.alive && node.draining) {
            evacuate(client, node, departure.guard.as_ref()).await?;
        }
    }
    let plan = client.backup_plan().optional().await?;
    let removal = async {
        if !is_upgraded {
            // Earlier versions move volumes only from a drained node.
            move_volumes::run(client, node, departure.to, &moving).await?;
        }
        // Until its drain, the node could get new Machines and volumes.
        if let Some(guard) = &departure.guard {
            guard.check(|_| false).await?;
        } else if moves_volumes && let Some(new) = move_volumes::volumes_on(client, name).await?.first() {
            bail!("{name} stays, because it has got the volume {} meanwhile; repeat the command", new.id);
        }
        machines = machines_on(client, node).await?;
        Ok(client.remove_node(name).await?)
    };
    if drains {
        drained_for(client, name, removal).await?;
    } else {
        removal.await?;
    }
    out::note(&format!("{name} is removed{}", describe_lost_machines(&machines)));
    if is_upgraded && !machines.is_empty() {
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

async fn machines_on(client: &Client, node: &NodeJson) -> anyhow::Result<Vec<SeenMachineJson>> {
    let mut machines = client.seen_machines().await?;
    machines.retain(|machine| machine.node == node.number && !machine.state.is_final());
    Ok(machines)
}

fn consequence(
    node: &NodeJson,
    machines: &[SeenMachineJson],
    volumes: &[VolumeJson],
    replaces: bool,
) -> String {
    let mut text = format!("{} leaves the cluster for good{}.", node.name, describe_lost_machines(machines));
    if replaces && !machines.is_empty() {
        text += " Deployed Machines without volumes are replaced in its region.";
    }
    if !volumes.is_empty() {
        text += " The volumes on it are lost.";
        if node.alive {
            text += " --move-volumes would move them first.";
        }
    }
    text
}

/// Returns once the node's deployed Machines without volumes have successors, where its region has room for them.
async fn evacuate(client: &Client, node: &NodeJson, guard: Option<&HoldingsGuard<'_>>) -> anyhow::Result<()> {
    if !machines_on(client, node).await?.is_empty() {
        out::note(&format!("replacing the Machines of {} that have no volumes", node.name));
        client.evacuate(&node.name).await?;
    }
    let Some(guard) = guard else { return Ok(()) };
    guard.hand_over().await?;
    guard.check(|_| false).await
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
