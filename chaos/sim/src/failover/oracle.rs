//! Judges what clients got by the truth of the world. It uses nothing of the proxy.

use std::time::Duration;

use skein_model::code::ErrorCode;
use tokio::time::Instant;

use super::bounds::{Bounds, RAREST_TRIALS};
use super::case::Site;
use super::truth::Truth;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Served(Site),
    AppError,
    ProxyError(ErrorCode),
    Hung,
}

#[derive(Debug)]
pub(super) struct Observation {
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) outcome: Outcome,
    /// When apps received the request, without those that only replayed it.
    pub(super) deliveries: Vec<Instant>,
}

/// The result of a case.
#[derive(Debug, Default)]
pub struct Verdict {
    pub requests: usize,
    /// The avoidable failures, also those within the bounds.
    pub failures: usize,
    /// The avoidable detours, also those within the bounds.
    pub detours: usize,
    /// What has happened outside the bounds.
    pub violations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    AvoidableFailure,
    AvoidableDetour,
    ForbiddenMachine,
    RepeatedPost,
}

fn finding(truth: &Truth, observation: &Observation) -> Option<Finding> {
    let Observation { began, ended, outcome, ref deliveries } = *observation;
    let allowed = truth.case.choice.allowed();
    if truth.case.is_post && deliveries.len() > 1 {
        return Some(Finding::RepeatedPost);
    }

    if let Outcome::Served(site) = outcome {
        let Some(rank) = allowed.iter().position(|allowed| *allowed == site) else {
            return Some(Finding::ForbiddenMachine);
        };
        let had_better = allowed[..rank].iter().any(|better| truth.is_usable_directly(*better, began, ended));
        return had_better.then_some(Finding::AvoidableDetour);
    }

    // What is delivered during the fault could have gone elsewhere.
    let can_repeat = truth.case.choice.is_http() && !truth.case.is_post;
    let was_under_way = !can_repeat && deliveries.iter().any(|at| *at <= truth.from);
    let had_machine = allowed.iter().any(|site| truth.is_usable(*site, began, ended));
    (had_machine && !(was_under_way && ended >= truth.from)).then_some(Finding::AvoidableFailure)
}

/// Judges observations that are ordered by their beginning.
pub(super) fn judge(truth: &Truth, bounds: &Bounds, observations: &[Observation]) -> Verdict {
    let mut verdict = Verdict { requests: observations.len(), ..Verdict::default() };
    let first_in_fault = observations.partition_point(|observation| observation.began < truth.from);
    let mut last_trial = Duration::ZERO;
    for (index, observation) in observations.iter().enumerate() {
        let Some(finding) = finding(truth, observation) else { continue };
        let Observation { began, ended, outcome, .. } = *observation;
        let age = began.saturating_duration_since(truth.from);
        let is_among_first = (first_in_fault..first_in_fault + bounds.requests).contains(&index);
        let is_undetected = ended >= truth.from && (age < bounds.detection || is_among_first);
        let is_recovering = (truth.until..truth.until + bounds.recovery).contains(&began);

        let is_bounded = match finding {
            Finding::AvoidableFailure => {
                verdict.failures += 1;
                let is_rare = age - last_trial >= last_trial.min(RAREST_TRIALS);
                last_trial = age;
                let is_trial = bounds.has_trials && is_rare && (truth.from..truth.until).contains(&began);
                // Only a request without another Machine may fail because the recovery is not known yet.
                is_undetected || is_trial || (is_recovering && truth.case.choice.allowed().len() == 1)
            }
            Finding::AvoidableDetour => {
                verdict.detours += 1;
                is_undetected || is_recovering
            }
            Finding::ForbiddenMachine | Finding::RepeatedPost => false,
        };
        if !is_bounded {
            verdict.violations.push(format!("{finding:?} {age:.2?} after the fault began: {outcome:?}"));
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::super::case::Case;
    use super::*;

    /// The violations among requests that begin these numbers of seconds after a fault of 40 s.
    fn violations(case: &str, outcome: Outcome, seconds: &[u64]) -> usize {
        let case = Case::all().into_iter().find(|known| known.to_string().starts_with(case)).unwrap();
        let truth = Truth::new(case, Instant::now(), Duration::ZERO);
        let observe = |second: &u64| {
            let began = truth.from + Duration::from_secs(*second);
            Observation { began, ended: began, outcome, deliveries: Vec::new() }
        };
        judge(&truth, &Bounds::of(case), &Vec::from_iter(seconds.iter().map(observe))).violations.len()
    }

    #[test]
    fn failure_is_avoidable_only_with_another_allowed_machine() {
        assert_eq!(violations("replay-list dead-node light get", Outcome::Hung, &[10]), 1);
        assert_eq!(violations("replay-region dead-node light get", Outcome::Hung, &[10]), 0);
        assert_eq!(violations("replay-region cut-link light get", Outcome::Hung, &[10]), 1);
    }

    #[test]
    fn detour_is_a_violation_after_the_bound_for_recovery() {
        assert_eq!(violations("nearest crashes light", Outcome::Served(Site::Far), &[10, 42, 44]), 1);
    }

    #[test]
    fn trials_have_to_become_rarer() {
        let case = "nearest hangs light post no-check";
        assert_eq!(violations(case, Outcome::Hung, &[0, 1, 2, 5, 10, 30]), 0);
        assert_eq!(violations(case, Outcome::Hung, &[0, 1, 2, 5, 10, 15, 20]), 2);
    }
}
