//! Confirms the causes of failed attempts and requests.

use skein_model::code::ErrorCode;
use skein_model::region::Regions;
use skein_model::slot_reservations::RESERVATION;
use skein_model::wire::RefuseReason;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::estimate::WORKER_COUNT_VALID_MS;
use skein_routing::queue::{MAX_REFUSALS_BY_FULL_MACHINES, POLL_INTERVAL};
use skein_routing::retry::{Failure, MAX_ATTEMPTS, refusal_code};
use skein_routing::routing;

use super::{CONFIGS_DELAY, FACTS_DELAY, LAG, Reference, SILENCE, Status, TrackedMachine};
use crate::net::IDLE_TIMEOUT;
use crate::queue::TIMEOUT;
use crate::request::{ClientRequest, End, Failed, Progress};
use crate::schedule::{MS, Micros, micros};

/// The time for which a load that a worker reported is valid.
const REPORTED_LOAD: Micros = WORKER_COUNT_VALID_MS * MS;

/// The confirmed cause of a failure, or the condition that would have to be true and is not.
pub type Cause = Result<&'static str, String>;

fn code_of(failure: Failure) -> ErrorCode {
    match failure {
        Failure::Refused(reason) => refusal_code(reason),
        Failure::Unreachable => ErrorCode::PU03,
        Failure::Broken { code, .. } => code,
    }
}

fn cause(holds: bool, cause: &'static str, missing: impl FnOnce() -> String) -> Cause {
    if holds { Ok(cause) } else { Err(missing()) }
}

impl Reference {
    /// Returns the cause of an attempt's failure. `edge` learns of the failure at time `now`, and
    /// `deadline` is the deadline of the request.
    ///
    /// # Errors
    /// The condition that would have to be true, and is not.
    pub fn confirm_attempt_failure(
        &self,
        edge: NodeNumber,
        failed: &Failed,
        deadline: Micros,
        now: Micros,
    ) -> Cause {
        let Failed { machine, node, via, at, failure } = *failed;
        let tracked = self.machines.get(&machine);
        let was = |condition: fn(Status) -> bool| {
            tracked.is_some_and(|tracked| tracked.status.ever(at, now, condition))
        };
        let unchanged = |what: &str| format!("{machine} was {what} all the while");
        match failure {
            Failure::Refused(RefuseReason::Full) => {
                if tracked.is_some_and(|tracked| tracked.full.ever(at, now, |full| full)) {
                    return Ok("refused: it was full");
                }
                let was_reserved = self
                    .reservations
                    .get(&machine)
                    .is_some_and(|reservations| reservations.had_any_since(at));
                cause(was_reserved, "refused: its free slots were reserved for other edges", || {
                    unchanged("below its limit")
                })
            }
            Failure::Refused(RefuseReason::Draining) => {
                let drained = self.node_was(node, at, now, |status| status.draining);
                cause(drained, "refused: its node drained", || format!("{node} never drained"))
            }
            Failure::Refused(RefuseReason::Stopped) => {
                cause(was(|status| !status.started), "refused: it did not run", || unchanged("started"))
            }
            Failure::Refused(RefuseReason::Unhealthy) => {
                cause(was(|status| !status.healthy), "refused: it was not healthy", || unchanged("healthy"))
            }
            Failure::Refused(RefuseReason::Cordoned) => {
                cause(was(|status| status.cordoned), "refused: it was cordoned", || unchanged("not cordoned"))
            }
            Failure::Refused(RefuseReason::Unknown) => {
                cause(was(|status| !status.exists), "refused: it was gone", || unchanged("there"))
            }
            Failure::Refused(RefuseReason::Unreachable) => {
                let before = at.saturating_sub(SILENCE);
                let disconnected = via.is_some_and(|via| self.were_disconnected(via, node, before, now));
                cause(disconnected, "refused: the relay did not reach its node either", || {
                    format!("{via:?} and {node} heard each other")
                })
            }
            Failure::Refused(
                RefuseReason::NoService
                | RefuseReason::Connect(_)
                | RefuseReason::Hops
                | RefuseReason::LinkFull,
            ) => Err(format!("nothing here leads to {failure:?}")),
            Failure::Broken { code: ErrorCode::PU02, .. } => {
                cause(was(|status| !status.started), "broken: its process ended", || unchanged("started"))
            }
            Failure::Unreachable | Failure::Broken { code: ErrorCode::PU03, .. } => {
                if now >= deadline && now < at + LAG {
                    return Ok("its time was up before an answer could come");
                }
                // Silence counts from before the attempt, and a broken connection may fail only when it is
                // used again.
                let before = at.saturating_sub(IDLE_TIMEOUT);
                let disconnected = match via {
                    Some(via) => {
                        self.were_disconnected(edge, via, before, now)
                            || self.were_disconnected(via, node, before, now)
                    }
                    None => self.were_disconnected(edge, node, before, now),
                };
                cause(disconnected, "its node or a link to it was in trouble", || {
                    format!("{edge} and {node} answered, and heard each other, from {at} µs on")
                })
            }
            Failure::Broken { code, .. } => Err(format!("nothing here leads to {code}")),
        }
    }

    /// Returns the cause of a request's failure at `edge`. The request arrived at `start` and ended with
    /// `end` at `now`.
    ///
    /// # Errors
    /// The condition that would have to be true, and is not.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other codes have the same cause")]
    pub fn confirm_request_failure(
        &self,
        edge: NodeNumber,
        end: End,
        client: &ClientRequest,
        progress: &Progress,
        regions: &Regions,
        (start, now): (Micros, Micros),
    ) -> Cause {
        let code = match end {
            End::Answered(_) => return Ok("it did not fail"),
            End::NoApp => {
                let existed = || "the app existed all the while".to_owned();
                return cause(self.may_not_know_app(client.app, start), "the app was not there yet", existed);
            }
            End::Code(code) => code,
        };
        match progress.cause {
            routing::Cause::Failed => return last_failure_cause(code, client, progress, now),
            routing::Cause::NotReplayed => {
                return self.replay_failure_cause(edge, code, client, progress, start);
            }
            routing::Cause::BudgetSpent => {
                let (spent, most) = self.budgets.budget(now, edge, progress.app.unwrap_or(client.app));
                let not_spent = || format!("{spent} of {most} retries were spent");
                return cause(
                    code == ErrorCode::PR03 && spent >= most,
                    "the budget for retries was spent",
                    not_spent,
                );
            }
            routing::Cause::QueueFull => {
                let (app, all) = self.queues.waiting(edge, progress.app.unwrap_or(client.app));
                let is_full = app >= self.bounds.service || all >= self.bounds.all;
                return cause(code == ErrorCode::PR04 && is_full, "too many waited", || {
                    format!("{app} waited for the app, {all} in all")
                });
            }
            routing::Cause::NotStarted | routing::Cause::NoMachine if code == ErrorCode::PM03 => {
                return self.start_timeout_cause(edge, client, progress, regions, (start, now));
            }
            routing::Cause::NotStarted => {
                return Err(format!("a start that timed out does not lead to {code}"));
            }
            routing::Cause::QueueTimeout => {
                // The request may have waited behind others that wait for a start, while no running Machine
                // could have taken it.
                let mut able = self.candidates(client, progress, regions);
                let none_available = able.all(|(id, tracked)| {
                    let is_excluded = progress.constraint.exclude.contains(id);
                    is_excluded || self.may_be_unavailable(edge, tracked, (start, now))
                });
                return self.queue_timeout_cause(edge, code, none_available, client, now);
            }
            routing::Cause::NoMachine => {}
        }
        let last = progress.failed.last();
        // No Machine may be left: each Machine that the request could use was tried, or was not available
        // by what the edge knew.
        for (id, tracked) in self.candidates(client, progress, regions) {
            if !progress.constraint.exclude.contains(id)
                && !self.may_be_unavailable(edge, tracked, (start, now))
            {
                return Err(format!("{id} could take it all the while, and was not tried"));
            }
        }
        self.check_no_start_possible(client, progress, regions, now)?;
        for id in &progress.constraint.exclude {
            if !progress.failed.iter().any(|failed| failed.machine == *id) && !progress.answered.contains(id)
            {
                return Err(format!("{id} was left out, and did not fail"));
            }
        }
        match (code, last) {
            (code, Some(last)) if code != ErrorCode::PR04 && code == code_of(last.failure) => match code {
                ErrorCode::PR01 => Ok("no Machine left, and the last could not take it"),
                ErrorCode::PR02 => Ok("no Machine left, and the last was gone"),
                ErrorCode::PU03 => Ok("no Machine left, and the last was out of reach"),
                _ => Ok("no Machine left, and the last broke off"),
            },
            (ErrorCode::PR01, None) => Ok("no Machine could take it"),
            (ErrorCode::PR02, None) => {
                let gone = progress
                    .constraint
                    .machine
                    .is_some_and(|id| self.may_not_know_machine(edge, id, client, progress, start));
                cause(gone, "the Machine that it waited for is gone", || {
                    format!("{:?} existed", progress.constraint.machine)
                })
            }
            (code, last) => Err(format!("nothing leads to {code} after {last:?}")),
        }
    }

    /// Returns the cause when a request waited in vain for a Machine to start.
    fn start_timeout_cause(
        &self,
        edge: NodeNumber,
        client: &ClientRequest,
        progress: &Progress,
        regions: &Regions,
        (start, now): (Micros, Micros),
    ) -> Cause {
        for (id, tracked) in self.candidates(client, progress, regions) {
            let tried = progress.failed.iter().any(|failed| failed.machine == *id);
            // A request also waits for a start while a running Machine seems full.
            let since = self
                .known_since(edge, tracked.node, start, FACTS_DELAY)
                .min(start.saturating_sub(REPORTED_LOAD));
            let full = tracked.full.ever(since, now, |full| full)
                || self
                    .reports_full
                    .get(&tracked.node)
                    .is_some_and(|history| history.ever(since, now, |full| full));
            // A Machine whose node does not respond is used only as a last resort.
            let may_be_disconnected = self.may_be_disconnected(edge, tracked.node, start);
            if !tried
                && !full
                && !may_be_disconnected
                && !progress.answered.contains(id)
                && !self.may_be_unavailable(edge, tracked, (start, now))
            {
                return Err(format!("{id} was up all the while, and was not tried"));
            }
        }
        self.check_no_start_possible(client, progress, regions, now)?;
        Ok("no Machine came up in time")
    }

    /// Checks that autostart could not have started a Machine for the request. Applies only when every node
    /// must know of all Machines.
    fn check_no_start_possible(
        &self,
        client: &ClientRequest,
        progress: &Progress,
        regions: &Regions,
        now: Micros,
    ) -> Result<(), String> {
        if !self.is_settled(now) {
            return Ok(());
        }
        // A Machine that may have received the request does not get it again.
        let may_have_received = |id: MachineId| {
            let was_sent = |failed: &Failed| !matches!(failed.failure, Failure::Refused(_));
            progress.failed.iter().any(|failed| failed.machine == id && was_sent(failed))
        };
        let startable = self.candidates(client, progress, regions).find(|(id, tracked)| {
            let is_stopped = |s: Status| s.exists && !s.started && s.healthy && !s.cordoned;
            let accepts_requests = self
                .nodes
                .get(&tracked.node)
                .and_then(super::history::History::now)
                .is_some_and(|s| !s.draining);
            tracked.starts
                && accepts_requests
                && tracked.status.now().is_some_and(is_stopped)
                && !progress.answered.contains(id)
                && !may_have_received(**id)
        });
        startable.map_or(Ok(()), |(id, _)| Err(format!("traffic could start {id}")))
    }

    /// Returns the cause of a queue timeout. [`Self::leave_queue`] checks separately, whenever a request
    /// leaves its queue, that no capacity was left unused.
    fn queue_timeout_cause(
        &self,
        edge: NodeNumber,
        code: ErrorCode,
        no_machine_available: bool,
        client: &ClientRequest,
        now: Micros,
    ) -> Cause {
        let Some(waiter) = self.queues.waiter(edge, client.id) else {
            return Err("it did not wait in a queue".to_owned());
        };
        let has_timed_out = now >= client.deadline.min(waiter.since + TIMEOUT);
        let code_matches = code == ErrorCode::PR04 || (code == ErrorCode::PR01 && no_machine_available);
        cause(code_matches && has_timed_out, "it waited until the time limit", || {
            format!("it waited for {} µs only", now - waiter.since)
        })
    }

    /// Removes a request from its queue, if it is in one, and checks that no usable slot stood free for too
    /// long while the request was the first in the queue.
    ///
    /// # Errors
    /// The Machine with the free slot, and the time for which the slot was free.
    pub fn leave_queue(
        &mut self,
        edge: NodeNumber,
        request: u64,
        progress: &Progress,
        regions: &Regions,
        now: Micros,
        rtt: impl Fn(NodeNumber) -> Micros,
    ) -> Result<(), String> {
        let Some(waiter) = self.queues.remove(now, edge, request) else { return Ok(()) };
        let failed = |id: MachineId| {
            let full = Failure::Refused(RefuseReason::Full);
            progress.answered.contains(&id)
                || progress.ejected.contains(&id)
                || progress.failed.iter().any(|failed| failed.machine == id && failed.failure != full)
        };
        let within = |name: &str, region| regions.matches(name, region) == Some(true);
        let app_machines = self.machines.values().filter(|tracked| tracked.app == waiter.app);
        let rtt = app_machines.map(|tracked| rtt(tracked.node)).max().unwrap_or(0);
        let Some((free, machine)) = self.longest_unused_slot(edge, &waiter, now, failed, within) else {
            return Ok(());
        };
        // The bound has two parts. A request tries at most this many Machines before it waits again. And an
        // offer may expire twice in a row, at edges whose requests found capacity elsewhere in the
        // meantime.
        let limit =
            micros(RESERVATION * 2 + POLL_INTERVAL) + Micros::from(MAX_REFUSALS_BY_FULL_MACHINES + 1) * rtt;
        if free <= limit {
            return Ok(());
        }
        Err(format!(
            "a slot of {machine} stood free for {free} µs while it was the first in its queue, and the limit is {limit} µs"
        ))
    }

    /// Whether a node may not have known of an app.
    fn may_not_know_app(&self, app: AppId, start: Micros) -> bool {
        let since = self.cluster_store_since(start);
        self.apps.get(&app).is_none_or(|created| *created > since)
    }

    /// Returns the cause of a failure to follow a replay instruction.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "every other code is a violation, including codes that are added later"
    )]
    fn replay_failure_cause(
        &self,
        edge: NodeNumber,
        code: ErrorCode,
        client: &ClientRequest,
        progress: &Progress,
        start: Micros,
    ) -> Cause {
        match code {
            ErrorCode::PA04 => {
                let gone = progress.target.is_some_and(|app| self.may_not_know_app(app, start));
                cause(gone, "the other app was not there", || "the other app existed".to_owned())
            }
            ErrorCode::PR02 => {
                let named = client.instruction.as_deref().and_then(|text| text.strip_prefix("instance="));
                let named = named.and_then(|id| id.parse().ok());
                let gone =
                    named.is_some_and(|id| self.may_not_know_machine(edge, id, client, progress, start));
                cause(gone, "the Machine to replay in was not there", || format!("{named:?} existed"))
            }
            other => Err(format!("no instruction here leads to {other}")),
        }
    }

    /// Returns the Machines that a request may use.
    fn candidates(
        &self,
        client: &ClientRequest,
        progress: &Progress,
        regions: &Regions,
    ) -> impl Iterator<Item = (&MachineId, &TrackedMachine)> {
        let app = progress.app.unwrap_or(client.app);
        let constraint = progress.constraint.clone();
        self.machines.iter().filter(move |(id, tracked)| {
            let inside = |name: &String| regions.matches(name, tracked.region) == Some(true);
            tracked.app == app
                && constraint.machine.is_none_or(|machine| machine == **id)
                && (constraint.regions.is_empty() || constraint.regions.iter().any(inside))
        })
    }

    /// Whether the edge may have believed that a Machine could not take a request.
    fn may_be_unavailable(
        &self,
        edge: NodeNumber,
        tracked: &TrackedMachine,
        (start, now): (Micros, Micros),
    ) -> bool {
        let facts = self.known_since(edge, tracked.node, start, FACTS_DELAY);
        let configs = self.known_since(edge, tracked.node, start, CONFIGS_DELAY);
        let routable = |s: Status| s.exists && s.started && s.healthy && !s.cordoned;
        tracked.status.began_after(configs)
            || tracked.status.ever(facts, start, |status| !routable(status))
            || self.node_was(tracked.node, facts, start, |status| status.draining)
            || (tracked.node == edge && self.node_was(edge, start, now, |status| status.draining))
            // The edge restarted with no state and had no time to learn of the Machine again.
            || self.node_was(edge, configs, start, |status| !status.runs)
    }

    /// Whether an edge may not have known a Machine that a request names.
    fn may_not_know_machine(
        &self,
        edge: NodeNumber,
        id: MachineId,
        client: &ClientRequest,
        progress: &Progress,
        start: Micros,
    ) -> bool {
        let Some(tracked) = self.machines.get(&id) else { return true };
        let since = self.known_since(edge, tracked.node, start, FACTS_DELAY);
        tracked.app != progress.app.unwrap_or(client.app)
            || tracked.status.began_after(since)
            || tracked.status.ever(since, start, |status| !status.exists)
            || self.node_was(edge, since, start, |status| !status.runs)
    }
}

/// Returns the cause when a request ended because its last failure allows no further attempt.
fn last_failure_cause(code: ErrorCode, client: &ClientRequest, progress: &Progress, now: Micros) -> Cause {
    let Some(last) = progress.failed.last() else { return Err("nothing failed".to_owned()) };
    if code == ErrorCode::PR03 {
        let often = progress.attempts >= MAX_ATTEMPTS;
        return cause(often, "it was tried as often as it may be", || "few attempts failed".to_owned());
    }
    if code != code_of(last.failure) {
        return Err(format!("its last attempt ended with {:?}", last.failure));
    }
    if now >= client.deadline {
        return Ok("its time was up");
    }
    let reached = matches!(last.failure, Failure::Broken { reached_app: true, .. });
    cause(reached && client.post, "a POST that may have reached the app", || {
        "it could be repeated".to_owned()
    })
}
