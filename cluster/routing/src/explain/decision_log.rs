//! Records the steps of a request while it is processed. The number and size of the steps are bounded.

use std::sync::Arc;
use std::time::Duration;

use skein_model::cluster_view::MachineView;
use skein_model::code::ErrorCode;
use skein_model::id::{MachineId, NodeName, NodeNumber};
use skein_model::region::{RegionCode, Regions};
use skein_model::wire::RefuseReason;
use smallvec::SmallVec;

use super::compare::Comparison;
use super::{
    Awaited, CacheEvent, Cached, CachedReplay, DecisionRecord, Failed, FailedAttempts, MAX_LISTED,
    MAX_LISTED_IN_ALL, MAX_STEPS, MAX_TEXT, MachineFacts, MachineVerdict, NotChosenReason, NotReplayed,
    PreferredUnavailable, Queued, RecordedStep, Relayed, ReplayFallback, Replayed, Verdict, bounded,
};
use crate::balance::{self, Candidate, Constraint, Pick};
use crate::replay::fallback::Reason;
use crate::replay::{Form, Replay};
use crate::retry::Failure;

/// The steps that were recorded for a request so far.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Steps {
    pub(super) steps: SmallVec<RecordedStep, 1>,
    /// The number of Machines that all decisions list together.
    pub(super) listed: usize,
    /// The number of steps that were not stored because of [`MAX_STEPS`].
    pub(super) left_out: u32,
    /// The replay cache entry that the next decision follows.
    cached_replay: Option<Arc<CachedReplay>>,
}

/// Records one step at a certain time. Each method records another kind of step.
#[derive(Debug)]
pub struct DecisionLog<'a> {
    steps: &'a mut Steps,
    at_us: u32,
}

impl Steps {
    /// Returns a recorder for one step at `since_head`, the time since the request's head.
    pub fn at(&mut self, since_head: Duration) -> DecisionLog<'_> {
        DecisionLog { steps: self, at_us: micros(since_head) }
    }

    /// Returns the steps, and the number of steps that were not stored.
    pub fn end(self) -> (SmallVec<RecordedStep, 1>, u32) {
        (self.steps, self.left_out)
    }

    /// The last decision, if no other step follows it.
    pub fn last_decision(&self) -> Option<&DecisionRecord> {
        self.steps.last()?.decision()
    }

    /// Marks the decision that was just recorded as that of a hedge.
    pub(crate) fn mark_hedge(&mut self) {
        if let (Some(RecordedStep::Decided(decided)), 0) = (self.steps.last_mut(), self.left_out) {
            decided.is_hedge = true;
        }
    }

    /// Why the last decision did not choose the other Machines, with the number of Machines for each reason, for
    /// traces. At most 300 bytes.
    pub fn passed_over(&self) -> String {
        let Some(decided) = self.last_decision() else { return String::new() };
        let mut reasons: Vec<(&'static str, u32)> = Vec::new();
        for machine in &decided.machines {
            let reason = match machine.verdict {
                Verdict::Chosen => continue,
                Verdict::Worse(worse) => worse.as_str(),
                Verdict::PassedOver(why) => why.as_str(),
            };
            match reasons.iter_mut().find(|(known, _)| *known == reason) {
                Some((_, count)) => *count += 1,
                None => reasons.push((reason, 1)),
            }
        }
        let more = (decided.more > 0).then(|| format!("{} not listed", decided.more));
        let reasons = reasons.into_iter().map(|(reason, count)| format!("{count} {reason}"));
        reasons.chain(more).collect::<Vec<_>>().join(", ")
    }

    /// The hard limit of `machine`, if the last decision chose that Machine and it has a limit.
    fn hard_limit_of(&self, machine: MachineId) -> Option<u32> {
        let decided = self.steps.iter().rev().find_map(RecordedStep::decision)?;
        decided.machines.first().filter(|chosen| chosen.machine == machine)?.facts?.hard
    }

    fn push(&mut self, step: RecordedStep) {
        if self.steps.len() >= MAX_STEPS {
            self.left_out = self.left_out.saturating_add(1);
            return;
        }
        self.steps.push(step);
    }
}

impl DecisionLog<'_> {
    /// Records a decision from the verdicts on all Machines of the app.
    pub fn decided(
        self,
        verdicts: &[balance::Verdict<'_>],
        picked: Result<&Pick<'_>, ErrorCode>,
        constraint: &Constraint,
        regions: &Regions,
    ) {
        let Self { steps, at_us } = self;
        if steps.steps.len() >= MAX_STEPS {
            steps.left_out = steps.left_out.saturating_add(1);
            return;
        }
        let by = steps.cached_replay.take();
        let max_listed =
            MAX_LISTED.min(MAX_LISTED_IN_ALL.saturating_sub(steps.listed)).max(1).min(verdicts.len());
        let mut machines = SmallVec::with_capacity(max_listed);
        let candidates = verdicts.iter().filter(|(_, verdict)| verdict.is_ok()).count();
        if let Ok(pick) = picked {
            let chosen = &pick.candidate;
            machines.push(machine_verdict(chosen.machine, Verdict::Chosen, Some(chosen)));
            let comparison = Comparison::new(pick, verdicts, constraint, regions);
            for candidate in verdicts.iter().filter_map(|(_, verdict)| verdict.as_ref().ok()) {
                if machines.len() < max_listed && !std::ptr::eq(candidate.machine, chosen.machine) {
                    let worse = Verdict::Worse(comparison.reason_not_chosen(candidate));
                    machines.push(machine_verdict(candidate.machine, worse, Some(candidate)));
                }
            }
        }
        for (machine, verdict) in verdicts {
            if machines.len() == max_listed {
                break;
            }
            match verdict {
                // No Machine was chosen, so every candidate is outside the regions that the request allows.
                Ok(candidate) if picked.is_err() => {
                    let elsewhere = Verdict::Worse(NotChosenReason::Elsewhere);
                    machines.push(machine_verdict(machine, elsewhere, Some(candidate)));
                }
                Ok(_) => {}
                Err(why) => machines.push(machine_verdict(machine, Verdict::PassedOver(*why), None)),
            }
        }
        if let Ok(pick) = picked {
            mark_preferred(&mut machines, pick.candidate.machine.region, constraint, regions);
        }
        steps.listed += machines.len();
        steps.push(RecordedStep::Decided(DecisionRecord {
            at_us,
            candidates: saturating_u32(candidates),
            reason: picked.ok().map(|pick| pick.reason),
            code: picked.err(),
            more: saturating_u32(verdicts.len() - machines.len()),
            by,
            is_hedge: false,
            machines,
        }));
    }

    /// Records a failed attempt. `took` is its duration.
    pub fn failed(
        self,
        machine: &MachineView,
        failure: Failure,
        load: Option<u32>,
        stale: bool,
        took: Duration,
    ) {
        let Self { steps, at_us } = self;
        let full = failure == Failure::Refused(RefuseReason::Full);
        let is_reserved = full
            && load
                .is_some_and(|load| steps.hard_limit_of(machine.record.id).is_some_and(|hard| load < hard));
        steps.push(RecordedStep::Failed(Failed {
            at_us,
            took_us: micros(took),
            machine: machine.record.id,
            region: machine.region,
            failure,
            code: failure.code(),
            load,
            stale,
            is_reserved,
        }));
    }

    /// Records a wait for a free slot or for a start. `took` is its duration, and `turn` is whether the
    /// request was then allowed to try a Machine.
    ///
    /// If only failed attempts lie between this wait and the previous one, both are recorded as one step, which
    /// sums up these attempts.
    pub fn queued(self, took: Duration, turn: bool, start: Option<Awaited>) {
        let Self { steps, at_us } = self;
        let took_us = micros(took);
        let turns = u32::from(turn);
        let is_wait_or_boundary = |step: &RecordedStep| {
            matches!(
                step,
                RecordedStep::Queued(_)
                    | RecordedStep::Replayed(_)
                    | RecordedStep::PreferredUnavailable(_)
                    | RecordedStep::FellBack(_)
                    | RecordedStep::Cached(_)
            )
        };
        let last = steps.steps.iter().rposition(is_wait_or_boundary);
        if let Some(last) = last
            && let Some(RecordedStep::Queued(before)) = steps.steps.get(last)
        {
            let took_us = before.took_us.saturating_add(took_us);
            let turns = before.turns + turns;
            let start = start.or(before.start);
            let mut failed_attempts = before.failed_attempts;
            for step in steps.steps.drain(last + 1..) {
                steps.listed -= step.listed();
                if let RecordedStep::Failed(Failed { machine, failure, is_reserved, .. }) = step {
                    let times = failed_attempts.map_or(0, |before| before.times).saturating_add(1);
                    failed_attempts = Some(FailedAttempts { times, machine, failure, is_reserved });
                }
            }
            if let Some(RecordedStep::Queued(before)) = steps.steps.get_mut(last) {
                *before = Queued { at_us, took_us, turns, turn, start, failed_attempts };
            }
            return;
        }
        steps.push(RecordedStep::Queued(Queued {
            at_us,
            took_us,
            turns,
            turn,
            start,
            failed_attempts: None,
        }));
    }

    /// Records a replay instruction of a Machine, which the edge followed as replay number `hop`, or did not
    /// follow.
    pub fn replay_requested(
        self,
        machine: &MachineView,
        hop: u32,
        followed: Result<(&Replay, Form), (ErrorCode, Option<&str>)>,
    ) {
        let Self { steps, at_us } = self;
        let (machine, region) = (machine.record.id, machine.region);
        steps.push(match followed {
            Ok((replay, form)) => {
                let to = Replay { state: None, transform: None, ..replay.clone() }.to_string();
                let to = bounded(&to, MAX_TEXT);
                RecordedStep::Replayed(Replayed { at_us, machine, region, hop, to, form })
            }
            Err((code, why)) => {
                let why = why.map(|why| bounded(why, MAX_TEXT));
                RecordedStep::NotReplayed(NotReplayed { at_us, machine, region, code, why })
            }
        });
    }

    /// Records that a preferred Machine was not available.
    pub fn preferred_unavailable(self, machine: &str) {
        let machine = bounded(machine, MAX_TEXT);
        self.steps
            .push(RecordedStep::PreferredUnavailable(PreferredUnavailable { at_us: self.at_us, machine }));
    }

    /// Records that a replay failed after `took`. The request returns to `machine`, which asked for the
    /// replay.
    pub fn returned_to_origin(self, machine: MachineId, reason: Reason, code: ErrorCode, took: Duration) {
        let Self { steps, at_us } = self;
        steps.push(RecordedStep::FellBack(ReplayFallback {
            at_us,
            took_us: micros(took),
            machine,
            reason,
            code,
        }));
    }

    /// Records that the next decision follows a replay cache entry.
    pub fn replayed_from_cache(self, by: &Arc<CachedReplay>) {
        self.steps.cached_replay = Some(Arc::clone(by));
    }

    /// Records an event of the replay cache for the key `of`, with details in `more`.
    pub fn cached(self, what: CacheEvent, of: &str, more: &str) {
        let of = bounded(of, MAX_TEXT / 2);
        let more = bounded(more, MAX_TEXT / 2);
        self.steps.push(RecordedStep::Cached(Cached { at_us: self.at_us, what, of, more }));
    }

    /// Records an attempt that another node relays.
    pub fn relayed(self, machine: MachineId, via: NodeNumber, via_name: Option<NodeName>) {
        self.steps.push(RecordedStep::Relayed(Relayed { at_us: self.at_us, machine, via, via_name }));
    }
}

fn mark_preferred(
    machines: &mut [MachineVerdict],
    chosen: RegionCode,
    constraint: &Constraint,
    regions: &Regions,
) {
    let named = if constraint.prefer.is_empty() { &constraint.regions } else { &constraint.prefer };
    for name in named.iter().take_while(|name| !regions.covers(name, chosen)) {
        machines.iter_mut().for_each(|machine| machine.is_preferred |= regions.covers(name, machine.region));
    }
}

fn machine_verdict(
    machine: &MachineView,
    verdict: Verdict,
    candidate: Option<&Candidate<'_>>,
) -> MachineVerdict {
    let facts = candidate.map(|candidate| MachineFacts {
        rtt_us: micros(candidate.rtt),
        load: candidate.load,
        soft: candidate.limits.soft,
        hard: candidate.limits.hard,
        age_ms: u32::try_from(candidate.age.as_millis()).unwrap_or(u32::MAX),
    });
    MachineVerdict {
        machine: machine.record.id,
        node: machine.node,
        region: machine.region,
        verdict,
        facts,
        is_preferred: false,
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
