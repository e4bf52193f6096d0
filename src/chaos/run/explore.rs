//! `skein chaos explore`: runs a scenario with the faults of a plan, and then with random ones, until an expectation fails.
//! It then shrinks that run.

mod args;
mod failing_files;
mod output;
mod parallelism;
mod pool;
mod project_files;

use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};
use skein_chaos::NotRun;
use skein_chaos::explore::{
    Action, Drawer, Ending, FaultKinds, Limits, MAX_ATTEMPTS, Plan, Planner, RunResult, RunVerdict, Search,
    Summary, Topology,
};
use skein_model::AppName;
use tempfile::TempDir;
use tokio::time::Instant;

pub(crate) use self::args::ExploreArgs;
use self::failing_files::FailingFiles;
use self::parallelism::Parallelism;
use self::pool::Pool;
use self::project_files::ProjectFiles;
use super::find::{self, Found};
use super::job::{Order, Report};
use super::once::{FAILED, NOT_CONFIRMED, NOT_RUN, random_seed};
use super::prepare::{self, Interpreter, RunContext};
use super::{display, reports};
use crate::ctx::Ctx;
use crate::out;
use crate::signals::Signals;

const ONE_SCENARIO_AT_A_TIME: &str = "a running cluster takes one scenario at a time";

/// Carries out what a [`Search`] asks for.
struct Explorer<'a> {
    args: &'a ExploreArgs,
    context: RunContext,
    found: Found,
    kinds: FaultKinds,
    seed: u64,
    search: Search,
    files: FailingFiles,
    /// From before the first run.
    project_files: ProjectFiles,
    /// The images that the runs share.
    _images: TempDir,
    parallelism: Parallelism,
    signals: Signals,
    began: Instant,
}

pub(crate) async fn run(args: ExploreArgs, ctx: &Ctx, interpreter: Interpreter) -> ExitCode {
    explore(&args, ctx, interpreter).await.unwrap_or_else(|error| {
        out::error(&error);
        NOT_RUN.into()
    })
}

async fn explore(args: &ExploreArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    reports::check(&args.report)?;
    let mut explorer = match Explorer::new(args, ctx, interpreter).await {
        Ok(explorer) => explorer,
        Err(error) => {
            // Otherwise the report of an earlier search would pass for the result of this one.
            let not_run = NotRun { scenario: args.scenario.clone(), error: format!("{error:#}") };
            reports::write(&args.report, &[], &[not_run])?;
            return Err(error);
        }
    };
    display::title(&explorer.found, explorer.seed);

    let mut pool = Pool::new();
    let ending = explorer.drive(&mut pool).await;
    let closed = pool.close().await;

    // An interrupted search reports what it has found.
    let seed = explorer.seed;
    let parallelism = explorer.parallelism.clone();
    let summary = explorer.into_summary(ending, closed);
    reports::write_search(&args.report, &summary)?;
    if ctx.json {
        output::json(&summary, seed, &parallelism)?;
    } else {
        output::text(&summary)?;
    }

    match (summary.ending, summary.error) {
        // The error of the first run was shown when it happened.
        (Ending::NotStarted, _) => Ok(NOT_RUN.into()),
        (_, Some(error)) => Err(anyhow!(error)),
        (Ending::Survived, None) => Ok(ExitCode::SUCCESS),
        (Ending::Failed, None) => Ok(FAILED.into()),
        (Ending::NotConfirmed, None) => Ok(NOT_CONFIRMED.into()),
        (Ending::Undecided | Ending::GaveUp | Ending::Interrupted, None) => Ok(NOT_RUN.into()),
    }
}

impl<'a> Explorer<'a> {
    /// Checks everything that can be checked before anything starts.
    async fn new(args: &'a ExploreArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<Self> {
        ensure!(args.scenario != "all", "name one scenario");
        ensure!(!args.no_plan || args.random != Some(0), "--no-plan and --random 0 leave nothing to try");
        let mut context = RunContext::new(args.project.clone(), ctx.clone(), interpreter).await?;
        let found = find::scenarios(&args.scenario, &context.project)?.remove(0);
        let scenario = &found.scenario;
        let running = context.running.as_ref();
        prepare::check(scenario, &context.project, running, interpreter)?;
        context.check_namespaces(scenario).await?;
        context.project.check_use(scenario).with_context(|| format!("{} can't be explored", found.name))?;

        if running.is_some() {
            let is_described = |name: &AppName| scenario.apps.iter().any(|app| app.name == *name);
            ensure!(
                !scenario.apps.is_empty() && scenario.clients().all(|(app, _)| is_described(app)),
                "each run needs fresh data, so with --cluster the scenario has to deploy its apps by [[app]]; or leave --cluster out"
            );
            let is_single = args.jobs.is_none_or(|jobs| jobs.get() == 1);
            ensure!(is_single, "--jobs: {ONE_SCENARIO_AT_A_TIME}; leave out --jobs or --cluster");
        }

        let is_portable = prepare::is_portable(scenario, running).await?;
        if is_portable {
            out::note("warning: faults between apps are left out, since they need the isolation `netns`");
        }
        let seed = args.seed.unwrap_or_else(random_seed);
        let kinds = args.faults.clone().unwrap_or_default();
        let other_apps = Vec::from_iter(context.project.apps.iter().map(|app| app.name.clone()));
        let mut with_project = scenario.clone();
        with_project.apps.extend(context.project.described_apps(scenario));
        let drawer = Drawer::new(&with_project, &other_apps, &kinds, is_portable, seed);
        ensure!(
            drawer.is_some() || (kinds.has_deploys() && !args.no_plan),
            "--faults: this cluster and these apps allow none of them"
        );

        Ok(Self {
            search: Search::new(
                drawer,
                Limits { time: args.time, random: args.random, repeats: args.repeats },
            ),
            files: FailingFiles::new(&found, args.output.clone())?,
            project_files: ProjectFiles::read(&context.directories(&found)?, &ctx.state_root()?),
            _images: context.share_images()?,
            parallelism: Parallelism { jobs: 1, reason: None },
            signals: Signals::new()?,
            began: Instant::now(),
            args,
            context,
            found,
            kinds,
            seed,
        })
    }

    async fn drive(&mut self, pool: &mut Pool) -> anyhow::Result<Ending> {
        loop {
            match self.search.next(self.began.elapsed()) {
                Action::Start { number, purpose, schedule } => {
                    self.announce(&format!("#{number} {purpose}: {schedule}"));
                    let order = Order {
                        settings: self.context.settings(),
                        text: self.files.text(&schedule),
                        path: self.files.first.clone(),
                        seed: self.seed,
                        wants_topology: number == 1,
                    };
                    pool.start(number, order);
                }
                Action::Cancel(number) => pool.cancel(number),
                Action::Save(index) => {
                    self.files.save(index, &self.search.results().failures[index].schedule)?
                }
                Action::Wait => tokio::select! {
                    (number, report) = pool.next_report() => self.on_report(number, report)?,
                    _ = self.signals.next() => self.search.interrupt(),
                },
                Action::End(ending) => return Ok(ending),
            }
        }
    }

    fn on_report(&mut self, number: u32, report: Report) -> anyhow::Result<()> {
        let (result, topology) = match report {
            Report::Finished { record, topology } => (RunResult::Finished(record), topology),
            Report::NotRun(error) => (RunResult::NotRun(error), None),
        };
        if let Some(topology) = &topology {
            self.make_plan(topology)?;
        }

        let trial = self.search.on_result(number, result, self.began.elapsed()).clone();
        if trial.verdict == RunVerdict::NotRun {
            self.announce(&format!("#{number} could not be run"));
            out::error(&anyhow!(trial.detail));
        } else {
            self.announce(&format!("#{number} {}", trial.outcome()));
        }
        if topology.is_some() {
            self.announce(&self.parallelism.describe());
        }
        Ok(())
    }

    fn make_plan(&mut self, topology: &Topology) -> anyhow::Result<()> {
        let reason = match self.context.running {
            Some(_) => Some(ONE_SCENARIO_AT_A_TIME.to_owned()),
            None => topology.shared_state().or_else(|| self.project_files.change()),
        };
        self.parallelism =
            Parallelism::choose(self.args.jobs, reason).context("choose the number of jobs")?;

        let scenario = &self.found.scenario;
        let planner =
            Planner { scenario, topology, kinds: &self.kinds, member_time: self.args.member_faults };
        let plan = if self.args.no_plan { Plan::default() } else { planner.plan() };
        self.search.set_plan(plan, self.parallelism.jobs);
        Ok(())
    }

    fn announce(&self, line: &str) {
        let elapsed = self.began.elapsed().as_secs();
        out::announce(&format!("{:>3}:{:02}  {line}", elapsed / 60, elapsed % 60));
    }

    /// `closed` tells whether all clusters are gone.
    fn into_summary(self, ending: anyhow::Result<Ending>, closed: anyhow::Result<()>) -> Summary {
        let time_for_the_rest = self.search.time_for_the_rest(self.files.bounds);
        let mut results = self.search.into_results();
        let last_error = results.errors.last().cloned().unwrap_or_default();
        let (ending, error) = match ending {
            Ok(Ending::NotStarted) => (Ending::NotStarted, Some(last_error)),
            Ok(Ending::GaveUp) => (
                Ending::GaveUp,
                Some(format!("a schedule could not be run in {MAX_ATTEMPTS} attempts: {last_error}")),
            ),
            Ok(Ending::Interrupted) => {
                (Ending::Interrupted, Some("interrupted; all faults are healed".to_owned()))
            }
            Ok(ending) => (ending, None),
            Err(error) => (Ending::GaveUp, Some(format!("{error:#}"))),
        };

        // The jobs know only the name of the first file, and that exists only after a failure.
        let repeat = self.context.command(&self.args.words(self.seed));
        if let Some(record) = &mut results.record {
            record.scenario.clone_from(&self.found.name);
            record.repeat.clone_from(&repeat);
        }
        for (failure, file) in results.failures.iter_mut().zip(&self.files.written) {
            failure.record.scenario = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            failure.record.repeat = self.context.repeat(&file.display().to_string(), self.seed);
        }

        Summary {
            scenario: self.found.name,
            title: self.found.scenario.title,
            repeat,
            ending,
            error: closed.err().map(|error| format!("{error:#}")).or(error),
            results,
            files: self.files.written,
            took: self.began.elapsed(),
            time_for_the_rest,
        }
    }
}
