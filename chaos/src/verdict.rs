//! The two verdicts of a run: whether the faults happened, and whether the app survived them.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::record::{ExampleTrace, RunTraces};
use crate::record::{FailureKind, RunRecord, ViolationRecord};
use crate::scenario::ExpectedCount;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Verdicts {
    /// Whether nodes and links confirm every fault, one finding for each.
    pub happened: Vec<Finding>,
    /// Whether the app and the cluster did what is expected, one finding for each expectation.
    pub survived: Vec<Finding>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What had to hold.
    pub expected: String,
    pub held: bool,
    /// What was observed.
    pub observed: String,
    /// Further lines that lead to the cause. Empty if it held.
    pub evidence: Vec<String>,
    /// The trace of a request that shows the cause, if the expectation has not held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub example: Option<ExampleTrace>,
}

/// The result of a run, from which the exit code follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// All faults happened, and all expectations held.
    Survived,
    /// An expectation did not hold.
    Failed,
    /// All expectations held, and at least one fault was not confirmed.
    NotConfirmed,
}

impl Verdicts {
    /// The result of the run. A failure counts more than a fault without confirmation.
    pub fn outcome(&self) -> Outcome {
        let all_held = |findings: &[Finding]| findings.iter().all(|finding| finding.held);
        match (all_held(&self.survived), all_held(&self.happened)) {
            (false, _) => Outcome::Failed,
            (true, false) => Outcome::NotConfirmed,
            (true, true) => Outcome::Survived,
        }
    }
}

impl RunRecord {
    /// Adds that the effects of the run could not be undone afterwards, which fails the run.
    #[must_use]
    pub fn with_failed_cleanup(mut self, error: String) -> Self {
        self.violations.push(ViolationRecord {
            at_ms: self.length_ms,
            invariant: "the effects of the scenario are undone".into(),
            seen: error,
            times: 1,
            explanation: Vec::new(),
        });
        self.verdicts = judge(&self);
        self
    }
}

/// Judges a run by what was recorded. The verdicts in `record` are ignored.
pub fn judge(record: &RunRecord) -> Verdicts {
    Verdicts { happened: check_faults(record), survived: check_expectations(record) }
}

/// Checks that nodes and links confirm every fault.
fn check_faults(record: &RunRecord) -> Vec<Finding> {
    const UNUSED: &str = "nothing used what it breaks, or it was healed too early: let it last longer";
    let findings = record.faults.iter().map(|fault| {
        let expected = format!("{} at {}", fault.text, seconds(fault.at_ms));
        // `check_healings` reports the faults that could not be healed.
        match (fault.error.as_ref().filter(|_| !fault.healing_failed), &fault.seen) {
            (Some(error), _) => Finding::failed(expected, error.clone(), Vec::new()),
            (None, Some(confirmation)) => Finding::held(
                expected,
                format!("{}, after {}", confirmation.text, seconds(confirmation.after_ms)),
            ),
            (None, None) => Finding::failed(
                expected,
                "no node and no link saw an effect of it".into(),
                vec![fault.warning.as_deref().unwrap_or(UNUSED).to_owned()],
            ),
        }
    });
    findings.collect()
}

/// Checks everything that the scenario expects, and what always has to hold.
fn check_expectations(record: &RunRecord) -> Vec<Finding> {
    let mut findings = vec![check_answers(record)];
    findings.extend(check_failures(record));
    findings.extend(check_recovery(record));
    findings.extend(check_latency(record));
    findings.extend(check_regions(record));
    findings.extend(check_starts(record));
    findings.extend(check_codes(record));
    findings.extend(check_repetitions(record));
    findings.extend(
        record.expect.counts.iter().zip(&record.counts).map(|(limits, seen)| check_count(limits, *seen)),
    );
    findings.extend(check_steps(record));
    findings.extend(check_healings(record));
    findings.extend(check_agreement(record));
    findings.extend(check_invariants(record));
    let RunTraces { failed, slowest, .. } = &record.traces;
    for finding in findings.iter_mut().filter(|finding| !finding.held && finding.example.is_none()) {
        finding.example = failed.clone().or_else(|| slowest.clone());
    }
    findings
}

/// A run without a single answer says nothing about faults.
fn check_answers(record: &RunRecord) -> Finding {
    let traffic = &record.traffic;
    let expected = "requests are answered".to_owned();
    if traffic.sent > traffic.failed {
        return Finding::held(expected, format!("{} of {}", traffic.sent - traffic.failed, traffic.sent));
    }
    let observed = match traffic.sent {
        0 => "no request was sent".into(),
        sent => format!("none of {sent}"),
    };
    Finding::failed(expected, observed, Vec::new())
}

fn check_failures(record: &RunRecord) -> Vec<Finding> {
    let expect = &record.expect;
    let traffic = &record.traffic;
    let share = if traffic.sent == 0 { 0.0 } else { traffic.failed as f64 * 100.0 / traffic.sent as f64 };
    let observed = format!("{} of {} ({share:.2} %)", traffic.failed, traffic.sent);
    let mut findings = Vec::new();
    let mut check = |expected: String, held: bool| {
        findings.push(match held {
            true => Finding::held(expected, observed.clone()),
            false => {
                let evidence = traffic.failures.iter().flat_map(failure_lines).collect();
                Finding::failed(expected, observed.clone(), evidence)
            }
        });
    };
    if let Some(most) = expect.failed_percent {
        check(format!("at most {most} % of the requests fail"), share <= most);
    }
    match (expect.failed_requests, expect.failed_percent) {
        (Some(0), _) | (None, None) => check("no request fails".into(), traffic.failed == 0),
        (Some(most), _) => check(format!("at most {most} requests fail"), traffic.failed <= most),
        (None, Some(_)) => {}
    }
    findings
}

/// What failed, and the explanation of an example.
pub(crate) fn failure_lines(kind: &FailureKind) -> Vec<String> {
    let FailureKind { problem, count, first_ms, last_ms, examples, .. } = kind;
    let mut when = format!("at {}", seconds(*first_ms));
    if last_ms > first_ms {
        let _infallible = write!(when, " to {}", seconds(*last_ms));
    }
    let mut lines = vec![format!("{count} × {problem}, {when}")];
    if let Some(example) = examples.iter().find(|example| !example.explanation.is_empty()) {
        let id = example.request_id.as_ref().map(|id| format!(", {id}")).unwrap_or_default();
        lines.push(format!(
            "for example {} for {} from {} at {}{id}:",
            example.request,
            example.app,
            example.from,
            seconds(example.at_ms)
        ));
        lines.extend(example.explanation.iter().map(|line| format!("  {line}")));
    }
    lines
}

fn check_recovery(record: &RunRecord) -> Option<Finding> {
    let limit = record.expect.recovered_within?.as_millis() as u64;
    let expected = format!("requests succeed again {} after each change", seconds(limit));
    let worst = record.traffic.outages.iter().max_by_key(|outage| outage.lasted_ms);
    let observed = match worst {
        None => "no request failed after a change".to_owned(),
        Some(worst) => format!("the last failed {} after `{}`", seconds(worst.lasted_ms), worst.after),
    };
    let late = record.traffic.outages.iter().filter(|outage| outage.lasted_ms > limit);
    let evidence: Vec<String> = late
        .map(|outage| {
            let failed = outage.failed;
            let lasted = seconds(outage.lasted_ms);
            format!("after `{}` at {}: {failed} failed, for {lasted}", outage.after, seconds(outage.at_ms))
        })
        .collect();
    Some(Finding { expected, held: evidence.is_empty(), observed, evidence, example: None })
}

fn check_latency(record: &RunRecord) -> Option<Finding> {
    let limit = record.expect.p99?.as_secs_f64() * 1e3;
    let expected = format!("99 of 100 requests are answered within {limit} ms");
    let observed = format!("within {:.0} ms", record.traffic.p99_ms);
    if record.traffic.p99_ms <= limit {
        return Some(Finding::held(expected, observed));
    }
    let slow = record.traffic.seconds.iter().enumerate().filter(|(_, second)| second.p99_ms > limit);
    let evidence = slow.take(10).map(|(at, second)| format!("at {at} s: {:.0} ms", second.p99_ms)).collect();
    Some(Finding { example: record.traces.slowest.clone(), ..Finding::failed(expected, observed, evidence) })
}

fn check_regions(record: &RunRecord) -> Option<Finding> {
    let allowed: Vec<&str> = record.expect.served_from.iter().map(|region| region.as_str()).collect();
    if allowed.is_empty() {
        return None;
    }
    let answers =
        record.traffic.answers.iter().map(|(region, seconds)| (region, seconds.iter().sum::<u64>()));
    let answers: Vec<(&String, u64)> = answers.filter(|(_, count)| *count > 0).collect();
    let observed = answers.iter().map(|(region, count)| format!("{region} {count}")).collect::<Vec<_>>();
    let observed = observed.join(", ");
    let elsewhere = answers.iter().any(|(region, _)| !allowed.contains(&region.as_str()));
    let expected = format!("only Machines in {} answer", allowed.join(", "));
    Some(Finding { expected, held: !elsewhere, observed, evidence: Vec::new(), example: None })
}

fn check_starts(record: &RunRecord) -> Option<Finding> {
    let most = record.expect.machines_started?;
    let starts = &record.starts;
    let expected = format!("at most {most} Machines are started");
    if starts.len() <= most as usize {
        return Some(Finding::held(expected, starts.len().to_string()));
    }
    let line = |start: &crate::record::StartRecord| {
        format!("{} ({}) at {}", start.machine, start.region, seconds(start.at_ms))
    };
    Some(Finding::failed(expected, starts.len().to_string(), starts.iter().take(20).map(line).collect()))
}

fn check_codes(record: &RunRecord) -> Option<Finding> {
    let allowed = record.expect.error_codes.as_ref()?;
    let expected = match allowed.as_slice() {
        [] => "no request fails with an error code".to_owned(),
        codes => format!("requests fail only with {}", codes.join(", ")),
    };
    let is_other = |kind: &&FailureKind| kind.code.as_ref().is_none_or(|code| !allowed.contains(code));
    let others: Vec<&FailureKind> = record.traffic.failures.iter().filter(is_other).collect();
    if others.is_empty() {
        let seen: Vec<&str> =
            record.traffic.failures.iter().filter_map(|kind| kind.code.as_deref()).collect();
        let observed = if seen.is_empty() { "no failures".into() } else { seen.join(", ") };
        return Some(Finding::held(expected, observed));
    }
    let observed = others.iter().map(|kind| kind.problem.as_str()).collect::<Vec<_>>().join(", ");
    Some(Finding::failed(expected, observed, others.into_iter().flat_map(failure_lines).collect()))
}

fn check_repetitions(record: &RunRecord) -> Option<Finding> {
    let most = record.expect.repeated_requests?;
    let expected = match most {
        0 => "no write is executed twice".to_owned(),
        most => format!("at most {most} writes are executed twice"),
    };
    let Some(writes) = &record.writes else {
        let how = "let the app answer GET /writes with a JSON list of the Fly-Request-Id of each write that it has executed";
        return Some(Finding::failed(expected, "the app does not list its writes".into(), vec![how.into()]));
    };
    let observed = format!("{} of {} executed writes", writes.repeated.len(), writes.executed);
    if writes.repeated.len() as u64 <= most {
        return Some(Finding::held(expected, observed));
    }
    let evidence = writes.repeated.iter().take(10).map(|id| format!("skein explain {id}")).collect();
    Some(Finding::failed(expected, observed, evidence))
}

fn check_count(limits: &ExpectedCount, seen: Option<u64>) -> Finding {
    let least = limits.at_least.unwrap_or(0);
    let most = limits.at_most.unwrap_or(u64::MAX);
    let range = match (limits.at_least, limits.at_most) {
        (Some(_), Some(_)) => format!("{least} to {most}"),
        (None, Some(_)) => format!("at most {most}"),
        (_, None) => format!("at least {least}"),
    };
    let expected = format!("{} is {range}", limits.counted);
    let Some(seen) = seen else {
        let how = "`/metrics` of a node lists the names; a metric appears with its first value";
        return Finding::failed(expected, "no node has this metric".into(), vec![how.into()]);
    };
    Finding {
        expected,
        held: (least..=most).contains(&seen),
        observed: seen.to_string(),
        evidence: Vec::new(),
        example: None,
    }
}

fn check_steps(record: &RunRecord) -> Vec<Finding> {
    let findings = record.steps.iter().map(|step| {
        let within = step.within_ms.map(|limit| format!(" within {}", seconds(limit))).unwrap_or_default();
        let expected = match &step.fails_with {
            None => format!("`{}` succeeds{within}", step.text),
            Some(words) => format!("`{}` is refused{within}: {words}", step.text),
        };
        match (&step.error, step.ended_ms) {
            (Some(error), _) => Finding::failed(expected, error.clone(), Vec::new()),
            (None, Some(ended)) => {
                let took_ms = ended.saturating_sub(step.at_ms);
                let held = step.within_ms.is_none_or(|limit| took_ms <= limit);
                Finding {
                    expected,
                    held,
                    observed: format!("after {}", seconds(took_ms)),
                    evidence: Vec::new(),
                    example: None,
                }
            }
            (None, None) => Finding::failed(expected, "it did not end before the run".into(), Vec::new()),
        }
    });
    findings.collect()
}

/// Reports the faults that could not be healed.
fn check_healings(record: &RunRecord) -> Vec<Finding> {
    let unhealed = record.faults.iter().filter(|fault| fault.healing_failed);
    let findings = unhealed.map(|fault| {
        let expected = format!("{} at {} is healed", fault.text, seconds(fault.at_ms));
        Finding::failed(expected, fault.error.clone().unwrap_or_default(), Vec::new())
    });
    findings.collect()
}

fn check_agreement(record: &RunRecord) -> Option<Finding> {
    let limit = record.expect.agree_within.as_millis() as u64;
    let expected = format!("all nodes agree {} after healing", seconds(limit));
    let slowest = record.agreements.iter().max_by_key(|agreement| agreement.after_ms.unwrap_or(u64::MAX))?;
    // The next fault ends the wait for an agreement.
    let next_fault = record.faults.iter().find(|fault| fault.at_ms > slowest.healed_ms);
    let observed = match (slowest.after_ms, next_fault) {
        (Some(after), _) => format!("after {}", seconds(after)),
        (None, Some(next)) => {
            format!("they still disagreed when `{}` began at {}", next.text, seconds(next.at_ms))
        }
        (None, None) => "they still disagreed at the end of the run".into(),
    };
    if slowest.after_ms.is_some_and(|after| after <= limit) {
        return Some(Finding::held(expected, observed));
    }
    Some(Finding::failed(expected, observed, slowest.difference.iter().cloned().collect()))
}

fn check_invariants(record: &RunRecord) -> Vec<Finding> {
    let findings = record.violations.iter().map(|violation| {
        let when = match violation.times {
            1 => format!("at {}", seconds(violation.at_ms)),
            times => format!("first at {}, {times} times", seconds(violation.at_ms)),
        };
        let evidence = [when].into_iter().chain(violation.explanation.iter().cloned()).collect();
        Finding::failed(violation.invariant.clone(), violation.seen.clone(), evidence)
    });
    findings.collect()
}

impl Finding {
    fn held(expected: String, observed: String) -> Self {
        Self { expected, held: true, observed, evidence: Vec::new(), example: None }
    }

    fn failed(expected: String, observed: String, evidence: Vec<String>) -> Self {
        Self { expected, held: false, observed, evidence, example: None }
    }
}

/// Milliseconds as seconds with one decimal, or as milliseconds below one second.
pub(crate) fn seconds(ms: u64) -> String {
    match ms {
        0 => "0 s".into(),
        1..1_000 => format!("{ms} ms"),
        _ => format!("{:.1} s", ms as f64 / 1e3),
    }
}
