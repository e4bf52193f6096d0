//! `skein chaos run`: runs scenarios and reports two verdicts for each, whether the faults happened, and whether the
//! app survived them.

pub(crate) mod api;
mod display;
mod find;
mod prepare;
mod reports;

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use serde::Serialize;
use skein_api_client::Client;
use skein_api_types::ClusterJson;
use skein_chaos::{Lease, Outcome, RunOptions, RunRecord, builtins, parse_scenario};
use skein_clock as clock;
use skein_model::AppName;

use self::display::{LiveDisplay, Terminal};
use self::find::Found;
pub(crate) use self::prepare::Interpreter;
use self::prepare::RunContext;
use crate::ctx::Ctx;
use crate::out;
use crate::signals::Signals;
use crate::up::prepare_process;

/// The exit code when an app or the cluster did not do what a scenario expects.
const FAILED: u8 = 1;
/// The exit code when a fault was not confirmed.
const NOT_CONFIRMED: u8 = 2;
/// The exit code when a scenario could not be run, for example because of a wrong option, or was interrupted.
pub(crate) const NOT_RUN: u8 = 3;

/// The arguments of `skein chaos run`.
#[derive(Debug, Default, Args)]
#[command(after_help = "Exit codes:\n\
    \x20 0  all faults happened, and the app survived them\n\
    \x20 1  the app or the cluster did not do what the scenario expects, or a fault could not be healed\n\
    \x20 2  a fault was not confirmed by any node or link\n\
    \x20 3  the scenario could not be run\n\n\
    Without --cluster, each scenario runs on a cluster of its own.")]
pub(crate) struct RunArgs {
    /// A scenario that `skein chaos list` shows, a file, or `all`
    #[arg(value_name = "NAME|FILE|all")]
    scenario: String,
    /// The seed of the random numbers, to repeat a run [default: a random one, which is shown]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Writes a page with plots, or JUnit XML if the name ends in .xml; may be repeated
    #[arg(long, value_name = "FILE")]
    report: Vec<PathBuf>,
    /// The app of the running cluster that takes the place of the sample app
    #[arg(short, long, conflicts_with = "config")]
    app: Option<AppName>,
    /// Deploys this app in the place of the sample app, one Machine per node
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Starts the nodes with this earlier version of Skein; a node that is restarted runs the current one
    #[arg(long, value_name = "BINARY")]
    upgrade_from: Option<PathBuf>,
    /// Also sends the traces and logs of the run to this collector, such as http://127.0.0.1:4317; may be repeated
    #[arg(long, value_name = "URL", value_parser = skein_telemetry::collector_url)]
    otlp: Vec<String>,
    /// The command that the app's Machines run
    #[arg(last = true, requires = "config")]
    command: Vec<String>,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct ResultJson<'r> {
    seed: u64,
    runs: &'r [RunRecord],
    not_run: &'r [NotRun],
}

/// A scenario that could not be run.
#[derive(Debug, Serialize)]
struct NotRun {
    scenario: String,
    error: String,
}

/// A built-in scenario in `skein chaos list`.
#[derive(Debug, Serialize)]
pub(crate) struct ListedScenario {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) title: String,
}

/// The built-in scenarios, in the order in which a newcomer should run them.
pub(crate) fn list() -> Vec<ListedScenario> {
    let title = |text| parse_scenario(text).map(|scenario| scenario.title).unwrap_or_default();
    builtins()
        .iter()
        .map(|builtin| ListedScenario {
            group: builtin.group,
            name: builtin.name,
            title: title(builtin.text),
        })
        .collect()
}

pub(crate) async fn run(args: RunArgs, ctx: &Ctx, interpreter: Interpreter) -> ExitCode {
    match run_all(args, ctx, interpreter).await {
        Ok(code) => code,
        Err(error) => {
            out::error(&error);
            ExitCode::from(NOT_RUN)
        }
    }
}

async fn run_all(args: RunArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    // Everything that can be checked in advance is checked before anything starts.
    let scenarios = find::scenarios(&args.scenario)?;
    reports::check(&args.report)?;
    let upgrade_from = args.upgrade_from.as_deref().map(prepare::earlier_program).transpose()?;
    let own_app = args.config.as_deref().map(prepare::app_name).transpose()?;
    let tested_app = args.app.as_ref().or(own_app.as_ref());
    let running: Option<ClusterJson> = ctx.cluster.is_some().then(|| ctx.testbed()).transpose()?;
    match &running {
        None if args.app.is_some() => {
            bail!("--app needs --cluster; --config FILE deploys an app of your own")
        }
        Some(_) if args.config.is_some() => {
            bail!(
                "--config needs a cluster of its own; with --cluster, name an app that runs there with --app"
            )
        }
        Some(_) if args.upgrade_from.is_some() => {
            bail!("--upgrade-from needs a cluster of its own; leave out --cluster")
        }
        Some(_) if !args.otlp.is_empty() => {
            bail!(
                "--otlp needs a cluster of its own; a running cluster sends to the collectors of its `skein up --otlp`"
            )
        }
        None => prepare_process()?,
        Some(_) => {}
    }
    let scenarios: Vec<Found> = scenarios.into_iter().map(|found| found.with_app(tested_app)).collect();
    for found in &scenarios {
        prepare::check(&found.scenario, own_app.as_ref(), running.as_ref(), interpreter)
            .with_context(|| format!("the scenario {} can't be run", found.name))?;
    }

    let seed = args.seed.unwrap_or_else(random_seed);
    let mut signals = Signals::new()?;
    let mut runs = Vec::new();
    let mut not_run = Vec::new();
    for found in &scenarios {
        let context = RunContext {
            args: &args,
            running: running.as_ref(),
            upgrade_from: upgrade_from.as_deref(),
            home: ctx.state_root()?,
            ctx,
            interpreter,
        };
        display::title(found, seed);
        let interruption = async {
            signals.next().await;
            out::note("interrupted: everything that the scenario broke is being healed");
        };
        match run_one(&context, found, seed, pin!(interruption), &mut Terminal).await {
            Ok(Some(record)) => {
                if !ctx.json {
                    display::verdicts(&record)?;
                }
                runs.push(record);
            }
            // A signal interrupted the run, and its effects are undone.
            Ok(None) => return Ok(ExitCode::from(NOT_RUN)),
            Err(error) => {
                out::error(&error);
                not_run.push(NotRun { scenario: found.name.clone(), error: format!("{error:#}") });
            }
        }
        // Written after each run, so that an interruption leaves the reports of the others.
        reports::write(&args.report, &runs)?;
    }
    if ctx.json {
        out::json(&ResultJson { seed, runs: &runs, not_run: &not_run })?;
    } else {
        display::summary(&runs, &not_run.iter().map(|not| not.scenario.as_str()).collect::<Vec<_>>())?;
    }
    Ok(exit_code(&runs, !not_run.is_empty()))
}

/// A seed that is short enough to be typed again.
fn random_seed() -> u64 {
    fastrand::u64(..100_000)
}

/// The exit code of the command: that of a failure if there is one, else that of a scenario that could not be run, else
/// that of a fault that was not confirmed.
fn exit_code(runs: &[RunRecord], some_not_run: bool) -> ExitCode {
    let any_run = |outcome| runs.iter().any(|record| record.verdicts.outcome() == outcome);
    if any_run(Outcome::Failed) {
        FAILED.into()
    } else if some_not_run {
        NOT_RUN.into()
    } else if any_run(Outcome::NotConfirmed) {
        NOT_CONFIRMED.into()
    } else {
        ExitCode::SUCCESS
    }
}

/// Runs a scenario on its own cluster, or on the running one. Returns `None` if `interruption` completed first.
async fn run_one(
    context: &RunContext<'_>,
    found: &Found,
    seed: u64,
    mut interruption: Pin<&mut dyn Future<Output = ()>>,
    display: &mut dyn LiveDisplay,
) -> anyhow::Result<Option<RunRecord>> {
    let own = match context.running {
        Some(_) => None,
        None => tokio::select! {
            own = context.launch(&found.scenario) => Some(own?),
            // Dropping the launch kills the nodes.
            () = &mut interruption => return Ok(None),
        },
    };
    let cluster = own.as_ref().map_or_else(|| context.running.cloned(), |own| Some(own.describe()));
    let cluster = cluster.context("invariant: there is a cluster")?;
    let client = Client::internal(&cluster.api.url, &cluster.api.token);
    // The name must be new, because the end of the lease destroys these apps.
    let scratch_app: AppName = format!("chaos-{:x}", fastrand::u32(..)).parse()?;
    let scenario_apps = found.scenario.apps.iter().map(|app| app.name.clone());
    let apps = scenario_apps.chain([scratch_app.clone()]).collect();
    let lease = Lease::take(client, &found.name, apps).await;
    let mut lease = lease.map_err(|error| anyhow!(error))?;
    let options = options(found, seed, context, &cluster, scratch_app);
    let result = tokio::select! {
        record = context.run(own.as_ref(), &cluster, &found.scenario, options, display) => record.map(Some),
        () = interruption => Ok(None),
        () = lease.until_lost() => {
            if let Some(own) = own {
                own.down().await?;
            }
            bail!(
                "the cluster has ended this run and healed its faults, because the run was silent for several \
                 seconds; run it again"
            )
        }
    };
    let undone = match own {
        // The faults end with the cluster.
        Some(own) => own.down().await,
        None => lease.end().await.map_err(|error| anyhow!(error)),
    };
    match (result, undone) {
        (result, Ok(())) => result,
        (Ok(Some(record)), Err(error)) => Ok(Some(record.with_failed_cleanup(format!("{error:#}")))),
        (Ok(None), Err(error)) => Err(error.context("undo the effects of the scenario")),
        (Err(first), Err(error)) => {
            Err(error.context(format!("{first:#}; undo the effects of the scenario")))
        }
    }
}

fn options(
    found: &Found,
    seed: u64,
    context: &RunContext<'_>,
    cluster: &ClusterJson,
    scratch_app: AppName,
) -> RunOptions {
    RunOptions {
        scenario: found.name.clone(),
        seed,
        repeat: context.repeat(found, seed),
        runner: context.runner(cluster),
        time_text: clock::rfc3339,
        began_ms: clock::unix_ms(),
        scratch_app,
    }
}
