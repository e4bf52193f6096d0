//! The results of the checks of a run.

use serde::{Deserialize, Serialize};

use super::{ExampleTrace, Failure, OperationRecord};

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Verdicts {
    /// Whether nodes and links confirm every fault, one finding for each.
    pub happened: Vec<Finding>,
    /// Whether the app and the cluster did what is expected, one finding for each expectation.
    pub survived: Vec<Finding>,
    /// What the run says nothing about, such as `writes: not checked`, and why.
    #[serde(default)]
    pub not_checked: Vec<String>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// Identifies the expectation, such as `requests.p99`. It is unique in a run, and depends neither on the wording
    /// nor on what was observed.
    #[serde(default)]
    pub id: String,
    /// What had to hold.
    pub expected: String,
    pub held: bool,
    /// Whether the run can't tell if it holds. `held` is then false, and `observed` says why.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undecided: bool,
    /// Whether it is about a time limit, so that a busy host alone can break it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub about_time: bool,
    /// What was observed.
    pub observed: String,
    /// Further lines that lead to the cause. If it held, only the last output of a command.
    pub evidence: Vec<String>,
    /// A request that breaks the expectation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Failure>,
    /// The trace of that request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub example: Option<ExampleTrace>,
    /// The operations of a workload that prove the violation, in the order of their starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proof: Vec<ProofStep>,
    /// The start and the end of what was observed, if that is neither a request nor a proof.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub during_ms: Option<[u64; 2]>,
    /// The last faults and steps before it, if it has not held and has a time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// What the apps have logged at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProofStep {
    /// What the operation has done, in words.
    pub text: String,
    pub operation: OperationRecord,
}

/// The result of a run, from which the exit code follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// All faults happened, and all expectations held.
    Survived,
    /// An expectation did not hold.
    Failed,
    /// No expectation has failed, and at least one can't be judged.
    Undecided,
    /// All expectations held, and at least one fault was not confirmed.
    NotConfirmed,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Survived => "survived",
            Self::Failed => "failed",
            Self::Undecided => "can't judge",
            Self::NotConfirmed => "fault not confirmed",
        })
    }
}

impl Verdicts {
    /// The result of the run. A failure counts first, then an undecided expectation, then a fault without confirmation.
    pub fn outcome(&self) -> Outcome {
        match (Answer::of(&self.survived), Answer::of(&self.happened)) {
            (Answer::No, _) => Outcome::Failed,
            (Answer::Undecided, _) => Outcome::Undecided,
            (Answer::Yes, Answer::No | Answer::Undecided) => Outcome::NotConfirmed,
            (Answer::Yes, Answer::Yes) => Outcome::Survived,
        }
    }
}

/// Whether something holds. The variants are ordered from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    Yes,
    Undecided,
    No,
}

impl Answer {
    /// Whether all of these findings hold.
    pub fn of(findings: &[Finding]) -> Self {
        findings.iter().map(Finding::answer).max().unwrap_or(Self::Yes)
    }
}

impl Finding {
    pub(crate) fn new(id: impl Into<String>, expected: String, held: bool, observed: String) -> Self {
        Self {
            id: id.into(),
            expected,
            held,
            undecided: false,
            about_time: false,
            observed,
            evidence: Vec::new(),
            request: None,
            example: None,
            proof: Vec::new(),
            during_ms: None,
            before: Vec::new(),
            log: Vec::new(),
        }
    }

    pub(crate) fn held(id: impl Into<String>, expected: String, observed: String) -> Self {
        Self::new(id, expected, true, observed)
    }

    pub(crate) fn failed(
        id: impl Into<String>,
        expected: String,
        observed: String,
        evidence: Vec<String>,
    ) -> Self {
        Self { evidence, ..Self::new(id, expected, false, observed) }
    }

    /// An expectation that the run can't judge. `observed` says why.
    pub fn undecided(id: impl Into<String>, expected: String, observed: String) -> Self {
        Self { undecided: true, ..Self::new(id, expected, false, observed) }
    }

    /// Whether the expectation is known to be broken.
    pub fn has_failed(&self) -> bool {
        !self.held && !self.undecided
    }

    pub fn answer(&self) -> Answer {
        if self.held {
            Answer::Yes
        } else if self.undecided {
            Answer::Undecided
        } else {
            Answer::No
        }
    }

    /// The earlier faults and steps and the log, as lines of a report.
    pub fn circumstances(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.before.iter().map(|change| format!("before it: {change}")).collect();
        if !self.log.is_empty() {
            lines.push("the apps' logs at that time:".into());
            lines.extend(self.log.iter().map(|line| format!("  {line}")));
        }
        lines
    }

    /// All lines that a report has below the finding.
    pub(crate) fn details(&self) -> Vec<String> {
        let trace = self.example.iter().flat_map(|example| &example.lines).cloned();
        self.evidence.iter().cloned().chain(self.circumstances()).chain(trace).collect()
    }

    pub(crate) fn shown_by(self, request: Option<&Failure>) -> Self {
        Self { request: request.cloned(), ..self }
    }
}

impl ProofStep {
    /// The first start and the last end of a proof.
    pub(crate) fn span_ms(proof: &[Self]) -> Option<[u64; 2]> {
        let spans = || proof.iter().map(|step| step.operation.span_ms());
        Some([spans().next()?[0], spans().map(|[_, end]| end).max()?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counts_before_an_undecided_expectation_and_that_before_an_unconfirmed_fault() {
        let finding = |held| Finding::new("a", String::new(), held, String::new());
        let undecided = || Finding::undecided("b", String::new(), String::new());
        let outcome =
            |survived| Verdicts { happened: vec![finding(false)], survived, ..Verdicts::default() }.outcome();

        assert_eq!(outcome(vec![undecided(), finding(false)]), Outcome::Failed);
        assert_eq!(outcome(vec![undecided(), finding(true)]), Outcome::Undecided);
        assert_eq!(outcome(vec![finding(true)]), Outcome::NotConfirmed);
    }
}
