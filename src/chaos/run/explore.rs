//! `skein chaos explore`: runs a scenario with random faults until an expectation fails, and shrinks that run.

use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde::Serialize;
use skein_chaos::explore::{Bounds, Drawer, FaultKinds, Schedule, Shrinker, without_own_faults};
use skein_chaos::{Finding, RunRecord};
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

/// After so many runs in a row that could not be carried out, the command gives up.
const MAX_ERRORS: u32 = 3;

/// The arguments of `skein chaos explore`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes:\n\
    \x20 0  the app survived all runs\n\
    \x20 1  an expectation failed, and the smallest scenario is in a file\n\
    \x20 2  no fault was confirmed in any run\n\
    \x20 3  the scenario could not be run, or the command was interrupted\n\n\
    Each run has new apps and volumes.")]
pub(crate) struct ExploreArgs {
    /// A scenario with the apps, the workloads and the expectations; its own faults are left out
    #[arg(value_name = "NAME|FILE")]
    scenario: String,
    /// How long new schedules are begun; shrinking comes on top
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
    /// Writes the report of the failing run, or else of the last one: a page, or JUnit XML if the name ends in .xml; may be repeated
    #[arg(long, value_name = "FILE")]
    report: Vec<PathBuf>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// What is known so far, and the output of `--json`.
#[derive(Default, Serialize)]
struct Exploration {
    seed: u64,
    runs: u32,
    faults_injected: usize,
    faults_confirmed: usize,
    /// Why runs could not be carried out. Each was tried again.
    errors: Vec<String>,
    failure: Option<Failure>,
    /// The run of the failure, or else the last one.
    record: Option<RunRecord>,
}

#[derive(Serialize)]
struct Failure {
    /// The expectation that has failed.
    expected: String,
    found_after_ms: u128,
    /// The smallest scenario, and its faults.
    file: PathBuf,
    faults: Vec<String>,
    /// How often that file was run again, and how many of these runs failed alike.
    repeats: u32,
    failed_repeats: u32,
}

struct Explorer {
    context: RunContext,
    original: toml::Table,
    bounds: Bounds,
    output: PathBuf,
    signals: Signals,
    began: Instant,
    known: Exploration,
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
    let mut explorer = Explorer::new(context, &found, args.output, seed)?;
    display::title(&found, seed);
    let result = explorer.explore(drawer, args.time, args.repeats).await;
    let known = explorer.known;
    reports::write(&args.report, known.record.as_slice(), &[])?;
    if ctx.json {
        out::json(&known)?
    } else {
        known.print()?
    }
    result?;
    Ok(match known.failure {
        Some(_) => FAILED.into(),
        None if known.faults_confirmed == 0 => NOT_CONFIRMED.into(),
        None => ExitCode::SUCCESS,
    })
}

/// The first expectation that has failed, or only the one with this text.
fn failed<'r>(record: &'r RunRecord, expected: Option<&str>) -> Option<&'r Finding> {
    record
        .verdicts
        .survived
        .iter()
        .find(|finding| !finding.held && expected.is_none_or(|text| text == finding.expected))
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
        let known = Exploration { seed, ..Exploration::default() };
        Ok(Self {
            context,
            original,
            bounds: Bounds::of(&found.scenario),
            output,
            signals: Signals::new()?,
            began: Instant::now(),
            known,
        })
    }

    async fn explore(&mut self, mut drawer: Drawer, time: Duration, repeats: u32) -> anyhow::Result<()> {
        let mut searched = Duration::ZERO;
        // The first run shows whether the scenario holds without faults.
        let mut schedule = Schedule::default();
        loop {
            let began = Instant::now();
            let finding = self.try_schedule(&schedule).await?;
            searched += began.elapsed();
            let is_over = !schedule.0.is_empty() && searched >= time;
            if let Some(finding) = finding {
                let smallest = self.shrink(schedule, &finding).await?;
                if self.fails_again(&smallest, repeats).await? {
                    return Ok(());
                }
            }
            if is_over {
                return Ok(());
            }
            schedule = drawer.draw();
        }
    }

    /// Returns the expectation that fails. After a failure that did not repeat, only the same one counts.
    async fn try_schedule(&mut self, schedule: &Schedule) -> anyhow::Result<Option<Finding>> {
        let purpose = if self.known.failure.is_some() { "trying to repeat the failure" } else { "trying" };
        let record = self.run(purpose, schedule).await?;
        let finding = failed(&record, self.known.sought()).cloned();
        if finding.is_some() || self.known.failure.is_none() {
            self.known.record = Some(record);
        }
        Ok(finding)
    }

    async fn shrink(&mut self, mut schedule: Schedule, finding: &Finding) -> anyhow::Result<Schedule> {
        self.keep(&schedule, finding)?;
        let mut shrinker = Shrinker::new(schedule.clone(), finding);
        while let Some(candidate) = shrinker.next_candidate() {
            let record = self.run("shrinking", &candidate).await?;
            if let Some(again) = failed(&record, Some(&finding.expected)) {
                // A shorter fault explains no more, so it must not make the failure rare.
                if candidate.0.len() == schedule.0.len()
                    && failed(&self.run("once more", &candidate).await?, Some(&finding.expected)).is_none()
                {
                    continue;
                }
                shrinker.on_failure(candidate.clone(), again);
                self.keep(&candidate, again)?;
                self.known.record = Some(record);
                schedule = candidate;
            }
        }
        Ok(schedule)
    }

    async fn fails_again(&mut self, schedule: &Schedule, repeats: u32) -> anyhow::Result<bool> {
        for _ in 0..repeats {
            let record = self.run("repeating", schedule).await?;
            let failure = self.known.failure.as_mut().context("invariant: a run has failed")?;
            failure.repeats += 1;
            failure.failed_repeats += u32::from(failed(&record, Some(&failure.expected)).is_some());
        }
        Ok(self.known.failure.as_ref().is_some_and(|failure| failure.failed_repeats > 0))
    }

    /// Writes the smallest failing scenario so far, which an interruption then leaves.
    fn keep(&mut self, schedule: &Schedule, finding: &Finding) -> anyhow::Result<()> {
        let text = schedule.scenario_text(&self.original, self.bounds);
        std::fs::write(&self.output, text).with_context(|| format!("write {}", self.output.display()))?;
        let failure = self.known.failure.get_or_insert_with(|| Failure {
            expected: finding.expected.clone(),
            found_after_ms: self.began.elapsed().as_millis(),
            file: self.output.clone(),
            faults: Vec::new(),
            repeats: 0,
            failed_repeats: 0,
        });
        failure.repeats = 0;
        failure.faults = schedule.0.iter().map(|timed| timed.fault.to_string()).collect();
        Ok(())
    }

    /// Runs the very text that the file would have.
    async fn run(&mut self, purpose: &str, schedule: &Schedule) -> anyhow::Result<RunRecord> {
        let project = &self.context.project;
        let found =
            find::of_text(&self.output, schedule.scenario_text(&self.original, self.bounds), project)?
                .with_project(project);
        let elapsed = self.began.elapsed().as_secs();
        out::announce(&format!("{:>3}:{:02}  {purpose}: {schedule}", elapsed / 60, elapsed % 60));
        for _ in 0..MAX_ERRORS {
            let interruption = async {
                self.signals.next().await;
            };
            let muted = out::mute();
            let result =
                run_one(&self.context, &found, self.known.seed, pin!(interruption), &mut Silent).await;
            drop(muted);
            match result {
                Ok(Some(record)) => {
                    self.known.add(&record);
                    return Ok(record);
                }
                Ok(None) => bail!("interrupted; all faults are healed"),
                Err(error) if self.known.runs == 0 => return Err(error),
                Err(error) => {
                    out::error(&error);
                    self.known.errors.push(format!("{error:#}"));
                }
            }
        }
        bail!("this schedule could not be run in {MAX_ERRORS} attempts")
    }
}

impl Exploration {
    /// The expectation that has failed, if any.
    fn sought(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| failure.expected.as_str())
    }

    fn add(&mut self, record: &RunRecord) {
        self.runs += 1;
        self.faults_injected += record.faults.len();
        self.faults_confirmed += record.verdicts.happened.iter().filter(|finding| finding.held).count();
        out::announce(&match failed(record, self.sought()).or(failed(record, None)) {
            Some(Finding { expected, observed, .. }) => format!("        ✗ {expected}: {observed}"),
            None => "        ✓ survived".to_owned(),
        });
    }

    fn print(&self) -> anyhow::Result<()> {
        let Some(record) = &self.record else { return Ok(()) };
        let Some(Failure { file, faults, repeats, failed_repeats, .. }) = &self.failure else {
            let Self { runs, faults_injected, faults_confirmed, .. } = self;
            out::data(&format!(
                "The app survived {runs} runs; {faults_confirmed} of {faults_injected} faults were confirmed."
            ))?;
            return record
                .verdicts
                .not_checked
                .iter()
                .try_for_each(|gap| out::data(&format!("  - in the last run, {gap}")));
        };
        display::verdicts(record)?;
        let faults = format!("{} fault{}", faults.len(), if faults.len() == 1 { "" } else { "s" });
        out::data(&match repeats {
            0 => format!(
                "{} has the smallest scenario so far, with {faults}. It was not run again.",
                file.display()
            ),
            _ => format!(
                "{} has the smallest scenario, with {faults}. It failed in {failed_repeats} of {repeats} further runs.",
                file.display()
            ),
        })
    }
}
