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
//! `hedging` sends a request to a second Machine, `queueing` waits for a free slot or a start, `replays` follows `fly-replay`,
//! `preferred` handles Machines that the client or an instruction names, and `replay_cache` uses and fills
//! the replay cache. `rewrite` holds the changes to the request, `resources` the inputs of all rules,
//! `state` their data, and `step` their results.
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
mod hedging;
mod preferred;
mod queueing;
mod replay_cache;
mod replays;
mod resources;
mod retries;
mod rewrite;
mod state;
mod step;

use std::time::{Duration, Instant};

pub use hedging::{HEDGE_INTERVAL, Hedge};
pub use preferred::{FORCED_PAUSES, PREFERRED_START};
pub use replays::{BodyError, Client, Instruction};
pub use resources::{DecisionReport, EdgeResources, Event, QueuePlace, RoutingInputs, Start};
pub use retries::{Failed, MAX_STALE, Repeatable};
pub use rewrite::RequestRewrite;
use skein_model::cluster_view::AppView;
use skein_model::code::ErrorCode;
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::random::Random;
use skein_model::service::PublicPort;
use state::{Arrival, AttemptResults, History, Refusals, ReplayState, Route, Waiting};
pub use state::{ReplayCacheState, Routing, Timeouts};
pub use step::{AttemptTarget, Cause, Choice, RoutingError, Step, Wait, WaitEnd};

use crate::autostop::wake::WaitHistory;
use crate::balance::Constraint;
use crate::explain::{DecisionLog, Steps};
use crate::queue::{MachineFilter, ServiceKey};
use crate::replay::client_selection::ClientSelection;
use crate::retry::Repetition;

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
            arrival: Arrival {
                began_at,
                timeouts,
                port: port.into(),
                repetition: Repetition::default(),
                mark,
            },
            history: History { is_replayable: true, ..History::default() },
            replay: ReplayState::default(),
            route: Route { app: app.app.id, constraint: Constraint::default(), named: None },
            tries: AttemptResults::default(),
            refusals: Refusals::default(),
            waiting: Waiting { queued: None, start: None, history: WaitHistory::default() },
            deadline: began_at + timeouts.route,
            ended: None,
            cache_state: None,
            log: Steps::default(),
        };
        routing.apply_selection(app, selection);
        routing
    }

    /// Says when an HTTP request may be sent a second time. The default suits connections.
    pub fn set_repetition(&mut self, repetition: Repetition) {
        self.arrival.repetition = repetition;
    }

    /// Decides the next step. `inputs` must hold the newest cluster view.
    pub fn next(&mut self, inputs: &RoutingInputs<'_, S>, rng: &mut impl Random) -> Step {
        loop {
            let error = match self.ended.take() {
                Some(error) => error,
                None if self.replay.accepted.is_some() => return Step::ReadBody,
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

    /// Moves the deadlines by a time in which the request was held before an attempt.
    pub fn postpone(&mut self, time: Duration) {
        self.deadline += time;
        if let Some(until) = &mut self.replay.until {
            *until += time;
        }
    }

    /// A worker has admitted the request, which therefore leaves the queue.
    pub fn on_admitted(&mut self) {
        self.leave_queue();
    }

    /// The Machine of the last attempt has responded.
    pub fn on_answer(&mut self) {
        self.history.has_reached_app = true;
        self.leave_queue();
    }

    /// The app that the request is currently routed to. A replay may have changed it.
    pub fn app(&self) -> AppId {
        self.route.app
    }

    pub fn service(&self) -> ServiceKey {
        (self.route.app, self.arrival.port.number())
    }

    /// The constraint on Machines. It excludes Machines that failed or refused the request.
    pub fn constraint(&self) -> &Constraint {
        &self.route.constraint
    }

    /// The Machines that the request can use while it waits.
    pub fn machine_filter(&self) -> MachineFilter {
        MachineFilter::new(&self.route.constraint, &self.refusals.machines)
    }

    /// The deadline for admission by a worker.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Number of attempts so far.
    pub fn attempts(&self) -> u32 {
        self.history.attempts
    }

    /// Number of replays that were followed.
    pub fn replays(&self) -> u32 {
        self.replay.count
    }

    /// The Machine and node of the last attempt.
    pub fn target(&self) -> Option<(MachineId, NodeNumber)> {
        self.history.target
    }

    /// The error code of the last failed attempt.
    pub fn last_failure(&self) -> Option<ErrorCode> {
        self.history.last_failure
    }

    /// Total time in queues, or `None` if the request never waited.
    pub fn time_in_queues(&self) -> Option<Duration> {
        self.history.time_in_queues
    }

    /// The error code with which the request ends, unless a fallback is possible.
    pub fn ended_with(&self) -> Option<ErrorCode> {
        self.ended.as_ref().map(|error| error.code)
    }

    /// Changes to the request for its next attempt, made by a replay or by the proxy.
    pub fn rewrite(&self) -> Option<&RequestRewrite> {
        self.replay.rewrite.as_deref()
    }

    /// Returns a log for events at `now`. `skein explain` shows them.
    pub fn log(&mut self, now: Instant) -> DecisionLog<'_> {
        self.log.at(now.saturating_duration_since(self.arrival.began_at))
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
        self.route = Route { app, constraint, named: None };
        self.tries = AttemptResults::default();
        self.refusals = Refusals::default();
        self.stop_waiting();
    }

    fn time_left(&self, now: Instant) -> Duration {
        self.deadline.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests;
