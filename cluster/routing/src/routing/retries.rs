//! Handles a failed attempt: whether the request is retried, and which Machines are excluded.

use std::time::Duration;

use skein_model::cluster_view::MachineView;
use skein_model::code::ErrorCode;
use skein_model::wire::RefuseReason;

use super::resources::{EdgeResources, Event, RoutingInputs};
use super::state::RelayState;
use super::{AttemptTarget, Cause, Routing, RoutingError};
use crate::autostop::wake::TemporaryRefusal;
use crate::retry;
use crate::retry::{Attempted, Failure, Next};

/// How many failures with [`Failed::is_stale`] a request may have, at all Machines together, before each further
/// one excludes its Machine.
pub const MAX_STALE: u32 = 3;

/// The error text for a request that a Machine did not answer within the idle timeout.
const IDLE_TIMEOUT_TEXT: &str = "the Machine received the request and sent nothing within `idle_timeout`";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failed {
    pub failure: Failure,
    pub code: ErrorCode,
    /// The number of requests in flight at the Machine, if the worker reported it.
    pub load: Option<u32>,
    /// Whether the failure says nothing about the Machine: the Machine closed an idle connection at the same
    /// moment, or there is another path to it.
    pub is_stale: bool,
    /// Whether the retry was already taken from the app's budget, by [`AttemptTarget::try_abandon_silent_hop`].
    pub is_budget_charged: bool,
    pub took: Duration,
}

impl Failed {
    /// A failed attempt without further details.
    pub fn new(failure: Failure) -> Self {
        let code = failure.code();
        Self { failure, code, load: None, is_stale: false, is_budget_charged: false, took: Duration::ZERO }
    }
}

/// Whether a request can be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repeatable {
    /// Whether the method is idempotent (RFC 9110 section 9.2.2).
    pub is_idempotent: bool,
    /// Whether the part of the body that was sent can be sent again.
    pub is_replayable: bool,
}

impl<S: EdgeResources> Routing<S> {
    /// The attempt at `target` failed.
    pub fn on_failure(
        &mut self,
        target: &AttemptTarget,
        failed: Failed,
        request: Repeatable,
        inputs: &RoutingInputs<'_, S>,
    ) {
        // Skipping a node that is known to be down has put no load on the app, and costs no retry.
        let was_skipped = target.is_hop_down && failed.failure == Failure::Unreachable;
        let failed = Failed { is_budget_charged: failed.is_budget_charged || was_skipped, ..failed };
        self.record_failure(&target.machine, failed, request, inputs);
    }

    /// Skips a Machine whose node was recently unreachable, both from this edge and through an intermediate
    /// node.
    pub(super) fn skip_unreachable_machine(&mut self, machine: &MachineView, inputs: &RoutingInputs<'_, S>) {
        let failed = Failed::new(Failure::Refused(RefuseReason::Unreachable));
        // Nothing was sent, so the request can be repeated.
        let request = Repeatable { is_idempotent: true, is_replayable: self.history.is_replayable };
        self.record_failure(machine, failed, request, inputs);
    }

    fn record_failure(
        &mut self,
        machine: &MachineView,
        failed: Failed,
        request: Repeatable,
        inputs: &RoutingInputs<'_, S>,
    ) {
        let Failed { failure, code, load, is_stale, is_budget_charged, took } = failed;
        // The Machine outlives the process of its node.
        let is_stale = is_stale || inputs.proximity.is_restarting(machine.node);
        self.history.last_failure = Some(code);
        self.history.is_replayable = request.is_replayable;
        self.log(inputs.now).failed(machine, failure, load, is_stale, took);
        let has_reached_app = matches!(failure, Failure::Broken { reached_app: true, .. });
        self.history.has_reached_app |= has_reached_app;
        if has_reached_app && !request.is_idempotent {
            // Returning the request to its source could repeat an action that the target has already done.
            self.replay.fallback = None;
        }
        let before_admission = retry::is_before_admission(failure);
        self.tries.failures += u32::from(!before_admission);
        let so_far = Attempted {
            attempts: self.tries.failures,
            idempotent: request.is_idempotent,
            replayable: request.is_replayable,
            left: self.time_left(inputs.now),
        };
        match retry::after_failure(failure, so_far) {
            Next::Retry => {}
            Next::Answer(code) => {
                let error = RoutingError::new(Cause::Failed, code);
                self.ended = Some(if retry::is_idle_timeout(failure) {
                    error.because(IDLE_TIMEOUT_TEXT)
                } else {
                    error
                });
                return;
            }
        }
        self.tries.must_charge_retry |= !before_admission && !is_budget_charged;
        if failure == Failure::Refused(RefuseReason::Unreachable)
            && self.tries.relay_state == RelayState::Allowed
        {
            self.tries.relay_state = RelayState::Failed;
        }
        self.tries.stale_failures += u32::from(is_stale);
        if !is_stale || self.tries.stale_failures > MAX_STALE {
            let id = machine.record.id;
            self.route.constraint.exclude.push(id);
            if before_admission {
                self.refusals.machines.push(id);
            }
            if let Failure::Refused(reason) = failure {
                self.refusals
                    .available_soon
                    .extend(TemporaryRefusal::of(reason).map(|refusal| (id, refusal)));
            }
        }
        if failure == Failure::Refused(RefuseReason::LinkFull) {
            self.exclude_neighbours(machine, inputs);
        }
        self.refusals.by_full_machines += u32::from(failure == Failure::Refused(RefuseReason::Full));
        self.tries.failed_attempts_code = Some(match (failure, self.tries.failed_attempts_code) {
            // A full Machine takes precedence over later reasons, since it may soon have a free slot.
            (Failure::Refused(RefuseReason::Full), _) | (_, Some(ErrorCode::PR04)) => ErrorCode::PR04,
            (Failure::Refused(reason), _) => retry::refusal_code(reason),
            (Failure::Unreachable, _) => ErrorCode::PU03,
            (Failure::Broken { code, .. }, _) => code,
        });
    }

    /// Excludes the app's other Machines on the same node, since each refusal would cost a round trip.
    fn exclude_neighbours(&mut self, machine: &MachineView, inputs: &RoutingInputs<'_, S>) {
        let Some(app) = inputs.cluster_view.apps.get(&self.route.app) else { return };
        let excluded = &mut self.route.constraint.exclude;
        for (id, node) in app.machines.keys() {
            if *node == machine.node && !excluded.contains(id) {
                excluded.push(*id);
                self.refusals.machines.push(*id);
            }
        }
    }

    /// Takes the retry for the next attempt from the app's budget. Call this only if there is another attempt
    /// to make, since a request that ends must not use up the budget.
    pub(super) fn charge_retry(&mut self, inputs: &RoutingInputs<'_, S>) -> Result<(), RoutingError> {
        if !std::mem::take(&mut self.tries.must_charge_retry)
            || inputs.shared.take_retry(self.route.app, inputs.now_ms)
        {
            return Ok(());
        }
        inputs.shared.count(Event::BudgetSpent);
        let why = "the app's budget for retries is spent (a fifth of its requests)";
        Err(RoutingError::new(Cause::BudgetSpent, ErrorCode::PR03).because(why))
    }

    /// Allows Machines that only refused the request to be tried again.
    pub(super) fn readmit_refused(&mut self) {
        let refused = std::mem::take(&mut self.refusals).machines;
        self.route.constraint.exclude.retain(|machine| !refused.contains(machine));
    }
}
