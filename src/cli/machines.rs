//! `skein machines`: manages single Machines.

mod egress_ip;
mod exec;
mod ports;
mod run;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use egress_ip::EgressIpCommand;
pub(crate) use exec::{ExecArgs, exec};
pub(crate) use run::RunArgs;
use serde::Serialize;
use skein_api_types::SeenMachineJson;
use skein_cluster::clock;
use skein_model::machine::{GoDuration, MachineJson};
use skein_model::{AppName, MachineId};

use super::apps;
use super::client::{CallError, Client, segment};
use super::ctx::Ctx;
use super::out::{self, Table};

/// The timeout for a Machine to reach the requested state.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);
/// The `host_status` of a Machine whose node does not answer.
pub(crate) const UNREACHABLE: &str = "unreachable";

/// The subcommands of `skein machines`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachinesCommand {
    /// Creates a Machine that runs a command
    Run(Box<RunArgs>),
    /// Lists Machines
    #[command(visible_alias = "ls")]
    List {
        /// Only the Machines of this app
        #[arg(short, long)]
        app: Option<AppName>,
    },
    /// Shows a Machine and its events
    Status {
        /// The Machine's id
        id: String,
        /// The app [default: found by the Machine's id]
        #[arg(short, long)]
        app: Option<AppName>,
    },
    /// Starts Machines; suspended Machines resume
    Start(Ids),
    /// Stops Machines
    Stop {
        #[command(flatten)]
        ids: Ids,
        /// The first signal instead of kill_signal
        #[arg(long)]
        signal: Option<String>,
        /// Time until SIGTERM instead of kill_timeout, for example 10s
        #[arg(long)]
        timeout: Option<GoDuration>,
    },
    /// Suspends Machines: their processes stay in memory until a start
    Suspend(Ids),
    /// Stops Machines and starts them again
    Restart(Ids),
    /// Destroys Machines
    Destroy {
        #[command(flatten)]
        ids: Ids,
        /// Destroys the Machines even if they run
        #[arg(short, long)]
        force: bool,
    },
    /// Runs a command in a Machine and exits with its exit code
    Exec(ExecArgs),
    /// Stops routing new requests to Machines
    Cordon(Ids),
    /// Routes requests to Machines again
    Uncordon(Ids),
    /// Static egress addresses of single Machines: allocate, list, release, promote
    #[command(subcommand)]
    EgressIp(EgressIpCommand),
}

/// The Machines that a command applies to.
#[derive(Debug, Args)]
pub(crate) struct Ids {
    /// The Machines' ids
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    /// The app [default: found by the Machines' ids]
    #[arg(short, long)]
    app: Option<AppName>,
}

/// Runs `skein machines`.
pub(crate) async fn run(command: MachinesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let empty_body = serde_json::json!({});
    match command {
        MachinesCommand::Run(args) => run::run(*args, &client, ctx).await,
        MachinesCommand::List { app } => print_list(&client, app, ctx).await,
        MachinesCommand::Status { id, app } => print_status(&client, &id, app.as_ref(), ctx).await,
        MachinesCommand::Start(ids) => run_verb(&client, ids, "start", &empty_body, Some("started")).await,
        MachinesCommand::Stop { ids, signal, timeout } => {
            let body = serde_json::json!({ "signal": signal, "timeout": timeout });
            run_verb(&client, ids, "stop", &body, Some("stopped")).await
        }
        MachinesCommand::Suspend(ids) => {
            run_verb(&client, ids, "suspend", &empty_body, Some("suspended")).await
        }
        MachinesCommand::Restart(ids) => {
            run_verb(&client, ids, "restart", &empty_body, Some("started")).await
        }
        MachinesCommand::Destroy { ids, force } => destroy(&client, ids, force).await,
        MachinesCommand::EgressIp(command) => egress_ip::run(command, &client, ctx).await,
        MachinesCommand::Exec(_) => bail!("invariant: this verb is run elsewhere"),
        MachinesCommand::Cordon(ids) => {
            run_verb(&client, ids, "cordon", &empty_body, None).await?;
            Ok(client.gossip_barrier().await?)
        }
        MachinesCommand::Uncordon(ids) => {
            run_verb(&client, ids, "uncordon", &empty_body, None).await?;
            Ok(client.gossip_barrier().await?)
        }
    }
}

/// The API path of a Machine.
pub(crate) fn path(app: &AppName, id: &str) -> String {
    format!("/v1/apps/{}/machines/{}", segment(app.as_str()), segment(id))
}

async fn run_verb(
    client: &Client,
    ids: Ids,
    verb: &str,
    body: &impl Serialize,
    until: Option<&str>,
) -> anyhow::Result<()> {
    for id in &ids.ids {
        let path = path(&app_of(client, id, ids.app.as_ref()).await?, id);
        let _answer: serde_json::Value =
            client.post(&format!("{path}/{verb}"), body).await.with_context(|| format!("{verb} {id}"))?;
        match until {
            Some(state) => {
                wait(client, &path, state, STATE_TIMEOUT).await.with_context(|| format!("{verb} {id}"))?;
                out::note(&format!("{id} is {state}"));
            }
            None => out::note(&format!("{id} is {verb}ed")),
        }
    }
    Ok(())
}

async fn destroy(client: &Client, ids: Ids, force: bool) -> anyhow::Result<()> {
    for id in &ids.ids {
        let path = path(&app_of(client, id, ids.app.as_ref()).await?, id);
        let query = if force { "?force=true" } else { "" };
        client.delete(&format!("{path}{query}")).await.with_context(|| format!("destroy {id}"))?;
        match wait(client, &path, "destroyed", STATE_TIMEOUT).await {
            Err(CallError::Refused { status: 404, .. }) | Ok(()) => {}
            Err(error) => return Err(error).with_context(|| format!("destroy {id}")),
        }
        out::note(&format!("{id} is destroyed"));
    }
    Ok(())
}

/// Finds the app of a Machine, unless the user has named it.
async fn app_of(client: &Client, id: &str, named: Option<&AppName>) -> anyhow::Result<AppName> {
    if let Some(app) = named {
        return Ok(app.clone());
    }
    // A malformed id is treated like an unknown one.
    let Ok(machine_id) = id.parse::<MachineId>() else { bail!(no_machine(id)) };
    let views: Vec<SeenMachineJson> = client.get(&format!("/skein/v1/machines?id={machine_id}")).await?;
    views.into_iter().find_map(|machine| machine.app).with_context(|| no_machine(id))
}

fn no_machine(id: &str) -> String {
    format!("there is no Machine {id}; `skein machines list` shows them")
}

/// Waits until the Machine at this path reaches a state.
///
/// # Errors
/// [`CallError`]; the status is 408 on a timeout.
pub(crate) async fn wait(
    client: &Client,
    path: &str,
    state: &str,
    timeout: Duration,
) -> Result<(), CallError> {
    let _answer: serde_json::Value =
        client.get(&format!("{path}/wait?state={state}&timeout={}", timeout.as_secs().max(1))).await?;
    Ok(())
}

/// Lists the Machines of an app.
pub(crate) async fn list(client: &Client, app: &AppName) -> Result<Vec<MachineJson>, CallError> {
    Ok(listing(client, app).await?.machines)
}

/// The Machines of an app, as far as the API knows them.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) machines: Vec<MachineJson>,
    /// The names of the nodes that may have further Machines.
    pub(crate) unknown_nodes: Vec<String>,
}

/// Lists the Machines of an app. Prints a warning for the first list of a command that may be incomplete.
pub(crate) async fn listing(client: &Client, app: &AppName) -> Result<Listing, CallError> {
    static WARNING: std::sync::Once = std::sync::Once::new();
    let path = format!("/v1/apps/{}/machines", segment(app.as_str()));
    let (machines, names) = client.get_with_header(&path, skein_api_server::UNKNOWN_NODES).await?;
    if let Some(names) = &names {
        WARNING.call_once(|| {
            out::note(&format!("warning: no answer from {names}; any Machines there are left out"));
        });
    }
    let unknown_nodes = names.iter().flat_map(|names| names.split(',')).map(|name| name.trim().to_owned());
    Ok(Listing { machines, unknown_nodes: unknown_nodes.collect() })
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

async fn print_list(client: &Client, app: Option<AppName>, ctx: &Ctx) -> anyhow::Result<()> {
    let all = list_with_apps(client, app).await?;
    if ctx.json {
        return out::json(&all.iter().map(|(_, machine)| machine).collect::<Vec<_>>());
    }
    table(&all).print()?;
    print_errors(&all)
}

/// Prints the errors of Machines below their table.
pub(crate) fn print_errors(machines: &[(AppName, MachineJson)]) -> anyhow::Result<()> {
    let problems = machines.iter().filter_map(|(_, machine)| Some((machine.id, machine.error.as_ref()?)));
    problems.into_iter().try_for_each(|(id, error)| out::data(&format!("\nMachine {id}: {error}")))
}

async fn print_status(client: &Client, id: &str, app: Option<&AppName>, ctx: &Ctx) -> anyhow::Result<()> {
    let app = app_of(client, id, app).await?;
    let machine: MachineJson = client.get(&path(&app, id)).await?;
    if ctx.json {
        return out::json(&machine);
    }
    let (address, command) = (machine.private_ip.clone(), machine.config.init.exec.join(" "));
    let mut events = Table::new(&["TIME", "EVENT", "STATE", "SOURCE", "REASON"]);
    for event in &machine.events {
        let time = clock::rfc3339(event.timestamp);
        let reason = event.request.as_ref().and_then(reason).unwrap_or_default();
        events.row([time, event.kind.clone(), event.status.clone(), event.source.clone(), reason]);
    }
    let all = [(app, machine)];
    table(&all).print()?;
    print_errors(&all)?;
    out::data(&format!("\nprivate address: {address}"))?;
    if !command.is_empty() {
        out::data(&format!("command: {command}"))?;
    }
    out::data("")?;
    events.print()
}

/// The reason in an event.
fn reason(request: &serde_json::Value) -> Option<String> {
    let exit = request.get("exit_event").unwrap_or(request);
    let error = exit.get("error").and_then(|error| error.as_str()).filter(|error| !error.is_empty());
    let code = || exit.get("exit_code").map(|code| format!("its process exited with code {code}"));
    error.map(str::to_owned).or_else(code)
}

/// A table of Machines.
pub(crate) fn table(machines: &[(AppName, MachineJson)]) -> Table {
    let mut table = Table::new(&["ID", "APP", "GROUP", "REGION", "NODE", "STATE", "CHECKS", "IMAGE"]);
    for (app, machine) in machines {
        table.row([
            machine.id.to_string(),
            app.to_string(),
            machine.config.process_group().to_string(),
            machine.region.to_string(),
            machine.node.as_ref().map(ToString::to_string).unwrap_or_default(),
            state(machine),
            checks(machine),
            machine.config.image.clone(),
        ]);
    }
    table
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
