//! Decides which Machine to try next, or whether the request waits or fails.

use std::sync::Arc;

use smallvec::SmallVec;

use super::shared::{Event, QueuePlace, RoutingInputs, Shared};
use super::{Cause, RelayState, Routing, RoutingError, Wait};
use crate::autostop::wake::{self, StartDecision, StartWait, WakeContext, WakeRequest};
use crate::balance::{self, Candidate, Constraint, PassedOver, Pick, Verdict};
use crate::code::ErrorCode;
use crate::id::{AppId, MachineId, NodeNumber};
use crate::queue;
use crate::random::Random;
use crate::relay;
use crate::snapshot::{AppView, MachineView};

/// The target of an attempt.
#[derive(Debug, Clone)]
pub struct AttemptTarget {
    /// The app that the attempt is for.
    pub app: AppId,
    /// The Machine.
    pub machine: Arc<MachineView>,
    /// Index of the service in the Machine's configuration.
    pub service: usize,
    /// The intermediate node that forwards the attempt, if this edge cannot reach the Machine's node.
    pub via: Option<NodeNumber>,
    /// Whether the request may switch to another Machine if this Machine's node stops responding.
    may_switch_machine: bool,
    /// Whether an intermediate node may forward the attempt.
    may_relay: bool,
}

impl AttemptTarget {
    /// The node that the attempt is sent to.
    pub fn next_hop(&self) -> NodeNumber {
        self.via.unwrap_or(self.machine.node)
    }

    /// Whether another path to the same Machine exists. A failure of this path then says nothing about the
    /// Machine.
    pub fn has_other_path<S>(&self, inputs: &RoutingInputs<'_, S>) -> bool {
        self.may_relay && relay_for(inputs, self.machine.node).is_some_and(|other| Some(other) != self.via)
    }

    /// Decides whether to abort the attempt because its next hop does not respond. If so, takes one retry from the
    /// app's retry budget.
    ///
    /// The node may only be slow, so the attempt is aborted only if the request is safe to send again (`can_repeat`),
    /// another Machine or another path to this Machine exists, and the budget has a retry left.
    pub fn try_abandon_silent_hop<S: Shared>(&self, can_repeat: bool, inputs: &RoutingInputs<'_, S>) -> bool {
        can_repeat
            && (self.may_switch_machine || self.has_other_path(inputs))
            && inputs.shared.take_retry(self.app, inputs.now_ms)
    }
}

/// The result of a decision.
#[derive(Debug)]
pub enum Choice {
    /// Try this Machine.
    Attempt(AttemptTarget),
    /// The request waits.
    Wait(Wait),
    /// Decide again: the constraint or the use of intermediate nodes has changed.
    Reconsider,
    /// No Machine can take the request. The caller returns this error, unless a `fly-replay` with a `fallback` sends
    /// the request back to the Machine that asked for the replay.
    Fail(RoutingError),
}

/// A routing decision, reported to observers.
#[derive(Debug)]
pub struct Decision<'a, 's> {
    /// The request's constraint on Machines.
    pub constraint: &'a Constraint,
    /// The verdict on each Machine of the app.
    pub verdicts: &'a [Verdict<'s>],
    /// The selected Machine, or the error code if there is none.
    pub picked: Result<&'a Pick<'s>, ErrorCode>,
    /// Whether the request is sent to the selected Machine instead of waiting.
    pub is_sent: bool,
}

fn relay_for<S>(inputs: &RoutingInputs<'_, S>, to: NodeNumber) -> Option<NodeNumber> {
    relay::via(inputs.snapshot, inputs.proximity, inputs.regions, inputs.node, to)
}

impl<S: Shared> Routing<S> {
    /// Makes one routing decision from the current snapshot, and requests the start of a Machine if one is needed.
    pub(super) fn choose(&mut self, inputs: &RoutingInputs<'_, S>, rng: &mut impl Random) -> Choice {
        // A Machine that the client has forced is retried only after a pause (see `retry_forced_machine`).
        if let Some(pause) = self.take_pause() {
            return Choice::Wait(Wait::Pause(pause));
        }
        let Some(app) = inputs.snapshot.apps.get(&self.app) else {
            return Choice::Fail(RoutingError::new(Cause::NoMachine, ErrorCode::PR01));
        };
        let verdicts = self.evaluate(app, inputs);
        // A request that is not queued yet must not overtake the requests that are.
        if self.queued.is_none() && inputs.shared.has_waiting(self.service(), || self.machine_filter()) {
            let start_decision = self.decide_start(&verdicts, None, StartWait::default(), inputs);
            return self.wait(start_decision, inputs);
        }
        let candidates: SmallVec<[Candidate<'_>; 3]> =
            verdicts.iter().filter_map(|(_, verdict)| verdict.as_ref().ok().copied()).collect();
        // If no Machine is left to try, the client gets the error of the failed attempts, if there were any.
        let picked = balance::pick(&candidates, &self.constraint, inputs.regions, rng)
            .ok_or_else(|| self.exhausted_code.unwrap_or_else(|| self.no_machine_code(app)));
        let start_decision = match &picked {
            // Fast path: there is no Machine to start or to wait for.
            Ok(_) if !self.start_wait.waited_for_start && !wake::any_startable(&verdicts) => {
                StartDecision::Nothing
            }
            Ok(pick) => self.decide_start(&verdicts, Some(pick), self.start_wait, inputs),
            Err(_) => self.decide_start(&verdicts, None, self.start_wait, inputs),
        };
        // The edge's view of the load may be stale, so a Machine that seems full is still tried. Once Machines have
        // refused this request `MAX_FULL_REFUSALS` times for being full, the request waits instead.
        let is_worth_trying =
            |pick: &Pick<'_>| self.full_refusals < queue::MAX_FULL_REFUSALS || !pick.seems_full();
        let is_sent = picked.as_ref().is_ok_and(is_worth_trying)
            && matches!(start_decision, StartDecision::Nothing | StartDecision::StartAndProceed(_));
        let (constraint, regions) = (&self.constraint, inputs.regions);
        let log = self.log.at(inputs.now.saturating_duration_since(self.began_at));
        log.decided(&verdicts, picked.as_ref().map_err(|code| *code), constraint, regions);
        let outcome = picked.as_ref().map_err(|code| *code);
        inputs.shared.on_decision(&Decision { constraint, verdicts: &verdicts, picked: outcome, is_sent });
        match (picked, start_decision) {
            (Ok(pick), start_decision) if is_sent => {
                if let StartDecision::StartAndProceed(target) = start_decision {
                    inputs.shared.count(Event::StartWanted);
                    inputs.shared.request_start(self.app, self.port.number(), target);
                }
                self.attempt(&pick, &candidates, inputs)
            }
            // The request waits for a free slot or for a Machine to start. With `Ok`, the picked Machine is full, or a
            // better one is starting. With PR04, no Machine is left to try, and at least one was full.
            (Ok(_) | Err(ErrorCode::PR04), start_decision)
            | (
                Err(_),
                start_decision @ (StartDecision::Wait(_)
                | StartDecision::WaitUntilReady(_)
                | StartDecision::StartAndProceed(_)),
            ) => self.wait(start_decision, inputs),
            // No Machine is available (PR01) even after the wait for a start: report that none came up (PM03).
            (Err(ErrorCode::PR01), StartDecision::Nothing) if self.start_wait.waited_for_start => {
                self.no_candidate(RoutingError::new(Cause::NoMachine, ErrorCode::PM03), inputs)
            }
            (Err(code), StartDecision::Nothing) => {
                self.no_candidate(RoutingError::new(Cause::NoMachine, code), inputs)
            }
        }
    }

    /// Evaluates all Machines of the app.
    fn evaluate<'a>(&self, app: &'a AppView, inputs: &RoutingInputs<'_, S>) -> balance::Verdicts<'a> {
        let RoutingInputs { snapshot, proximity, estimates, now_ms, .. } = *inputs;
        let mut verdicts =
            balance::verdicts(app, snapshot, self.port, &self.constraint, proximity, estimates, now_ms);
        if inputs.is_draining {
            for (machine, verdict) in &mut verdicts {
                if machine.node == inputs.node && verdict.is_ok() {
                    *verdict = Err(PassedOver::Draining);
                }
            }
        }
        verdicts
    }

    /// Whether any running Machine could take the request if it had a free slot.
    pub(super) fn has_candidate(&self, inputs: &RoutingInputs<'_, S>) -> bool {
        let app = inputs.snapshot.apps.get(&self.app);
        app.is_some_and(|app| self.evaluate(app, inputs).iter().any(|(_, verdict)| verdict.is_ok()))
    }

    /// Decides whether to start a Machine, and whether the request waits for it. `pick` is the running Machine that the
    /// balancer selected, or `None` if there is none or other requests are queued first. `start_wait` tells whether the
    /// request already waited for a start.
    fn decide_start(
        &self,
        verdicts: &[Verdict<'_>],
        pick: Option<&Pick<'_>>,
        start_wait: StartWait,
        inputs: &RoutingInputs<'_, S>,
    ) -> StartDecision {
        if !inputs.shared.can_start() {
            return StartDecision::Nothing;
        }
        let request = WakeRequest {
            port: self.port.number(),
            constraint: &self.constraint,
            temporary_refusals: &self.temporary_refusals,
            refused: &self.refused,
            start_wait,
            has_preferred_machine: self.has_preferred_machine(),
        };
        let RoutingInputs { snapshot, proximity, regions, now_ms, .. } = *inputs;
        wake::decide_start(verdicts, pick, request, WakeContext { snapshot, proximity, regions, now_ms })
    }

    /// Prepares the attempt at the selected Machine, if the app's retry budget allows it.
    fn attempt(
        &mut self,
        pick: &Pick<'_>,
        candidates: &[Candidate<'_>],
        inputs: &RoutingInputs<'_, S>,
    ) -> Choice {
        if let Err(error) = self.charge_retry(inputs) {
            return Choice::Fail(error);
        }
        // The request has a Machine to try, so it no longer waits for a Machine to start.
        self.awaited_start = None;
        let Candidate { machine, service, load, limits, suspect, .. } = pick.candidate;
        let may_relay = self.relay_state != RelayState::Disabled;
        // Skip a node that both this edge and an intermediate node recently failed to reach. Once relaying is disabled,
        // a direct attempt is the last resort, so the node is tried anyway (see `retry_without_relay`).
        //
        // This check must precede `on_more_slots` below: the free slots of an unreachable Machine are no reason to wake
        // the next queued request.
        if may_relay && relay::is_out_of_reach(inputs.snapshot, inputs.proximity, machine.node) {
            self.skip_unreachable_machine(machine, inputs);
            return Choice::Reconsider;
        }
        let is_other = |other: &Candidate<'_>| other.machine.record.id != machine.record.id;
        // A switch needs another candidate on a responsive node. If the selected Machine's own node is suspect, the
        // Machine was picked as the last resort, so there is no better Machine to switch to.
        let may_switch_machine =
            !suspect && candidates.iter().any(|other| is_other(other) && other.alive && !other.suspect);
        let via = if suspect && may_relay && machine.node != inputs.node {
            relay_for(inputs, machine.node)
        } else {
            None
        };
        if let Some(via) = via {
            self.log(inputs.now).relayed(machine.record.id, via);
            inputs.shared.count(Event::Relayed);
        }
        // If the Machine has a free slot left after this request, wake the next queued request.
        if let Some(queued) = &self.queued
            && limits.hard.is_none_or(|hard| load.saturating_add(1) < hard)
        {
            queued.place.on_more_slots();
        }
        if std::mem::replace(&mut self.has_tried, true) {
            inputs.shared.count(Event::Retried);
        }
        // If this Machine replaces the preferred Machine, a request header tells the app so.
        self.set_preferred_unavailable_header(machine.record.id);
        self.attempts += 1;
        self.target = Some((machine.record.id, machine.node));
        let machine = Arc::clone(machine);
        Choice::Attempt(AttemptTarget { app: self.app, machine, service, via, may_switch_machine, may_relay })
    }

    /// No known Machine can take the request. Relaxes the constraint if possible.
    fn no_candidate(&mut self, error: RoutingError, inputs: &RoutingInputs<'_, S>) -> Choice {
        if self.drop_preferred_machine(inputs)
            || self.retry_forced_machine(inputs.now)
            || self.retry_without_relay()
        {
            return Choice::Reconsider;
        }
        Choice::Fail(error)
    }

    /// Switches to direct attempts after an intermediate node has failed to reach a Machine's node. The Machine's node
    /// may be slow rather than down, so a direct attempt can still succeed. Returns false if no intermediate node has
    /// failed.
    fn retry_without_relay(&mut self) -> bool {
        let has_failed = self.relay_state == RelayState::Failed;
        if has_failed {
            self.relay_state = RelayState::Disabled;
            // An unreachable Machine is recorded as a refusal, so readmit the refused Machines for the direct attempt.
            self.readmit_refused();
        }
        has_failed
    }

    /// The error code if no Machine can take the request: PR02 if the requested Machine does not exist, else PR01.
    fn no_machine_code(&self, app: &AppView) -> ErrorCode {
        let exists = |id: MachineId| app.machines.keys().any(|(machine, _)| *machine == id);
        match self.constraint.machine {
            Some(id) if !exists(id) => ErrorCode::PR02,
            Some(_) | None => ErrorCode::PR01,
        }
    }
}
