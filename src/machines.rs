//! `skein machines`: manages single Machines.

mod change;
mod egress_ip;
mod exec;
mod list;
mod ports;
mod run;
mod size;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use egress_ip::EgressIpCommand;
pub(crate) use exec::{ExecArgs, exec};
use list::app_of;
pub(crate) use list::{list, list_with_apps, listing, print_errors, table};
pub(crate) use run::RunArgs;
use skein_api_client::{Call, CallError, Client, MachineVerb, Wait};
use skein_api_types::machines::{Signal, StopMachine};
use skein_clock as clock;
use skein_model::AppName;
use skein_model::machine::{GoDuration, MachineState};

use super::app_arg::{AppArg, OptionalApp};
use super::ctx::Ctx;
use super::out::{self, Table};
use super::period;

const STATE_TIMEOUT: Duration = Duration::from_secs(60);

/// The subcommands of `skein machines`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachinesCommand {
    /// Creates a Machine that runs an image or a command
    Run(Box<RunArgs>),
    /// Creates a Machine with the configuration of another one
    Clone(change::CloneArgs),
    /// Moves a Machine with its volumes to another node; only for the operator
    Move(change::MoveArgs),
    /// Changes the configuration of one Machine, until the next deploy
    Update(Box<change::UpdateArgs>),
    /// Sends SIGKILL to the process of a Machine
    Kill(change::OneMachine),
    /// Lists Machines
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: OptionalApp,
        /// Prints only the ids; the app is that of ./fly.toml, unless -a or -c names one
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
    },
    /// Shows a Machine and its events
    Status {
        /// The Machine's id
        id: String,
        #[command(flatten)]
        app: OptionalApp,
    },
    /// Starts Machines; suspended Machines resume
    Start(Ids),
    /// Stops Machines
    Stop {
        #[command(flatten)]
        ids: Ids,
        /// The first signal instead of kill_signal
        #[arg(short, long)]
        signal: Option<String>,
        /// Time until SIGTERM instead of kill_timeout, for example 10s
        #[arg(long, value_parser = period::duration)]
        timeout: Option<GoDuration>,
    },
    /// Suspends Machines: their processes stay in memory until a start
    Suspend(Ids),
    /// Stops Machines and starts them again
    Restart(Ids),
    /// Destroys Machines
    #[command(aliases = ["remove", "rm"])]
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
    #[command(flatten)]
    app: OptionalApp,
}

pub(crate) async fn run(command: MachinesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        MachinesCommand::Run(args) => run::run(*args, &client, ctx).await,
        MachinesCommand::Clone(args) => change::clone(args, &client, ctx).await,
        MachinesCommand::Move(args) => change::move_to(args, &client).await,
        MachinesCommand::Update(args) => change::update(*args, &client, ctx).await,
        MachinesCommand::Kill(machine) => change::kill(machine, &client).await,
        MachinesCommand::List { app, quiet } => print_list(&client, app.name()?, quiet, ctx).await,
        MachinesCommand::Status { id, app } => print_status(&client, &id, app.name()?.as_ref(), ctx).await,
        MachinesCommand::Start(ids) => run_verb(&client, ids, MachineVerb::Start, None).await,
        MachinesCommand::Stop { ids, signal, timeout } => {
            let request = StopMachine { signal: signal.map(Signal::Name), timeout, ..StopMachine::default() };
            run_verb(&client, ids, MachineVerb::Stop, Some(&request)).await
        }
        MachinesCommand::Suspend(ids) => run_verb(&client, ids, MachineVerb::Suspend, None).await,
        MachinesCommand::Restart(ids) => run_verb(&client, ids, MachineVerb::Restart, None).await,
        MachinesCommand::Destroy { ids, force } => destroy(&client, ids, force).await,
        MachinesCommand::EgressIp(command) => egress_ip::run(command, &client, ctx).await,
        MachinesCommand::Exec(_) => bail!("invariant: this verb is run elsewhere"),
        MachinesCommand::Cordon(ids) => {
            run_verb(&client, ids, MachineVerb::Cordon, None).await?;
            Ok(client.gossip_barrier().await?)
        }
        MachinesCommand::Uncordon(ids) => {
            run_verb(&client, ids, MachineVerb::Uncordon, None).await?;
            Ok(client.gossip_barrier().await?)
        }
    }
}

/// Changes each Machine, and waits until it has the new state. `stop` has the options of [`MachineVerb::Stop`].
async fn run_verb(
    client: &Client,
    ids: Ids,
    verb: MachineVerb,
    stop: Option<&StopMachine>,
) -> anyhow::Result<()> {
    for id in &ids.ids {
        let app = app_of(client, id, ids.app.name()?.as_ref()).await?;
        let call = match stop {
            Some(request) => client.stop_machine(&app, id, request),
            None => client.change_machine(&app, id, verb),
        };
        call.await.with_context(|| format!("{verb} {id}"))?;
        let state = match verb {
            MachineVerb::Start | MachineVerb::Restart => MachineState::Started,
            MachineVerb::Stop => MachineState::Stopped,
            MachineVerb::Suspend => MachineState::Suspended,
            MachineVerb::Cordon | MachineVerb::Uncordon => {
                out::note(&format!("{id} is {verb}ed"));
                continue;
            }
        };
        wait(client, &app, id, state).await.with_context(|| format!("{verb} {id}"))?;
        out::note(&format!("{id} is {state}"));
    }
    Ok(())
}

pub(crate) fn wait(client: &Client, app: &AppName, id: &str, state: MachineState) -> Call<()> {
    client.wait(app, &id, Wait { states: &[state], timeout: STATE_TIMEOUT, ..Wait::default() }).ignore_body()
}

async fn destroy(client: &Client, ids: Ids, force: bool) -> anyhow::Result<()> {
    for id in &ids.ids {
        let app = app_of(client, id, ids.app.name()?.as_ref()).await?;
        client.destroy_machine(&app, id, force).await.with_context(|| format!("destroy {id}"))?;
        match wait(client, &app, id, MachineState::Destroyed).await {
            Err(CallError::Refused { status: 404, .. }) | Ok(()) => {}
            Err(error) => return Err(error).with_context(|| format!("destroy {id}")),
        }
        out::note(&format!("{id} is destroyed"));
    }
    Ok(())
}

async fn print_list(client: &Client, app: Option<AppName>, only_ids: bool, ctx: &Ctx) -> anyhow::Result<()> {
    if only_ids {
        // Scripts pass these ids on to `destroy`, so as on the platform they are those of one app.
        let app = app.map_or_else(|| AppArg::default().name(), Ok)?;
        return list(client, &app).await?.iter().try_for_each(|machine| out::data(&machine.id.to_string()));
    }
    let all = list_with_apps(client, app).await?;
    if ctx.json {
        return out::json(&all.iter().map(|(_, machine)| machine).collect::<Vec<_>>());
    }
    table(&all).print()?;
    print_errors(&all)
}

async fn print_status(client: &Client, id: &str, app: Option<&AppName>, ctx: &Ctx) -> anyhow::Result<()> {
    let app = app_of(client, id, app).await?;
    let machine = client.machine(&app, &id).await?;
    if ctx.json {
        return out::json(&machine);
    }
    let address = machine.private_ip.clone();
    let init = &machine.config.init;
    let command = if init.exec.is_empty() {
        [init.entrypoint.as_slice(), &init.cmd].concat()
    } else {
        init.exec.clone()
    };
    let details = [
        ("command", Some(command.join(" ")).filter(|command| !command.is_empty())),
        ("image", machine.config.pinned_image().map(|_| machine.config.image.clone())),
        ("digest", machine.config.pinned_image().map(|image| image.digest.to_string())),
        ("under way", machine.pull.as_ref().map(ToString::to_string)),
    ];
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
    for (name, value) in details {
        value.iter().try_for_each(|value| out::data(&format!("{name}: {value}")))?;
    }
    out::data("")?;
    events.print()
}

fn reason(request: &serde_json::Value) -> Option<String> {
    let exit = request.get("exit_event").unwrap_or(request);
    let error = exit.get("error").and_then(|error| error.as_str()).filter(|error| !error.is_empty());
    let code = || exit.get("exit_code").map(|code| format!("its process exited with code {code}"));
    let out_of_memory = (exit["oom_killed"] == true).then_some("it ran out of memory");
    error.or(out_of_memory).map(str::to_owned).or_else(code)
}
