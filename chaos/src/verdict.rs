//! The two verdicts of a run: whether the faults happened, and whether the app survived them.

mod circumstances;
mod ids;
mod requests;
mod timing;
mod workloads;

pub(crate) use self::circumstances::{needs_logs, shown_lines};
pub(crate) use self::requests::failure_lines;
use skein_faults::units::seconds;

use self::workloads::Judge;
use crate::record::{Finding, RunRecord, Verdicts, ViolationRecord};
use crate::scenario::{Counted, ExpectedCount, StepRole};

impl RunRecord {
    /// Adds that the effects of the run could not be undone afterwards, which fails the run.
    #[must_use]
    pub fn with_failed_cleanup(mut self, error: String) -> Self {
        self.violations.push(ViolationRecord {
            at_ms: self.length_ms,
            invariant: ids::CLEANUP.into(),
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
    let mut happened = check_faults(record);
    let mut survived = check_expectations(record);
    ids::number_repetitions(&mut happened);
    ids::number_repetitions(&mut survived);
    for finding in &mut survived {
        finding.about_time = timing::is_about_time(finding, record);
        circumstances::add(finding, record);
    }

    let mut not_checked = not_checked(record);
    not_checked.extend(untried_effects(record));
    Verdicts { happened, survived, not_checked }
}

/// Checks that nodes and links confirm every fault.
fn check_faults(record: &RunRecord) -> Vec<Finding> {
    const UNUSED: &str = "nothing used what it breaks, or it was healed too early: let it last longer";
    let findings = record.faults.iter().map(|fault| {
        let id = format!("fault.{}", fault.text);
        let expected = format!("{} at {}", fault.text, seconds(fault.at_ms));
        // `check_healings` reports the faults that could not be healed.
        match (fault.error.as_ref().filter(|_| !fault.healing_failed), &fault.seen) {
            (Some(error), _) => Finding::failed(id, expected, error.clone(), Vec::new()),
            (None, Some(confirmation)) => Finding::held(
                id,
                expected,
                format!("{}, after {}", confirmation.text, seconds(confirmation.after_ms)),
            ),
            (None, None) => Finding::failed(
                id,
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
    let mut findings = requests::check(record);
    findings.extend(record.workloads.iter().flat_map(|workload| Judge { run: record, workload }.findings()));
    findings.extend(check_regions(record));
    findings.extend(check_starts(record));
    findings.extend(check_repetitions(record));
    findings.extend(
        record.expect.counts.iter().zip(&record.counts).map(|(limits, seen)| check_count(limits, *seen)),
    );
    findings.extend(check_steps(record));
    findings.extend(check_healings(record));
    findings.extend(check_agreement(record));
    findings.extend(check_invariants(record));
    findings
}

/// What a reader might take for checked, and was not.
fn not_checked(record: &RunRecord) -> Vec<String> {
    let expectations = || record.loads.iter().map(|load| &load.expect).chain([&record.expect]);
    let mut gaps: Vec<String> =
        record.workloads.iter().flat_map(|workload| Judge { run: record, workload }.not_checked()).collect();
    if !record.workloads.is_empty() && record.loads.is_empty() {
        return gaps;
    }
    let mut add = |what: &str, why: &str| gaps.push(format!("{what}: not checked; {why}"));
    match &record.writes {
        Some(writes) if writes.acknowledged + writes.executed > 0 => {}
        Some(_) => add("writes", "the app has acknowledged and executed none"),
        None if !record.workloads.is_empty() && record.loads.iter().all(|load| !load.writes) => {}
        None if record.loads.is_empty() => add("writes", "that is left to your commands"),
        None if record.loads.iter().all(|load| !load.writes) => add("writes", "no load sends any"),
        None if record.expect.repeated_requests.is_some() => add("writes", "the app does not list them"),
        None => add("writes", "a [[workload]] finds lost and repeated ones"),
    }
    if expectations().all(|expect| expect.p99.is_none() && expect.percentiles.is_empty()) {
        add("latency", "no percentile is expected, such as `p99`");
    }
    if record.traffic.failed > 0 && expectations().all(|expect| expect.recovered_within.is_none()) {
        add("time to recover", "`recovered_within` limits it");
    }
    if record.loads.is_empty() {
        let commands = || record.steps.iter().filter(|step| step.role == StepRole::Load);
        let ended_ms = commands().filter_map(|step| step.ended_ms).max().unwrap_or(u64::MAX);
        for fault in record.faults.iter().filter(|fault| fault.at_ms > ended_ms) {
            add(
                &format!("the app under `{}`", fault.text),
                &format!("the load had ended at {}", seconds(ended_ms)),
            );
        }
    }
    gaps
}

/// What a reader might take for an effect of the injected faults, and is none.
fn untried_effects(record: &RunRecord) -> Vec<String> {
    let injected = record.faults.iter().filter(|fault| fault.was_injected());
    let kinds: Vec<&str> = injected.filter_map(|fault| fault.text.split(' ').next()).collect();

    let mut gaps = Vec::new();
    if let Some(kind) = kinds.iter().find(|kind| matches!(**kind, "kill" | "crash")) {
        gaps.push(format!(
            "a loss of power: not checked; `{kind}` keeps data that was written and not synced"
        ));
    }
    if kinds.contains(&"skew") {
        gaps.push("a wrong clock in the app: not checked; `skew` changes only the clock of the node".into());
    }
    gaps
}

fn check_regions(record: &RunRecord) -> Option<Finding> {
    const ID: &str = "served_from";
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
    if answers.is_empty() {
        return Some(Finding::new(ID, expected, false, "no Machine has answered".into()));
    }
    Some(Finding::new(ID, expected, !elsewhere, observed))
}

fn check_starts(record: &RunRecord) -> Option<Finding> {
    const ID: &str = "machines_started";
    let most = record.expect.machines_started?;
    let starts = &record.starts;
    let expected = format!("at most {most} Machines are started");
    if starts.len() <= most as usize {
        return Some(Finding::held(ID, expected, starts.len().to_string()));
    }
    let line = |start: &crate::record::StartRecord| {
        format!("{} ({}) at {}", start.machine, start.region, seconds(start.at_ms))
    };
    Some(Finding::failed(ID, expected, starts.len().to_string(), starts.iter().take(20).map(line).collect()))
}

fn check_repetitions(record: &RunRecord) -> Option<Finding> {
    const ID: &str = "repeated_requests";
    let most = record.expect.repeated_requests?;
    let expected = match most {
        0 => "no write is executed twice".to_owned(),
        most => format!("at most {most} writes are executed twice"),
    };
    let Some(writes) = &record.writes else {
        let how = "let the app answer GET /writes with a JSON list of the Fly-Request-Id of each write that it has executed";
        return Some(Finding::failed(
            ID,
            expected,
            "the app does not list its writes".into(),
            vec![how.into()],
        ));
    };
    let observed = format!("{} of {} executed writes", writes.repeated.len(), writes.executed);
    if writes.repeated.len() as u64 <= most {
        return Some(Finding::held(ID, expected, observed));
    }
    let evidence = writes.repeated.iter().take(10).map(|id| format!("skein explain {id}")).collect();
    Some(Finding::failed(ID, expected, observed, evidence))
}

fn check_count(limits: &ExpectedCount, seen: Option<u64>) -> Finding {
    let least = limits.at_least.unwrap_or(0);
    let most = limits.at_most.unwrap_or(u64::MAX);
    let range = match (limits.at_least, limits.at_most) {
        (Some(_), Some(_)) => format!("{least} to {most}"),
        (None, Some(_)) => format!("at most {most}"),
        (_, None) => format!("at least {least}"),
    };
    let id = match &limits.counted {
        Counted::Metric(name) => format!("count.metric.{name}"),
        Counted::Log(text) => format!("count.log.{text}"),
    };
    let expected = format!("{} is {range}", limits.counted);
    let Some(seen) = seen else {
        let how = "`/metrics` of a node lists the names; a metric appears with its first value";
        return Finding::failed(id, expected, "no node has this metric".into(), vec![how.into()]);
    };
    Finding::new(id, expected, (least..=most).contains(&seen), seen.to_string())
}

fn check_steps(record: &RunRecord) -> Vec<Finding> {
    let findings = record.steps.iter().map(|step| {
        let id = match step.role {
            StepRole::Step => format!("step.{}", step.text),
            StepRole::Load => format!("step.load.{}", step.text),
            StepRole::Check => format!("step.check.{}", step.text),
        };
        let within = step.within_ms.map(|limit| format!(" within {}", seconds(limit))).unwrap_or_default();
        let expected = match &step.fails_with {
            _ if step.killed => format!("`{}` does not fail before it is killed", step.text),
            None => format!("`{}` succeeds{within}", step.text),
            Some(words) => format!("`{}` is refused{within}: {words}", step.text),
        };
        let finding = match (&step.error, step.ended_ms) {
            (Some(error), _) => Finding::failed(id, expected, error.clone(), Vec::new()),
            (None, Some(ended)) => {
                let took_ms = ended.saturating_sub(step.at_ms);
                let held = step.within_ms.is_none_or(|limit| took_ms <= limit);
                Finding::new(id, expected, held, format!("after {}", seconds(took_ms)))
            }
            (None, None) => Finding::failed(id, expected, "it did not end before the run".into(), Vec::new()),
        };
        let lines: Vec<&str> = step.output.trim_end().lines().collect();
        let last = &lines[lines.len().saturating_sub(if finding.held { 5 } else { 40 })..];
        let evidence = last.iter().map(|line| (*line).to_owned()).collect();
        Finding { evidence, during_ms: Some(step.period_ms(record.length_ms)), ..finding }
    });
    findings.collect()
}

/// Reports the faults that could not be healed.
fn check_healings(record: &RunRecord) -> Vec<Finding> {
    let unhealed = record.faults.iter().filter(|fault| fault.healing_failed);
    let findings = unhealed.map(|fault| {
        let id = format!("healed.{}", fault.text);
        let expected = format!("{} at {} is healed", fault.text, seconds(fault.at_ms));
        Finding::failed(id, expected, fault.error.clone().unwrap_or_default(), Vec::new())
    });
    findings.collect()
}

fn check_agreement(record: &RunRecord) -> Option<Finding> {
    const ID: &str = "agree_within";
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
        return Some(Finding::held(ID, expected, observed));
    }
    Some(Finding::failed(ID, expected, observed, slowest.difference.iter().cloned().collect()))
}

fn check_invariants(record: &RunRecord) -> Vec<Finding> {
    let findings = record.violations.iter().map(|violation| {
        let when = match violation.times {
            1 => format!("at {}", seconds(violation.at_ms)),
            times => format!("first at {}, {times} times", seconds(violation.at_ms)),
        };
        let evidence = [when].into_iter().chain(violation.explanation.iter().cloned()).collect();
        let id = ids::of_invariant(&violation.invariant);
        let finding = Finding::failed(id, violation.invariant.clone(), violation.seen.clone(), evidence);
        Finding { during_ms: Some([violation.at_ms; 2]), ..finding }
    });
    findings.collect()
}
