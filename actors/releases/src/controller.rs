//! Reconciles this node's Machines and volumes with the cluster store: deferred work, missed releases and secrets,
//! Machines of destroyed apps, destroyed volumes, standbys and schedules.

mod act;
mod action;
mod decide;
mod holds;
mod missed;
mod standby;

use std::collections::BTreeMap;
use std::time::Duration;

use skein_model::AppId;
use skein_model::facts::Facts;
use skein_progress as progress;
use tokio::task::{self, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};

use self::action::{Action, Subject};
use self::decide::{ControllerInput, Decision, decide};
use self::missed::OwnMachines;
use crate::error::RolloutError;
use crate::fleet::{Host, LocalTask};
use crate::machine::exists;

/// How often Machines are looked at. A change of the cluster store is seen at once.
const INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failure. It grows by as much with each further one.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// An action that fails less often has only met another change, or a Machine that is still ending.
const FAILURES_TO_WARN: u32 = 3;
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// An action that is under way, or waits for its next attempt.
struct Work {
    description: String,
    task: Option<task::Id>,
    failures: u32,
    retry_at: Instant,
}

struct Controller<H> {
    host: H,
    tasks: JoinSet<Result<(), RolloutError>>,
    work: BTreeMap<Subject, Work>,
    sweep_at: Instant,
}

/// Runs until it is dropped, or the cluster store ends.
pub async fn run(host: impl Host) {
    let began = Instant::now();
    let mut states = host.facts();
    let mut changes = host.machine_changes();
    let mut controller =
        Controller { host: host.clone(), tasks: JoinSet::new(), work: BTreeMap::new(), sweep_at: began };
    let mut catching_up = Box::pin(catch_up(&host));
    let mut has_caught_up = false;
    let mut decision = Decision::default();
    let mut is_due = true;
    loop {
        if is_due || changes.has_changed().unwrap_or(false) || controller.sweep_at <= Instant::now() {
            controller.collect_results();
            changes.mark_unchanged();
            let machines = host.own_machines();
            let facts = &host.current_facts();
            let local_status = &host.local_status();
            let failures = &decision.failures;
            decision = decide(
                &ControllerInput {
                    node: host.number(),
                    facts,
                    local_status,
                    uptime: began.elapsed(),
                    has_caught_up,
                    failures,
                },
                machines,
            );
            decision.lifted.iter().for_each(|machine| host.lift_hold(*machine));
            controller.start(std::mem::take(&mut decision.actions), facts, has_caught_up);
            is_due = decision.has_timers || !controller.work.is_empty() || !local_status.trusts_cluster_store;
        }
        let next_check = async {
            if !is_due {
                // The check follows whether a Machine has changed, the channel has closed or a sweep is due.
                let _changed_or_due = timeout_at(controller.sweep_at, changes.clone().changed()).await;
            }
            host.next_tick(INTERVAL).await;
        };
        tokio::select! {
            biased;
            () = &mut catching_up, if !has_caught_up => has_caught_up = true,
            changed = states.changed() => match changed {
                Ok(()) => controller.sweep_at = Instant::now(),
                Err(_) => return,
            },
            () = next_check => {}
        }
    }
}

/// Tells the cluster store which Machines and volumes an app has on this node. [`run`] does so within a second, but a
/// caller that has changed them may remove the node before that.
pub async fn report(host: &impl Host, app: AppId) -> Result<(), RolloutError> {
    loop {
        let own = host.own_machines().into_iter().filter(|(owner, machine)| *owner == app && exists(machine));
        let mut machines: Vec<_> = own.map(|(_, machine)| machine).collect();
        let facts = &host.current_facts();
        machines.retain(|machine| !facts.is_destroyed(machine.id));
        // The driver of a release records the Machines at its end.
        if !facts.latest_release(app).is_some_and(|latest| latest.status.has_ended()) {
            return Ok(());
        }
        let own = OwnMachines {
            facts,
            node: host.number(),
            app,
            machines: &machines,
            now_ms: host.local_status().now_ms,
        };
        let Some(action @ (Action::Report { .. } | Action::ReportMounts { .. })) = own.follow_release()?
        else {
            return Ok(());
        };
        Box::pin(act::act(host.clone(), action)).await?;
    }
}

async fn catch_up(host: &impl Host) {
    while let Err(error) = host.catch_up_with_start().await {
        tracing::debug!(%error, "the controller waits for the cluster store");
        sleep(RETRY_PAUSE).await;
    }
}

impl<H: Host> Controller<H> {
    fn collect_results(&mut self) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            let (id, result) = ended.unwrap_or_else(|error| (error.id(), Err(error.into())));
            let Err(error) = result else {
                self.work.retain(|_, work| work.task != Some(id));
                continue;
            };
            for (subject, work) in self.work.iter_mut().filter(|(_, work)| work.task == Some(id)) {
                work.task = None;
                work.failures += 1;
                work.retry_at = Instant::now() + (RETRY_PAUSE * work.failures).min(LONGEST_PAUSE);
                if *subject == Subject::Snapshots {
                    self.sweep_at = Instant::now();
                }
                progress::failed(format_args!("{}: {error}", work.description));
                if work.failures == FAILURES_TO_WARN {
                    tracing::warn!(%error, "this node can't {} yet, and keeps trying", work.description);
                }
            }
        }
    }

    fn start(&mut self, mut actions: BTreeMap<Subject, Action>, facts: &Facts, has_caught_up: bool) {
        let now = Instant::now();
        if has_caught_up && self.sweep_at <= now {
            actions.insert(Subject::Snapshots, Action::LocalTask(LocalTask::Sweep));
        }
        self.work.retain(|subject, work| work.task.is_some() || actions.contains_key(subject));
        for (subject, action) in actions {
            let work = self.work.get(&subject);
            if work.is_some_and(|work| work.task.is_some() || work.retry_at > now) {
                continue;
            }
            let failures = work.map_or(0, |work| work.failures);
            let mut description = action.to_string();
            if let Subject::App(app) = subject
                && let Some(app) = facts.app(app)
            {
                description += &format!(" (app {})", app.name);
            } else if subject == Subject::Snapshots {
                self.sweep_at = now + SWEEP_INTERVAL;
            }
            let task = Some(self.tasks.spawn(Box::pin(act::act(self.host.clone(), action))).id());
            self.work.insert(subject, Work { description, task, failures, retry_at: now });
        }
        if has_caught_up && self.work.values().all(|work| work.failures == 0) {
            progress::succeeded();
        }
        let waiting = (!has_caught_up).then_some("catch up with the cluster store");
        progress::pending(self.work.values().map(|work| work.description.as_str()).chain(waiting));
    }
}
