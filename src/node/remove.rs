//! `skein node remove`: removes a node from the cluster for good.

use std::collections::BTreeMap;

use anyhow::bail;
use skein_api_client::Client;
use skein_api_types::SeenMachineJson;
use skein_model::NodeName;

use crate::out::{self, Confirmed};

/// Removes the node with exactly this name, after showing which Machines are lost with it.
pub(super) async fn run(client: &Client, name: &NodeName, confirmed: Confirmed) -> anyhow::Result<()> {
    let nodes = client.nodes().await?;
    let Some(node) = nodes.iter().find(|node| node.name == *name) else {
        let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        bail!("there is no node {name}; the nodes are {}", known.join(", "));
    };
    let mut machines = client.seen_machines().await?;
    machines.retain(|machine| machine.node == node.number);
    let lost = describe_lost_machines(&machines);
    if !confirmed.confirm_irreversible(&format!(
        "{name} leaves the cluster for good{lost}. The volumes on it are lost."
    ))? {
        return Ok(());
    }
    client.remove_node(name).await?;
    out::note(&format!("{name} is removed{lost}"));
    Ok(())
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
