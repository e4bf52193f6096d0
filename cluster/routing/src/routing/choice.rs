//! Decides which Machine to try next, or whether the request waits or fails.

use std::time::Duration;

use skein_model::cluster_view::AppView;
use skein_model::code::ErrorCode;
use skein_model::id::MachineId;
use skein_model::random::Random;
use smallvec::SmallVec;

use super::resources::{DecisionReport, EdgeResources, Event, RoutingInputs};
use super::step::Choice;
use super::{Cause, Routing, RoutingError, Wait};
use crate::autostop::wake;
use crate::autostop::wake::{StartDecision, WaitHistory, WakeContext, WakeRequest};
use crate::balance::{Candidate, PassedOver, Pick, SLOW_ROUND_TRIP, Verdict};
use crate::retry::Repetition;
use crate::{balance, queue};

const RESTART_PAUSE: Duration = Duration::from_millis(20);
/// Half of the time that a restarting node gives its last requests.
const SLOW_RESPONSE: Duration = Duration::from_secs(1);
const LINK_PAUSE: Duration = Duration::from_millis(2);
const NEWS_PAUSE: Duration = Duration::from_millis(100);
/// Enough for a refusal, for gossip, and for two attempts to fetch a configuration.
const NEWS_ROUND_TRIPS: u32 = 6;

impl<S: EdgeResources> Routing<S> {
    /// Makes one routing decision from the current cluster view, and requests the start of a Machine if one is needed.
    pub(super) fn choose(&mut self, inputs: &RoutingInputs<'_, S>, rng: &mut impl Random) -> Choice {
        // If the previous decision scheduled a retry of the same Machine, first wait out the delay before that retry.
        if let Some(pause) = self.take_pause() {
            return Choice::Wait(Wait::Pause(pause));
        }
        let Some(app) = inputs.cluster_view.apps.get(&self.route.app) else {
            return Choice::Fail(RoutingError::new(Cause::NoMachine, ErrorCode::PR01));
        };
        // A hedge does not go to the source of a replay, so a test could lose a request that its fallback would save.
        self.route.constraint.repetition = match self.replay.fallback {
            Some(_) => Repetition::AfterFailure,
            None => self.arrival.repetition,
        };
        let verdicts = self.machine_verdicts(app, inputs);
        // If this request is not queued yet and others are, it queues behind them, even if a Machine has room.
        if self.waiting.queued.is_none()
            && inputs.shared.has_waiting(self.service(), || self.machine_filter())
        {
            // The empty history is intended: until its turn, the request asks only for the starts that a new request
            // would ask for.
            let start_decision = self.decide_start(&verdicts, None, WaitHistory::default(), inputs);
            return self.wait(start_decision, inputs);
        }
        let candidates: SmallVec<Candidate<'_>, 3> =
            verdicts.iter().filter_map(|(_, verdict)| verdict.as_ref().ok().copied()).collect();
        // Pick a Machine. If there is none, use the error code from earlier failed attempts; if no attempt has failed,
        // use `error_code_when_no_machine`.
        let picked =
            balance::pick(&candidates, &self.route.constraint, inputs.regions, rng).ok_or_else(|| {
                self.tries.failed_attempts_code.unwrap_or_else(|| self.error_code_when_no_machine(app))
            });
        if let Some(choice) = picked.as_ref().ok().and_then(|pick| self.leave_named_target(pick, app, inputs))
        {
            return choice;
        }
        let start_decision = match &picked {
            // Fast path: a Machine was picked, there is no Machine to start, and the request has not waited for a
            // start.
            Ok(_) if !self.waiting.history.waited_for_start && !wake::any_startable(&verdicts) => {
                StartDecision::Nothing
            }
            Ok(pick) => self.decide_start(&verdicts, Some(pick), self.waiting.history, inputs),
            Err(_) => self.decide_start(&verdicts, None, self.waiting.history, inputs),
        };
        let should_send = picked.as_ref().is_ok_and(|pick| self.is_worth_trying(pick))
            && matches!(start_decision, StartDecision::Nothing | StartDecision::StartAndProceed(_));
        if let Ok(pick) = &picked
            && !matches!(start_decision, StartDecision::Wait(_))
            && let Some(pause) =
                self.pause_for_restart(pick, inputs).or_else(|| self.pause_for_link(pick, inputs))
        {
            return Choice::Wait(Wait::Pause(pause));
        }
        let constraint = &self.route.constraint;
        let picked_ref = picked.as_ref().map_err(|code| *code);
        let log = self.log.at(inputs.now.saturating_duration_since(self.arrival.began_at));
        log.decided(&verdicts, picked_ref, constraint, inputs.regions);
        inputs.shared.on_decision(&DecisionReport {
            constraint,
            verdicts: &verdicts,
            picked: picked_ref,
            should_send,
        });
        match picked {
            Ok(pick) if should_send => {
                if let StartDecision::StartAndProceed(target) = start_decision {
                    inputs.shared.count(Event::StartWanted);
                    inputs.shared.request_start(self.route.app, self.arrival.port.number(), target);
                }
                self.attempt(&pick, &candidates, inputs)
            }
            // The picked Machine is full, or a better one is starting.
            Ok(_) => self.wait(start_decision, inputs),
            Err(code) => self.wait_retry_or_fail(code, start_decision, inputs),
        }
    }

    /// Gives up a preferred Machine, or the target of a replay with a fallback, if it would probably fail the request. A
    /// node that is only suspect is tried, since a relay may reach it.
    fn leave_named_target(
        &mut self,
        pick: &Pick<'_>,
        app: &AppView,
        inputs: &RoutingInputs<'_, S>,
    ) -> Option<Choice> {
        let tier = balance::tier(&pick.candidate);
        let is_failing = tier.is_ejected || tier.is_on_probation;
        let is_absent = tier.is_leaving || (tier.is_dead && tier.is_suspect);
        if (is_failing || is_absent) && app.machines.len() > 1 && self.drop_preferred_machine(inputs) {
            return Some(Choice::Reconsider);
        }

        // A fallback is a failure to many apps, and a restart only delays short requests.
        let estimate = || inputs.estimates.get(pick.candidate.machine.record.id);
        let may_be_cut = tier.is_leaving
            && estimate().is_some_and(|known| known.outlier.usual_response_time() >= SLOW_RESPONSE);
        ((is_failing || may_be_cut) && self.replay.fallback.is_some())
            .then(|| Choice::Fail(RoutingError::new(Cause::NoMachine, ErrorCode::PR01)))
    }

    /// A Machine whose node restarts is picked only if no other one can serve. The request then waits for that node.
    fn pause_for_restart(&self, pick: &Pick<'_>, inputs: &RoutingInputs<'_, S>) -> Option<Duration> {
        if !pick.candidate.suspect || !inputs.proximity.is_restarting(pick.candidate.machine.node) {
            return None;
        }
        self.pause_within_deadline(RESTART_PAUSE, inputs)
    }

    /// A request that can't be repeated is not sent into a link whose acknowledgements are overdue. It waits until the link
    /// answers or is suspect.
    fn pause_for_link(&self, pick: &Pick<'_>, inputs: &RoutingInputs<'_, S>) -> Option<Duration> {
        let Candidate { machine, suspect, .. } = pick.candidate;
        if self.arrival.repetition != Repetition::Unsafe || suspect || machine.node == inputs.node {
            return None;
        }
        // Most such waits end with the next packet, so the pauses begin short.
        let overdue = inputs.proximity.overdue_for(machine.node)?;
        self.pause_within_deadline(LINK_PAUSE.max(overdue / 8), inputs)
    }

    /// A release does not wait for an edge behind a slow link. While that edge sees the app's Machines change, a request
    /// that finds none waits for the rest of the news.
    fn awaits_news(&self, inputs: &RoutingInputs<'_, S>) -> bool {
        let RoutingInputs { cluster_view, proximity, now, now_ms, .. } = *inputs;
        let Some(app) = cluster_view.apps.get(&self.route.app) else { return false };
        let waited = now.saturating_duration_since(self.arrival.began_at);
        cluster_view.cluster_store.latest_release(self.route.app).is_some()
            && app.machines.values().any(|machine| {
                let rtt = proximity.rtt(machine.node);
                let window = rtt * NEWS_ROUND_TRIPS;
                let is_changing = Duration::from_millis(now_ms.saturating_sub(machine.seen_ms)) < window
                    || self.refusals.machines.contains(&machine.record.id);
                rtt >= SLOW_ROUND_TRIP && is_changing && waited < window
            })
    }

    /// A move cordons and stops a Machine before its successor can serve. Requests wait as long as for a restart.
    fn awaits_successor(&self, inputs: &RoutingInputs<'_, S>) -> bool {
        let RoutingInputs { cluster_view, regions, now_ms, .. } = *inputs;
        let facts = &cluster_view.cluster_store;
        let constraint = &self.route.constraint;
        let Some(app) = cluster_view.apps.get(&self.route.app) else { return false };
        if facts.rollout(self.route.app).is_none() || constraint.machine.is_some() {
            return false;
        }

        app.machines.values().any(|machine| {
            let id = machine.record.id;
            let is_paused = self.refusals.machines.contains(&id)
                || (machine.record.cordoned
                    && now_ms.saturating_sub(machine.seen_ms) <= wake::STARTUP_GRACE_MS);
            let is_allowed = constraint.regions.is_empty()
                || constraint.regions.iter().any(|name| regions.covers(name, machine.region));
            is_paused
                && is_allowed
                && machine.last_config().is_some_and(|config| config.service(self.arrival.port).is_some())
                && facts.successor_of(id).is_some()
        })
    }

    fn pause_within_deadline(&self, pause: Duration, inputs: &RoutingInputs<'_, S>) -> Option<Duration> {
        let until = self.replay_until().map_or(self.deadline(), |until| until.min(self.deadline()));
        (until > inputs.now).then(|| pause.min(until - inputs.now))
    }

    /// Whether to send the request to the picked Machine. A Machine that seems to have room is always tried. One that
    /// seems full is tried too, since the edge's view may be stale, until full Machines have refused the request
    /// [`queue::MAX_REFUSALS_BY_FULL_MACHINES`] times in total.
    fn is_worth_trying(&self, pick: &Pick<'_>) -> bool {
        self.refusals.by_full_machines < queue::MAX_REFUSALS_BY_FULL_MACHINES || !pick.seems_full()
    }

    /// Decides what follows when no Machine is left to try. `code` says why there is none.
    fn wait_retry_or_fail(
        &mut self,
        code: ErrorCode,
        start_decision: StartDecision,
        inputs: &RoutingInputs<'_, S>,
    ) -> Choice {
        // PR04: a full Machine refused an earlier attempt. It may soon have a free slot.
        let was_refused_by_full_machine = code == ErrorCode::PR04;
        if was_refused_by_full_machine || start_decision != StartDecision::Nothing {
            return self.wait(start_decision, inputs);
        }
        // Before failing, look for another way to send the request. Use the first that applies:
        // - drop the client's preference, so that other Machines can be tried;
        // - retry the forced Machine (the only one that the client allows);
        // - if attempts through a relay node have failed, connect directly.
        let can_try_more = self.drop_preferred_machine(inputs)
            || self.retry_forced_machine(inputs.now)
            || self.retry_without_relay();
        if can_try_more {
            return Choice::Reconsider;
        }
        if self.awaits_successor(inputs)
            && let Some(pause) = self.pause_within_deadline(RESTART_PAUSE, inputs)
        {
            // The move may be undone.
            self.readmit_refused();
            return Choice::Wait(Wait::Pause(pause));
        }
        if matches!(code, ErrorCode::PR01 | ErrorCode::PR02)
            && self.awaits_news(inputs)
            && let Some(pause) = self.pause_within_deadline(NEWS_PAUSE, inputs)
        {
            return Choice::Wait(Wait::Pause(pause));
        }
        // No Machine is available (PR01) although the request waited for a start, so the start has failed (PM03).
        let has_start_failed = code == ErrorCode::PR01 && self.waiting.history.waited_for_start;
        Choice::Fail(RoutingError::new(
            Cause::NoMachine,
            if has_start_failed { ErrorCode::PM03 } else { code },
        ))
    }

    /// Returns a verdict on each Machine of the app: either a candidate for this request, or the reason why the Machine
    /// is passed over.
    pub(super) fn machine_verdicts<'a>(
        &self,
        app: &'a AppView,
        inputs: &RoutingInputs<'_, S>,
    ) -> balance::Verdicts<'a> {
        let RoutingInputs { cluster_view, proximity, estimates, now_ms, .. } = *inputs;
        let mut verdicts = balance::verdicts(
            app,
            cluster_view,
            self.arrival.port,
            &self.route.constraint,
            proximity,
            estimates,
            now_ms,
        );
        // While this node drains, it sends no requests to its own Machines.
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
        let app = inputs.cluster_view.apps.get(&self.route.app);
        app.is_some_and(|app| self.machine_verdicts(app, inputs).iter().any(|(_, verdict)| verdict.is_ok()))
    }

    /// Decides whether to start a Machine, and whether the request waits for it. `pick` is the running Machine that the
    /// balancer selected, or `None` if there is none or other requests are queued first. `wait_history` tells whether
    /// the request already waited for a start.
    pub(super) fn decide_start(
        &self,
        verdicts: &[Verdict<'_>],
        pick: Option<&Pick<'_>>,
        wait_history: WaitHistory,
        inputs: &RoutingInputs<'_, S>,
    ) -> StartDecision {
        if !inputs.shared.can_start() {
            return StartDecision::Nothing;
        }
        let request = WakeRequest {
            port: self.arrival.port,
            constraint: &self.route.constraint,
            refusers_available_soon: &self.refusals.available_soon,
            all_refusers: &self.refusals.machines,
            wait_history,
            has_preferred_machine: self.has_preferred_machine(),
        };
        let RoutingInputs { cluster_view, node, proximity, regions, now_ms, .. } = *inputs;
        wake::decide_start(
            verdicts,
            pick,
            request,
            WakeContext { cluster_view, node, proximity, regions, now_ms },
        )
    }

    /// The error code if no Machine can take the request: PR02 if the requested Machine does not exist, else PR01.
    fn error_code_when_no_machine(&self, app: &AppView) -> ErrorCode {
        let exists = |id: MachineId| app.machines.keys().any(|(machine, _)| *machine == id);
        match self.route.constraint.machine {
            Some(id) if !exists(id) => ErrorCode::PR02,
            Some(_) | None => ErrorCode::PR01,
        }
    }
}
