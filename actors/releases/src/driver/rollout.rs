//! One release, from wherever the cluster store says that it is: try it, then commit and finish it, or else undo it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skein_api_types::releases::{Assignment, Condition, Strategy, Target, find};
use skein_events::{Event, EventKind, SpanRef};
use skein_model::facts::{
    Command, DueRestart, Facts, Release, ReleaseProgress, ReleaseStatus, Replacement, RolloutPhase,
    SUCCESSORS_LEVEL,
};
use skein_model::machine::DIRECTORY_KEY;
use skein_model::{MachineId, NodeName};
use ulid::Ulid;

use super::journal::{Journal, insist};
use super::moves::{MoveEnd, VolumeMover, record_successor};
use super::unlisted::add_unlisted;
use crate::error::RolloutError;
use crate::fleet::{Fleet as _, FleetError, Host};
use crate::history::{Entry, History};
use crate::record::{AppReport, members};
use crate::run::Run;

struct Rollout<'a, H: Host> {
    host: &'a H,
    /// As it was when this node began or continued it.
    release: &'a Release,
    history: History,
    journal: Journal,
    run: Run<H::Fleet>,
}

/// An error is no verdict: the release is planned again.
pub(super) async fn carry_out<H: Host>(host: &H, release: &Arc<Release>) -> Result<(), RolloutError> {
    // After a restart, this node may have forgotten its last steps.
    host.catch_up().await?;
    let history = History::of(&host.current_facts(), release.app)?;
    let Some(Entry { release, mut target, .. }) = history.entry(release.number).cloned() else {
        return Ok(());
    };
    if release.status.has_ended() || release.driver != host.number() {
        return Ok(());
    }
    let fleet = host.fleet(release.app, release.number);
    if target.before.is_none() {
        recall_machines(&mut target, &release, &history, &AppReport::of(&fleet).await?);
    }
    let (journal, writing) = Journal::new(host, &release);
    let sources = history.sources(release.by_operator).with(&target, release.by_operator).with_edits(&target);
    let run = Run::new(fleet, target, sources, journal.report()).of_release(&release);
    let rollout = Rollout { host, release: &release, history, journal, run };
    tokio::select! {
        biased;
        () = writing => Ok(()),
        result = rollout.proceed() => result,
    }
}

/// Fills in what a node of an earlier version has not recorded.
fn recall_machines(target: &mut Target, release: &Release, history: &History, survey: &AppReport) {
    let old = || survey.inventory.members().filter(|seen| release.machines.contains_key(&seen.actual.id));
    let version = history.current().map_or(0, |current| current.target.version);
    target.before = Some(old().map(|seen| Assignment { version, ..seen.actual.clone() }).collect());
    target.listening = old().filter(|seen| seen.has_listened).map(|seen| seen.actual.group.clone()).collect();
}

fn with_status(status: ReleaseStatus, error: Option<String>) -> ReleaseProgress {
    ReleaseProgress { status: Some(status), error, ..ReleaseProgress::default() }
}

impl<H: Host> Rollout<'_, H> {
    /// `None` for a release from below format level 4.
    fn phase(&self, facts: &Facts) -> Option<RolloutPhase> {
        facts.rollout(self.release.app).map(|rollout| rollout.phase)
    }

    fn mover(&self) -> Option<VolumeMover<'_, H>> {
        self.run.target.moved.as_ref().map(|moved| VolumeMover {
            host: self.host,
            app: self.release.app,
            run: &self.run,
            journal: &self.journal,
            moved,
        })
    }

    fn is_continued(&self) -> bool {
        !self.release.log.is_empty()
    }

    async fn proceed(&self) -> Result<(), RolloutError> {
        let continues =
            format!("{} continues the release", self.host.current_facts().node_label(self.host.number()));
        if !self.is_continued() {
            self.run.target.notes.iter().for_each(|line| self.run.note(line.clone()));
        } else if self.release.log.last() != Some(&continues) {
            self.run.note(continues);
        }
        if let Some(error) = &self.release.error {
            return self.undo(error.clone()).await;
        }
        if !self.is_committed().await? {
            let mut states = self.host.facts();
            let cancelled = async {
                states.wait_for(|(_, facts)| self.phase(facts) == Some(RolloutPhase::Cancelled)).await.is_ok()
            };
            let tried = tokio::select! {
                biased;
                true = cancelled => Err(RolloutError::Cancelled),
                result = Box::pin(self.try_and_commit()) => result,
            };
            if let Err(error) = tried {
                return self.fail(error).await;
            }
        }
        let Some(mover) = self.mover() else {
            self.run.finish().await?;
            self.record_replacements().await?;
            return self.end(&self.run, ReleaseStatus::Complete, None).await;
        };
        match Box::pin(mover.finish()).await? {
            MoveEnd::Moved => self.end(&self.run, ReleaseStatus::Complete, None).await,
            // Only a complete release makes the successor one of the app's Machines.
            MoveEnd::BothStay(error) => {
                self.end(&self.run, ReleaseStatus::Complete, Some(error.to_string())).await
            }
            MoveEnd::Returned(error) => self.fail(error).await,
        }
    }

    async fn is_committed(&self) -> Result<bool, RolloutError> {
        match self.phase(&self.host.current_facts()) {
            Some(phase) => Ok(phase == RolloutPhase::Committed),
            // Only the last stage cordons and destroys old Machines.
            None if self.is_continued() && self.run.target.options.strategy == Strategy::Bluegreen => {
                let inventory = self.run.survey().await?.inventory;
                let is_new = |id| !self.release.machines.contains_key(&id);
                let is_leaving =
                    |id: &MachineId| inventory.machine(*id).is_none_or(|seen| !seen.actual.takes_requests);
                Ok(self.release.machines.keys().any(is_leaving)
                    && inventory.members().any(|seen| is_new(seen.actual.id) && seen.serves()))
            }
            None => Ok(false),
        }
    }

    async fn try_and_commit(&self) -> Result<(), RolloutError> {
        let Release { app, number, driver, status, .. } = *self.release;
        if status == ReleaseStatus::Preparing {
            self.run.traced("run the release command", self.release_command()).await?;
        }
        if let Some(mover) = self.mover() {
            if !(self.is_continued() && mover.can_continue()) {
                self.begin_once("move").await?;
            }
            self.run.traced("copy the volumes", mover.copy()).await?;
        } else {
            self.record_successors().await?;
            self.run.roll_out().await?;
        }
        if self.run.target.restart.is_some() {
            self.restart_later(self.run.absent_nodes()).await?;
        }
        if self.phase(&self.host.current_facts()).is_some() {
            insist(self.host, Command::CommitRollout { app, number, driver }).await;
        }
        Ok(())
    }

    /// Gives the Machines of restored volumes the names of the lost ones, before they start.
    async fn record_successors(&self) -> Result<(), RolloutError> {
        let target = &self.run.target;
        for wanted in target.wanted() {
            if let Some(inheritance) = target.inheritances.get(&wanted.id) {
                record_successor(self.host, self.release.app, inheritance.original, wanted.id, &wanted.node)
                    .await?;
            }
        }
        Ok(())
    }

    /// Records what stands in the place of lost Machines and volumes from now on.
    async fn record_replacements(&self) -> Result<(), RolloutError> {
        let target = &self.run.target;
        for inheritance in target.inheritances.values() {
            self.host.propose(Command::RetireMachine { machine: inheritance.original }).await?;
        }
        if self.host.current_facts().level() < SUCCESSORS_LEVEL {
            return Ok(());
        }

        for (volume, original) in target.substitutes.clone() {
            let replacement = Replacement { volume, original, metadata: BTreeMap::new() };
            match self.host.propose(Command::RecordReplacement { replacement }).await {
                // Its node was unreachable, or is removed.
                Ok(()) | Err(FleetError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Runs the release command once, however often the driver changes, and records its success.
    async fn release_command(&self) -> Result<(), RolloutError> {
        let Self { run, release, journal, .. } = self;
        let (Some(machine), Some(job)) = (&run.target.command, run.release_job(release.by_operator)) else {
            self.begin_once("release command").await?;
            run.release_command(release.by_operator).await?;
            journal.record(with_status(ReleaseStatus::Running, None)).await;
            return Ok(());
        };
        // After this line the Machine is never created again, although it may be gone.
        let started = format!("the release command runs in Machine {} on {}", machine.id, machine.node);
        if !release.log.contains(&started) {
            run.start_release_command(&job).await?;
            run.note(started);
            journal.record(ReleaseProgress::default()).await;
        }
        let known_lines = release.log.iter().filter(|line| line.starts_with("  ")).count();
        let result = run.follow_job(&job, machine, known_lines).await;
        // Only the Machine has the result so far. A driver that was replaced does not get past this write, so it can't
        // end a command that its successor follows.
        let status = if result.is_ok() { ReleaseStatus::Running } else { ReleaseStatus::Preparing };
        journal.record(with_status(status, None)).await;
        result.and(run.end_job(&job, machine).await)
    }

    /// For work that must not be repeated. The line tells a node which continues the release that it has begun.
    async fn begin_once(&self, work: &'static str) -> Result<(), RolloutError> {
        if self.is_continued() {
            return Err(RolloutError::Interrupted(work));
        }
        self.run.note(format!("the {work} begins"));
        self.journal.record(ReleaseProgress::default()).await;
        Ok(())
    }

    async fn restart_later(&self, nodes: BTreeSet<NodeName>) -> Result<(), RolloutError> {
        let facts = self.host.current_facts();
        for name in nodes {
            let Some(node) = facts.node_named(&name) else { continue };
            let id = Ulid::from_parts(self.run.fleet.now_ms(), self.run.fleet.random().into());
            let restart = DueRestart { app: self.release.app, node: node.number, id };
            self.host.propose(Command::SetDueRestart { restart, is_due: true }).await?;
        }
        Ok(())
    }

    async fn fail(&self, error: RolloutError) -> Result<(), RolloutError> {
        let facts = self.host.current_facts();
        let target = &self.run.target;
        let is_cancelled = matches!(error, RolloutError::Cancelled);
        let is_preparing = facts
            .latest_release(self.release.app)
            .is_some_and(|release| release.status == ReleaseStatus::Preparing);
        if is_preparing && !is_cancelled {
            return self
                .end(&self.run, ReleaseStatus::RolledBack, Some(format!("{error}; nothing else was changed")))
                .await;
        }
        if target.has_new_version
            && !is_cancelled
            && (target.options.no_rollback || self.history.current().is_none())
        {
            return self.end(&self.run, ReleaseStatus::Failed, Some(error.to_string())).await;
        }
        let has_secrets = facts.rollout(self.release.app).is_some_and(|rollout| !rollout.replaced.is_empty());
        let error = if has_secrets {
            format!("{error}\nthe secrets have their previous values again")
        } else {
            error.to_string()
        };
        self.run.note(format!("the release has failed; restoring {}", self.previous()));
        // This status also restores the secrets.
        self.journal.record(with_status(ReleaseStatus::RollingBack, Some(error.clone()))).await;
        self.undo(error).await
    }

    fn previous(&self) -> String {
        self.history
            .current()
            .map_or_else(|| "its earlier state".to_owned(), |current| format!("v{}", current.release.number))
    }

    async fn undo(&self, error: String) -> Result<(), RolloutError> {
        let failed = &self.run.target;
        let current = self.history.current();
        // The old version has its own deadlines.
        let options = current.map_or(&failed.options, |current| &current.target.options).clone();
        let sources = self.history.sources(self.release.by_operator).with_edits(failed);
        let run = Run::new(
            self.run.fleet.clone(),
            Target { options, ..Target::clone(failed) },
            sources,
            self.journal.report(),
        )
        .of_release(self.release);
        let mut undone = Ok(());
        if let Some(mover) = self.mover() {
            let is_left = mover.undo().await?;
            self.restart_later(is_left.then(|| mover.moved.from.clone()).into_iter().collect()).await?;
        } else {
            undone = Box::pin(run.undo()).await;
            // After a failure, the successors may still exist.
            if undone.is_ok() {
                for &machine in failed.inheritances.keys() {
                    self.host.propose(Command::RetireMachine { machine }).await?;
                }
            }
        }
        if failed.restart.is_some() {
            self.restart_later(run.absent_nodes()).await?;
        }
        let (status, mut outcome) = match undone {
            Ok(()) if current.is_none() => (ReleaseStatus::RolledBack, "the release is undone".to_owned()),
            Ok(()) => (ReleaseStatus::RolledBack, format!("the app runs {} again", self.previous())),
            Err(error) => (
                ReleaseStatus::Failed,
                format!("{} is not restored on all Machines: {error}", self.previous()),
            ),
        };
        if failed.options.release_command.is_some() {
            outcome += "\nthe release command is not undone";
        }
        let is_in_place = |Entry { release, target, .. }: &Entry| {
            release.images.is_empty()
                && target.groups.values().any(|group| group.config.metadata.contains_key(DIRECTORY_KEY))
        };
        if failed.has_new_version && current.is_some_and(is_in_place) {
            outcome += "\nof a directory that runs in place only the configuration can be restored; with --copy its files are too";
        }
        self.end(&run, status, Some(format!("{error}\n{outcome}"))).await
    }

    /// Records the result, and which Machines their nodes have to reconcile.
    async fn end(
        &self,
        run: &Run<H::Fleet>,
        mut status: ReleaseStatus,
        error: Option<String>,
    ) -> Result<(), RolloutError> {
        let AppReport { listed, inventory, .. } = run.survey().await?;
        let facts = self.host.current_facts();
        let target = &run.target;
        let outcome = if status == ReleaseStatus::Complete { target.wanted() } else { target.before() };
        let skipped = run.skipped();
        let earlier = self.history.entry(self.release.number - 1);
        let is_behind = |id| {
            let Some(seen) = inventory.machine(id) else { return true };
            let was_behind = earlier.is_some_and(|earlier| earlier.is_behind(id));
            let is_touched = find(target.wanted(), id).is_none_or(|wanted| target.changes(wanted));
            let differs = find(outcome, id).is_some_and(|wanted| {
                run.sources.is_outdated(&seen.actual, wanted)
                    || (wanted.takes_requests && !seen.actual.takes_requests && !seen.was_cordoned_by_call)
            });
            let may_differ =
                !seen.is_reachable || (differs && (was_behind || status != ReleaseStatus::Failed));
            skipped.contains_key(&id)
                || self.history.has_dropped(id)
                || (may_differ && (was_behind || is_touched))
        };
        let mut machines = members(&facts, &listed, is_behind);
        add_unlisted(&mut machines, &facts, self.release, target, status);
        machines.retain(|id, machine| {
            facts.removed_node(machine.node).is_none() || !self.history.has_dropped(*id)
        });
        // A restart makes a version that has failed the current one only if it works now.
        let is_unproven = !target.has_new_version
            && self.history.current().is_none_or(|current| current.target.version != target.version);
        if status == ReleaseStatus::Complete
            && is_unproven
            && inventory.members().any(|seen| seen.process.condition == Condition::Failing)
        {
            status = ReleaseStatus::Failed;
        }
        // The driver drops this task as soon as the cluster store shows the end, so the event can't follow the record.
        self.emit_end(status, error.as_deref());
        self.journal.record(ReleaseProgress { machines: Some(machines), ..with_status(status, error) }).await;
        Ok(())
    }

    fn emit_end(&self, status: ReleaseStatus, error: Option<&str>) {
        let Release { app, number, created_ms, .. } = *self.release;
        let outcome = match status {
            ReleaseStatus::Complete => "is complete",
            ReleaseStatus::RolledBack => "has failed, and is undone",
            ReleaseStatus::Failed
            | ReleaseStatus::Preparing
            | ReleaseStatus::Running
            | ReleaseStatus::RollingBack => "has failed",
        };
        let facts = self.host.current_facts();
        let text = format!(
            "Release v{number} of {} {outcome}",
            facts.app(app).map_or("an app", |app| app.name.as_str())
        );
        let event =
            Event::new(SpanRef::of_release(app, number), EventKind::Release, text, skein_events::now_us());
        skein_events::emit(event.since(created_ms * 1_000).of_app(app).with_error(error));
    }
}
