//! Makes a failing schedule smaller. Each try takes a whole run, so the likeliest come first.

use std::time::Duration;

use super::schedule::{Schedule, Timed};
use crate::record::{Finding, ProofStep};

/// No fault is shortened below this.
const SHORTEST: Duration = Duration::from_secs(1);
/// How many faults are tried alone, the nearest to the failure first.
const SUSPECTS: usize = 3;

pub(super) struct Shrinker {
    /// The schedules that might replace the smallest one.
    candidates: Vec<Candidate>,
    /// Those that have passed, and the earlier smallest ones.
    tried: Vec<Schedule>,
}

struct Candidate {
    schedule: Schedule,
    /// How often it still has to fail.
    missing: u32,
    running: u32,
    has_failed: bool,
}

impl Shrinker {
    pub(super) fn new(failing: &Schedule, finding: &Finding) -> Self {
        let mut shrinker = Self { candidates: Vec::new(), tried: Vec::new() };
        shrinker.begin_with(failing, finding);
        shrinker
    }

    /// The next schedule to run; `None` if all that are left are running.
    ///
    /// A candidate that has failed once comes first. The second run of another only takes a job that would be idle.
    pub(super) fn next_run(&mut self) -> Option<Schedule> {
        let open = self.candidates.iter_mut().filter(|candidate| candidate.running < candidate.missing);
        let candidate = open.min_by_key(|candidate| (!candidate.has_failed, candidate.running))?;
        candidate.running += 1;
        Some(candidate.schedule.clone())
    }

    pub(super) fn on_pass(&mut self, schedule: &Schedule) {
        self.candidates.retain(|candidate| candidate.schedule != *schedule);
        self.tried.push(schedule.clone());
    }

    /// The same expectation has failed. Returns whether `schedule` is now the smallest, so that all runs are obsolete.
    pub(super) fn on_failure(&mut self, schedule: &Schedule, finding: &Finding) -> bool {
        let found = self.candidates.iter_mut().find(|candidate| candidate.schedule == *schedule);
        let Some(candidate) = found else { return false };
        candidate.running -= 1;
        candidate.missing -= 1;
        candidate.has_failed = true;

        let is_accepted = candidate.missing == 0;
        if is_accepted {
            self.begin_with(schedule, finding);
        }
        is_accepted
    }

    fn begin_with(&mut self, smallest: &Schedule, finding: &Finding) {
        self.tried.push(smallest.clone());
        self.candidates.clear();
        for schedule in smaller(&smallest.0, finding).into_iter().map(compact) {
            if self.tried.contains(&schedule)
                || self.candidates.iter().any(|known| known.schedule == schedule)
            {
                continue;
            }
            // A shorter fault explains no more, so it must not make the failure rare.
            let missing = if schedule.0.len() < smallest.0.len() { 1 } else { 2 };
            self.candidates.push(Candidate { schedule, missing, running: 0, has_failed: false });
        }
    }
}

fn smaller(faults: &[Timed], finding: &Finding) -> Vec<Vec<Timed>> {
    let of_proof = ProofStep::span_ms(&finding.proof).map(|[from_ms, _]| from_ms);
    let failed_at =
        of_proof.or(finding.request.as_ref().map(|request| request.at_ms)).map(Duration::from_millis);
    let distance =
        |timed: &Timed| failed_at.map(|at| timed.at.saturating_sub(at) + at.saturating_sub(timed.end()));
    let mut suspects: Vec<usize> = (0..faults.len()).collect();
    suspects.sort_by_key(|index| distance(&faults[*index]));

    let alone = suspects.iter().take(SUSPECTS).map(|index| vec![faults[*index].clone()]);
    let without = suspects.iter().rev().map(|index| [&faults[..*index], &faults[index + 1..]].concat());
    let halved = (0..faults.len()).filter_map(|index| {
        let mut faults = faults.to_vec();
        let half = Duration::from_secs(faults[index].lasts?.as_secs() / 2);
        faults[index].lasts = Some(half);
        (half >= SHORTEST).then_some(faults)
    });
    // A run without faults has come before all others.
    alone.chain(without).chain([faults.to_vec()]).chain(halved).filter(|faults| !faults.is_empty()).collect()
}

/// Shortens the times in which no fault is active. A node or a member keeps its time to come back.
fn compact(faults: Vec<Timed>) -> Schedule {
    let mut schedule = Schedule::default();
    let mut saved = Duration::ZERO;
    for timed in faults {
        let at = timed.at - saved;
        let earliest = schedule.next_free();
        saved += at.saturating_sub(earliest);
        schedule.0.push(Timed { at: at.min(earliest), ..timed });
    }
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::schedule::Disturbance;

    /// Shrinks six faults of 4 s, for an app that fails if each of `causes` lasts 2 s.
    fn shrunk(causes: &[&str]) -> Schedule {
        let fault = |(name, number): (char, u64)| Timed {
            at: Duration::from_secs(number * 10),
            lasts: Some(Duration::from_secs(4)),
            what: Disturbance::Fault(format!("hang {name}").parse().unwrap()),
        };
        let finding = Finding::new("", String::new(), false, String::new());
        let mut smallest = Schedule(('a'..='f').zip(1..).map(fault).collect());
        let mut shrinker = Shrinker::new(&smallest, &finding);

        while let Some(candidate) = shrinker.next_run() {
            let has = |cause: &&str| {
                let is_long = |timed: &&Timed| timed.lasts >= Some(Duration::from_secs(2));
                candidate.0.iter().filter(is_long).any(|timed| timed.what.to_string() == *cause)
            };
            if !causes.iter().all(has) {
                shrinker.on_pass(&candidate);
            } else if shrinker.on_failure(&candidate, &finding) {
                smallest = candidate;
            }
        }
        smallest
    }

    #[test]
    fn only_the_causes_are_left_as_short_and_early_as_they_can_be() {
        assert_eq!(shrunk(&["hang e"]).to_string(), "hang e for 2s");
        let two = shrunk(&["hang b", "hang f"]);
        assert_eq!(two.to_string(), "hang b for 2s; hang f for 2s");
        assert_eq!(two.end(), Duration::from_secs(6));
    }
}
