//! Restarts the Machines of an app, for `skein apps restart` and for changed secrets.

use std::time::Duration;

use anyhow::{Context as _, bail};
use skein_api_client::{Client, MachineVerb, Wait};
use skein_api_types::machines::UNREACHABLE;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, NodeName};

use crate::deploy::wait_until_serving;
use crate::{machines, out};

/// The timeout for a Machine to start again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Running Machines are restarted one after another, so that the others keep
/// serving. Suspended ones are stopped, because their processes would continue with the old secrets.
pub(crate) async fn restart_app(client: &Client, app: &AppName) -> anyhow::Result<()> {
    let listing = machines::listing(client, app).await?;
    let mut unreachable: Vec<_> = listing.unknown_nodes.iter().map(|node| format!("any on {node}")).collect();
    let mut absent: Vec<NodeName> =
        listing.unknown_nodes.iter().filter_map(|name| name.parse().ok()).collect();
    for machine in listing.machines {
        let MachineJson { id, region, state, .. } = machine;
        if !matches!(state, MachineState::Started | MachineState::Suspended) {
            continue;
        }
        if machine.host_status == UNREACHABLE {
            unreachable.push(format!("{id} ({region})"));
            absent.extend(machine.node);
        } else if state == MachineState::Suspended {
            let stopped = change(client, app, &machine, MachineVerb::Stop, MachineState::Stopped).await;
            stopped.with_context(|| format!("stop the suspended Machine {id}"))?;
            out::note(&format!("Machine {id} in {region} was suspended, and is stopped now"));
        } else {
            restart_machine(client, app, &machine).await.with_context(|| format!("restart Machine {id}"))?;
            out::note(&format!("Machine {id} in {region} was restarted"));
        }
    }
    if !absent.is_empty() && client.status().await?.has_releases {
        client.restart_later(app, &absent).await?;
        out::note(&format!(
            "warning: these Machines can't be reached, and are restarted when their nodes are back: {}",
            unreachable.join(", ")
        ));
    } else if !unreachable.is_empty() {
        bail!(
            "these Machines can't be reached, and may keep the old secrets: {}; run `skein secrets deploy -a {app}` when \
             their nodes are back",
            unreachable.join(", ")
        );
    }
    Ok(())
}

/// Applies `verb`, and waits until the Machine has entered `state` because of it.
async fn change(
    client: &Client,
    app: &AppName,
    machine: &MachineJson,
    verb: MachineVerb,
    state: MachineState,
) -> anyhow::Result<()> {
    client.change_machine(app, &machine.id, verb).await?;
    let after_event = machine.events.first().map(|event| event.id.as_str());
    let wait = Wait { states: &[state], version: None, after_event, timeout: RESTART_TIMEOUT };
    client.wait(app, &machine.id, wait).await?;
    Ok(())
}

async fn restart_machine(client: &Client, app: &AppName, machine: &MachineJson) -> anyhow::Result<()> {
    change(client, app, machine, MachineVerb::Restart, MachineState::Started).await?;
    wait_until_serving(client, app, machine.id).await?;
    // The next Machine stops only when all edges use this one again.
    if let Err(error) = client.gossip_barrier().await {
        out::note(&format!("warning: not all nodes know yet that Machine {} serves: {error}", machine.id));
    }
    Ok(())
}
