//! Checks what is expected of the history of a workload, and tells each violation by the operations that prove it.

use std::collections::BTreeSet;

use skein_consistency::{Action, Outcome, Violations};
use skein_faults::units::seconds;
use skein_model::RegionCode;

use crate::record::{Answer, Cap, Finding, OperationRecord, Phase, ProofStep, RunRecord, WorkloadRecord};
use crate::scenario::StepRole;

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
    proof: &'r [usize],
    answer: Answer,
}

impl<'r> Rule<'r> {
    fn new(key: &'static str, is_expected: bool, text: &str) -> Self {
        Self {
            key,
            is_expected,
            text: text.to_owned(),
            observed: String::new(),
            proof: &[],
            answer: Answer::Yes,
        }
    }

    /// The rule holds without violations. `rest` follows their number.
    fn counting(self, violations: &'r Violations, rest: &str) -> Self {
        let Violations { count, proof } = violations;
        Self { observed: format!("{count} {rest}"), proof, answer: answer(*count == 0), ..self }
    }

    /// The final reads have a finding of their own, so the rule is only listed as not checked.
    fn without_final_reads(self) -> Self {
        Self { is_expected: false, observed: "final reads have failed".into(), ..self }
    }
}

fn answer(holds: bool) -> Answer {
    if holds { Answer::Yes } else { Answer::No }
}

fn describe_cap(cap: &Cap) -> String {
    let (cause, remedy) = if cap.has_unstable_order {
        ("its pages repeat items, so they may skip others".to_owned(), "sort the list by a unique field")
    } else {
        let cause =
            format!("it stays at {} items although more are written, so it has a cap or pages", cap.length);
        (cause, "name the further pages by `next`, or by {page}, {offset} or {cursor} in `list`")
    };
    format!(
        "the list lacks {} writes, but {cause}; add a `read` for one item, or {remedy}",
        cap.unchecked.count
    )
}

impl<'r> Judge<'r> {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.check_use(), self.check_final_reads()];
        findings.extend(self.check_recovery());
        for rule in self.rules().into_iter().filter(|rule| rule.is_expected) {
            let proof = if rule.answer == Answer::Yes { &[][..] } else { rule.proof };
            findings.push(self.finding(rule.key, &rule.text, rule.answer, rule.observed, proof));
        }
        findings.extend(self.check_patience());
        findings
    }

    /// The rules that are not expected, each with what was seen, and the limits of the others.
    pub(super) fn not_checked(&self) -> Vec<String> {
        let WorkloadRecord { name, expect, exempt, cap, .. } = self.workload;
        let rules = self.rules().into_iter().filter(|rule| !rule.is_expected);
        let mut gaps: Vec<String> =
            rules.map(|rule| format!("{name}: `{}`: not checked; {}", rule.key, rule.observed)).collect();

        if !expect.writes_again {
            gaps.push(format!("{name}: `writes_again`: not checked; no write was tried after healing"));
        }
        for region in exempt {
            gaps.push(format!(
                "{name}: {region} after healing: not checked; the scenario has removed or stopped a node or an app there"
            ));
        }
        if let Some(Cap { unlisted, .. }) = cap {
            gaps.push(format!(
                "{name}: duplicates of {unlisted} items: not checked; the list leaves them out"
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
        let all = self.select(|record| record.operation.is_final).len();
        let failed = self.select(|record| record.operation.is_final && !record.is_done());
        let mut proof = Vec::new();
        if let Some(&last) = failed.first() {
            // The failures began after the last success of that region.
            let region = self.workload.history[last].from;
            proof.extend(self.select(|record| record.from == region && record.is_done()).last());
            proof.push(last);
        }
        let (answer, observed) = match (all, failed.len()) {
            (0, _) => (Answer::Undecided, "no region is left that answers".to_owned()),
            (_, failures) => {
                (answer(failures == 0), format!("{} of {all} final reads succeeded", all - failures))
            }
        };
        self.finding("final_reads", "each region reads everything after healing", answer, observed, &proof)
    }

    fn rules(&self) -> Vec<Rule<'r>> {
        let WorkloadRecord { expect, analysis, kind, .. } = self.workload;
        let reads = self.reads().len();
        let mut rules = vec![
            self.losses(),
            self.duplicates(),
            Rule::new("no_refused_writes", expect.no_refused_writes, "no refused write is visible").counting(
                &analysis.visible_refusals,
                &format!("of {} were read", self.writes(Outcome::NotDone).len()),
            ),
            self.convergence(),
            Rule::new("read_your_writes", expect.read_your_writes, "a client reads its own writes")
                .counting(&analysis.missed_own_writes, &format!("of {reads} reads missed one")),
            Rule::new("monotonic_reads", expect.monotonic_reads, "a client never goes back in time")
                .counting(&analysis.steps_back, &format!("of {reads} reads went back")),
            self.staleness(),
        ];
        if kind.overwrites() {
            rules.extend([
                Rule::new(
                    "no_foreign_values",
                    expect.no_foreign_values,
                    "no read returns the value of another key",
                )
                .counting(&analysis.foreign_values, &format!("of {reads} reads did")),
                Rule::new("linearizable", expect.linearizable, "each key is linearizable")
                    .counting(&analysis.not_linearizable, "keys are not"),
            ]);
        }
        rules
    }

    fn losses(&self) -> Rule<'r> {
        let WorkloadRecord { expect, analysis, kind, cap, .. } = self.workload;
        let regions: String =
            analysis.lost_in.iter().map(|(region, count)| format!(", {count} in {region}")).collect();
        let missing = kind.describe_loss(self.writes(Outcome::Done).len()) + &regions;
        let rule = Rule::new("no_lost_writes", expect.no_lost_writes, "no acknowledged write is lost")
            .counting(&analysis.lost, &missing);

        match cap {
            _ if rule.answer == Answer::No => rule,
            Some(cap) if cap.unchecked.count > 0 => Rule {
                answer: Answer::Undecided,
                observed: describe_cap(cap),
                proof: &cap.unchecked.proof,
                ..rule
            },
            _ if !self.check_final_reads().held => rule.without_final_reads(),
            Some(cap) => {
                let observed =
                    format!("{}; `read` found the {} that the list leaves out", rule.observed, cap.unlisted);
                Rule { observed, ..rule }
            }
            None => rule,
        }
    }

    fn duplicates(&self) -> Rule<'r> {
        let WorkloadRecord { expect, analysis, history, .. } = self.workload;
        let mut rule = Rule::new("no_duplicates", expect.no_duplicates, "no write is applied twice")
            .counting(&analysis.duplicates, "items are listed more than once");

        if !history.iter().any(|record| matches!(record.operation.action, Action::List { .. })) {
            rule.observed = "only the `list` of a set shows them".into();
        } else if analysis.duplicates.count >= self.writes(Outcome::Done).len() as u64 {
            rule.observed +=
                ", that is all; if a page shows each value twice, `pattern` says which one counts";
        }
        rule
    }

    fn convergence(&self) -> Rule<'r> {
        let WorkloadRecord { expect, analysis, kind, .. } = self.workload;
        let things = if kind.overwrites() { "keys" } else { "items" };
        let rule = Rule::new("replicas_converge", expect.replicas_converge, "replicas agree after healing")
            .counting(&analysis.diverged, &format!("{things} differ between the final reads"));

        if rule.answer == Answer::Yes && !self.check_final_reads().held {
            rule.without_final_reads()
        } else {
            rule
        }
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
            proof: &analysis.stale.proof,
            answer: answer(worst.into_iter().all(|(_, ms)| ms <= limit_ms)),
        }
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
