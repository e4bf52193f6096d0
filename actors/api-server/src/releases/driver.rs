//! Carries out the releases that the registry assigns to this node, and takes over those of dead nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Command, Facts, Release, ReleaseProgress, ReleaseStatus};
use skein_model::machine::FOLDER_KEY;
use skein_model::{AppId, NodeNumber};
use skein_releases::{Report, Run, plan};
use skein_storage::registry::Registry as _;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::record::{self, OwnApi};
use crate::ApiState;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a driver must have been away before the registry's leader takes its place.
const HANDOVER_TIME: Duration = Duration::from_secs(2);
const MAX_LINE_CHARS: usize = 500;

pub(super) async fn run(api: OwnApi, cancel: CancellationToken) {
    let (node, mut tasks) = (api.state.node(), JoinSet::new());
    let (mut states, mut away_since) = (node.registry.watch(), BTreeMap::new());
    let mut driven: BTreeMap<(AppId, u32), AbortHandle> = BTreeMap::new();
    loop {
        let (_, facts) = states.borrow_and_update().clone();
        let latest = facts.latest_releases();
        let (own, others): (Vec<_>, Vec<_>) = latest
            .filter(|release| !release.status.has_ended())
            .partition(|release| release.driver == node.number);
        driven.retain(|key, task| {
            if own.iter().all(|release| (release.app, release.number) != *key) {
                task.abort();
            }
            !task.is_finished()
        });
        for release in own.into_iter().filter(|_| node.registry.outdated().is_none()) {
            driven
                .entry((release.app, release.number))
                .or_insert_with(|| tasks.spawn(drive(api.clone(), Arc::clone(release))));
        }
        take_over(&api.state, &others, &mut away_since).await;
        while let Some(ended) = tasks.try_join_next() {
            ended
                .err()
                .filter(|error| error.is_panic())
                .inspect(|error| tracing::error!(%error, "a release has panicked"));
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = skein_cluster::clock::next_tick(CHECK_INTERVAL) => {}
            changed = states.changed() => if changed.is_err() { return },
        }
    }
}

async fn take_over(
    state: &ApiState,
    releases: &[&Arc<Release>],
    away_since: &mut BTreeMap<NodeNumber, Instant>,
) {
    let (node, now) = (state.node(), Instant::now());
    let is_away = |driver: &NodeNumber| node.reader.load().nodes.get(driver).is_none_or(|view| !view.alive);
    let away = releases.iter().map(|release| release.driver).filter(is_away);
    *away_since = away.map(|driver| (driver, away_since.get(&driver).copied().unwrap_or(now))).collect();
    for Release { app, number, driver, .. } in releases.iter().map(|release| &***release) {
        if node.registry.status().leader == Some(node.number)
            && away_since.get(driver).is_some_and(|since| now - *since > HANDOVER_TIME)
        {
            let command =
                Command::HandOverRelease { app: *app, number: *number, from: *driver, to: node.number };
            if let Err(error) = state.propose(command).await {
                tracing::warn!(%app, number, error = error.message, "the release of an absent node can't be taken over yet");
            }
        }
    }
}

/// What a release tells the registry. Lines are written beside its steps; a status is written before the next step.
enum Entry {
    Line(String),
    Status(ReleaseProgress, tokio::sync::oneshot::Sender<()>),
}

struct Driver {
    api: OwnApi,
    release: Arc<Release>,
    entries: mpsc::UnboundedSender<Entry>,
}

async fn drive(api: OwnApi, release: Arc<Release>) {
    let (entries, received) = mpsc::unbounded_channel();
    let driver = Driver { api, release, entries };
    tokio::select! {
        () = driver.write(received) => {}
        result = driver.carry_out() => if let Err(error) = result {
            tracing::warn!(app = %driver.release.app, error = format!("{error:#}"), "a release is interrupted, and goes on");
            sleep(CHECK_INTERVAL).await;
        },
    }
}

impl Driver {
    async fn write(&self, mut entries: mpsc::UnboundedReceiver<Entry>) {
        let Release { app, number, driver, .. } = *self.release;
        while let Some(first) = entries.recv().await {
            let (mut progress, mut written) = (ReleaseProgress::default(), None);
            for entry in std::iter::once(first).chain(std::iter::from_fn(|| entries.try_recv().ok())) {
                match entry {
                    Entry::Line(line) => progress.lines.push(line.chars().take(MAX_LINE_CHARS).collect()),
                    Entry::Status(status, sender) => {
                        (progress, written) =
                            (ReleaseProgress { lines: progress.lines, ..status }, Some(sender))
                    }
                }
            }
            // `run` ends this task when the release is no longer this node's.
            while let Err(error) = self
                .api
                .state
                .propose(Command::AdvanceRelease { app, number, driver, progress: progress.clone() })
                .await
            {
                tracing::warn!(%app, number, error = error.message, "the progress of a release is not in the registry yet");
                sleep(CHECK_INTERVAL).await;
            }
            drop(written);
        }
    }

    fn report(&self) -> Report {
        let entries = self.entries.clone();
        // The receiver is gone only when the release has ended.
        Arc::new(move |line| drop(entries.send(Entry::Line(line))))
    }

    async fn record(&self, progress: ReleaseProgress) {
        let (sender, written) = tokio::sync::oneshot::channel();
        drop(self.entries.send(Entry::Status(progress, sender)));
        // The sender is dropped after the write.
        written.await.unwrap_or_default();
    }

    fn run_of(&self, source: &Release) -> anyhow::Result<Run> {
        self.api.run(&self.release, source, self.report()).map_err(|error| anyhow::anyhow!(error.message))
    }

    /// An error is no verdict: the release is planned again.
    async fn carry_out(&self) -> anyhow::Result<()> {
        let (run, status) = (self.run_of(&self.release)?, |status| ReleaseProgress {
            status: Some(status),
            ..ReleaseProgress::default()
        });
        if !self.release.log.is_empty() {
            self.report()(format!("{} continues the release", self.api.state.node().name));
        }
        if self.release.status == ReleaseStatus::Preparing {
            let result = match self.release.log.is_empty() {
                true => run.release_command().await,
                false => {
                    Err(anyhow::anyhow!("the release command was interrupted; nothing else was changed"))
                }
            };
            if let Err(error) = result {
                return self.end(&run, ReleaseStatus::RolledBack, Some(format!("{error:#}"))).await;
            }
            self.record(status(ReleaseStatus::Running)).await;
        }
        let error = match self.release.error.clone() {
            Some(error) => error,
            None => {
                let machines = run.machines().await?;
                match run.perform(plan::forward(run.target(), &run.seen(&machines)), &machines).await {
                    Ok(()) => return self.end(&run, ReleaseStatus::Complete, None).await,
                    Err(error) => format!("{error:#}"),
                }
            }
        };
        let facts = self.api.state.facts();
        let Some(previous) =
            facts.current_release(self.release.app).filter(|_| !run.target().options.no_rollback)
        else {
            return self.end(&run, ReleaseStatus::Failed, Some(error)).await;
        };
        self.report()(format!("the release has failed; restoring v{}", previous.number));
        self.record(ReleaseProgress { error: Some(error.clone()), ..status(ReleaseStatus::RollingBack) })
            .await;
        self.undo(&run, previous, error).await
    }

    async fn undo(&self, failed: &Run, previous: &Release, error: String) -> anyhow::Result<()> {
        let run = self.run_of(previous)?;
        let machines = run.machines().await?;
        run.inherit_skipped(failed);
        let stages = plan::backward(failed.target().version, run.target(), &run.seen(&machines));
        let (status, mut outcome) = match run.restore(stages, &machines).await {
            Ok(()) => (ReleaseStatus::RolledBack, format!("the app runs v{} again", previous.number)),
            Err(error) => (
                ReleaseStatus::Failed,
                format!("v{} is not restored on all Machines: {error:#}", previous.number),
            ),
        };
        if failed.target().options.release_command.is_some() {
            outcome += "\nthe release command is not undone";
        }
        if previous.images.is_empty()
            && run.target().groups.values().any(|group| group.config.metadata.contains_key(FOLDER_KEY))
        {
            outcome += "\nof a folder that runs in place only the configuration can be restored; with --copy its files are too";
        }
        self.end(&run, status, Some(format!("{error}\n{outcome}"))).await
    }

    async fn end(&self, run: &Run, status: ReleaseStatus, error: Option<String>) -> anyhow::Result<()> {
        let (machines, skipped, facts) = (run.machines().await?, run.skipped(), self.api.state.facts());
        let is_behind = |id| {
            skipped.contains_key(&id)
                || (status != ReleaseStatus::Complete && was_behind(&facts, &self.release, id))
        };
        let machines = Some(record::members(&facts, &machines, is_behind));
        self.record(ReleaseProgress { status: Some(status), error, machines, ..ReleaseProgress::default() })
            .await;
        Ok(())
    }
}

/// Whether the Machine had missed the release before this one.
fn was_behind(facts: &Facts, release: &Release, id: skein_model::MachineId) -> bool {
    let before = facts.app_release(release.app, release.number - 1);
    before.and_then(|before| before.machines.get(&id)).is_some_and(|machine| machine.is_behind)
}
