//! `skein chaos run`: runs scenarios and reports two verdicts for each, whether the faults happened, and whether the
//! app survived them.

pub(crate) mod api;
mod args;
mod deploys;
mod display;
pub(crate) mod explore;
mod find;
mod once;
mod prepare;
mod project;
mod reports;

use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use skein_chaos::{Outcome, RunRecord, builtins, parse_scenario};

use self::args::ProjectArgs;
use self::display::Terminal;
pub(crate) use self::once::NOT_RUN;
use self::once::{FAILED, NOT_CONFIRMED, random_seed, run_one};
pub(crate) use self::prepare::Interpreter;
use self::prepare::RunContext;
use crate::ctx::Ctx;
use crate::out;
use crate::signals::Signals;

/// The arguments of `skein chaos run`.
#[derive(Debug, Args)]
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
    #[command(flatten)]
    project: ProjectArgs,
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
    reports::check(&args.report)?;
    let context = RunContext::new(args.project, ctx.clone(), interpreter).await?;
    let mut scenarios = Vec::new();
    for found in find::scenarios(&args.scenario, &context.project)? {
        let cannot_run = || format!("the scenario {} can't be run", found.name);
        prepare::check(&found.scenario, &context.project, context.running.as_ref(), interpreter)
            .with_context(cannot_run)?;
        match prepare::check_isolation(&found.scenario, context.running.as_ref()).await {
            Ok(()) => scenarios.push(found),
            Err(error) if args.scenario == "all" => {
                out::note(&format!("warning: {} is left out: {error:#}", found.name))
            }
            Err(error) => return Err(error.context(cannot_run())),
        }
    }
    let seed = args.seed.unwrap_or_else(random_seed);
    let mut signals = Signals::new()?;
    let mut runs = Vec::new();
    let mut not_run = Vec::new();
    for found in &scenarios {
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
