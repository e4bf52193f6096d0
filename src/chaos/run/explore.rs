//! `skein chaos explore`: runs a scenario with random faults until an expectation fails, and shrinks that run.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde::Serialize;
use skein_chaos::explore::{
    Action, Bounds, Drawer, Ending, FaultKinds, Limits, MAX_ATTEMPTS, Purpose, Results, RunResult, Schedule,
    Search, without_own_faults,
};
use skein_chaos::{Finding, NotRun, RunRecord};
use skein_model::AppName;
use tokio::time::Instant;

use super::args::ProjectArgs;
use super::display::{self, Silent};
use super::find::{self, Found};
use super::once::{FAILED, NOT_CONFIRMED, NOT_RUN, random_seed, run_one};
use super::prepare::{self, Interpreter, RunContext};
use super::reports;
use crate::ctx::Ctx;
use crate::out;
use crate::signals::Signals;

/// The arguments of `skein chaos explore`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes:\n\
    \x20 0  the app survived all runs\n\
    \x20 1  an expectation failed, and the smallest scenario is in a file\n\
    \x20 2  no fault was confirmed in any run\n\
    \x20 3  Skein can't judge a run, the scenario could not be run, or the command was interrupted\n\n\
    Each run has new apps and volumes.")]
pub(crate) struct ExploreArgs {
    /// A scenario with the apps, the workloads and the expectations; its own faults are left out
    #[arg(value_name = "NAME|FILE")]
    scenario: String,
    /// Time limit for the search; shrinking takes extra time
    #[arg(long = "for", alias = "time", value_name = "TIME", default_value = "5m", value_parser = skein_chaos::duration)]
    time: Duration,
    /// Only these groups (nodes, links, machines, dependencies) or faults (such as kill, partition, reset) [default: all]
    #[arg(long, value_name = "LIST")]
    faults: Option<FaultKinds>,
    /// The seed of the schedules [default: a random one, which is shown]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The file for the smallest failing scenario [default: a new NAME-failing.toml beside the scenario]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// How often that file is run again, to see how reliably it fails
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Writes the report of the failing or undecided run, or else of the last one: a page, or JUnit XML if the name ends in .xml; may be repeated
    #[arg(long, value_name = "FILE")]
    report: Vec<PathBuf>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// The output of `--json`. [`Results`] describes the fields.
#[derive(Serialize)]
struct ExplorationJson<'r> {
    seed: u64,
    runs: u32,
    undecided_runs: u32,
    faults_injected: usize,
    faults_confirmed: usize,
    errors: &'r [String],
    failure: Option<FailureJson<'r>>,
    record: Option<&'r RunRecord>,
}

#[derive(Serialize)]
struct FailureJson<'r> {
    id: &'r str,
    expected: &'r str,
    found_after_ms: u128,
    /// The smallest scenario, and its faults.
    file: &'r Path,
    faults: Vec<String>,
    repeats: u32,
    failed_repeats: u32,
}

/// Carries out what a [`Search`] asks for.
struct Explorer {
    context: RunContext,
    original: toml::Table,
    bounds: Bounds,
    seed: u64,
    output: PathBuf,
    /// The schedule that `output` has.
    saved: Option<Schedule>,
    signals: Signals,
    began: Instant,
}

pub(crate) async fn run(args: ExploreArgs, ctx: &Ctx, interpreter: Interpreter) -> ExitCode {
    explore(args, ctx, interpreter).await.unwrap_or_else(|error| {
        out::error(&error);
        NOT_RUN.into()
    })
}

async fn explore(args: ExploreArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    ensure!(args.scenario != "all", "name one scenario");
    reports::check(&args.report)?;
    let context = RunContext::new(args.project, ctx.clone(), interpreter).await?;
    let found = find::scenarios(&args.scenario, &context.project)?.remove(0);
    let scenario = &found.scenario;
    let running = context.running.as_ref();
    prepare::check(scenario, &context.project, running, interpreter)?;
    let is_described = |name: &AppName| scenario.apps.iter().any(|app| app.name == *name);
    ensure!(
        running.is_none()
            || (!scenario.apps.is_empty() && scenario.clients().all(|(app, _)| is_described(app))),
        "each run needs fresh data, so with --cluster the scenario has to deploy its apps by [[app]]; or leave --cluster out"
    );
    let is_portable = prepare::is_portable(scenario, running).await?;
    if is_portable {
        out::note("warning: faults between apps are left out, since they need the isolation `netns`");
    }
    let seed = args.seed.unwrap_or_else(random_seed);
    let other_apps = Vec::from_iter(context.project.apps.iter().map(|app| app.name.clone()));
    let drawer = Drawer::new(scenario, &other_apps, &args.faults.unwrap_or_default(), is_portable, seed);
    let drawer = drawer.context("--faults: this cluster and these apps allow none of them")?;
    let mut search = Search::new(drawer, Limits { time: args.time, repeats: args.repeats });
    let mut explorer = Explorer::new(context, &found, args.output, seed)?;

    display::title(&found, seed);
    let ending = explorer.drive(&mut search).await;

    // An interrupted search reports what it has found.
    let results = search.results();
    let error = match &ending {
        Ok(Ending::NotStarted | Ending::GaveUp) => results.errors.last().cloned(),
        Ok(Ending::Survived | Ending::Failed | Ending::Undecided | Ending::NotConfirmed) => None,
        Err(error) => Some(format!("{error:#}")),
    };
    let not_run = error.map(|error| NotRun { scenario: found.name, error });
    reports::write(&args.report, results.record.as_slice(), not_run.as_slice())?;
    if ctx.json {
        out::json(&explorer.json(results))?;
    } else {
        explorer.print_summary(results)?;
    }

    Ok(match ending? {
        Ending::Survived => ExitCode::SUCCESS,
        Ending::Failed => FAILED.into(),
        Ending::NotConfirmed => NOT_CONFIRMED.into(),
        Ending::Undecided | Ending::NotStarted => NOT_RUN.into(),
        Ending::GaveUp => bail!("this schedule could not be run in {MAX_ATTEMPTS} attempts"),
    })
}

impl Explorer {
    fn new(context: RunContext, found: &Found, output: Option<PathBuf>, seed: u64) -> anyhow::Result<Self> {
        let input = PathBuf::from(&found.argument);
        let suffixes = [String::new()].into_iter().chain((2..u32::MAX).map(|number| format!("-{number}")));
        let mut names =
            suffixes.map(|suffix| input.with_file_name(format!("{}-failing{suffix}.toml", found.name)));
        let output =
            output.or_else(|| names.find(|path| !path.exists())).context("name a file with --output")?;
        let directory = std::path::absolute(&output)?.with_file_name("");
        ensure!(
            directory.is_dir() && !output.is_dir(),
            "--output {}: name a file in a directory that exists",
            output.display()
        );
        let is_input =
            output.canonicalize().is_ok_and(|output| input.canonicalize().is_ok_and(|input| input == output));
        ensure!(!is_input, "--output would replace the scenario; name another file");
        let table = found.text.parse().context("read the scenario")?;
        let mut original = without_own_faults(table, &found.scenario);
        if let Some(base) = &found.directory
            && directory != std::path::absolute(&input)?.with_file_name("")
        {
            original.insert("directory".into(), base.display().to_string().into());
        }
        Ok(Self {
            context,
            original,
            bounds: Bounds::of(&found.scenario),
            seed,
            output,
            saved: None,
            signals: Signals::new()?,
            began: Instant::now(),
        })
    }

    async fn drive(&mut self, search: &mut Search) -> anyhow::Result<Ending> {
        loop {
            match search.next(self.began.elapsed()) {
                Action::Run(purpose, schedule) => {
                    let result = self.run(purpose, &schedule).await?;
                    if let RunResult::Finished(record) = &result {
                        announce_verdict(search.main_finding(record));
                    }
                    search.on_result(result, self.began.elapsed());
                }
                Action::Save(schedule) => self.save(schedule)?,
                Action::End(ending) => return Ok(ending),
            }
        }
    }

    fn save(&mut self, schedule: Schedule) -> anyhow::Result<()> {
        let text = schedule.scenario_text(&self.original, self.bounds);
        std::fs::write(&self.output, text).with_context(|| format!("write {}", self.output.display()))?;
        self.saved = Some(schedule);
        Ok(())
    }

    /// Runs the very text that the file would have.
    async fn run(&mut self, purpose: Purpose, schedule: &Schedule) -> anyhow::Result<RunResult> {
        let project = &self.context.project;
        let text = schedule.scenario_text(&self.original, self.bounds);
        let found = find::of_text(&self.output, text, project)?.with_project(project);
        let elapsed = self.began.elapsed().as_secs();
        out::announce(&format!("{:>3}:{:02}  {purpose}: {schedule}", elapsed / 60, elapsed % 60));

        let interruption = async {
            self.signals.next().await;
        };
        let _muted = out::mute();
        match run_one(&self.context, &found, self.seed, pin!(interruption), &mut Silent).await {
            Ok(Some(record)) => Ok(RunResult::Finished(Box::new(record))),
            Ok(None) => bail!("interrupted; all faults are healed"),
            Err(error) => {
                out::error(&error);
                Ok(RunResult::NotRun(format!("{error:#}")))
            }
        }
    }

    fn json<'r>(&'r self, results: &'r Results) -> ExplorationJson<'r> {
        let failure = results.failure.as_ref().zip(self.saved.as_ref()).map(|(failure, saved)| FailureJson {
            id: &failure.finding.id,
            expected: &failure.finding.expected,
            found_after_ms: failure.found_after.as_millis(),
            file: &self.output,
            faults: saved.0.iter().map(|timed| timed.fault.to_string()).collect(),
            repeats: failure.repeats,
            failed_repeats: failure.failed_repeats,
        });
        ExplorationJson {
            seed: self.seed,
            runs: results.runs,
            undecided_runs: results.undecided_runs,
            faults_injected: results.faults_injected,
            faults_confirmed: results.faults_confirmed,
            errors: &results.errors,
            failure,
            record: results.record.as_ref(),
        }
    }

    fn print_summary(&self, results: &Results) -> anyhow::Result<()> {
        let Some(record) = &results.record else { return Ok(()) };
        let Some(failure) = &results.failure else { return print_without_failure(results, record) };
        display::verdicts(record)?;

        let Some(saved) = &self.saved else { return Ok(()) };
        let file = self.output.display();
        let faults = format!("{} fault{}", saved.0.len(), if saved.0.len() == 1 { "" } else { "s" });
        out::data(&match failure.repeats {
            0 => format!("{file} has the smallest scenario so far, with {faults}. It was not run again."),
            repeats => format!(
                "{file} has the smallest scenario, with {faults}. It failed in {} of {repeats} further runs.",
                failure.failed_repeats
            ),
        })
    }
}

fn announce_verdict(finding: Option<&Finding>) {
    out::announce(&match finding {
        Some(Finding { undecided: true, expected, observed, .. }) => {
            format!("        ? can't judge: {expected}: {observed}")
        }
        Some(Finding { expected, observed, .. }) => format!("        ✗ {expected}: {observed}"),
        None => "        ✓ survived".to_owned(),
    });
}

fn print_without_failure(results: &Results, record: &RunRecord) -> anyhow::Result<()> {
    let Results { runs, undecided_runs, faults_injected, faults_confirmed, .. } = results;
    if *undecided_runs > 0 {
        display::verdicts(record)?;
        return out::data(&match runs {
            1 => "Skein can't judge the run without faults, so it has tried no faults.".to_owned(),
            _ => format!(
                "No expectation failed, but Skein can't judge {undecided_runs} of {runs} runs. The last of them is shown above."
            ),
        });
    }

    out::data(&format!(
        "The app survived {runs} runs; {faults_confirmed} of {faults_injected} faults were confirmed."
    ))?;
    for gap in &record.verdicts.not_checked {
        out::data(&format!("  - in the last run, {gap}"))?;
    }
    Ok(())
}
