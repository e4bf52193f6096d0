//! Starts and watches the processes of a search's jobs.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::chaos::run::job::{self, Order, Report};
use crate::out;

/// How long the last messages of a job are awaited. A process that it has left behind could keep the pipe open.
const LAST_WORDS: Duration = Duration::from_secs(1);

type Reports = mpsc::UnboundedSender<(u32, Report)>;

pub(super) struct Pool {
    /// Each lasts until its process has ended, which is later than its report.
    tasks: JoinSet<anyhow::Result<()>>,
    cancellations: BTreeMap<u32, CancellationToken>,
    sender: Reports,
    reports: mpsc::UnboundedReceiver<(u32, Report)>,
}

impl Pool {
    pub(super) fn new() -> Self {
        let (sender, reports) = mpsc::unbounded_channel();
        Self { tasks: JoinSet::new(), cancellations: BTreeMap::new(), sender, reports }
    }

    /// Each job has one report, also if it can't start.
    pub(super) fn start(&mut self, number: u32, order: Order) {
        let cancellation = CancellationToken::new();
        self.cancellations.insert(number, cancellation.clone());
        self.tasks.spawn(supervise(number, order, cancellation, self.sender.clone()));
    }

    pub(super) fn cancel(&self, number: u32) {
        if let Some(cancellation) = self.cancellations.get(&number) {
            cancellation.cancel();
        }
    }

    pub(super) async fn next_report(&mut self) -> (u32, Report) {
        let (number, report) = self.reports.recv().await.expect("invariant: the pool has a sender");
        self.cancellations.remove(&number);
        (number, report)
    }

    /// Cancels the remaining jobs, and waits until all have removed their clusters.
    pub(super) async fn close(self) -> anyhow::Result<()> {
        for cancellation in self.cancellations.values() {
            cancellation.cancel();
        }
        self.tasks.join_all().await.into_iter().collect()
    }
}

async fn supervise(
    number: u32,
    order: Order,
    cancellation: CancellationToken,
    reports: Reports,
) -> anyhow::Result<()> {
    // The receiver is gone only after the search has ended.
    let send = |report| drop(reports.send((number, report)));
    let mut child = match spawn() {
        Ok(child) => child,
        Err(error) => {
            send(Report::NotRun(format!("{error:#}")));
            return Ok(());
        }
    };
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(stdin), Some(stdout), Some(stderr)) = pipes else { unreachable!("all three are pipes") };
    let mut messages = JoinSet::new();
    messages.spawn(relay(number, stderr));

    let report = exchange(number, &order, stdin, stdout, cancellation).await;
    let problem = report.map(send).err();
    let status = child.wait().await;
    let _cut_short = tokio::time::timeout(LAST_WORDS, messages.join_all()).await;

    if let Some(problem) = problem {
        let end = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        send(Report::NotRun(format!("{problem:#} ({end})")));
        return Ok(());
    }
    let status = status.context("wait for a job")?;
    ensure!(status.success(), "run {number} could not remove its cluster ({status})");
    Ok(())
}

fn spawn() -> anyhow::Result<Child> {
    let mut command = Command::new(std::env::current_exe().context("find this binary")?);
    command.arg(job::SUBCOMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // A signal to the group of the search must not reach the job, which has to clean up even after SIGKILL.
    command.process_group(0).spawn().context("start a job")
}

/// Sends the order, and returns the report. A cancellation closes `stdin`.
async fn exchange(
    number: u32,
    order: &Order,
    mut stdin: ChildStdin,
    stdout: ChildStdout,
    cancellation: CancellationToken,
) -> anyhow::Result<Report> {
    let line = serde_json::to_string(order).context("describe the run for its job")? + "\n";
    stdin.write_all(line.as_bytes()).await.context("send the run to its job")?;

    let closing = async {
        cancellation.cancelled().await;
        drop(stdin);
        std::future::pending().await
    };
    tokio::select! {
        report = read_report(number, stdout) => report,
        never = closing => never,
    }
}

async fn read_report(number: u32, stdout: ChildStdout) -> anyhow::Result<Report> {
    let mut lines = BufReader::new(stdout).split(b'\n');
    loop {
        let line = lines.next_segment().await.context("read the result of a job")?;
        let line = line.context("the job has ended without a result")?;
        if line.starts_with(b"{\"") {
            return serde_json::from_slice(&line).context("read the result of a job");
        }
        // A program that the job has started, such as the builder of an image, shares its stdout.
        show(number, &line);
    }
}

async fn relay(number: u32, stderr: impl AsyncRead + Unpin) {
    let mut lines = BufReader::new(stderr).split(b'\n');
    loop {
        match lines.next_segment().await {
            Ok(Some(line)) => show(number, &line),
            Ok(None) => return,
            Err(error) => return show(number, format!("its messages can't be read: {error}").as_bytes()),
        }
    }
}

fn show(number: u32, line: &[u8]) {
    out::announce(&format!("        #{number} {}", String::from_utf8_lossy(line)));
}
