//! Finds Machines, and shows them as a table. Other commands use this too.

use anyhow::{Context as _, bail};
use skein_api_client::{CallError, Client, MachineList};
use skein_model::machine::MachineJson;
use skein_model::{AppName, MachineId};

use crate::out::{self, Table};
use crate::{apps, images};

/// Finds the app of a Machine, unless the user has named it.
pub(super) async fn app_of(client: &Client, id: &str, named: Option<&AppName>) -> anyhow::Result<AppName> {
    if let Some(app) = named {
        return Ok(app.clone());
    }
    // A malformed id is treated like an unknown one.
    let Ok(machine_id) = id.parse::<MachineId>() else { bail!(no_machine(id)) };
    let mut views = client.seen_machine(machine_id).await?;
    if views.is_empty() {
        // Gossip may not have delivered a new Machine yet.
        client.gossip_barrier().await.with_context(|| format!("ask the other nodes for Machine {id}"))?;
        views = client.seen_machine(machine_id).await?;
    }
    views.into_iter().find_map(|machine| machine.app).with_context(|| no_machine(id))
}

pub(super) fn no_machine(id: &str) -> String {
    format!("there is no Machine {id}; `skein machines list` shows them")
}

pub(crate) async fn list(client: &Client, app: &AppName) -> Result<Vec<MachineJson>, CallError> {
    Ok(listing(client, app).await?.machines)
}

/// Lists the Machines of an app. Prints a warning for the first list of a command that may be incomplete.
pub(crate) async fn listing(client: &Client, app: &AppName) -> Result<MachineList, CallError> {
    static WARNING: std::sync::Once = std::sync::Once::new();
    let list = client.machines(app).await?;
    if !list.unknown_nodes.is_empty() {
        WARNING.call_once(|| {
            let names = list.unknown_nodes.join(", ");
            out::note(&format!("warning: no answer from {names}; Machines there may be missing"));
        });
    }
    Ok(list)
}

/// Lists the Machines of an app, or of all apps, each with its app.
pub(crate) async fn list_with_apps(
    client: &Client,
    app: Option<AppName>,
) -> anyhow::Result<Vec<(AppName, MachineJson)>> {
    let is_single_app = app.is_some();
    let names = match app {
        Some(app) => vec![app],
        None => apps::list(client, None).await?.into_iter().map(|app| app.name).collect(),
    };
    let mut all = Vec::new();
    for name in names {
        match list(client, &name).await {
            Ok(machines) => all.extend(machines.into_iter().map(|machine| (name.clone(), machine))),
            // The app was destroyed between the two calls.
            Err(CallError::Refused { status: 404, .. }) if !is_single_app => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}

/// Prints the errors of Machines below their table.
pub(crate) fn print_errors(machines: &[(AppName, MachineJson)]) -> anyhow::Result<()> {
    for (_, MachineJson { id, error, egress_error, .. }) in machines {
        if let Some(error) = error {
            out::data(&format!("\nMachine {id}: {error}"))?;
        }
        if let Some(error) = egress_error {
            out::data(&format!("\nMachine {id} has no reachable egress address ({error})"))?;
        }
    }
    Ok(())
}

pub(crate) fn table(machines: &[(AppName, MachineJson)]) -> Table {
    let mut table =
        Table::new(&["ID", "APP", "GROUP", "REGION", "NODE", "STATE", "CHECKS", "IMAGE", "ADDRESS"]);
    for (app, machine) in machines {
        table.row([
            machine.id.to_string(),
            app.to_string(),
            machine.config.process_group().to_string(),
            machine.region.to_string(),
            machine.node.as_ref().map(ToString::to_string).unwrap_or_default(),
            state(machine),
            checks(machine),
            short_image(&machine.config.image).to_owned(),
            machine.private_ip.clone(),
        ]);
    }
    table
}

/// The name of an image, with only the first digits of its digest.
fn short_image(name: &str) -> &str {
    const MARK: &str = "@sha256:";
    name.find(MARK).and_then(|at| name.get(..at + MARK.len() + images::SHORT_DIGITS)).unwrap_or(name)
}

fn state(machine: &MachineJson) -> String {
    let mut state = machine.state.to_string();
    if machine.cordoned {
        state.push_str(", cordoned");
    }
    if machine.host_status != "ok" {
        state.push_str(", ");
        state.push_str(&machine.host_status);
    }
    state
}

fn checks(machine: &MachineJson) -> String {
    let passing = machine.checks.iter().filter(|check| check.status == "passing").count();
    match machine.checks.len() {
        0 => String::new(),
        all => format!("{passing}/{all}"),
    }
}
