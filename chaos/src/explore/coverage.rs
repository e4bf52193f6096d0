//! What has become of each fault of the plan.

use std::fmt;

use serde::Serialize;

use super::plan::Plan;
use super::schedule::{Disturbance, Schedule, Timed};
use crate::record::RunRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Passed,
    Failed,
    /// Nothing has confirmed the fault.
    NoEffect,
    /// Its run can't be judged, or has failed by another fault.
    Undecided,
    NotTried,
}

/// One fault of the plan.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// What it is for, such as `isolate db in iad`.
    pub aim: String,
    /// With its duration.
    pub fault: String,
    pub status: Status,
    /// Why it could not be injected, or could have no effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The index of its run in the plan.
    #[serde(skip)]
    pub(super) run: usize,
    #[serde(skip)]
    timed: Timed,
}

impl Row {
    pub(super) fn all_of(plan: &Plan) -> Vec<Self> {
        let mut rows = Vec::new();
        for (run, planned) in plan.0.iter().enumerate() {
            rows.extend(planned.schedule.0.iter().zip(&planned.aims).map(|(timed, aim)| Self {
                aim: aim.clone(),
                fault: timed.to_string(),
                status: Status::NotTried,
                reason: None,
                run,
                timed: timed.clone(),
            }));
        }
        rows
    }

    /// Whether a schedule has the fault, for any time.
    pub(super) fn is_in(&self, schedule: &Schedule) -> bool {
        schedule.0.iter().any(|timed| timed.what == self.timed.what)
    }

    /// The app has survived a run with the fault.
    pub(super) fn on_survived(&mut self, record: &RunRecord) {
        self.status = Status::Passed;
        let Disturbance::Fault(fault) = &self.timed.what else { return };
        let text = fault.to_string();
        let injected = record.faults.iter().find(|injected| injected.text == text);
        if !injected.is_some_and(|injected| injected.seen.is_some() && injected.was_injected()) {
            self.status = Status::NoEffect;
            self.reason = injected.and_then(|injected| injected.error.clone().or(injected.warning.clone()));
        }
    }
}

impl Status {
    pub(super) const ALL: [Self; 5] =
        [Self::Passed, Self::Failed, Self::NoEffect, Self::Undecided, Self::NotTried];
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::NoEffect => "had no effect",
            Self::Undecided => "not judged",
            Self::NotTried => "not tried",
        })
    }
}
