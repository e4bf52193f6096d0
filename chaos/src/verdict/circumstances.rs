//! Adds to a finding what led up to it: the earlier faults and steps, and what the apps logged at its time.

use std::collections::{BTreeMap, BTreeSet};

use skein_faults::units::seconds;

use crate::record::{Finding, LogEntry, OperationRecord, RunLogs, RunRecord};
use crate::scenario::StepRole;

/// The number of log lines that a finding shows.
const MAX_LINES: usize = 20;
/// How long before or after a finding a line may have been written, in milliseconds.
const MAX_DISTANCE_MS: u64 = 2_000;
/// The number of faults and steps that a finding shows.
const MAX_CHANGES: usize = 5;

/// The time of an operation, a request, a step or a violation.
#[derive(Debug, Clone, Copy)]
struct Period {
    from_ms: i64,
    to_ms: i64,
}

/// How far a line is from a period. Lines within it are ordered by their distance from its end, because an app logs an
/// error when it gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Distance {
    outside_ms: u64,
    from_end_ms: u64,
}

impl Period {
    fn new(from_ms: u64, to_ms: u64) -> Self {
        Self { from_ms: from_ms.cast_signed(), to_ms: to_ms.cast_signed() }
    }

    fn of_operation(record: &OperationRecord) -> Self {
        let [from_ms, to_ms] = record.span_ms();
        Self::new(from_ms, to_ms)
    }

    fn distance(self, at_ms: i64) -> Distance {
        let nearest_ms = at_ms.max(self.from_ms).min(self.to_ms);
        Distance { outside_ms: at_ms.abs_diff(nearest_ms), from_end_ms: at_ms.abs_diff(self.to_ms) }
    }
}

/// The times of a finding that has not held. Many have none, such as a count.
fn periods(finding: &Finding) -> Vec<Period> {
    if finding.held {
        return Vec::new();
    }

    let operations = finding.proof.iter().map(|step| Period::of_operation(&step.operation));
    let request = finding.request.as_ref();
    let request = request.map(|request| Period::new(request.at_ms, request.at_ms + request.took_ms as u64));
    let own = finding.during_ms.map(|[from_ms, to_ms]| Period::new(from_ms, to_ms));
    operations.chain(request).chain(own).collect()
}

/// Whether a finding would show log lines.
pub(crate) fn needs_logs(finding: &Finding) -> bool {
    !periods(finding).is_empty()
}

/// The lines that any of the findings shows.
pub(crate) fn shown_lines(findings: &[Finding], lines: &[LogEntry]) -> Vec<LogEntry> {
    let shown: BTreeSet<usize> =
        findings.iter().flat_map(|finding| nearest(lines, &periods(finding))).collect();
    shown.into_iter().map(|index| lines[index].clone()).collect()
}

pub(super) fn add(finding: &mut Finding, record: &RunRecord) {
    let periods = periods(finding);
    let Some(whole) = periods
        .iter()
        .copied()
        .reduce(|a, b| Period { from_ms: a.from_ms.min(b.from_ms), to_ms: a.to_ms.max(b.to_ms) })
    else {
        return;
    };

    finding.before = earlier_changes(finding, whole, record);
    finding.log = record.logs.as_ref().map(|logs| log_lines(logs, &periods)).unwrap_or_default();
}

/// The last faults and steps before the end of a finding. The evidence of a proof already has those during the proof.
fn earlier_changes(finding: &Finding, period: Period, record: &RunRecord) -> Vec<String> {
    let is_earlier = |at_ms: u64, ended_ms: Option<u64>| {
        if finding.proof.is_empty() {
            at_ms.cast_signed() <= period.to_ms
        } else {
            ended_ms.is_some_and(|ended_ms| ended_ms.cast_signed() < period.from_ms)
        }
    };
    let describe = |text: &str, at_ms: u64, ended_ms: Option<u64>| {
        let until = ended_ms.map(|ended_ms| format!(" to {}", seconds(ended_ms))).unwrap_or_default();
        (at_ms, format!("`{text}`, from {}{until}", seconds(at_ms)))
    };

    let mut changes = Vec::new();
    for fault in record.faults.iter().filter(|fault| fault.was_injected()) {
        if is_earlier(fault.at_ms, fault.healed_ms) {
            changes.push(describe(
                fault.injected_as.as_ref().unwrap_or(&fault.text),
                fault.at_ms,
                fault.healed_ms,
            ));
        }
    }
    for step in record.steps.iter().filter(|step| step.role == StepRole::Step) {
        let is_the_finding = finding.during_ms == Some(step.period_ms(record.length_ms));
        // A proof names only the steps that begin during it.
        if !is_the_finding && is_earlier(step.at_ms, Some(step.at_ms)) {
            changes.push(describe(&step.text, step.at_ms, step.ended_ms));
        }
    }
    changes.sort_by_key(|(at_ms, _)| *at_ms);

    let omitted = changes.len().saturating_sub(MAX_CHANGES);
    let note = (omitted > 0).then(|| format!("{omitted} more, which the time line has"));
    note.into_iter().chain(changes.into_iter().skip(omitted).map(|(_, text)| text)).collect()
}

fn log_lines(logs: &RunLogs, periods: &[Period]) -> Vec<String> {
    let describe =
        |LogEntry { at_ms, app, text }: &LogEntry| format!("{:.3} s {app} {text}", *at_ms as f64 / 1e3);
    let mut lines: Vec<String> =
        nearest(&logs.lines, periods).into_iter().map(|index| describe(&logs.lines[index])).collect();

    if lines.is_empty() {
        lines.push(format!("no line within {}", seconds(MAX_DISTANCE_MS)));
    }
    lines.extend(logs.gaps.iter().cloned());
    lines
}

/// The indexes of the lines that are nearest to the periods. Apps, periods and problems take turns, so that the lines of
/// other requests displace neither an error nor the only line of a database.
fn nearest(lines: &[LogEntry], periods: &[Period]) -> BTreeSet<usize> {
    let mut groups: BTreeMap<_, Vec<(Distance, usize)>> = BTreeMap::new();
    for (index, line) in lines.iter().enumerate() {
        let distances =
            periods.iter().enumerate().map(|(number, period)| (period.distance(line.at_ms), number));
        if let Some((distance, period)) = distances.min()
            && distance.outside_ms <= MAX_DISTANCE_MS
        {
            groups.entry((&line.app, period, reports_problem(line))).or_default().push((distance, index));
        }
    }

    let mut by_turn = Vec::new();
    for mut group in groups.into_values() {
        group.sort_unstable();
        by_turn.extend(group.into_iter().take(MAX_LINES).enumerate());
    }
    by_turn.sort_unstable();
    by_turn.into_iter().take(MAX_LINES).map(|(_turn, (_distance, index))| index).collect()
}

/// Logs have no common format, but nearly all name their levels and exceptions with these words.
fn reports_problem(line: &LogEntry) -> bool {
    let text = line.text.to_ascii_lowercase();
    ["error", "exception", "fatal", "panic", "warn"].iter().any(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(app: &str, at_ms: i64) -> LogEntry {
        LogEntry { at_ms, app: app.parse().unwrap(), text: String::new() }
    }

    #[test]
    fn each_app_and_each_operation_gets_its_nearest_lines_and_errors() {
        let mut lines: Vec<LogEntry> = (0..3_000).map(|number| line("web", number * 10)).collect();
        let error = LogEntry { text: "ERROR timed out".into(), ..line("web", 4_500) };
        lines.extend([line("db", 3_500), line("db", 12_000), error.clone()]);
        let write = Period::new(4_000, 5_000);
        let read = Period::new(20_000, 20_010);

        let shown: Vec<&LogEntry> =
            nearest(&lines, &[write, read]).into_iter().map(|index| &lines[index]).collect();

        assert_eq!(shown.len(), MAX_LINES);
        for expected in [line("db", 3_500), line("web", 5_000), line("web", 20_000), error] {
            assert!(shown.contains(&&expected), "{expected:?} is not among {shown:?}");
        }
        for unexpected in [line("db", 12_000), line("web", 4_000)] {
            assert!(!shown.contains(&&unexpected), "{shown:?}");
        }
    }
}
