//! What the runs of a search have shown.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::coverage::Row;
use super::schedule::Schedule;
use crate::record::{Finding, RunRecord};

/// Why a schedule is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Shows whether the scenario holds without faults, and what its apps call.
    First,
    Plan,
    Random,
    /// Repeats a run that has broken a time limit beside other runs.
    Alone,
    Shrink,
    Repeat,
}

/// How a search has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Survived,
    Failed,
    /// Nothing failed, but a run could not be judged.
    Undecided,
    /// Nothing failed, but no fault was confirmed in any run.
    NotConfirmed,
    /// The first run could not be carried out, so the scenario or its apps are at fault.
    NotStarted,
    /// A later schedule could not be carried out in several attempts.
    GaveUp,
    Interrupted,
}

#[derive(Debug, Default)]
pub struct Results {
    /// The number of runs with a verdict.
    pub runs: u32,
    pub faults_injected: usize,
    pub faults_confirmed: usize,
    /// Why runs could not be carried out.
    pub errors: Vec<String>,
    /// In the order in which they were found, each of another expectation.
    pub failures: Vec<FoundFailure>,
    /// The runs in which nothing failed, and an expectation could not be judged.
    pub undecided_runs: u32,
    /// The last undecided run, or else the last one without a failure.
    pub record: Option<RunRecord>,
    pub plan: Vec<Row>,
    /// All runs, in the order of their ends.
    pub trials: Vec<Trial>,
    /// The expectations that do not hold without faults, and that later runs therefore leave out.
    pub left_out: Vec<Finding>,
    /// The findings about time that did not repeat alone.
    pub dismissed: Vec<Finding>,
}

#[derive(Debug)]
pub struct FoundFailure {
    /// The finding in `record`.
    pub finding: Finding,
    /// A run of `schedule`.
    pub record: RunRecord,
    pub found_after: Duration,
    /// The smallest schedule that causes the failure.
    pub schedule: Schedule,
    /// How often that schedule was run again, and how many of these runs failed alike.
    pub repeats: u32,
    pub failed_repeats: u32,
}

/// A run that has ended.
#[derive(Debug, Clone, Serialize)]
pub struct Trial {
    pub number: u32,
    pub purpose: Purpose,
    pub schedule: String,
    /// Since the beginning of the search.
    pub began_ms: u64,
    pub took_ms: u64,
    /// The time in which at least one fault was active.
    pub under_faults_ms: u64,
    pub verdict: RunVerdict,
    /// The finding that has not held, or the error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RunVerdict {
    /// While a failure is shrunk or repeated, this is only about its expectation.
    Survived,
    Failed,
    /// It has broken a time limit beside other runs, which counts only if it repeats alone.
    Late,
    Undecided,
    NotRun,
    Cancelled,
}

impl Results {
    /// The run that says most: that of the first failure, or else [`Self::record`].
    pub fn main_record(&self) -> Option<&RunRecord> {
        self.failures.first().map(|failure| &failure.record).or(self.record.as_ref())
    }

    /// The ending of a search that has nothing left to try.
    pub(super) fn ending(&self) -> Ending {
        if !self.failures.is_empty() {
            Ending::Failed
        } else if self.undecided_runs > 0 {
            Ending::Undecided
        } else if self.faults_confirmed == 0 {
            Ending::NotConfirmed
        } else {
            Ending::Survived
        }
    }
}

/// The time in which at least one fault of a run was active, in milliseconds.
pub(super) fn under_faults_ms(record: &RunRecord) -> u64 {
    let mut sum_ms = 0;
    let mut counted_until_ms = 0;
    for fault in record.faults.iter().filter(|fault| fault.was_injected()) {
        let healed_ms = fault.healed_ms.unwrap_or(record.length_ms);
        sum_ms += healed_ms.saturating_sub(fault.at_ms.max(counted_until_ms));
        counted_until_ms = counted_until_ms.max(healed_ms);
    }
    sum_ms
}

impl Trial {
    /// The verdict with its detail, in one line.
    pub fn outcome(&self) -> String {
        let detail = self.detail.lines().next().unwrap_or_default();
        match self.verdict {
            RunVerdict::Survived if detail.is_empty() => "✓ survived".to_owned(),
            RunVerdict::Survived => format!("another failure: {detail}"),
            RunVerdict::Failed => format!("✗ {detail}"),
            RunVerdict::Late => format!("? counts only if it repeats alone: {detail}"),
            RunVerdict::Undecided => format!("? can't judge: {detail}"),
            RunVerdict::NotRun => format!("could not be run: {detail}"),
            RunVerdict::Cancelled => "cancelled".to_owned(),
        }
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::First => "trying",
            Self::Plan => "plan",
            Self::Random => "random",
            Self::Alone => "alone",
            Self::Shrink => "shrinking",
            Self::Repeat => "repeating",
        })
    }
}
