//! Carries out the effects that [`crate::life`] returns: adds events, and gives orders to the run, which is
//! the present process of the Machine ([`crate::run`]).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ractor::ActorRef;
use skein_clock as clock;
use skein_model::load::Slots;
use skein_model::machine::MachineState;

use crate::actor::live_machine::{LiveMachine, StartKind};
use crate::config::image::ImageUsers;
use crate::config::influence::{Inputs, Secrets, has_more_rights};
use crate::config::plan::Plan;
use crate::config::{AppSecrets, privileged};
use crate::life::{Effect, Source};
use crate::processes::supervise::ProcessEvent;
use crate::protocol::Output;
use crate::restart::Exit;
use crate::run::{Origin, Run, RunStart};
use crate::state::message::Message;
use crate::state::row::Adoptable;

/// The interval at which the requests in flight are counted while a Machine drains.
const IDLE_INTERVAL: Duration = Duration::from_millis(10);

impl LiveMachine {
    pub(super) fn carry_out(&mut self, myself: &ActorRef<Message>, effects: Vec<Effect>) {
        let (changes, orders): (Vec<_>, Vec<_>) =
            effects.into_iter().partition(|effect| matches!(effect, Effect::Changed(_)));
        let has_changed = !changes.is_empty();
        for change in changes {
            let Effect::Changed(change) = change else { continue };
            // An event such as `unreachable` does not change the state. With a new time, other nodes would take it
            // for a restart.
            if self.stored.state != change.state {
                self.stored.state = change.state;
                self.stored.changed_ms = clock::unix_ms();
            }
            self.add_event(change.kind, change.source, change.request);
            tracing::info!(
                machine = %self.stored.id, app = %self.stored.app_name, event = change.kind,
                state = %change.state, error = self.lifecycle.error(), "a Machine changed"
            );
        }
        if has_changed {
            // Before the orders: a Machine leaves routing before its process gets a signal.
            self.publish();
        }
        for order in orders {
            match order {
                Effect::Launch { run } if self.is_held() => self.held_run = Some(run),
                Effect::Signal { run, .. } | Effect::Kill { run }
                    if self.held_run == Some(run) && self.lifecycle.is_stopping() =>
                {
                    self.held_run = None;
                    self.end_without_process(myself, run);
                }
                Effect::Launch { run } => {
                    // `adopt` is set before a run begins only if an earlier actor of the Machine left a
                    // process running: that of an earlier process of this node, or one that has failed.
                    let adoptable = self.stored.adopt.take();
                    if adoptable.as_ref().is_some_and(Adoptable::is_waiting) {
                        self.pending_events.on_adoption();
                    }
                    if let Some(prepared) = self.entry.take_preparation() {
                        self.pending_events.continue_start(&prepared);
                    }
                    // An adopted process was started earlier, so its start can't be measured.
                    self.measured_start = adoptable.is_none().then(|| (StartKind::Start, clock::now()));
                    self.start_run(myself, run, adoptable.map_or(Origin::New, Origin::AdoptedOrNew));
                }
                Effect::Reclaim { run } => match self.stored.adopt.take() {
                    Some(adoptable) => self.start_run(myself, run, Origin::Adopted(adoptable)),
                    None => self.report(myself, run, ProcessEvent::Lost("nothing was left".into())),
                },
                Effect::Suspend { run } => self.suspend(myself, run),
                Effect::Resume { run } => self.resume(myself, run),
                Effect::AwaitIdle { run } => self.await_idle(myself, run),
                Effect::Signal { run, signal } => self.signal(myself, run, signal),
                Effect::Kill { run } => self.kill(myself, run),
                Effect::Forget => {
                    self.run = None;
                    self.saver.delete();
                }
                Effect::Changed(_) => {}
            }
        }
    }

    /// Whether a start has to wait for [`Message::HoldLifted`].
    fn is_held(&self) -> bool {
        self.entry.is_held.load(Ordering::SeqCst) || self.shared.faults.keeps_down(self.stored.id)
    }

    pub(super) fn start_held_run(&mut self, myself: &ActorRef<Message>) {
        if !self.lifecycle.is_stopping()
            && let Some(run) = self.held_run.take()
        {
            self.carry_out(myself, vec![Effect::Launch { run }]);
        }
    }

    fn start_run(&mut self, myself: &ActorRef<Message>, number: u64, origin: Origin) {
        self.interrupt_pause(myself);
        let send = {
            let myself = myself.clone();
            // Fails if the actor has ended.
            move |message| drop(myself.cast(message))
        };
        // The process may have been left in the middle of a suspension or resumption.
        let first_order = match &origin {
            Origin::New => None,
            Origin::AdoptedOrNew(_) => Some(Run::resume as fn(&Run) -> bool),
            Origin::Adopted(_) => Some(Run::suspend as fn(&Run) -> bool),
        };
        let AppSecrets(secrets_of) = &self.shared.config.secrets;
        let secrets = secrets_of(self.stored.app);
        let run = self.limit_rights(origin, &secrets).and_then(|origin| {
            let start = RunStart {
                number,
                origin,
                secrets,
                server_errors: Arc::clone(&self.entry.counters.server_errors),
            };
            Run::start(&self.shared, &self.stored, &self.plan, &self.entry.log, start, send)
        });
        match run {
            Ok((run, mut tasks)) => {
                // The task that fetches and unpacks the image reports that as a part of the start.
                if let Some(start) = self.pending_events.start_span() {
                    tasks = tasks
                        .into_iter()
                        .map(|task| Box::pin(skein_events::within(start, task)) as _)
                        .collect();
                }
                if let Some(order) = first_order {
                    order(&run);
                }
                self.stored.adopt = run.adoptable.clone();
                self.run = Some(run);
                if self.stored.adopt.is_some() {
                    // The process starts once the store says where to find it, in case the node dies right
                    // after that.
                    self.saver.start_after_write(tasks);
                } else {
                    self.spawn_all(tasks);
                }
                self.saver.mark_changed();
                self.publish();
            }
            Err(error) => self.report(myself, number, ProcessEvent::LaunchFailed(error)),
        }
    }

    /// Takes the user that the operator chose away from a Machine if its organization could control the next
    /// process. A process that still runs keeps its user. Returns the origin of the run.
    ///
    /// # Errors
    /// A message for the Machine's events, if this node has no user for organizations.
    fn limit_rights(&mut self, origin: Origin, secrets: &Secrets) -> Result<Origin, String> {
        let inputs = Inputs {
            config: &self.stored.config,
            privileged: &self.stored.privileged,
            secrets,
            volumes: &self.shared.volumes,
            usual_dir: &self.shared.config.working_dir,
        };
        let has_user_of_server = match &self.plan {
            Plan::Process { .. } => true,
            Plan::Image(image) => {
                ImageUsers::of(image, inputs.privileged).is_ok_and(|users| has_more_rights(users.rights()))
            }
            Plan::External(_) => false,
        };
        let Some(influence) = has_user_of_server.then(|| inputs.influence()).flatten() else {
            return Ok(origin);
        };
        match origin {
            Origin::Adopted(previous) => return Ok(Origin::Adopted(previous)),
            // If the adoption fails after all, no new process may start with the same user.
            Origin::AdoptedOrNew(previous) if previous.is_waiting() => return Ok(Origin::Adopted(previous)),
            Origin::AdoptedOrNew(_) | Origin::New => {}
        }
        let nobody = privileged::nobody().map_err(|error| format!("{influence}. Otherwise: {error}"))?;
        self.stored.privileged.is_changed = true;
        let reason = format!("the Machine runs as uid {} from now on, because {influence}", nobody.uid);
        self.entry.log.writer().write(Output::Stderr, format!("skein: {reason}\n").as_bytes());
        self.add_event("restricted", Source::Node, Some(serde_json::json!({ "error": reason })));
        Ok(Origin::New)
    }

    /// Waits until no request is in flight.
    fn await_idle(&self, myself: &ActorRef<Message>, number: u64) {
        let slots = self.slots();
        let myself = myself.clone();
        self.spawn(async move {
            wait_until_idle(&slots).await;
            // Fails if the actor has ended.
            drop(myself.cast(Message::Idle(number)));
        });
    }

    fn signal(&mut self, myself: &ActorRef<Message>, number: u64, signal: i32) {
        // A suspended process would not get the signal.
        self.interrupt_pause(myself);
        let Some(run) = self.run(number) else { return };
        let has_process = run.signal(signal);
        // A signal has no effect on an external server. It only ends the run if the Machine is being stopped.
        if !has_process && self.lifecycle.is_stopping() {
            self.end_without_process(myself, number);
        }
    }

    fn kill(&mut self, myself: &ActorRef<Message>, number: u64) {
        let Some(run) = self.run(number) else { return };
        let has_process = run.kill();
        if !has_process && self.lifecycle.is_stopping() {
            self.end_without_process(myself, number);
        }
    }

    fn suspend(&mut self, myself: &ActorRef<Message>, number: u64) {
        let Some(run) = self.run(number) else { return };
        let has_process = run.suspend();
        if !has_process {
            self.report(myself, number, ProcessEvent::Suspended);
        }
    }

    fn resume(&mut self, myself: &ActorRef<Message>, number: u64) {
        self.interrupt_pause(myself);
        if self.run(number).is_none() {
            return;
        }
        if self.lifecycle.state() == MachineState::Starting {
            self.measured_start = Some((StartKind::Resume, clock::now()));
        }
        let has_process = self.run(number).is_none_or(Run::resume);
        if !has_process {
            self.report(myself, number, ProcessEvent::Running);
        }
    }

    /// Ends a run that is held, or that of an external server.
    fn end_without_process(&self, myself: &ActorRef<Message>, number: u64) {
        self.report(myself, number, ProcessEvent::Ended(Exit::Code(0), String::new()));
    }

    fn interrupt_pause(&mut self, myself: &ActorRef<Message>) {
        self.pauses.interrupt(self.run.as_ref(), self.lifecycle.is_suspended(), myself);
    }

    /// Reports an event that does not come from machine-init.
    fn report(&self, myself: &ActorRef<Message>, run: u64, event: ProcessEvent) {
        // Fails if the actor has ended.
        drop(myself.cast(Message::Process(run, event)));
    }
}

/// Waits until two consecutive samples find no request in flight. A request that was routed just before the
/// Machine left routing may take its slot between them.
async fn wait_until_idle(slots: &[Arc<Slots>]) {
    let mut idle_samples = 0;
    while idle_samples < 2 {
        let in_flight: u32 = slots.iter().map(|slots| slots.in_flight()).sum();
        idle_samples = if in_flight == 0 { idle_samples + 1 } else { 0 };
        if idle_samples < 2 {
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
    }
}
