//! Waiting for a free slot at a Machine, or for the start of a Machine.

use std::time::{Duration, Instant};

use skein_model::code::ErrorCode;

use super::preferred::PREFERRED_START;
use super::resources::{EdgeResources, Event, QueuePlace, RoutingInputs, Start};
use super::state::{AwaitedStart, Queued, RelayState};
use super::step::{Wait, WaitEnd};
use super::{Cause, Choice, Routing, RoutingError};
use crate::autostop::wake;
use crate::autostop::wake::{StartDecision, WaitHistory};
use crate::explain::Awaited;
use crate::queue::QueueFull;

/// The least time that a worker has to answer a request whose turn in the queue has come.
const MIN_ANSWER_TIME: Duration = Duration::from_secs(2);

impl<S: EdgeResources> Routing<S> {
    /// The time until which the worker can admit or refuse the current attempt. A turn can come just before
    /// [`Self::deadline`]. Without the worker's answer, the edge cannot tell whether the app has the request.
    pub fn answer_deadline(&self) -> Instant {
        match &self.waiting.queued {
            Some(queued) => self.deadline.max(queued.turn_began + MIN_ANSWER_TIME),
            None => self.deadline,
        }
    }

    /// The request's position in the queue, while it waits.
    pub fn place(&self) -> Option<&S::Place> {
        self.waiting.queued.as_ref().map(|queued| &queued.place)
    }

    pub fn awaited_start(&self) -> Option<wake::StartTarget> {
        self.waiting.start.as_ref().map(|start| start.target)
    }

    /// Puts the request into the queue, and requests the start that `start_decision` names, if any.
    pub(super) fn wait(&mut self, start_decision: StartDecision, inputs: &RoutingInputs<'_, S>) -> Choice {
        self.await_start(start_decision, inputs);
        let awaits_only_start = self.waiting.start.as_ref().is_some_and(|start| start.is_only_option);
        // A request waits for the start of a preferred Machine, but not for a free slot at it.
        if !awaits_only_start && self.drop_preferred_machine(inputs) {
            return Choice::Reconsider;
        }
        if let Err(error) = self.charge_retry(inputs) {
            return Choice::Fail(error);
        }
        self.tries.relay_state = RelayState::Allowed;
        self.readmit_refused();
        if let Err(QueueFull) = self.enter_queue(inputs) {
            let error = RoutingError::new(Cause::QueueFull, ErrorCode::PR04);
            return Choice::Fail(error.because("too many requests wait already"));
        }
        let until = match &self.waiting.queued {
            Some(queued) if !awaits_only_start || self.has_preferred_machine() => queued.until,
            Some(_) | None => self.deadline,
        };
        Choice::Wait(Wait::Turn { until, or_cluster_view_change: self.waiting.start.is_some() })
    }

    /// Keeps the request's position in the queue, or adds the request.
    fn enter_queue(&mut self, inputs: &RoutingInputs<'_, S>) -> Result<(), QueueFull> {
        let filter = self.machine_filter();
        let now = inputs.now;
        if let Some(queued) = &mut self.waiting.queued {
            queued.turn_wait_began = now;
            queued.place.keep_waiting(filter);
            return Ok(());
        }
        let place = inputs.shared.join(self.service(), filter, self.arrival.began_at)?;
        let max_wait = if self.has_preferred_machine() {
            self.arrival.timeouts.queue.min(PREFERRED_START)
        } else {
            self.arrival.timeouts.queue
        };
        let until = self.deadline.min(now + max_wait);
        self.waiting.queued =
            Some(Box::new(Queued { place, since: now, until, turn_wait_began: now, turn_began: now }));
        Ok(())
    }

    /// A wait has ended.
    pub fn on_wake(&mut self, woken: WaitEnd, inputs: &RoutingInputs<'_, S>) {
        let Some(queued) = &mut self.waiting.queued else { return };
        queued.turn_began = inputs.now;
        let waited = inputs.now.saturating_duration_since(queued.turn_wait_began);
        let start = self.waiting.start.as_ref().map(|start| Awaited::new(start.target, start.is_only_option));
        self.log(inputs.now).queued(waited, woken == WaitEnd::Turn, start);
        if woken == WaitEnd::Turn || self.drop_preferred_machine(inputs) {
            return;
        }
        let (cause, code, why) = match &self.waiting.start {
            Some(start) if start.is_only_option => {
                (Cause::NotStarted, ErrorCode::PM03, "none came up in time")
            }
            _ if self.has_candidate(inputs) => {
                (Cause::QueueTimeout, ErrorCode::PR04, "it waited until the time limit")
            }
            // The request waited behind other requests that wait for a start.
            _ => (Cause::QueueTimeout, ErrorCode::PR01, "none came up while it waited"),
        };
        self.ended = Some(RoutingError::new(cause, code).because(why));
    }

    /// Records which start the request waits for, and requests the start if it is new.
    fn await_start(&mut self, start_decision: StartDecision, inputs: &RoutingInputs<'_, S>) {
        let (target, is_only_option) = match start_decision {
            StartDecision::Nothing => return self.waiting.start = None,
            StartDecision::StartAndProceed(target) => (target, false),
            StartDecision::Wait(target) | StartDecision::WaitUntilReady(target) => (target, true),
        };
        self.waiting.history.record(start_decision, inputs.now_ms);
        let existing = self.waiting.start.take().filter(|start| start.guard.is_for(self.route.app, target));
        let request_start = || {
            inputs.shared.count(Event::StartWanted);
            inputs.shared.await_start(self.route.app, self.arrival.port.number(), target)
        };
        let guard = existing.map(|start| start.guard).or_else(request_start);
        self.waiting.start = guard.map(|guard| AwaitedStart { guard, target, is_only_option });
    }

    /// Leaves the queue and adds the time in it to the total.
    pub(super) fn leave_queue(&mut self) {
        if let Some(queued) = self.waiting.queued.take() {
            let waited = queued.turn_began.saturating_duration_since(queued.since);
            self.history.time_in_queues = Some(self.history.time_in_queues.unwrap_or_default() + waited);
        }
    }

    /// Leaves the queue and stops waiting for a start.
    pub(super) fn stop_waiting(&mut self) {
        self.leave_queue();
        self.waiting.start = None;
        self.waiting.history = WaitHistory::default();
    }
}
