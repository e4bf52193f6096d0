//! The result of a whole search, in the sentences that the terminal and all reports share.

use std::path::PathBuf;
use std::time::Duration;

use super::coverage::Status;
use super::results::{Ending, FoundFailure, Purpose, Results, RunVerdict};
use crate::record::RunRecord;

#[derive(Debug)]
pub struct Summary {
    pub scenario: String,
    pub title: String,
    /// The command that repeats the search.
    pub repeat: String,
    pub ending: Ending,
    /// Why the search has not come to its end, or could not clean up. The exit code is 3 then.
    pub error: Option<String>,
    pub results: Results,
    /// The file with the smallest scenario of each failure. The last may be missing after an error.
    pub files: Vec<PathBuf>,
    pub took: Duration,
    /// An estimate for the faults of the plan that were not tried.
    pub time_for_the_rest: Duration,
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn roughly(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..90 => format!("{} s", seconds.next_multiple_of(5)),
        seconds => format!("{} min", (seconds + 30) / 60),
    }
}

impl Summary {
    /// A few words that agree with the exit code.
    pub fn headline(&self) -> &'static str {
        match self.ending {
            Ending::Interrupted => "interrupted",
            Ending::NotStarted | Ending::GaveUp => "could not be run",
            _ if self.error.is_some() => "could not be run",
            Ending::Survived => "survived",
            Ending::Failed => "failed",
            Ending::Undecided => "can't judge",
            Ending::NotConfirmed => "no fault was confirmed",
        }
    }

    /// The runs that are shown with their findings: that of each failure, or else an undecided one.
    pub fn notable_records(&self) -> Vec<&RunRecord> {
        let Results { failures, record, undecided_runs, .. } = &self.results;
        if failures.is_empty() && *undecided_runs > 0 {
            return record.iter().collect();
        }
        failures.iter().map(|failure| &failure.record).collect()
    }

    /// What the search has covered, and what it has not.
    pub fn scope(&self) -> Vec<String> {
        let Results { plan, trials, left_out, dismissed, .. } = &self.results;
        let mut lines = Vec::new();
        if !plan.is_empty() {
            let counts = Status::ALL.iter().filter_map(|status| {
                let count = plan.iter().filter(|row| row.status == *status).count();
                (count > 0).then(|| format!("{count} {status}"))
            });
            lines.push(format!(
                "The plan has {}: {}.",
                counted(plan.len(), "fault"),
                Vec::from_iter(counts).join(", ")
            ));
        }
        if plan.iter().any(|row| row.status == Status::NotTried) {
            lines.push(format!("The rest of the plan would take about {}.", roughly(self.time_for_the_rest)));
        }

        let has_verdict = |verdict| !matches!(verdict, RunVerdict::Cancelled | RunVerdict::NotRun);
        let random =
            trials.iter().filter(|trial| trial.purpose == Purpose::Random && has_verdict(trial.verdict));
        lines.push(format!("The search has tried {}.", counted(random.count(), "random schedule")));

        for finding in left_out {
            lines.push(format!(
                "Left out under faults, since it does not hold without any: {}.",
                finding.expected
            ));
        }
        for finding in dismissed {
            lines.push(format!("Broken beside other runs, and not alone: {}.", finding.expected));
        }
        lines
    }

    /// The last words: where the failing scenarios are, or what the app has survived.
    pub fn conclusion(&self) -> Vec<String> {
        let Results { runs, undecided_runs, faults_injected, faults_confirmed, failures, record, .. } =
            &self.results;
        if !failures.is_empty() {
            return failures
                .iter()
                .zip(&self.files)
                .map(|(failure, file)| describe_file(failure, file))
                .collect();
        }
        let Some(record) = record else { return Vec::new() };

        match (undecided_runs, runs) {
            (0, _) => {
                let survived =
                    self.results.trials.iter().filter(|trial| trial.verdict == RunVerdict::Survived);
                let head = format!(
                    "The app survived {}; {faults_confirmed} of {faults_injected} faults were confirmed.",
                    counted(survived.count(), "run")
                );
                let gaps = record.verdicts.not_checked.iter().map(|gap| format!("In the last run, {gap}"));
                [head].into_iter().chain(gaps).collect()
            }
            (_, 1) => vec!["Skein can't judge the run without faults, so it has tried no faults.".to_owned()],
            (_, _) => vec![format!(
                "No expectation failed, but Skein can't judge {undecided_runs} of {runs} runs. The last of them is shown."
            )],
        }
    }
}

fn describe_file(failure: &FoundFailure, file: &std::path::Path) -> String {
    let file = file.display();
    let faults = counted(failure.schedule.0.len(), "fault");
    match failure.repeats {
        0 => format!("{file} has the smallest scenario so far, with {faults}. It was not run again."),
        repeats => format!(
            "{file} has the smallest scenario, with {faults}. It failed in {} of {repeats} further runs.",
            failure.failed_repeats
        ),
    }
}
