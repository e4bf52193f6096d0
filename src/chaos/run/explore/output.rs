//! The result of a search on stdout, as text or as JSON.

use std::path::Path;

use serde::Serialize;
use skein_chaos::explore::{FoundFailure, Row, Summary, Trial};
use skein_chaos::{Finding, RunRecord};

use super::parallelism::Parallelism;
use crate::chaos::run::display;
use crate::out::{self, Table};

/// [`Results`](skein_chaos::explore::Results) describes most fields.
#[derive(Serialize)]
struct SearchJson<'r> {
    seed: u64,
    runs: u32,
    undecided_runs: u32,
    faults_injected: usize,
    faults_confirmed: usize,
    errors: &'r [String],
    /// The first of `failures`.
    failure: Option<FailureJson<'r>>,
    failures: Vec<FailureJson<'r>>,
    record: Option<&'r RunRecord>,
    jobs: usize,
    jobs_reason: Option<&'r str>,
    plan: &'r [Row],
    rest_of_plan_ms: u128,
    took_ms: u128,
    trials: &'r [Trial],
    dismissed: &'r [Finding],
}

#[derive(Clone, Serialize)]
struct FailureJson<'r> {
    id: &'r str,
    expected: &'r str,
    found_after_ms: u128,
    /// The smallest scenario, and its faults.
    file: &'r Path,
    faults: Vec<String>,
    repeats: u32,
    failed_repeats: u32,
}

impl<'r> FailureJson<'r> {
    fn new(failure: &'r FoundFailure, file: &'r Path) -> Self {
        Self {
            id: &failure.finding.id,
            expected: &failure.finding.expected,
            found_after_ms: failure.found_after.as_millis(),
            file,
            faults: failure.schedule.faults(),
            repeats: failure.repeats,
            failed_repeats: failure.failed_repeats,
        }
    }
}

pub(super) fn json(summary: &Summary, seed: u64, parallelism: &Parallelism) -> anyhow::Result<()> {
    let results = &summary.results;
    let failures =
        results.failures.iter().zip(&summary.files).map(|(failure, file)| FailureJson::new(failure, file));
    let failures = Vec::from_iter(failures);
    out::json(&SearchJson {
        seed,
        runs: results.runs,
        undecided_runs: results.undecided_runs,
        faults_injected: results.faults_injected,
        faults_confirmed: results.faults_confirmed,
        errors: &results.errors,
        failure: failures.first().cloned(),
        failures,
        record: results.main_record(),
        jobs: parallelism.jobs,
        jobs_reason: parallelism.reason.as_deref(),
        plan: &results.plan,
        rest_of_plan_ms: summary.time_for_the_rest.as_millis(),
        took_ms: summary.took.as_millis(),
        trials: &results.trials,
        dismissed: &results.dismissed,
    })
}

pub(super) fn text(summary: &Summary) -> anyhow::Result<()> {
    if summary.results.main_record().is_none() {
        return Ok(());
    }
    for record in summary.notable_records() {
        display::verdicts(record)?;
    }

    out::data("")?;
    if !summary.results.plan.is_empty() {
        let mut table = Table::new(&["PLAN", "FAULT", "RESULT"]);
        for Row { aim, fault, status, reason, .. } in &summary.results.plan {
            let reason = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            table.row([aim.clone(), fault.clone(), format!("{status}{reason}")]);
        }
        table.print()?;
        out::data("")?;
    }
    for line in summary.scope().iter().chain(&summary.conclusion()) {
        out::data(line)?;
    }
    Ok(())
}
