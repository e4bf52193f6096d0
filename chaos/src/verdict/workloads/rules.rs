//! The rules for the anomalies of a history, each with what was seen of it, whether or not it is expected.

use skein_consistency::{Action, Outcome, Violations};
use skein_faults::units::seconds;

use super::{Judge, answer};
use crate::record::{Answer, Cap, WorkloadRecord};
use crate::workloads::Reads;

/// A rule that a workload can expect.
pub(super) struct Rule<'r> {
    /// Its key in `expect`.
    pub(super) key: &'static str,
    pub(super) is_expected: bool,
    pub(super) text: String,
    pub(super) observed: String,
    pub(super) proof: &'r [usize],
    pub(super) answer: Answer,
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

impl<'r> Judge<'r> {
    pub(super) fn rules(&self, reading: &dyn Reads) -> Vec<Rule<'r>> {
        let WorkloadRecord { expect, analysis, kind, .. } = self.workload;
        let reads = self.reads().len();
        let mut rules = vec![
            self.losses(reading),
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

    fn losses(&self, kind: &dyn Reads) -> Rule<'r> {
        let WorkloadRecord { expect, analysis, cap, .. } = self.workload;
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
