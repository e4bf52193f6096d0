//! Makes a failing schedule smaller. Each try takes a whole run, so the likeliest come first.

use std::time::Duration;

use super::schedule::Schedule;
use crate::record::{Finding, ProofStep};
use crate::scenario::TimedFault;

/// No fault is shortened below this.
const SHORTEST: Duration = Duration::from_secs(1);

pub(super) struct Shrinker {
    smallest: Schedule,
    /// When the failure showed in the run of `smallest`.
    failed_at: Option<Duration>,
    tried: Vec<Schedule>,
}

impl Shrinker {
    pub(super) fn new(failing: Schedule, finding: &Finding) -> Self {
        let mut shrinker = Self { smallest: Schedule::default(), failed_at: None, tried: Vec::new() };
        shrinker.on_failure(failing, finding);
        shrinker
    }

    pub(super) fn smallest(&self) -> &Schedule {
        &self.smallest
    }

    /// The same expectation has failed with a candidate.
    pub(super) fn on_failure(&mut self, schedule: Schedule, finding: &Finding) {
        let of_proof = ProofStep::span_ms(&finding.proof).map(|[from_ms, _]| from_ms);
        self.failed_at =
            of_proof.or(finding.request.as_ref().map(|request| request.at_ms)).map(Duration::from_millis);
        self.tried.push(schedule.clone());
        self.smallest = schedule;
    }

    /// The next schedule to try; `None` if no smaller one is left.
    pub(super) fn next_candidate(&mut self) -> Option<Schedule> {
        let candidate =
            self.candidates().into_iter().map(compact).find(|candidate| !self.tried.contains(candidate))?;
        self.tried.push(candidate.clone());
        Some(candidate)
    }

    fn candidates(&self) -> Vec<Vec<TimedFault>> {
        let faults = &self.smallest.0;
        let distance = |timed: &TimedFault| {
            let end = timed.at + timed.lasts.unwrap_or_default();
            self.failed_at.map(|at| timed.at.saturating_sub(at) + at.saturating_sub(end))
        };
        let mut suspects: Vec<usize> = (0..faults.len()).collect();
        suspects.sort_by_key(|index| distance(&faults[*index]));
        let alone = suspects.iter().take(2).map(|index| vec![faults[*index].clone()]);
        let without = suspects.iter().rev().map(|index| [&faults[..*index], &faults[index + 1..]].concat());
        let halved = (0..faults.len()).filter_map(|index| {
            let mut faults = faults.clone();
            let half = Duration::from_secs(faults[index].lasts?.as_secs() / 2);
            faults[index].lasts = Some(half);
            (half >= SHORTEST).then_some(faults)
        });
        // A run without faults has come before all others.
        alone
            .chain(without)
            .chain([faults.clone()])
            .chain(halved)
            .filter(|faults| !faults.is_empty())
            .collect()
    }
}

/// Shortens the times in which no fault is active. A node keeps its time to come back.
fn compact(faults: Vec<TimedFault>) -> Schedule {
    let mut schedule = Schedule::default();
    let mut saved = Duration::ZERO;
    for timed in faults {
        let at = timed.at - saved;
        let earliest = schedule.next_free();
        saved += at.saturating_sub(earliest);
        schedule.0.push(TimedFault { at: at.min(earliest), ..timed });
    }
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Order;

    /// Shrinks six faults of 4 s, for an app that fails if each of `causes` lasts 2 s.
    fn shrunk(causes: &[&str]) -> Schedule {
        let fault = |(name, number): (char, u64)| TimedFault {
            at: Duration::from_secs(number * 10),
            order: Order::default(),
            lasts: Some(Duration::from_secs(4)),
            fault: format!("hang {name}").parse().unwrap(),
        };
        let finding = Finding::new("", String::new(), false, String::new());
        let mut shrinker = Shrinker::new(Schedule(('a'..='f').zip(1..).map(fault).collect()), &finding);
        while let Some(candidate) = shrinker.next_candidate() {
            let has = |cause: &&str| {
                candidate.0.iter().any(|timed| {
                    timed.fault.to_string() == *cause && timed.lasts >= Some(Duration::from_secs(2))
                })
            };
            if causes.iter().all(has) {
                shrinker.on_failure(candidate, &finding);
            }
        }
        shrinker.smallest
    }

    #[test]
    fn only_the_causes_are_left_as_short_and_early_as_they_can_be() {
        assert_eq!(shrunk(&["hang e"]).to_string(), "hang e for 2s");
        let two = shrunk(&["hang b", "hang f"]);
        assert_eq!(two.to_string(), "hang b for 2s; hang f for 2s");
        assert_eq!(two.end(), Duration::from_secs(6));
    }
}
