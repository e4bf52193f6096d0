//! Decides which schedules run next, and what the results of all runs mean.
//!
//! A search begins with one run without faults. It then tries schedules until an expectation fails, shrinks that
//! schedule, and repeats the smallest one. It goes on if the failure needs no fault, or does not repeat often enough
//! to show its cause. The caller does what [`Search::next`] asks for, and passes the result of each run to
//! [`Search::on_result`]. Times count from the beginning of the search.

mod tasks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use self::tasks::Limits;
use self::tasks::{Task, Tasks};
use super::coverage::{Row, Status};
use super::draw::Drawer;
use super::plan::Plan;
use super::results::{Ending, FoundFailure, Purpose, Results, RunVerdict, Trial, under_faults_ms};
use super::schedule::{Bounds, Disturbance, Schedule};
use super::shrink::Shrinker;
use crate::record::{Finding, RunRecord};

/// How often a schedule is begun before the search gives up. The last attempt runs alone.
pub const MAX_ATTEMPTS: u32 = 3;

/// What the caller does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Start {
        number: u32,
        purpose: Purpose,
        schedule: Schedule,
    },
    /// Ends a run whose result is no longer needed. It has a result all the same.
    Cancel(u32),
    /// Writes the smallest schedule of the failure with this index, so that an interruption does not lose it.
    Save(usize),
    /// Waits for the result of a run.
    Wait,
    End(Ending),
}

#[derive(Debug)]
pub enum RunResult {
    Finished(Box<RunRecord>),
    /// The run could not be carried out, for the given reason.
    NotRun(String),
}

enum Stage {
    First,
    Searching,
    Shrinking(Focus, Shrinker),
    Repeating { focus: Focus, unbegun: u32 },
    Ended(Ending),
}

/// The failure that is being shrunk or repeated.
#[derive(Clone, Copy)]
struct Focus {
    /// Its index in the results.
    failure: usize,
    /// The run of the plan that has shown it.
    planned: Option<usize>,
}

struct Running {
    task: Task,
    began: Duration,
    must_be_alone: bool,
    was_alone: bool,
    is_cancelled: bool,
}

/// The state of one `skein chaos explore`.
pub struct Search {
    tasks: Tasks,
    repeats: u32,
    jobs: usize,
    stage: Stage,
    results: Results,
    running: BTreeMap<u32, Running>,
    last_number: u32,
    /// The tasks that come before those of the stage: further attempts, and runs that have to repeat alone.
    urgent: VecDeque<Task>,
    actions: VecDeque<Action>,
    /// The time that counts towards the limit, up to `now`.
    searched: Duration,
    now: Duration,
}

impl Search {
    /// `drawer` is `None` if no random fault is wanted or possible.
    pub fn new(drawer: Option<Drawer>, limits: Limits) -> Self {
        Self {
            tasks: Tasks::new(drawer, limits),
            repeats: limits.repeats,
            jobs: 1,
            stage: Stage::First,
            results: Results::default(),
            running: BTreeMap::new(),
            last_number: 0,
            urgent: [Task::new(Purpose::First, Schedule::default())].into(),
            actions: VecDeque::new(),
            searched: Duration::ZERO,
            now: Duration::ZERO,
        }
    }

    pub fn results(&self) -> &Results {
        &self.results
    }

    pub fn into_results(self) -> Results {
        self.results
    }

    /// Takes what follows from the first run, before its result.
    pub fn set_plan(&mut self, plan: Plan, jobs: usize) {
        self.results.plan = Row::all_of(&plan);
        self.tasks.set_plan(plan);
        self.jobs = jobs;
    }

    /// Cancels all runs. The search ends when they have.
    pub fn interrupt(&mut self) {
        if !matches!(self.stage, Stage::Ended(_)) {
            self.enter(Stage::Ended(Ending::Interrupted));
        }
    }

    /// An estimate of the time for the faults of the plan that were not tried.
    pub fn time_for_the_rest(&self, bounds: Bounds) -> Duration {
        let first = self.results.trials.first().map_or(0, |first| first.took_ms);
        let overhead = Duration::from_millis(first).saturating_sub(Schedule::default().duration(bounds));
        let untried = self.results.plan.iter().filter(|row| row.status == Status::NotTried);
        let mut runs = Vec::from_iter(untried.map(|row| row.run));
        runs.dedup();

        let mut jobs = vec![Duration::ZERO; self.jobs];
        for run in runs {
            jobs.sort_unstable();
            jobs[0] += overhead + self.tasks.planned(run).duration(bounds);
        }
        jobs.into_iter().max().unwrap_or_default()
    }

    pub fn next(&mut self, now: Duration) -> Action {
        self.advance_clock(now);
        loop {
            if let Some(action) = self.actions.pop_front() {
                return action;
            }
            if let Some(task) = self.next_task() {
                return self.start(task);
            }
            if !self.running.is_empty() {
                return Action::Wait;
            }
            match self.stage {
                Stage::Ended(ending) => return Action::End(ending),
                Stage::Shrinking(focus, _) => self.stage = Stage::Repeating { focus, unbegun: self.repeats },
                Stage::Repeating { focus, .. } if !self.is_conclusive(focus) => self.stage = Stage::Searching,
                Stage::Repeating { .. } | Stage::Searching | Stage::First => {
                    self.stage = Stage::Ended(self.results.ending());
                }
            }
        }
    }

    /// Takes the result of a run that [`Self::next`] has started.
    pub fn on_result(&mut self, number: u32, result: RunResult, now: Duration) -> &Trial {
        self.advance_clock(now);
        let run = self.running.remove(&number).expect("invariant: a run that was started has one result");
        let mut trial = Trial {
            number,
            purpose: run.task.purpose,
            schedule: run.task.schedule.to_string(),
            began_ms: run.began.as_millis() as u64,
            took_ms: (now - run.began).as_millis() as u64,
            under_faults_ms: 0,
            verdict: RunVerdict::Cancelled,
            detail: String::new(),
        };

        match result {
            _ if run.is_cancelled => {}
            RunResult::NotRun(error) => {
                trial.verdict = RunVerdict::NotRun;
                trial.detail.clone_from(&error);
                self.on_error(run.task, error);
            }
            RunResult::Finished(record) => {
                let finding = self.main_finding(&record);
                trial.under_faults_ms = under_faults_ms(&record);
                trial.verdict = verdict(finding.as_ref(), run.was_alone);
                let shown =
                    finding.as_ref().or_else(|| self.new_findings(&record).find(|it| it.has_failed()));
                trial.detail =
                    shown.map(|it| format!("{}: {}", it.expected, it.observed)).unwrap_or_default();
                self.count(&run.task.schedule, &record);
                self.on_record(run.task, *record, finding, trial.verdict);
            }
        }

        let index = self.results.trials.len();
        self.results.trials.push(trial);
        &self.results.trials[index]
    }

    fn advance_clock(&mut self, now: Duration) {
        if matches!(self.stage, Stage::First | Stage::Searching) {
            self.searched += now.saturating_sub(self.now);
        }
        self.now = now;
    }

    fn focus(&self) -> Option<&FoundFailure> {
        let (Stage::Shrinking(focus, _) | Stage::Repeating { focus, .. }) = &self.stage else { return None };
        self.results.failures.get(focus.failure)
    }

    /// Whether a failure ends the search: a fault causes it, and it has repeated.
    fn is_conclusive(&self, focus: Focus) -> bool {
        let failure = &self.results.failures[focus.failure];
        match failure.schedule.0.len() {
            0 => false,
            1 => failure.failed_repeats > 0,
            // If these fail only sometimes, fewer faults may have passed by chance.
            _ => failure.failed_repeats > 0 && failure.failed_repeats == failure.repeats,
        }
    }

    fn must_be_alone(&self, task: &Task) -> bool {
        task.purpose == Purpose::Alone
            || task.failed_attempts + 1 == MAX_ATTEMPTS
            || self.focus().is_some_and(|failure| failure.finding.about_time)
    }

    /// The task that can begin now.
    fn next_task(&mut self) -> Option<Task> {
        let is_idle = self.running.is_empty();
        let is_about_time = self.focus().is_some_and(|failure| failure.finding.about_time);
        let is_full = self.running.len() >= self.jobs || self.running.values().any(|run| run.must_be_alone);
        if is_full || (is_about_time && !is_idle) || matches!(self.stage, Stage::Ended(_)) {
            return None;
        }

        // A run that waits to be repeated alone belongs to the search, and rests while a failure is examined.
        let is_searching = matches!(self.stage, Stage::Searching);
        if let Some(index) =
            self.urgent.iter().position(|task| is_searching || task.purpose != Purpose::Alone)
        {
            let can_begin = is_idle || !self.must_be_alone(&self.urgent[index]);
            return if can_begin { self.urgent.remove(index) } else { None };
        }

        match &mut self.stage {
            Stage::Searching => self.tasks.next(self.searched),
            Stage::Shrinking(_, shrinker) => Some(Task::new(Purpose::Shrink, shrinker.next_run()?)),
            Stage::Repeating { focus, unbegun } => {
                *unbegun = unbegun.checked_sub(1)?;
                Some(Task::new(Purpose::Repeat, self.results.failures[focus.failure].schedule.clone()))
            }
            Stage::First | Stage::Ended(_) => None,
        }
    }

    fn start(&mut self, task: Task) -> Action {
        let was_alone = self.running.is_empty();
        for other in self.running.values_mut() {
            other.was_alone = false;
        }

        self.last_number += 1;
        let number = self.last_number;
        let action = Action::Start { number, purpose: task.purpose, schedule: task.schedule.clone() };
        let must_be_alone = self.must_be_alone(&task);
        self.running
            .insert(number, Running { task, began: self.now, must_be_alone, was_alone, is_cancelled: false });
        action
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.cancel(|_| true);
    }

    /// Gives up the tasks that are obsolete, whether they run or wait for another attempt.
    fn cancel(&mut self, is_obsolete: impl Fn(&Task) -> bool) {
        for (number, run) in &mut self.running {
            if !run.is_cancelled && is_obsolete(&run.task) {
                run.is_cancelled = true;
                self.actions.push_back(Action::Cancel(*number));
                self.tasks.put_back(&run.task);
            }
        }
        for task in std::mem::take(&mut self.urgent) {
            if task.purpose != Purpose::Alone && is_obsolete(&task) {
                self.tasks.put_back(&task);
            } else {
                self.urgent.push_back(task);
            }
        }
    }

    /// The finding that decides about a run. While a failure is examined, only that one counts.
    fn main_finding(&self, record: &RunRecord) -> Option<Finding> {
        let finding = match self.focus() {
            Some(failure) => {
                record.verdicts.survived.iter().find(|it| it.id == failure.finding.id && !it.held)
            }
            None => self.new_findings(record).min_by_key(|finding| (finding.undecided, finding.about_time)),
        };
        finding.cloned()
    }

    /// The findings that have not held, although they may without faults.
    fn new_findings<'r>(&self, record: &'r RunRecord) -> impl Iterator<Item = &'r Finding> {
        let is_new = |finding: &Finding| self.results.left_out.iter().all(|known| known.id != finding.id);
        record.verdicts.survived.iter().filter(move |finding| !finding.held && is_new(finding))
    }

    fn count(&mut self, schedule: &Schedule, record: &RunRecord) {
        let deploys = schedule.0.iter().filter(|timed| matches!(timed.what, Disturbance::Deploy(_))).count();
        let confirmed = record.verdicts.happened.iter().filter(|finding| finding.held).count();
        self.results.runs += 1;
        self.results.faults_injected += record.faults.len() + deploys;
        self.results.faults_confirmed += confirmed + deploys;
    }

    fn on_error(&mut self, mut task: Task, error: String) {
        self.results.errors.push(error);
        task.failed_attempts += 1;

        if task.purpose == Purpose::First {
            self.enter(Stage::Ended(Ending::NotStarted));
        } else if task.failed_attempts == MAX_ATTEMPTS {
            self.enter(Stage::Ended(Ending::GaveUp));
        } else {
            self.urgent.push_front(task);
        }
    }

    fn on_record(&mut self, task: Task, record: RunRecord, finding: Option<Finding>, verdict: RunVerdict) {
        let failed = finding.filter(Finding::has_failed);
        match (&self.stage, failed) {
            (Stage::Shrinking(focus, _), failed) => self.on_candidate(*focus, task.schedule, record, failed),
            (Stage::Repeating { focus, .. }, failed) => self.on_repeat(*focus, &record, failed.is_some()),
            (_, Some(finding)) if verdict == RunVerdict::Late => {
                self.urgent.push_back(Task { purpose: Purpose::Alone, suspected: Some(finding), ..task });
            }
            (_, Some(finding)) => self.on_failure(task, record, finding),
            (_, None) => self.on_no_failure(task, record, verdict == RunVerdict::Undecided),
        }
    }

    fn on_no_failure(&mut self, task: Task, record: RunRecord, is_undecided: bool) {
        self.results.dismissed.extend(task.suspected);
        for row in self.rows(task.planned) {
            if is_undecided {
                row.status = Status::Undecided;
            } else {
                row.on_survived(&record);
            }
        }

        self.results.undecided_runs += u32::from(is_undecided);
        if is_undecided || self.results.undecided_runs == 0 {
            self.results.record = Some(record);
        }
        // Faults can't help to judge what a run without them leaves open.
        let is_hopeless = is_undecided && task.purpose == Purpose::First;
        self.stage = if is_hopeless { Stage::Ended(Ending::Undecided) } else { Stage::Searching };
    }

    /// An earlier failure of the same expectation, which was not conclusive, is replaced.
    fn on_failure(&mut self, task: Task, record: RunRecord, finding: Finding) {
        let shrinker = Shrinker::new(&task.schedule, &finding);
        let failures = &mut self.results.failures;
        let index =
            failures.iter().position(|known| known.finding.id == finding.id).unwrap_or(failures.len());
        let found_after = failures.get(index).map_or(self.now, |known| known.found_after);
        let failure = FoundFailure {
            finding,
            record,
            found_after,
            schedule: task.schedule,
            repeats: 0,
            failed_repeats: 0,
        };
        match failures.get_mut(index) {
            Some(known) => *known = failure,
            None => failures.push(failure),
        }

        let focus = Focus { failure: index, planned: task.planned };
        self.on_smallest(focus);
        self.enter(Stage::Shrinking(focus, shrinker));
    }

    fn on_candidate(&mut self, focus: Focus, schedule: Schedule, record: RunRecord, failed: Option<Finding>) {
        let Stage::Shrinking(_, shrinker) = &mut self.stage else { return };
        let Some(finding) = failed else {
            shrinker.on_pass(&schedule);
            self.cancel(|twin| twin.schedule == schedule);
            return;
        };

        if shrinker.on_failure(&schedule, &finding) {
            let failure = &mut self.results.failures[focus.failure];
            *failure = FoundFailure { finding, record, schedule, ..*failure };
            self.on_smallest(focus);
            self.cancel(|_| true);
        }
    }

    /// The failure has a new smallest schedule. The other faults of its run were neither survived nor found guilty.
    fn on_smallest(&mut self, focus: Focus) {
        self.actions.push_back(Action::Save(focus.failure));
        let smallest = self.results.failures[focus.failure].schedule.clone();
        for row in self.rows(focus.planned) {
            row.status = if row.is_in(&smallest) { Status::Failed } else { Status::Undecided };
        }
    }

    fn on_repeat(&mut self, focus: Focus, record: &RunRecord, has_failed: bool) {
        let Results { failures, left_out, .. } = &mut self.results;
        let failure = &mut failures[focus.failure];
        failure.repeats += 1;
        failure.failed_repeats += u32::from(has_failed);
        if !failure.schedule.0.is_empty() {
            return;
        }

        // What has not held twice without faults would end each further run.
        for finding in failure.record.verdicts.survived.iter().filter(|finding| !finding.held) {
            let has_repeated =
                record.verdicts.survived.iter().any(|again| again.id == finding.id && !again.held);
            if has_repeated && left_out.iter().all(|known| known.id != finding.id) {
                left_out.push(finding.clone());
            }
        }
    }

    fn rows(&mut self, planned: Option<usize>) -> impl Iterator<Item = &mut Row> {
        self.results.plan.iter_mut().filter(move |row| Some(row.run) == planned)
    }
}

fn verdict(finding: Option<&Finding>, was_alone: bool) -> RunVerdict {
    match finding {
        None => RunVerdict::Survived,
        Some(finding) if finding.undecided => RunVerdict::Undecided,
        Some(finding) if finding.about_time && !was_alone => RunVerdict::Late,
        Some(_) => RunVerdict::Failed,
    }
}
