//! The state of a Machine's actor, and the work after each message: deadlines, writes to the store, and
//! tasks.

use std::sync::Arc;
use std::time::Instant;

use ractor::{ActorRef, RpcReplyPort};
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_model::machine::MachineState;
use tokio::task::AbortHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::pauses::Pauses;
use super::pending_events::PendingEvents;
use super::save::Saver;
use crate::config::plan::{self, Plan};
use crate::error::MachineError;
use crate::life::{Desired, Input, Lifecycle, Refusal};
use crate::run::Run;
use crate::state::host::MachineHost;
use crate::state::message::Message;
use crate::state::stored::StoredMachine;
use crate::state::table::Entry;

pub(crate) struct LiveMachine {
    pub(super) shared: Arc<MachineHost>,
    pub(super) entry: Arc<Entry>,
    pub(super) stored: StoredMachine,
    pub(super) lifecycle: Lifecycle,
    pub(super) plan: Plan,
    pub(super) run: Option<Run>,
    /// The start or resumption that is measured: it lasts until the Machine is started and healthy.
    pub(super) measured_start: Option<(StartKind, Instant)>,
    pub(super) egress_error: Option<String>,
    /// The number of a run that waits until the hold on the Machine is lifted.
    pub(super) held_run: Option<u64>,
    pub(super) pending_events: PendingEvents,
    pub(super) saver: Saver,
    /// Answered once no process is left.
    pub(super) closers: Vec<RpcReplyPort<()>>,
    pub(super) pauses: Pauses,
    timer: Option<AbortHandle>,
    tasks: TaskTracker,
    /// Cancels the tasks of [`LiveMachine::spawn`] when the actor ends. That closes the socket to machine-init, as
    /// the death of the node would.
    token: CancellationToken,
    _guard: DropGuard,
}

/// The measured duration: [`StoredMachine::start_ms`] or [`StoredMachine::resume_ms`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartKind {
    Start,
    Resume,
}

impl LiveMachine {
    /// The state of an actor that has just started.
    pub(super) fn new(shared: Arc<MachineHost>, entry: Arc<Entry>) -> Result<Self, MachineError> {
        let mut stored = entry.view.borrow().stored.clone();
        let (plan, settings) = plan::validate(&stored.config, &stored.privileged)?;
        // A suspended Machine whose process is gone can only be started again.
        let is_lost = stored.desired == Desired::Suspended && stored.adopt.is_none();
        let desired = if is_lost { Desired::Stopped } else { stored.desired };
        let lifecycle = if stored.state == MachineState::Created {
            Lifecycle::created(settings, desired)
        } else {
            Lifecycle::restored(stored.state, settings, desired)
        };
        stored.state = lifecycle.state();
        let token = CancellationToken::new();
        Ok(Self {
            _guard: token.clone().drop_guard(),
            token,
            pending_events: PendingEvents::new(stored.id, stored.app, stored.app_name.as_str()),
            shared,
            entry,
            stored,
            lifecycle,
            plan,
            run: None,
            measured_start: None,
            egress_error: None,
            held_run: None,
            saver: Saver::default(),
            closers: Vec::new(),
            pauses: Pauses::default(),
            timer: None,
            tasks: TaskTracker::new(),
        })
    }

    /// The present run, if it has this number.
    pub(super) fn run(&self, number: u64) -> Option<&Run> {
        self.run.as_ref().filter(|run| run.number == number)
    }

    /// Gives the lifecycle an input and carries out its effects.
    pub(super) fn feed(&mut self, myself: &ActorRef<Message>, input: Input) -> Result<(), Refusal> {
        let desired = self.lifecycle.desired();
        let effects = self.lifecycle.handle(clock::now(), input)?;
        if self.lifecycle.desired() != desired {
            self.saver.mark_changed();
        }
        self.carry_out(myself, effects);
        self.set_timer(myself);
        Ok(())
    }

    /// Gives the lifecycle an input that it never refuses.
    pub(super) fn feed_event(&mut self, myself: &ActorRef<Message>, input: Input) {
        if let Err(refusal) = self.feed(myself, input) {
            tracing::error!(machine = %self.stored.id, %refusal, "the state machine rejected an event");
        }
    }

    /// Called after each message: writes what has changed, and answers a shutdown once no process is left.
    pub(super) fn settle(&mut self, myself: &ActorRef<Message>) {
        self.stored.desired = self.lifecycle.desired();
        self.stored.state = self.lifecycle.state();
        if let Some(write) = self.saver.next_write(&self.shared.config.store, &self.stored) {
            let myself = myself.clone();
            // Not cancelled with the other tasks, so that a write that has begun is reported while the actor
            // ends.
            self.tasks.spawn(async move { drop(myself.cast(Message::Saved(write.await))) });
        }
        // A write that failed does not delay the shutdown.
        if self.lifecycle.is_at_rest() && (self.saver.is_idle() || self.saver.has_failed()) {
            for closer in self.closers.drain(..) {
                // Fails if the caller has given up.
                let _abandoned = closer.send(());
            }
        }
    }

    /// Sets the timer to the next deadline of the lifecycle or of the published health.
    pub(super) fn set_timer(&mut self, myself: &ActorRef<Message>) {
        if let Some(timer) = self.timer.take() {
            timer.abort();
        }
        let health = self.run.as_ref().and_then(Run::next_health_update);
        let Some(at) = self.lifecycle.deadline().into_iter().chain(health).min() else { return };
        let myself = myself.clone();
        let tick = async move {
            tokio::time::sleep_until(at.into()).await;
            // Fails if the actor has ended.
            drop(myself.cast(Message::Tick));
        };
        self.timer = Some(self.spawn(tick));
    }

    /// Starts a task that is cancelled when the actor ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let token = self.token.clone();
        let task = async move {
            tokio::select! {
                biased;
                () = token.cancelled() => {}
                () = task => {}
            }
        };
        self.tasks.spawn(task).abort_handle()
    }

    pub(super) fn spawn_all(&self, tasks: Vec<BoxFuture<'static, ()>>) {
        for task in tasks {
            self.spawn(task);
        }
    }

    /// Cancels the tasks of [`Self::spawn`].
    pub(super) fn cancel(&self) {
        self.token.cancel();
    }
}
