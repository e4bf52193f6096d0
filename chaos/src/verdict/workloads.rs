//! Checks what is expected of the history of a workload, and tells each violation by the operations that prove it.

use skein_consistency::{Action, Outcome, Violations};

use crate::record::{Finding, OperationRecord, ProofStep, RunRecord, WorkloadRecord};
use crate::scenario::StepRole;
use crate::units::seconds;

/// How long a fault of the cluster may still delay requests after its end, in milliseconds.
const AFTERMATH_MS: u64 = 3_000;

pub(super) struct Judge<'r> {
    pub(super) run: &'r RunRecord,
    pub(super) workload: &'r WorkloadRecord,
}

/// A rule that a workload can expect.
struct Rule<'r> {
    /// Its key in `expect`.
    key: &'static str,
    is_expected: bool,
    text: String,
    observed: String,
    violations: &'r Violations,
    holds: bool,
}

impl<'r> Judge<'r> {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.check_use()];
        // Otherwise a wrong template would look like lost writes.
        if findings[0].held {
            findings.push(self.check_final_reads());
            for rule in self.rules().into_iter().filter(|rule| rule.is_expected) {
                let proof = if rule.holds { &[][..] } else { &rule.violations.proof };
                findings.push(self.finding(&rule.text, rule.holds, rule.observed, proof));
            }
            findings.extend(self.check_patience());
        }
        findings
    }

    /// The rules that are not expected, each with what was seen.
    pub(super) fn not_checked(&self) -> Vec<String> {
        let name = &self.workload.name;
        if !self.check_use().held {
            return vec![format!("{name}: its history: not checked; writes and reads have to work first")];
        }
        let rules = self.rules().into_iter().filter(|rule| !rule.is_expected);
        rules.map(|rule| format!("{name}: `{}`: not checked; {}", rule.key, rule.observed)).collect()
    }

    /// The indexes of the operations that satisfy a condition.
    fn select(&self, condition: impl Fn(&OperationRecord) -> bool) -> Vec<usize> {
        let history = &self.workload.history;
        (0..history.len()).filter(|index| condition(&history[*index])).collect()
    }

    fn writes(&self, outcome: Outcome) -> Vec<usize> {
        self.select(|record| record.operation.action.is_write() && record.operation.outcome == outcome)
    }

    fn reads(&self) -> Vec<usize> {
        self.select(|record| !record.operation.action.is_write() && record.is_done())
    }

    /// A history in which nothing was written or read has no anomaly, and says nothing.
    fn check_use(&self) -> Finding {
        const RULE: &str = "clients write, and read what was written";
        let WorkloadRecord { history, without_id, .. } = self.workload;
        let [done, refused, unknown] =
            [Outcome::Done, Outcome::NotDone, Outcome::Unknown].map(|outcome| self.writes(outcome));
        let mut counts =
            format!("{} writes done, {} not done, {} unknown", done.len(), refused.len(), unknown.len());
        if let repeated @ 1.. = self.select(|record| record.operation.repeated).len() {
            counts += &format!(", {repeated} perhaps repeated by the proxy");
        }
        if done.is_empty() {
            let example = Vec::from_iter(refused.first().or(unknown.first()).copied());
            return self.finding(
                RULE,
                false,
                format!("the app has acknowledged no write: {counts}"),
                &example,
            );
        }
        if without_id.count > 0 {
            let observed = format!("{} answers to writes had no id; `id` says where it is", without_id.count);
            return self.finding(RULE, false, observed, &without_id.proof);
        }
        if !history.iter().any(|record| record.is_done() && record.operation.action.has_seen_a_write()) {
            let last_read = history.iter().rposition(|record| !record.operation.action.is_write());
            let observed = format!(
                "no read has returned any of {} written values; do the templates match the app?",
                done.len()
            );
            return self.finding(
                RULE,
                false,
                observed,
                &Vec::from_iter([done[0]].into_iter().chain(last_read)),
            );
        }
        self.finding(RULE, true, format!("{counts}; {} reads", self.reads().len()), &[])
    }

    fn check_final_reads(&self) -> Finding {
        let all = self.select(|record| record.operation.is_final).len();
        let failed = self.select(|record| record.operation.is_final && !record.is_done());
        let mut proof = Vec::new();
        if let Some(&last) = failed.first() {
            // The failures began after the last success of that region.
            let region = self.workload.history[last].from;
            proof.extend(self.select(|record| record.from == region && record.is_done()).last());
            proof.push(last);
        }
        let observed = format!("{} of {all} final reads succeeded", all - failed.len());
        self.finding("each region reads everything after healing", failed.is_empty(), observed, &proof)
    }

    fn rules(&self) -> Vec<Rule<'r>> {
        let WorkloadRecord { expect, analysis, kind, history, .. } = self.workload;
        let writes = self.writes(Outcome::Done).len();
        let reads = self.reads().len();
        let rule = |key, is_expected, text: &str, violations: &'r Violations, rest: String| Rule {
            key,
            is_expected,
            text: text.to_owned(),
            observed: format!("{} {rest}", violations.count),
            violations,
            holds: violations.count == 0,
        };
        let regions: String =
            analysis.lost_in.iter().map(|(region, count)| format!(", {count} in {region}")).collect();
        let missing = kind.describe_loss(writes) + &regions;
        let mut lost = rule(
            "no_lost_writes",
            expect.no_lost_writes,
            "no acknowledged write is lost",
            &analysis.lost,
            missing,
        );
        if lost.holds && !self.check_final_reads().held {
            lost = Rule { is_expected: false, observed: "final reads have failed".into(), ..lost };
        }
        let mut twice = rule(
            "no_duplicates",
            expect.no_duplicates,
            "no write is applied twice",
            &analysis.duplicates,
            "items are listed more than once".into(),
        );
        if !history.iter().any(|record| matches!(record.operation.action, Action::List { .. })) {
            twice.observed = "only the `list` of a set shows them".into();
        } else if analysis.duplicates.count >= writes as u64 {
            twice.observed +=
                ", that is all; if a page shows each value twice, `pattern` says which one counts";
        }
        let mut rules = vec![
            lost,
            twice,
            rule(
                "read_your_writes",
                expect.read_your_writes,
                "a client reads its own writes",
                &analysis.missed_own_writes,
                format!("of {reads} reads missed one"),
            ),
            rule(
                "monotonic_reads",
                expect.monotonic_reads,
                "a client never goes back in time",
                &analysis.steps_back,
                format!("of {reads} reads went back"),
            ),
            self.staleness(),
        ];
        if kind.overwrites() {
            rules.push(rule(
                "linearizable",
                expect.linearizable,
                "each key is linearizable",
                &analysis.not_linearizable,
                "keys are not".into(),
            ));
        }
        rules
    }

    fn staleness(&self) -> Rule<'r> {
        let WorkloadRecord { expect, analysis, .. } = self.workload;
        let limit_ms = expect.max_staleness.unwrap_or_default().as_millis() as u64;
        let worst = analysis
            .staleness_ms
            .iter()
            .map(|(region, seconds)| (region, seconds.iter().copied().fold(0.0, f64::max).ceil() as u64));
        let regions: Vec<String> =
            worst.clone().map(|(region, ms)| format!("{} in {region}", seconds(ms))).collect();
        Rule {
            key: "max_staleness",
            is_expected: expect.max_staleness.is_some(),
            text: format!("reads are stale for at most {}", seconds(limit_ms)),
            observed: format!("{} reads were stale, by up to {}", analysis.stale.count, regions.join(", ")),
            violations: &analysis.stale,
            holds: worst.into_iter().all(|(_, ms)| ms <= limit_ms),
        }
    }

    /// The app is not blamed for the time in which a request could not reach it, or it was stopped itself.
    fn check_patience(&self) -> Option<Finding> {
        let limit_ms = self.workload.expect.answered_within?.as_millis() as u64;
        let history = &self.workload.history;
        let is_excused = |record: &OperationRecord| {
            let from_ms = (record.operation.start_us.unsigned_abs() / 1_000).saturating_sub(AFTERMATH_MS);
            let to_ms = (record.operation.end_us.unsigned_abs() / 1_000)
                .min(record.operation.start_us.unsigned_abs() / 1_000 + limit_ms);
            let mut steps = self.run.steps.iter().filter(|step| step.role == StepRole::Step);
            record.hindered
                || self.run.faults.iter().any(|fault| !fault.of_dependency && fault.overlaps(from_ms, to_ms))
                || steps.any(|step| step.at_ms <= to_ms && step.ended_ms.is_none_or(|ended| ended >= from_ms))
        };
        let slow = self.select(|record| {
            record.operation.end_us.unsigned_abs() - record.operation.start_us.unsigned_abs()
                > limit_ms * 1_000
        });
        let (excused, late): (Vec<usize>, Vec<usize>) =
            slow.into_iter().partition(|index| is_excused(&history[*index]));
        let mut observed = format!("{} of {} operations took longer", late.len(), history.len());
        if !excused.is_empty() {
            observed += &format!(", without {} that met a fault on their way to the app", excused.len());
        }
        let rule = format!("the app answers within {}", seconds(limit_ms));
        Some(self.finding(&rule, late.is_empty(), observed, &late[..late.len().min(1)]))
    }

    fn finding(&self, rule: &str, held: bool, observed: String, proof: &[usize]) -> Finding {
        let mut operations: Vec<&OperationRecord> =
            proof.iter().map(|index| &self.workload.history[*index]).collect();
        operations.sort_by_key(|record| record.operation.start_us);
        let about = operations.iter().find_map(|record| {
            let Action::Write { value, .. } = record.operation.action else { return None };
            Some(value)
        });
        let step = |record: &OperationRecord| ProofStep {
            text: self.workload.describe(record, about),
            operation: record.clone(),
        };
        let proof: Vec<ProofStep> = operations.into_iter().map(step).collect();
        let evidence = proof.iter().flat_map(step_lines).chain(self.fault_lines(&proof)).collect();
        let id = format!("workload.{}.{rule}", self.workload.name);
        Finding {
            evidence,
            proof,
            ..Finding::new(id, format!("{}: {rule}", self.workload.name), held, observed)
        }
    }

    /// The faults and steps between the first and the last operation of a proof.
    fn fault_lines(&self, proof: &[ProofStep]) -> Vec<String> {
        let Some([from_ms, to_ms]) = ProofStep::span_ms(proof) else { return Vec::new() };
        let faults = self.run.faults.iter().filter(|fault| fault.overlaps(from_ms, to_ms)).map(|fault| {
            let until = fault.healed_ms.map(|healed| format!(" to {}", seconds(healed))).unwrap_or_default();
            format!(
                "meanwhile: `{}`, from {}{until}",
                fault.injected_as.as_ref().unwrap_or(&fault.text),
                seconds(fault.at_ms)
            )
        });
        let steps = self.run.steps.iter().filter(|step| (from_ms..=to_ms).contains(&step.at_ms));
        let lines: Vec<String> = faults
            .chain(steps.map(|step| format!("meanwhile: `{}`, at {}", step.text, seconds(step.at_ms))))
            .collect();
        if lines.is_empty() { vec!["no fault was active meanwhile".to_owned()] } else { lines }
    }
}

fn step_lines(ProofStep { text, operation: record }: &ProofStep) -> [String; 2] {
    let OperationRecord { operation, request, trace_id, status, detail, machine, served_from, .. } = record;
    let answer = status.map(|status| format!("{status} {detail}")).unwrap_or(detail.clone());
    let machine = machine.map(|machine| format!(", Machine {machine}")).unwrap_or_default();
    let region = served_from.map(|region| format!(" in {region}")).unwrap_or_default();
    [
        format!("{:.3} to {:.3} s: {text}", operation.start_us as f64 / 1e6, operation.end_us as f64 / 1e6),
        format!("  {request} → {}{machine}{region}, trace {trace_id}", answer.trim_end()),
    ]
}
