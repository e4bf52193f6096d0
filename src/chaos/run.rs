//! `skein chaos run`: runs scenarios and reports two verdicts for each, whether the faults happened, and whether the
//! app survived them.

pub(crate) mod api;
mod args;
mod deploys;
mod display;
pub(crate) mod explore;
mod find;
pub(crate) mod job;
mod once;
mod prepare;
mod project;
mod reports;
mod survey;

use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use skein_chaos::{NotRun, Outcome, RunRecord, builtins, parse_scenario};

use self::args::ProjectArgs;
use self::display::Terminal;
use self::find::Found;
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
    \x20 3  the scenario could not be run, or Skein can't judge whether the app survived\n\n\
    Without --cluster, each scenario runs on a cluster of its own.")]
pub(crate) struct RunArgs {
    /// A scenario that `skein chaos list` shows, a file, or `all`
    #[arg(value_name = "NAME|FILE|all")]
    scenario: String,
    /// The seed of the random numbers, to repeat a run [default: a random one, which is shown]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Writes a page with plots, JUnit XML if the name ends in .xml, or Markdown if it ends in .md; may be repeated
    #[arg(long, value_name = "FILE")]
    report: Vec<PathBuf>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct ResultJson<'r> {
    seed: u64,
    runs: Vec<RunJson<'r>>,
    not_run: &'r [NotRun],
}

#[derive(Debug, Serialize)]
struct RunJson<'r> {
    outcome: Outcome,
    #[serde(flatten)]
    record: &'r RunRecord,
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
    reports::check(&args.report)?;
    let (mut context, scenarios) = match check_scenarios(&args.scenario, args.project, ctx, interpreter).await
    {
        Ok(checked) => checked,
        Err(error) => {
            out::error(&error);
            // Otherwise the report of an earlier run would pass for the result of this one.
            reports::write(
                &args.report,
                &[],
                &[NotRun { scenario: args.scenario, error: format!("{error:#}") }],
            )?;
            return Ok(ExitCode::from(NOT_RUN));
        }
    };

    let _images = if scenarios.len() > 1 { Some(context.share_images()?) } else { None };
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
            Ok(None) => {
                not_run
                    .push(NotRun { scenario: found.name.clone(), error: "the run was interrupted".into() });
                reports::write(&args.report, &runs, &not_run)?;
                return Ok(ExitCode::from(NOT_RUN));
            }
            Err(error) => {
                out::error(&error);
                not_run.push(NotRun { scenario: found.name.clone(), error: format!("{error:#}") });
            }
        }
        // Written after each run, so that an interruption leaves the reports of the others.
        reports::write(&args.report, &runs, &not_run)?;
    }
    if ctx.json {
        let runs = runs.iter().map(|record| RunJson { outcome: record.verdicts.outcome(), record }).collect();
        out::json(&ResultJson { seed, runs, not_run: &not_run })?;
    } else {
        display::summary(&runs, &not_run.iter().map(|not| not.scenario.as_str()).collect::<Vec<_>>())?;
    }

    let outcomes: Vec<Outcome> = runs.iter().map(|record| record.verdicts.outcome()).collect();
    Ok(exit_code(&outcomes, !not_run.is_empty()).into())
}

/// Finds the scenarios, and checks everything that can be checked before anything starts.
async fn check_scenarios(
    name: &str,
    project: ProjectArgs,
    ctx: &Ctx,
    interpreter: Interpreter,
) -> anyhow::Result<(RunContext, Vec<Found>)> {
    let context = RunContext::new(project, ctx.clone(), interpreter).await?;
    let mut scenarios = Vec::new();
    for found in find::scenarios(name, &context.project)? {
        let cannot_run = || format!("the scenario {} can't be run", found.name);
        prepare::check(&found.scenario, &context.project, context.running.as_ref(), interpreter)
            .with_context(cannot_run)?;
        context.check_namespaces(&found.scenario).await.with_context(cannot_run)?;
        let isolated = prepare::check_isolation(&found.scenario, context.running.as_ref()).await;
        match isolated.and_then(|()| context.project.check_use(&found.scenario)) {
            Ok(()) => scenarios.push(found),
            Err(error) if name == "all" => {
                out::note(&format!("warning: {} is left out: {error:#}", found.name))
            }
            Err(error) => return Err(error.context(cannot_run())),
        }
    }
    Ok((context, scenarios))
}

/// The exit code of the command: that of a failure if there is one, else that of a scenario that could not be run or
/// judged, else that of a fault that was not confirmed.
fn exit_code(outcomes: &[Outcome], some_not_run: bool) -> u8 {
    if outcomes.contains(&Outcome::Failed) {
        FAILED
    } else if some_not_run || outcomes.contains(&Outcome::Undecided) {
        NOT_RUN
    } else if outcomes.contains(&Outcome::NotConfirmed) {
        NOT_CONFIRMED
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecided_run_exits_with_3_unless_another_has_failed() {
        assert_eq!(exit_code(&[Outcome::Survived, Outcome::NotConfirmed, Outcome::Undecided], false), 3);
        assert_eq!(exit_code(&[Outcome::Undecided, Outcome::Failed], true), 1);
    }
}
