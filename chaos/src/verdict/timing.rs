//! Tells the findings that a busy host can cause from those that only the app can.

use crate::record::{Finding, NO_ANSWER_IN_TIME, RunRecord, STEP_TIMED_OUT};

/// The keys of the expectations that limit a time. A node counts as lost after a time of silence.
const TIME_LIMITS: [&str; 5] =
    ["agree_within", "answered_within", "lost_nodes", "max_staleness", "recovered_within"];
/// The keys of the expectations that a request breaks if its client gives up.
const FAILURE_LIMITS: [&str; 5] =
    ["answered", "error_codes", "failed_percent", "failed_requests", "statuses"];

pub(super) fn is_about_time(finding: &Finding, record: &RunRecord) -> bool {
    let (subject, rest) = finding.id.split_once('.').unwrap_or(("", &finding.id));
    let key = rest.rsplit('.').next().unwrap_or(rest);
    match subject {
        "step" => is_late_step(finding, record),
        "requests" | "load" if FAILURE_LIMITS.contains(&key) => {
            record.traffic.failures.iter().any(|kind| kind.problem.contains(NO_ANSWER_IN_TIME))
        }
        // Of their other keys, only the percentiles and `recovered_within` are left.
        "requests" | "load" => key != "served_from",
        "workload" | "invariant" | "" => TIME_LIMITS.contains(&key),
        _ => false,
    }
}

/// Whether a command has taken too long, and has not failed in another way.
fn is_late_step(finding: &Finding, record: &RunRecord) -> bool {
    let has_own_error = record.steps.iter().any(|step| step.error.as_ref() == Some(&finding.observed));
    finding.has_failed() && (!has_own_error || finding.observed == STEP_TIMED_OUT)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::SendError;
    use crate::record::{FailureKind, StepRecord};

    fn is_timed(id: &str, observed: &str, record: &RunRecord) -> bool {
        is_about_time(&Finding::new(id, String::new(), false, observed.to_owned()), record)
    }

    #[test]
    fn limits_of_time_are_about_time_and_rules_about_data_are_not() {
        let record = RunRecord::empty();
        for id in
            ["agree_within", "requests.p99.9", "load.a.b.recovered_within", "workload.set.max_staleness"]
        {
            assert!(is_timed(id, "", &record), "{id}");
        }
        for id in ["workload.set.no_lost_writes", "load.1.served_from", "count.log.max_staleness"] {
            assert!(!is_timed(id, "", &record), "{id}");
        }
    }

    #[test]
    fn failed_request_or_command_is_about_time_only_after_a_timeout() {
        let with = |problem: String, error: &str| {
            let mut record = RunRecord::empty();
            let kind =
                FailureKind { problem, code: None, count: 1, first_ms: 0, last_ms: 0, examples: vec![] };
            record.traffic.failures.push(kind);
            record.steps.push(StepRecord { error: Some(error.to_owned()), ..StepRecord::default() });
            [is_timed("requests.failed_requests", "", &record), is_timed("step.check.a", error, &record)]
        };

        assert_eq!(with("500 from the app".to_owned(), "exit code 1"), [false; 2]);
        assert_eq!(with(SendError::Timeout(Duration::from_secs(1)).to_string(), STEP_TIMED_OUT), [true; 2]);
    }
}
