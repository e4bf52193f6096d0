//! One run of a search, in a process of its own, since a testbed waits for all children of its process.
//!
//! The job reads an [`Order`] from stdin, and answers with a [`Report`] on stdout, each as a line of JSON. It is
//! interrupted when its stdin is closed, so it also removes its cluster if the search is killed.

use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use skein_chaos::RunRecord;
use skein_chaos::explore::Topology;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::unix::pipe;

use super::display::Silent;
use super::find::{self, Found};
use super::once::{self, RunOutcome, Stage};
use super::prepare::{Interpreter, RunContext, Settings};
use super::survey::Survey;
use crate::ctx::{Ctx, Environment};
use crate::signals::Signals;
use crate::{out, runtime};

pub(crate) const SUBCOMMAND: &str = "scenario-job";

#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) settings: Settings,
    /// The scenario, and the file that would have it.
    pub(super) text: String,
    pub(super) path: PathBuf,
    pub(super) seed: u64,
    pub(super) wants_topology: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    Finished { record: Box<RunRecord>, topology: Option<Topology> },
    NotRun(String),
}

pub(crate) fn main(interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    runtime::multi_thread()?.block_on(async {
        let mut signals = Signals::new()?;
        let mut stdin =
            BufReader::new(pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?);
        let mut line = String::new();
        stdin.read_line(&mut line).await.context("read the order")?;
        let order = serde_json::from_str(&line).context("read the order")?;

        let interruption = async {
            tokio::select! {
                _ = stdin.read_u8() => {}
                _ = signals.next() => {}
            }
        };
        work(order, interpreter, interruption).await.map(|()| ExitCode::SUCCESS)
    })
}

/// Reports before it removes the files of the cluster, so that the next run need not wait for the disk.
async fn work(
    order: Order,
    interpreter: Interpreter,
    interruption: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let Order { settings, text, path, seed, wants_topology } = order;
    let _muted = out::mute();
    let prepared = async {
        let ctx = Ctx { environment: Environment::read(|name| std::env::var_os(name)), ..Ctx::default() };
        let mut context = RunContext::with_settings(settings, ctx, interpreter)?;
        context.is_job = true;
        let found = find::of_text(&path, text, &context.project)?.with_project(&context.project);
        let stage = Stage::take(&context, &found).await?;
        anyhow::Ok((context, found, stage))
    };
    let (context, found, mut stage) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => return report(Err(error), None),
    };

    let (outcome, topology) = if wants_topology {
        match surveyed(&context, &found, seed, &mut stage, interruption).await {
            Ok((outcome, topology)) => (outcome, Some(topology)),
            Err(error) => (Err(error), None),
        }
    } else {
        (stage.run(&context, &found, seed, pin!(interruption), &mut Silent).await, None)
    };

    let (own, undone) = match stage.end().await {
        Ok(own) => (own, Ok(())),
        Err(error) => (None, Err(error)),
    };
    let reported = report(once::with_undoing(outcome, undone), topology);
    once::remove(own).and(reported)
}

async fn surveyed(
    context: &RunContext,
    found: &Found,
    seed: u64,
    stage: &mut Stage,
    interruption: impl Future<Output = ()>,
) -> anyhow::Result<(RunOutcome, Topology)> {
    let survey =
        Survey::begin(&stage.cluster).await.context("let the nodes record the connections of Machines")?;
    let outcome = stage.run(context, found, seed, pin!(interruption), &mut Silent).await;

    match (survey.end(&context.deployed_apps(&found.scenario)).await, outcome) {
        (Ok(topology), outcome) => Ok((outcome, topology)),
        (Err(error), Ok(_)) => Err(error.context("ask the nodes what the Machines have called")),
        (Err(_), Err(first)) => Err(first),
    }
}

fn report(outcome: RunOutcome, topology: Option<Topology>) -> anyhow::Result<()> {
    let report = match outcome {
        Ok(Some(record)) => Report::Finished { record: Box::new(record), topology },
        Ok(None) => Report::NotRun("the run was interrupted".to_owned()),
        Err(error) => Report::NotRun(format!("{error:#}")),
    };
    out::json_of_many(&report).map(drop)
}
