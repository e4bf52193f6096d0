//! JUnit XML: a test suite for each run, and a test case for each finding. What has no verdict is an error.
//!
//! A search has a case for each fault of its plan and for each random schedule. It has a failure only if its exit code is 1
//! or 2, and an error only if that is 3.

use maud::{Html, html};

use super::text::without_forbidden_characters;
use crate::explore::{Ending, Purpose, Row, RunVerdict, Status, Summary, Trial};
use crate::record::{Answer, Finding, NotRun, RunRecord};

const XML_DECLARATION: Html =
    Html::from_already_escaped_const("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");

#[derive(Default)]
struct Suite {
    name: String,
    class: String,
    time_ms: Option<u64>,
    began: Option<String>,
    cases: Vec<Case>,
    output: String,
}

struct Case {
    name: String,
    result: CaseResult,
    message: String,
    details: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CaseResult {
    Passed,
    Failure,
    Error,
    Skipped,
}

pub fn junit(runs: &[RunRecord], not_run: &[NotRun]) -> String {
    let suites: Vec<Suite> =
        runs.iter().map(Suite::of_run).chain(not_run.iter().map(Suite::of_error)).collect();
    document("skein chaos run", &suites)
}

pub fn search_junit(summary: &Summary) -> String {
    let results = &summary.results;
    let mut cases = Vec::from_iter(results.plan.iter().map(Case::of_row));
    cases.extend(results.trials.iter().filter_map(Case::of_trial));
    for failure in &results.failures {
        cases.push(Case::of_finding(&failure.finding, &failure.record));
    }
    if summary.ending == Ending::Undecided {
        for run in summary.notable_records() {
            let undecided = run.verdicts.survived.iter().filter(|finding| finding.undecided);
            cases.extend(undecided.map(|finding| Case::of_finding(finding, run)));
        }
    }
    if summary.ending == Ending::NotConfirmed {
        cases.push(Case::new("a fault has an effect", CaseResult::Failure, summary.headline()));
    }
    cases.extend(summary.error.as_deref().map(|error| Case::of_error("the search can be run", error)));

    let suite = Suite {
        name: format!("{}: {}", summary.scenario, summary.title),
        class: summary.scenario.clone(),
        time_ms: Some(summary.took.as_millis() as u64),
        began: None,
        cases,
        output: [summary.scope(), summary.conclusion(), vec![format!("repeat it: {}", summary.repeat)]]
            .concat()
            .join("\n"),
    };
    document("skein chaos explore", &[suite])
}

impl Suite {
    fn of_run(run: &RunRecord) -> Self {
        let findings = run.verdicts.happened.iter().chain(&run.verdicts.survived);
        let gaps = run.verdicts.not_checked.iter().map(|gap| format!("{gap}\n"));
        let steps = run.steps.iter().filter(|step| !step.output.is_empty());
        Self {
            name: format!("{}: {}", run.scenario, run.title),
            class: run.scenario.clone(),
            time_ms: Some(run.length_ms),
            began: Some(run.began.clone()),
            cases: findings.map(|finding| Case::of_finding(finding, run)).collect(),
            output: gaps.chain(steps.map(|step| format!("$ {}\n{}\n", step.text, step.output))).collect(),
        }
    }

    fn of_error(NotRun { scenario, error }: &NotRun) -> Self {
        let cases = vec![Case::of_error("the scenario can be run", error)];
        Self { name: scenario.clone(), class: scenario.clone(), cases, ..Self::default() }
    }

    fn count(&self, result: CaseResult) -> usize {
        self.cases.iter().filter(|case| case.result == result).count()
    }
}

impl Case {
    fn new(name: &str, result: CaseResult, message: &str) -> Self {
        Self { name: name.to_owned(), result, message: message.to_owned(), details: String::new() }
    }

    fn of_finding(finding: &Finding, run: &RunRecord) -> Self {
        let (result, message) = match finding.answer() {
            Answer::Yes => (CaseResult::Passed, String::new()),
            Answer::Undecided => (CaseResult::Error, format!("can't judge: {}", finding.observed)),
            Answer::No => (CaseResult::Failure, finding.observed.clone()),
        };
        let mut lines = finding.details();
        lines.push(format!("repeat it: {}", run.repeat));
        Self { details: lines.join("\n"), ..Self::new(&finding.expected, result, &message) }
    }

    fn of_error(name: &str, error: &str) -> Self {
        let message = error.lines().next().unwrap_or_default();
        Self { details: error.to_owned(), ..Self::new(name, CaseResult::Error, message) }
    }

    fn of_row(row: &Row) -> Self {
        let result = match row.status {
            Status::Passed => CaseResult::Passed,
            Status::Failed => CaseResult::Failure,
            Status::NoEffect | Status::Undecided | Status::NotTried => CaseResult::Skipped,
        };
        let reason = row.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        Self::new(&format!("{}: {}", row.aim, row.fault), result, &format!("{}{reason}", row.status))
    }

    /// The runs of the plan have their rows, and shrinking shows nothing new.
    fn of_trial(trial: &Trial) -> Option<Self> {
        if !matches!(trial.purpose, Purpose::First | Purpose::Random | Purpose::Alone) {
            return None;
        }
        let result = match trial.verdict {
            RunVerdict::Survived => CaseResult::Passed,
            RunVerdict::Failed => CaseResult::Failure,
            RunVerdict::Late | RunVerdict::Undecided | RunVerdict::NotRun => CaseResult::Skipped,
            RunVerdict::Cancelled => return None,
        };
        Some(Self::new(&format!("run {}: {}", trial.number, trial.schedule), result, &trial.outcome()))
    }
}

fn document(name: &str, suites: &[Suite]) -> String {
    let tests: usize = suites.iter().map(|suite| suite.cases.len()).sum();
    let count = |result| suites.iter().map(|suite| suite.count(result)).sum::<usize>();
    let document = html! {
        (XML_DECLARATION)
        testsuites name=(name) tests=(tests) failures=(count(CaseResult::Failure)) errors=(count(CaseResult::Error)) {
            @for suite in suites { (suite_element(suite)) }
        }
    };
    without_forbidden_characters(&document.into_string())
}

fn suite_element(suite: &Suite) -> Html {
    let time = suite.time_ms.map(|ms| format!("{:.3}", ms as f64 / 1e3));
    html! {
        testsuite name=(suite.name) tests=(suite.cases.len()) failures=(suite.count(CaseResult::Failure))
            errors=(suite.count(CaseResult::Error)) skipped=(suite.count(CaseResult::Skipped))
            time=[time] timestamp=[&suite.began] {
            @for Case { name, result, message, details } in &suite.cases {
                testcase classname=(suite.class) name=(name) {
                    @match result {
                        CaseResult::Passed => {}
                        CaseResult::Failure => { failure message=(message) { (details) } }
                        CaseResult::Error => { error message=(message) { (details) } }
                        CaseResult::Skipped => { skipped message=(message) {} }
                    }
                }
            }
            system-out { (suite.output) }
        }
    }
}
