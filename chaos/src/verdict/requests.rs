//! Checks the expectations about requests: those of all loads together, and those of each.

use std::collections::BTreeMap;

use skein_faults::units::seconds;

use crate::record::{Failure, FailureKind, Finding, RequestGroup, RunRecord, RunTraces, Traffic};
use crate::scenario::{Expect, Percentile};

pub(super) fn check(record: &RunRecord) -> Vec<Finding> {
    let RunRecord { expect, traffic, loads, .. } = record;
    if loads.is_empty() && traffic.sent == 0 {
        return Vec::new();
    }
    // No request may fail unless the scenario or its load says otherwise.
    let is_left_to_loads =
        !expect.covers_failures() && loads.iter().any(|load| load.expect.covers_failures());
    let mut findings = vec![check_answers(traffic)];
    findings.extend(check_traffic(expect, traffic, !is_left_to_loads));
    for finding in &mut findings {
        finding.id = format!("requests.{}", finding.id);
    }

    for load in loads {
        let mut own = check_traffic(&load.expect, &load.traffic, is_left_to_loads);
        own.extend(check_regions(&load.expect, &load.traffic));
        findings.extend(own.into_iter().map(|finding| Finding {
            id: format!("load.{}.{}", load.key, finding.id),
            expected: format!("{}: {}", load.name, finding.expected),
            ..finding
        }));
    }
    findings.iter_mut().for_each(|finding| add_example(finding, &record.traces));
    findings
}

/// The ids of these findings are the keys of `expect`, which the caller qualifies.
fn check_traffic(expect: &Expect, traffic: &Traffic, forbids_failures_by_default: bool) -> Vec<Finding> {
    let mut findings = check_failures(expect, traffic, forbids_failures_by_default);
    findings.extend(check_statuses(expect, traffic));
    findings.extend(check_recovery(expect, traffic));
    let p99 = expect.p99.map(|within| (Percentile { percent: 99.0, within }, traffic.p99_ms));
    let others = expect.percentiles.iter().copied().zip(traffic.percentiles_ms.iter().copied());
    findings.extend(others.chain(p99).map(|(limit, took_ms)| check_latency(limit, took_ms, traffic)));
    findings.extend(check_codes(expect, traffic));
    findings
}

/// Adds what is known of the request that a finding names.
fn add_example(finding: &mut Finding, traces: &RunTraces) {
    let Some(request) = &finding.request else { return };
    let traced = traces.of(request);
    finding.example = traced.and_then(|traced| traced.trace.clone());
    let lines = example_lines(traced.map_or(request, |traced| &traced.request));
    if !finding.evidence.contains(&lines[0]) {
        finding.evidence.extend(lines);
    }
}

/// A run without a single answer says nothing about faults.
fn check_answers(traffic: &Traffic) -> Finding {
    let observed = match (traffic.sent, traffic.sent - traffic.failed) {
        (0, _) => "no request was sent".into(),
        (sent, 0) => format!("none of {sent}"),
        (sent, answered) => format!("{answered} of {sent}"),
    };
    Finding::new("answered", "requests are answered".into(), traffic.sent > traffic.failed, observed)
}

fn check_failures(expect: &Expect, traffic: &Traffic, forbids_failures_by_default: bool) -> Vec<Finding> {
    let share = traffic.failed as f64 * 100.0 / traffic.sent.max(1) as f64;
    let check = |id: &str, expected: String, held: bool| {
        let observed = format!("{} of {} ({share:.2} %)", traffic.failed, traffic.sent);
        if held {
            Finding::held(id, expected, observed)
        } else {
            failed_by(id, expected, observed, traffic.failures.iter().collect())
        }
    };
    let by_share = expect
        .failed_percent
        .map(|most| check("failed_percent", format!("at most {most} % of the requests fail"), share <= most));
    let default = (forbids_failures_by_default && !expect.covers_failures()).then_some(0);
    let by_count = expect.failed_requests.or(default).map(|most| match most {
        0 => check("failed_requests", "no request fails".into(), traffic.failed == 0),
        most => check("failed_requests", format!("at most {most} requests fail"), traffic.failed <= most),
    });
    by_share.into_iter().chain(by_count).collect()
}

/// The most frequent kind comes last, directly above the trace of its example.
fn failed_by(id: &str, expected: String, observed: String, kinds: Vec<&FailureKind>) -> Finding {
    let evidence = kinds.iter().rev().flat_map(|kind| failure_lines(kind)).collect();
    Finding::failed(id, expected, observed, evidence)
        .shown_by(kinds.iter().find_map(|kind| kind.examples.first()))
}

/// What failed, and the explanation of an example.
pub(crate) fn failure_lines(kind: &FailureKind) -> Vec<String> {
    let FailureKind { problem, count, first_ms, last_ms, examples, .. } = kind;
    let until = if last_ms > first_ms { format!(" to {}", seconds(*last_ms)) } else { String::new() };
    let mut lines = vec![format!("{count} × {problem}, at {}{until}", seconds(*first_ms))];
    lines.extend(
        examples.iter().find(|example| !example.explanation.is_empty()).into_iter().flat_map(example_lines),
    );
    lines
}

fn example_lines(example: &Failure) -> Vec<String> {
    let Failure { request, app, from, at_ms, took_ms, request_id, explanation } = example;
    let id = request_id.as_ref().map(|id| format!(", {id}")).unwrap_or_default();
    let head = format!(
        "for example {request} for {app} from {from} at {}, after {took_ms:.0} ms{id}:",
        seconds(*at_ms)
    );
    [head].into_iter().chain(explanation.iter().map(|line| format!("  {line}"))).collect()
}

fn check_recovery(expect: &Expect, traffic: &Traffic) -> Option<Finding> {
    const ID: &str = "recovered_within";
    let limit = expect.recovered_within?.as_millis() as u64;
    let expected = format!("requests succeed again {} after each change", seconds(limit));
    let Some(worst) = traffic.outages.iter().max_by_key(|outage| outage.lasted_ms) else {
        return Some(Finding::held(ID, expected, "no request failed after a change".into()));
    };
    let observed = format!("the last failed {} after `{}`", seconds(worst.lasted_ms), worst.after);
    if worst.lasted_ms > limit {
        let late = traffic.outages.iter().filter(|outage| outage.lasted_ms > limit);
        let evidence = late.map(|outage| {
            format!(
                "after `{}` at {}: {} failed, for {}",
                outage.after,
                seconds(outage.at_ms),
                outage.failed,
                seconds(outage.lasted_ms)
            )
        });
        return Some(
            Finding::failed(ID, expected, observed, evidence.collect()).shown_by(worst.last.as_ref()),
        );
    }
    let Some(last) = &traffic.failing_at_end else { return Some(Finding::held(ID, expected, observed)) };
    let advice = "the load ended before that time was over: a longer `duration` shows whether they recover";
    Some(
        Finding::failed(ID, expected, "they still failed when the load ended".into(), vec![advice.into()])
            .shown_by(Some(last)),
    )
}

fn check_latency(limit: Percentile, took_ms: f64, traffic: &Traffic) -> Finding {
    let id = format!("p{}", limit.percent);
    let limit_ms = limit.within.as_micros() as f64 / 1e3;
    let expected = format!("{} of 100 requests are answered within {limit_ms} ms", limit.percent);
    let Traffic { sent, failed, .. } = *traffic;
    if sent == failed {
        return Finding::new(id, expected, false, format!("not known, because none of {sent} succeeded"));
    }
    let left_out = if failed == 0 {
        "and none failed".into()
    } else {
        format!("without the {failed} of {sent} that failed")
    };
    let observed = format!("within {took_ms:.0} ms, {left_out}");
    if took_ms <= limit_ms {
        return Finding::held(id, expected, observed);
    }
    let slow = traffic.seconds.iter().enumerate().filter(|(_, second)| second.p99_ms > limit_ms);
    let evidence =
        slow.take(10).map(|(at, second)| format!("at {at} s: up to {:.0} ms", second.p99_ms)).collect();
    Finding::failed(id, expected, observed, evidence).shown_by(traffic.slowest.as_ref())
}

fn check_statuses(expect: &Expect, traffic: &Traffic) -> Option<Finding> {
    if expect.statuses.is_empty() {
        return None;
    }
    let expected = format!("each request is answered with {}", expect.statuses.join(", "));
    let is_allowed = |status: &str| {
        expect.statuses.iter().any(|allowed| status.starts_with(allowed.trim_end_matches('x')))
    };
    Some(check_groups("statuses", expected, &traffic.statuses, is_allowed))
}

fn check_regions(expect: &Expect, traffic: &Traffic) -> Option<Finding> {
    let allowed: Vec<&str> = expect.served_from.iter().map(|region| region.as_str()).collect();
    if allowed.is_empty() {
        return None;
    }
    let expected = format!("only Machines in {} answer", allowed.join(", "));
    let mut finding =
        check_groups("served_from", expected, &traffic.regions, |region| allowed.contains(&region));
    let unknown =
        traffic.sent - traffic.failed - traffic.regions.values().map(|group| group.count).sum::<u64>();
    if unknown > 0 {
        finding.observed += &format!(", without {unknown} whose Machine is not known");
    }
    Some(finding)
}

/// Holds if there are requests, and all are in allowed groups.
fn check_groups(
    id: &str,
    expected: String,
    groups: &BTreeMap<String, RequestGroup>,
    is_allowed: impl Fn(&str) -> bool,
) -> Finding {
    if groups.is_empty() {
        return Finding::new(id, expected, false, "there was no answer".into());
    }
    let counts: Vec<String> =
        groups.iter().map(|(name, group)| format!("{} × {name}", group.count)).collect();
    let forbidden = groups.iter().find(|(name, _)| !is_allowed(name)).map(|(_, group)| &group.first);
    Finding::new(id, expected, forbidden.is_none(), counts.join(", ")).shown_by(forbidden)
}

fn check_codes(expect: &Expect, traffic: &Traffic) -> Option<Finding> {
    const ID: &str = "error_codes";
    let allowed = expect.error_codes.as_ref()?;
    let expected = match allowed.as_slice() {
        [] => "no request fails, with or without an error code".to_owned(),
        codes => format!("requests fail only with {}", codes.join(", ")),
    };
    let is_other = |kind: &&FailureKind| kind.code.as_ref().is_none_or(|code| !allowed.contains(code));
    let others: Vec<&FailureKind> = traffic.failures.iter().filter(is_other).collect();
    if others.is_empty() {
        let seen: Vec<&str> = traffic.failures.iter().filter_map(|kind| kind.code.as_deref()).collect();
        let observed = if seen.is_empty() { "no failures".into() } else { seen.join(", ") };
        return Some(Finding::held(ID, expected, observed));
    }
    let observed = others.iter().map(|kind| kind.problem.as_str()).collect::<Vec<_>>().join(", ");
    Some(failed_by(ID, expected, observed, others))
}
