//! Decides when a backup is due, and which node makes it.

use skein_clock as clock;
use skein_model::NodeNumber;
use skein_model::facts::{BackupPlan, Facts};

/// The longest wait for the first backup of a plan, in milliseconds.
const FIRST_MS: u64 = 3_600_000;
/// The longest wait after a failure, in milliseconds. An attempt can pause Machines, so it is not short.
pub(crate) const RETRY_MS: u64 = 3_600_000;

/// The node that makes backups: the one with the directory while it is a member, else the leader.
pub fn maker(facts: &Facts, leader: Option<NodeNumber>) -> Option<NodeNumber> {
    facts.backup_plan()?.node.filter(|node| facts.node(*node).is_some()).or(leader)
}

pub(crate) fn is_due(plan: &BackupPlan, round_ms: Option<u64>, now_ms: u64) -> bool {
    let Some(interval_ms) = plan.interval_ms else { return false };
    let (last_ms, wait_ms) = match (&plan.failure, plan.complete_ms) {
        (Some((failed_ms, _)), _) => (*failed_ms, interval_ms.min(RETRY_MS)),
        (None, Some(complete_ms)) => (round_ms.unwrap_or(complete_ms), interval_ms),
        (None, None) => (plan.since_ms, interval_ms.min(FIRST_MS)),
    };
    // A time far in the future comes from a clock that was wrong.
    now_ms.abs_diff(last_ms) >= wait_ms
}

/// What the operator has to know about the backups; `None` if they work.
pub fn trouble(plan: &BackupPlan, now_ms: u64) -> Option<String> {
    let last = match plan.complete_ms {
        Some(complete_ms) => {
            format!("the last complete backup is from {}", clock::rfc3339(complete_ms / 1_000 * 1_000))
        }
        None => "there is no complete backup yet".to_owned(),
    };
    if let Some((_, reason)) = &plan.failure {
        return Some(format!("{last}, and the last attempt has failed: {reason}"));
    }
    let age_ms = now_ms.saturating_sub(plan.complete_ms.unwrap_or(plan.since_ms));
    let is_overdue = age_ms > plan.interval_ms?.saturating_mul(2).max(RETRY_MS);
    is_overdue.then(|| format!("{last}, and the next one is overdue; `skein backup create` shows why"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn store_that_is_down_for_a_day_is_tried_each_hour_and_reported_until_a_backup_succeeds() {
        let mut plan = BackupPlan {
            location: "/backups".into(),
            sealed: Vec::new(),
            node: None,
            interval_ms: Some(24 * HOUR),
            keep: 1,
            since_ms: 0,
            complete_ms: None,
            failure: None,
        };
        let mut attempts = Vec::new();
        let mut reported = Vec::new();
        for hour in 0..75 {
            if is_due(&plan, None, hour * HOUR) {
                attempts.push(hour);
                plan.failure = (20..44).contains(&hour).then(|| (hour * HOUR, "refused".into()));
                plan.complete_ms = plan.complete_ms.max(plan.failure.is_none().then_some(hour * HOUR));
            }
            reported.extend(trouble(&plan, hour * HOUR).map(|_| hour));
        }
        assert_eq!(attempts, [vec![1], (25..=44).collect(), vec![68]].concat());
        assert_eq!(reported, (25..44).collect::<Vec<_>>());
        assert!(trouble(&plan, 120 * HOUR).is_some_and(|text| text.contains("overdue")));
        let on_request = BackupPlan { interval_ms: None, ..plan };
        assert!(!is_due(&on_request, None, 120 * HOUR) && trouble(&on_request, 120 * HOUR).is_none());
    }
}
