//! Checks what is expected of the history of a workload, and tells each violation by the operations that prove it.

mod claims;
mod rules;

use std::collections::BTreeSet;

use skein_consistency::{Action, Outcome};
use skein_faults::units::seconds;
use skein_model::RegionCode;

use crate::record::{Answer, Cap, Finding, OperationRecord, Phase, ProofStep, RunRecord, WorkloadRecord};
use crate::scenario::StepRole;
use crate::workloads::{Mode, Reads};

/// How long a fault of the cluster may still delay requests after its end, in milliseconds.
const AFTERMATH_MS: u64 = 3_000;

pub(super) struct Judge<'r> {
    pub(super) run: &'r RunRecord,
    pub(super) workload: &'r WorkloadRecord,
}

impl Judge<'_> {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = match self.workload.kind.mode() {
            Mode::Reads(kind) => self.findings_of_reads(kind),
            Mode::Volleys => self.findings_of_claims(),
        };
        findings.extend(self.check_patience());
        findings
    }

    fn findings_of_reads(&self, kind: &dyn Reads) -> Vec<Finding> {
        let mut findings = vec![self.check_use(), self.check_final_reads()];
        findings.extend(self.check_recovery());
        for rule in self.rules(kind).into_iter().filter(|rule| rule.is_expected) {
            let proof = if rule.answer == Answer::Yes { &[][..] } else { rule.proof };
            findings.push(self.finding(rule.key, &rule.text, rule.answer, rule.observed, proof));
        }
        findings
    }

    /// The rules that are not expected, each with what was seen, and the limits of the others.
    pub(super) fn not_checked(&self) -> Vec<String> {
        let WorkloadRecord { name, kind, keys, expect, exempt, cap, .. } = self.workload;
        let (rules, can_write_again) = match kind.mode() {
            Mode::Reads(kind) => (self.rules(kind), true),
            // The run has used up the keys of a list.
            Mode::Volleys => (Vec::new(), keys.is_empty()),
        };
        let rules = rules.into_iter().filter(|rule| !rule.is_expected);
        let mut gaps: Vec<String> =
            rules.map(|rule| format!("{name}: `{}`: not checked; {}", rule.key, rule.observed)).collect();

        if can_write_again && !expect.writes_again {
            gaps.push(format!("{name}: `writes_again`: not checked; no write was tried after healing"));
        }
        for region in exempt {
            gaps.push(format!(
                "{name}: {region} after healing: not checked; the scenario has removed or stopped a node or an app there"
            ));
        }
        if let Some(Cap { unlisted, .. }) = cap {
            gaps.push(format!(
                "{name}: duplicates of {unlisted} items, and whether full lists are stale: not checked; the list leaves items out"
            ));
        }
        gaps
    }

    /// The indexes of the operations that satisfy a condition.
    fn select(&self, condition: impl Fn(&OperationRecord) -> bool) -> Vec<usize> {
        let history = &self.workload.history;
        (0..history.len()).filter(|index| condition(&history[*index])).collect()
    }

    /// The writes before the final reads, which are the ones that these look for.
    fn writes(&self, outcome: Outcome) -> Vec<usize> {
        self.select(|record| {
            record.operation.action.is_write()
                && record.operation.outcome == outcome
                && record.phase != Some(Phase::AfterHealing)
        })
    }

    fn reads(&self) -> Vec<usize> {
        self.select(|record| !record.operation.action.is_write() && record.is_done())
    }

    /// The calibration has shown that the requests work. A run without any write of its own still says nothing.
    fn check_use(&self) -> Finding {
        let finding = |answer, observed, proof: &[usize]| {
            self.finding(
                "writes_and_reads",
                "clients write, and read what was written",
                answer,
                observed,
                proof,
            )
        };
        let WorkloadRecord { history, without_id, .. } = self.workload;
        let [done, refused, unknown] =
            [Outcome::Done, Outcome::NotDone, Outcome::Unknown].map(|outcome| self.writes(outcome));
        let mut counts =
            format!("{} writes done, {} not done, {} unknown", done.len(), refused.len(), unknown.len());
        if let repeated @ 1.. = self.select(|record| record.operation.repeated).len() {
            counts += &format!(", {repeated} perhaps repeated by the proxy");
        }

        let of_run = self.select(|record| record.phase.is_none() && record.operation.action.is_write());
        if !of_run.iter().any(|write| history[*write].is_done()) {
            let observed = format!(
                "the app has acknowledged none of {} writes between the calibration and the end of the load",
                of_run.len()
            );
            let answer = if of_run.is_empty() { Answer::Undecided } else { Answer::No };
            return finding(answer, observed, &of_run[..of_run.len().min(1)]);
        }
        if without_id.count > 0 {
            let observed = format!("{} answers to writes had no id; `id` says where it is", without_id.count);
            return finding(Answer::Undecided, observed, &without_id.proof);
        }
        finding(Answer::Yes, format!("{counts}; {} reads", self.reads().len()), &[])
    }

    fn check_recovery(&self) -> Option<Finding> {
        let WorkloadRecord { expect, history, not_writing, .. } = self.workload;
        if !expect.writes_again {
            return None;
        }
        let finding = |answer, observed, proof: &[usize]| {
            self.finding(
                "writes_again",
                "each region takes writes again after healing",
                answer,
                observed,
                proof,
            )
        };

        let Some((region, [first, last])) = not_writing.first_key_value() else {
            let writes =
                history.iter().filter(|record| record.operation.action.is_write() && record.is_done());
            let late = writes.filter(|write| write.phase == Some(Phase::AfterHealing));
            let regions: BTreeSet<&str> = late.map(|write| write.from.as_str()).collect();
            return (!regions.is_empty())
                .then(|| finding(Answer::Yes, Vec::from_iter(regions).join(", "), &[]));
        };
        let regions: Vec<&str> = not_writing.keys().map(RegionCode::as_str).collect();
        let tried_ms = history[*last].span_ms()[1] - history[*first].span_ms()[0];
        let observed = format!("{} took none in {}", regions.join(", "), seconds(tried_ms));
        let last_success =
            self.writes(Outcome::Done).into_iter().rfind(|write| history[*write].from == *region);
        Some(finding(Answer::No, observed, &Vec::from_iter(last_success.into_iter().chain([*last]))))
    }

    fn check_final_reads(&self) -> Finding {
        let finding = |answer, observed, proof: &[usize]| {
            self.finding("final_reads", "each region reads everything after healing", answer, observed, proof)
        };
        let all = self.select(|record| record.operation.is_final).len();
        let failed = self.select(|record| record.operation.is_final && !record.is_done());
        let mut proof = Vec::new();
        if let Some(&last) = failed.first() {
            // The failures began after the last success of that region.
            let region = self.workload.history[last].from;
            proof.extend(self.select(|record| record.from == region && record.is_done()).last());
            proof.push(last);
        }
        if all == 0 {
            return finding(Answer::Undecided, "no region is left that answers".to_owned(), &[]);
        }

        let mut observed = format!("{} of {all} final reads succeeded", all - failed.len());
        let silent: BTreeSet<&str> =
            failed.iter().map(|read| self.workload.history[*read].from.as_str()).collect();
        if !silent.is_empty() {
            observed += &format!("; those in {} kept failing", Vec::from_iter(silent).join(", "));
        }
        finding(answer(failed.is_empty()), observed, &proof)
    }

    /// The app is not blamed for the time in which a request could not reach it, or it was stopped itself.
    fn check_patience(&self) -> Option<Finding> {
        let limit_ms = self.workload.expect.answered_within?.as_millis() as u64;
        let history = &self.workload.history;
        let is_excused = |record: &OperationRecord| {
            let [start_ms, end_ms] = record.span_ms();
            let from_ms = start_ms.saturating_sub(AFTERMATH_MS);
            // The slow response may be the last of several.
            let to_ms = end_ms.saturating_sub(record.waited_us / 1_000) + limit_ms;
            if record.phase == Some(Phase::Calibration) {
                return record.hindered;
            }
            let mut steps = self.run.steps.iter().filter(|step| step.role == StepRole::Step);
            record.hindered
                || self.run.faults.iter().any(|fault| !fault.of_dependency && fault.overlaps(from_ms, to_ms))
                || steps.any(|step| step.at_ms <= to_ms && step.ended_ms.is_none_or(|ended| ended >= from_ms))
        };
        let slow = self.select(|record| record.waited_us > limit_ms * 1_000);
        let (excused, late): (Vec<usize>, Vec<usize>) =
            slow.into_iter().partition(|index| is_excused(&history[*index]));
        let mut observed = format!("{} of {} operations took longer", late.len(), history.len());
        if !excused.is_empty() {
            observed += &format!(", without {} that met a fault on their way to the app", excused.len());
        }
        let rule = format!("the app answers within {}", seconds(limit_ms));
        Some(self.finding(
            "answered_within",
            &rule,
            answer(late.is_empty()),
            observed,
            &late[..late.len().min(1)],
        ))
    }

    fn finding(&self, key: &str, rule: &str, answer: Answer, observed: String, proof: &[usize]) -> Finding {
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
        let name = &self.workload.name;
        let finding = Finding::new(
            format!("workload.{name}.{key}"),
            format!("{name}: {rule}"),
            answer == Answer::Yes,
            observed,
        );
        Finding { evidence, proof, undecided: answer == Answer::Undecided, ..finding }
    }

    /// The faults and steps between the first and the last operation of a proof.
    fn fault_lines(&self, proof: &[ProofStep]) -> Vec<String> {
        let Some([from_ms, to_ms]) = ProofStep::span_ms(proof) else { return Vec::new() };
        if proof.iter().all(|step| step.operation.phase == Some(Phase::Calibration)) {
            return vec!["this was during the calibration, before any fault".to_owned()];
        }
        let faults = self.run.faults.iter().filter(|fault| fault.overlaps(from_ms, to_ms)).map(|fault| {
            let until = fault.healed_ms.map(|healed| format!(" to {}", seconds(healed))).unwrap_or_default();
            format!(
                "meanwhile: `{}`, from {}{until}",
                fault.injected_as.as_ref().unwrap_or(&fault.text),
                seconds(fault.at_ms)
            )
        });
        let steps = self
            .run
            .steps
            .iter()
            .filter(|step| step.at_ms <= to_ms && step.ended_ms.is_none_or(|ended| ended >= from_ms));
        let lines: Vec<String> = faults
            .chain(steps.map(|step| format!("meanwhile: `{}`, at {}", step.text, seconds(step.at_ms))))
            .collect();
        if lines.is_empty() { vec!["no fault was active meanwhile".to_owned()] } else { lines }
    }
}

fn answer(holds: bool) -> Answer {
    if holds { Answer::Yes } else { Answer::No }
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
