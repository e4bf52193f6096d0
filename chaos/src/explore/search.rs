//! Decides which schedule runs next, and what the results of all runs mean.
//!
//! A search tries schedules until an expectation fails, shrinks that schedule, and repeats the smallest one. If the
//! failure does not repeat, it tries further schedules. The caller does what [`Search::next`] asks for, and passes the
//! result of each run to [`Search::on_result`]. Times count from the beginning of the search.

use std::fmt;
use std::time::Duration;

use super::draw::Drawer;
use super::schedule::Schedule;
use super::shrink::Shrinker;
use crate::record::{Finding, Outcome, RunRecord};

#[cfg(test)]
mod tests;

/// How often a schedule is begun before the search gives up.
pub const MAX_ATTEMPTS: u32 = 3;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Time limit for trying schedules. Shrinking and repeating take extra time.
    pub time: Duration,
    /// How often the smallest failing schedule runs again.
    pub repeats: u32,
}

/// What the caller does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Run(Purpose, Schedule),
    /// Writes the smallest failing schedule so far, so that an interruption does not lose it.
    Save(Schedule),
    End(Ending),
}

/// Why a schedule is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Try,
    /// Looks for other faults that cause a failure which did not repeat.
    Reproduce,
    Shrink,
    /// Runs a candidate with shorter faults a second time.
    Confirm,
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
    /// A later schedule could not be carried out in [`MAX_ATTEMPTS`] attempts.
    GaveUp,
}

#[derive(Debug)]
pub enum RunResult {
    Finished(Box<RunRecord>),
    /// The run could not be carried out, for the given reason.
    NotRun(String),
}

/// What the runs have shown so far.
#[derive(Debug, Default)]
pub struct Results {
    pub runs: u32,
    pub faults_injected: usize,
    pub faults_confirmed: usize,
    /// Why runs could not be carried out.
    pub errors: Vec<String>,
    pub failure: Option<FoundFailure>,
    /// The runs in which nothing failed, and an expectation could not be judged.
    pub undecided_runs: u32,
    /// The run of the failure, or else the last undecided one, or else the last one.
    pub record: Option<RunRecord>,
}

#[derive(Debug)]
pub struct FoundFailure {
    /// The finding in the run of `schedule`.
    pub finding: Finding,
    pub found_after: Duration,
    /// The smallest schedule that causes the failure.
    pub schedule: Schedule,
    /// How often that schedule was run again, and how many of these runs failed alike.
    pub repeats: u32,
    pub failed_repeats: u32,
}

enum Stage {
    Trying(Schedule),
    Shrinking { shrinker: Shrinker, candidate: Schedule },
    Confirming { shrinker: Shrinker, candidate: Schedule, first_run: Box<FailedRun> },
    Repeating(Schedule),
    Ended(Ending),
}

struct FailedRun {
    finding: Finding,
    record: RunRecord,
}

/// The state of one `skein chaos explore`.
pub struct Search {
    drawer: Drawer,
    limits: Limits,
    stage: Stage,
    results: Results,
    unsaved: Option<Schedule>,
    /// The attempts in a row that could not be carried out.
    failed_attempts: u32,
    run_began: Duration,
    /// The time that counts towards the limit.
    time_spent_trying: Duration,
    has_tried_faults: bool,
}

impl Search {
    pub fn new(drawer: Drawer, limits: Limits) -> Self {
        Self {
            drawer,
            limits,
            // The first run shows whether the scenario holds without faults.
            stage: Stage::Trying(Schedule::default()),
            results: Results::default(),
            unsaved: None,
            failed_attempts: 0,
            run_began: Duration::ZERO,
            time_spent_trying: Duration::ZERO,
            has_tried_faults: false,
        }
    }

    pub fn results(&self) -> &Results {
        &self.results
    }

    /// A schedule that could not be carried out is asked for again.
    pub fn next(&mut self, now: Duration) -> Action {
        if let Some(schedule) = self.unsaved.take() {
            return Action::Save(schedule);
        }

        self.run_began = now;
        let (purpose, schedule) = match &self.stage {
            Stage::Trying(schedule) if self.results.failure.is_some() => (Purpose::Reproduce, schedule),
            Stage::Trying(schedule) => (Purpose::Try, schedule),
            Stage::Shrinking { candidate, .. } => (Purpose::Shrink, candidate),
            Stage::Confirming { candidate, .. } => (Purpose::Confirm, candidate),
            Stage::Repeating(schedule) => (Purpose::Repeat, schedule),
            Stage::Ended(ending) => return Action::End(*ending),
        };
        Action::Run(purpose, schedule.clone())
    }

    /// Takes the result of the run that [`Self::next`] has asked for.
    pub fn on_result(&mut self, result: RunResult, now: Duration) {
        if matches!(self.stage, Stage::Trying(_)) {
            self.time_spent_trying += now.saturating_sub(self.run_began);
        }

        match result {
            RunResult::Finished(record) => self.on_record(*record, now),
            RunResult::NotRun(error) => self.on_error(error),
        }
    }

    /// The finding that says most about a run: the failure that is sought, or else another failure, or else an
    /// undecided expectation.
    pub fn main_finding<'r>(&self, record: &'r RunRecord) -> Option<&'r Finding> {
        let findings = &record.verdicts.survived;
        self.sought_failure(record)
            .or_else(|| findings.iter().find(|finding| finding.has_failed()))
            .or_else(|| findings.iter().find(|finding| finding.undecided))
    }

    /// Once an expectation has failed, only that one counts.
    fn sought_failure<'r>(&self, record: &'r RunRecord) -> Option<&'r Finding> {
        let known = self.results.failure.as_ref();
        let is_sought = |finding: &Finding| known.is_none_or(|known| known.finding.id == finding.id);
        record.verdicts.survived.iter().find(|finding| finding.has_failed() && is_sought(finding))
    }

    fn on_error(&mut self, error: String) {
        self.results.errors.push(error);
        self.failed_attempts += 1;

        if self.results.runs == 0 {
            self.stage = Stage::Ended(Ending::NotStarted);
        } else if self.failed_attempts == MAX_ATTEMPTS {
            self.stage = Stage::Ended(Ending::GaveUp);
        }
    }

    fn on_record(&mut self, record: RunRecord, now: Duration) {
        self.failed_attempts = 0;
        self.results.runs += 1;
        self.results.faults_injected += record.faults.len();
        self.results.faults_confirmed +=
            record.verdicts.happened.iter().filter(|finding| finding.held).count();
        let is_undecided = record.verdicts.outcome() == Outcome::Undecided;
        self.results.undecided_runs += u32::from(is_undecided);

        let finding = self.sought_failure(&record).cloned();
        let stage = std::mem::replace(&mut self.stage, Stage::Ended(Ending::GaveUp));
        self.stage = match (stage, finding) {
            (Stage::Trying(schedule), Some(finding)) => {
                self.has_tried_faults |= !schedule.0.is_empty();
                let shrinker = Shrinker::new(schedule.clone(), &finding);
                self.keep(schedule, FailedRun { finding, record }, now);
                self.shrink_further(shrinker)
            }
            (Stage::Trying(schedule), None) => {
                self.has_tried_faults |= !schedule.0.is_empty();
                if self.results.failure.is_none() && (is_undecided || self.results.undecided_runs == 0) {
                    self.results.record = Some(record);
                }

                // Faults can't help to judge what a run without them leaves open.
                if is_undecided && schedule.0.is_empty() {
                    Stage::Ended(Ending::Undecided)
                } else {
                    self.try_another()
                }
            }
            (Stage::Shrinking { shrinker, candidate }, Some(finding)) => {
                let run = FailedRun { finding, record };
                if candidate.0.len() < shrinker.smallest().0.len() {
                    self.accept(shrinker, candidate, run, now)
                } else {
                    // A shorter fault explains no more, so it must not make the failure rare.
                    Stage::Confirming { shrinker, candidate, first_run: Box::new(run) }
                }
            }
            (Stage::Confirming { shrinker, candidate, first_run }, Some(_)) => {
                self.accept(shrinker, candidate, *first_run, now)
            }
            (Stage::Shrinking { shrinker, .. } | Stage::Confirming { shrinker, .. }, None) => {
                self.shrink_further(shrinker)
            }
            (Stage::Repeating(schedule), finding) => self.count_repeat(schedule, finding.is_some()),
            (ended @ Stage::Ended(_), _) => ended,
        };
    }

    fn try_another(&mut self) -> Stage {
        if self.has_tried_faults && self.time_spent_trying >= self.limits.time {
            Stage::Ended(self.results.ending())
        } else {
            Stage::Trying(self.drawer.draw())
        }
    }

    fn accept(
        &mut self,
        mut shrinker: Shrinker,
        candidate: Schedule,
        run: FailedRun,
        now: Duration,
    ) -> Stage {
        shrinker.on_failure(candidate.clone(), &run.finding);
        self.keep(candidate, run, now);
        self.shrink_further(shrinker)
    }

    fn shrink_further(&self, mut shrinker: Shrinker) -> Stage {
        match shrinker.next_candidate() {
            Some(candidate) => Stage::Shrinking { shrinker, candidate },
            None => Stage::Repeating(shrinker.smallest().clone()),
        }
    }

    fn count_repeat(&mut self, schedule: Schedule, has_failed: bool) -> Stage {
        let failure = self.results.failure.as_mut().expect("invariant: only a failure is repeated");
        failure.repeats += 1;
        failure.failed_repeats += u32::from(has_failed);

        if failure.repeats < self.limits.repeats {
            Stage::Repeating(schedule)
        } else if failure.failed_repeats > 0 {
            Stage::Ended(Ending::Failed)
        } else {
            self.try_another()
        }
    }

    /// Makes `schedule` the smallest one that fails.
    fn keep(&mut self, schedule: Schedule, run: FailedRun, now: Duration) {
        let found_after = self.results.failure.as_ref().map_or(now, |failure| failure.found_after);
        self.unsaved = Some(schedule.clone());
        self.results.failure =
            Some(FoundFailure { finding: run.finding, found_after, schedule, repeats: 0, failed_repeats: 0 });
        self.results.record = Some(run.record);
    }
}

impl Results {
    fn ending(&self) -> Ending {
        if self.failure.is_some() {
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

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Try => "trying",
            Self::Reproduce => "trying to repeat the failure",
            Self::Shrink => "shrinking",
            Self::Confirm => "once more",
            Self::Repeat => "repeating",
        })
    }
}
