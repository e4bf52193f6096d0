//! Routing of a request or connection to a Machine: selection, waiting, retries, replays and timeouts.
//!
//! [`Routing`] is a state machine without I/O. HTTP requests, TCP connections and the simulator drive it in
//! the same way. A UDP flow takes only the first step.
//!
//! ```text
//! loop {
//!     match routing.next(&inputs, &mut rng) {
//!         Step::Attempt(target) => // send it there; then `on_answer`, `on_instruction` or `on_failure`
//!         Step::Wait(wait)      => // wait; after `Wait::Turn`, `on_wake`
//!         Step::ReadBody        => // read the rest of the client's body; then `on_body`
//!         Step::Fail(error)     => return Err(error),
//!     }
//! }
//! ```
//!
//! Each submodule holds one rule: `choice` selects the Machine, `attempt` the path to it, `retries` handles failures,
//! `queueing` waits for a free slot or a start, `replays` follows `fly-replay`,
//! `preferred` handles Machines that the client or an instruction names, and `replay_cache` uses and fills
//! the replay cache. `rewrite` holds the changes to the request, and `shared` the inputs of all rules.
//!
//! The node of a Machine is called its worker. It admits or refuses each request that is sent to the Machine.
//!
//! Invariants: a request is not sent again to a Machine that failed it, except to a forced Machine after a
//! pause, and after a failure that says nothing about the Machine ([`Failed::is_stale`]). A Machine that
//! refused the request before admission is tried again only after a wait, with one exception: if an intermediate
//! node could not reach a Machine, and no other Machine is left, those that refused are tried once more over
//! direct links. A replay resets this state, and a request is replayed at most
//! [`replay::MAX_REPLAYS`](crate::replay::MAX_REPLAYS) times.

mod attempt;
mod choice;
mod preferred;
mod queueing;
mod replay_cache;
mod replays;
mod resources;
mod retries;
mod rewrite;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

pub use attempt::AttemptTarget;
pub use choice::{Choice, DecisionReport};
pub use preferred::{FORCED_PAUSES, PREFERRED_START};
pub use queueing::{Wait, Woken};
pub use replay_cache::ReplayCacheState;
pub use replays::{BodyError, Client, Instruction};
pub use resources::{EdgeResources, Event, QueuePlace, RoutingInputs, Start};
pub use retries::{Failed, MAX_STALE, Repeatable};
pub use rewrite::RequestRewrite;
use skein_model::code::ErrorCode;
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::random::Random;
use skein_model::service::PublicPort;
use skein_model::snapshot::AppView;

use crate::autostop::wake::{TemporaryRefusal, WaitHistory};
use crate::balance::Constraint;
use crate::explain::{DecisionLog, Steps};
use crate::queue::{MachineFilter, ServiceKey};
use crate::replay::client_selection::ClientSelection;

/// The next action of the caller.
#[derive(Debug)]
pub enum Step {
    /// Send the request to this Machine.
    Attempt(AttemptTarget),
    /// Wait. After a [`Wait::Turn`], call `on_wake`.
    Wait(Wait),
    /// Read the rest of the client's body, since a replay sends the whole body again.
    ReadBody,
    /// Routing has failed. Send an error response.
    Fail(RoutingError),
}

/// The end of a request that got no response from an app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingError {
    /// Why the request ended.
    pub cause: Cause,
    /// The error code of the proxy's own response.
    pub code: ErrorCode,
    /// Details that the response adds to the help text of the code.
    pub why: Option<String>,
}

/// Why a request ended without a response from an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// No remaining Machine can take the request.
    NoMachine,
    /// An attempt failed, and the request must not be retried.
    Failed,
    /// The app's `fly-replay` instruction cannot be followed.
    NotReplayed,
    /// The app's retry budget is exhausted.
    BudgetSpent,
    /// The queue is full.
    QueueFull,
    /// The request reached its timeout in the queue.
    QueueTimeout,
    /// The request reached its timeout for the start of a Machine.
    NotStarted,
}

impl RoutingError {
    fn new(cause: Cause, code: ErrorCode) -> Self {
        Self { cause, code, why: None }
    }

    fn because(self, why: impl Into<String>) -> Self {
        Self { why: Some(why.into()), ..self }
    }
}

/// The time limits for routing a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Time from reading the request head until a worker admits the request.
    pub route: Duration,
    /// Time in the queue for a free slot.
    pub queue: Duration,
}

/// Whether an intermediate node may forward the request when the direct link is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum RelayState {
    /// An intermediate node may be used.
    #[default]
    Allowed,
    /// The last intermediate node could not reach the Machine's node either.
    Failed,
    /// No further intermediate node is tried.
    Disabled,
}

/// The routing state of one request or connection.
#[derive(Debug)]
pub struct Routing<S: EdgeResources> {
    began_at: Instant,
    deadline: Instant,
    timeouts: Timeouts,
    port: PublicPort,
    attempts: u32,
    replays: u32,
    /// The Machine and node of the last attempt.
    target: Option<(MachineId, NodeNumber)>,
    /// The error code of the last failed attempt.
    last_failure: Option<ErrorCode>,
    /// Whether any part of the request may have reached an app.
    has_reached_app: bool,
    /// Whether the part of the body that was sent can be sent again.
    is_replayable: bool,
    /// Total time in queues.
    time_in_queues: Option<Duration>,
    /// The error that [`Self::next`] returns, unless a fallback is possible.
    ended: Option<RoutingError>,

    // The target and the parameters of the request. A replay changes them.
    app: AppId,
    constraint: Constraint,
    named: Option<Box<preferred::NamedMachine>>,
    rewrite: Option<Box<RequestRewrite>>,
    fallback: Option<Box<replays::FallbackRoute>>,
    /// The replay instruction to follow after the client's body has been read.
    accepted: Option<Box<replays::Accepted>>,
    /// The deadline that the replay instruction sets.
    replay_until: Option<Instant>,
    cache_state: Option<Box<ReplayCacheState>>,
    /// The mark of the replay cache, which is its number of invalidations, when the request arrived.
    mark: u64,

    // Results of attempts, reset by each replay.
    has_tried: bool,
    /// Number of failed attempts, without refusals before admission.
    failures: u32,
    /// Number of attempts that failed without saying anything about the Machine; see [`Failed::is_stale`].
    stale_failures: u32,
    /// The error code for the client if no Machine is left to try.
    failed_attempts_code: Option<ErrorCode>,
    relay_state: RelayState,
    /// Whether the next attempt consumes a retry from the app's budget.
    must_charge_retry: bool,
    wait_history: WaitHistory,

    // Refusals, reset by each wait.
    /// Machines that refused the request before admission. The constraint excludes them, too.
    all_refusers: Vec<MachineId>,
    /// The Machines in `all_refusers` that may be able to serve soon.
    refusers_available_soon: Vec<(MachineId, TemporaryRefusal)>,
    /// Number of refusals because the Machine was full.
    refusals_by_full_machines: u32,

    queue_entry: Option<Box<queueing::Queued<S::Place>>>,
    /// The start of a Machine that the request waits for.
    awaited_start: Option<queueing::AwaitedStart<S::Start>>,
    /// The events that `skein explain` shows. They are not the values of [`Step`] that were returned.
    log: Steps,
}

impl<S: EdgeResources> Routing<S> {
    /// Routes a request for the public `port` of an app. `selection` holds the Machines and regions that the
    /// client selects. `mark` is the mark of the replay cache when the request arrived.
    pub fn new(
        app: &AppView,
        port: impl Into<PublicPort>,
        selection: ClientSelection,
        mark: u64,
        began_at: Instant,
        timeouts: Timeouts,
    ) -> Self {
        let mut routing = Self {
            began_at,
            deadline: began_at + timeouts.route,
            timeouts,
            port: port.into(),
            attempts: 0,
            replays: 0,
            target: None,
            last_failure: None,
            has_reached_app: false,
            is_replayable: true,
            time_in_queues: None,
            ended: None,
            app: app.app.id,
            constraint: Constraint::default(),
            named: None,
            rewrite: None,
            fallback: None,
            accepted: None,
            replay_until: None,
            cache_state: None,
            mark,
            has_tried: false,
            failures: 0,
            stale_failures: 0,
            failed_attempts_code: None,
            relay_state: RelayState::Allowed,
            must_charge_retry: false,
            wait_history: WaitHistory::default(),
            all_refusers: Vec::new(),
            refusers_available_soon: Vec::new(),
            refusals_by_full_machines: 0,
            queue_entry: None,
            awaited_start: None,
            log: Steps::default(),
        };
        routing.apply_selection(app, selection);
        routing
    }

    /// Decides the next step. `inputs` must hold the newest snapshot.
    pub fn next(&mut self, inputs: &RoutingInputs<'_, S>, rng: &mut impl Random) -> Step {
        loop {
            let error = match self.ended.take() {
                Some(error) => error,
                None if self.accepted.is_some() => return Step::ReadBody,
                None => match self.choose(inputs, rng) {
                    Choice::Attempt(target) => return Step::Attempt(target),
                    Choice::Wait(wait) => return Step::Wait(wait),
                    Choice::Reconsider => continue,
                    Choice::Fail(error) => error,
                },
            };
            if !self.return_to_origin(&error, inputs) && !self.fall_back(&error, inputs) {
                self.leave_queue();
                return Step::Fail(error);
            }
        }
    }

    /// A worker has admitted the request, which therefore leaves the queue.
    pub fn on_admitted(&mut self) {
        self.leave_queue();
    }

    /// The Machine of the last attempt has responded.
    pub fn on_answer(&mut self) {
        self.has_reached_app = true;
        self.leave_queue();
    }

    /// The app that the request is currently routed to. A replay may have changed it.
    pub fn app(&self) -> AppId {
        self.app
    }

    /// The service that the request is currently routed to.
    pub fn service(&self) -> ServiceKey {
        (self.app, self.port.number())
    }

    /// The constraint on Machines. It excludes Machines that failed or refused the request.
    pub fn constraint(&self) -> &Constraint {
        &self.constraint
    }

    /// The Machines that the request can use while it waits.
    pub fn machine_filter(&self) -> MachineFilter {
        MachineFilter::new(&self.constraint, &self.all_refusers)
    }

    /// The deadline for admission by a worker.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Number of attempts so far.
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Number of replays that were followed.
    pub fn replays(&self) -> u32 {
        self.replays
    }

    /// The Machine and node of the last attempt.
    pub fn target(&self) -> Option<(MachineId, NodeNumber)> {
        self.target
    }

    /// The error code of the last failed attempt.
    pub fn last_failure(&self) -> Option<ErrorCode> {
        self.last_failure
    }

    /// Total time in queues, or `None` if the request never waited.
    pub fn time_in_queues(&self) -> Option<Duration> {
        self.time_in_queues
    }

    /// The error code with which the request ends, unless a fallback is possible.
    pub fn ended_with(&self) -> Option<ErrorCode> {
        self.ended.as_ref().map(|error| error.code)
    }

    /// Changes to the request for its next attempt, made by a replay or by the proxy.
    pub fn rewrite(&self) -> Option<&RequestRewrite> {
        self.rewrite.as_deref()
    }

    /// Returns a log for events at `now`. `skein explain` shows them.
    pub fn log(&mut self, now: Instant) -> DecisionLog<'_> {
        self.log.at(now.saturating_duration_since(self.began_at))
    }

    /// The events logged so far.
    pub fn steps(&self) -> &Steps {
        &self.log
    }

    /// Takes the logged events out of the state, at the end of the request.
    pub fn take_steps(&mut self) -> Steps {
        std::mem::take(&mut self.log)
    }

    /// Routes the request to an app, with a new routing state. Results of earlier attempts do not apply to
    /// the new target.
    fn route_to(&mut self, app: AppId, constraint: Constraint) {
        (self.app, self.constraint, self.named) = (app, constraint, None);
        (self.has_tried, self.failures, self.stale_failures, self.failed_attempts_code) = (false, 0, 0, None);
        (self.relay_state, self.must_charge_retry) = (RelayState::Allowed, false);
        self.all_refusers.clear();
        self.refusers_available_soon.clear();
        self.refusals_by_full_machines = 0;
        self.stop_waiting();
    }

    fn time_left(&self, now: Instant) -> Duration {
        self.deadline.saturating_duration_since(now)
    }
}
