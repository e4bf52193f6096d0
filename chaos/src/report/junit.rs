//! JUnit XML: a test suite for each run, and a test case for each finding. What has no verdict is an error.

use maud::{Markup, PreEscaped, html};

use super::without_forbidden_characters;
use crate::record::{Answer, Finding, NotRun, RunRecord};

pub fn junit(runs: &[RunRecord], not_run: &[NotRun]) -> String {
    let all = || runs.iter().flat_map(findings);
    let tests = all().count() + not_run.len();
    let errors = count(all(), Answer::Undecided) + not_run.len();

    let document = html! {
        (PreEscaped("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n"))
        testsuites name="skein chaos run" tests=(tests) failures=(count(all(), Answer::No)) errors=(errors) {
            @for run in runs { (suite(run)) }
            @for scenario in not_run { (error_suite(scenario)) }
        }
    };
    without_forbidden_characters(&document.into_string())
}

fn findings(run: &RunRecord) -> impl Iterator<Item = &Finding> {
    run.verdicts.happened.iter().chain(&run.verdicts.survived)
}

fn count<'r>(findings: impl Iterator<Item = &'r Finding>, answer: Answer) -> usize {
    findings.filter(|finding| finding.answer() == answer).count()
}

fn suite(run: &RunRecord) -> Markup {
    let name = format!("{}: {}", run.scenario, run.title);
    let time = format!("{:.3}", run.length_ms as f64 / 1e3);
    html! {
        testsuite name=(name) tests=(findings(run).count()) failures=(count(findings(run), Answer::No))
            errors=(count(findings(run), Answer::Undecided)) time=(time) timestamp=(run.began) {
            @for finding in findings(run) {
                testcase classname=(run.scenario) name=(finding.expected) {
                    @match finding.answer() {
                        Answer::Yes => {}
                        Answer::Undecided => {
                            error message={ "can't judge: " (finding.observed) } { (details(finding, run)) }
                        }
                        Answer::No => { failure message=(finding.observed) { (details(finding, run)) } }
                    }
                }
            }
            system-out {
                @for gap in &run.verdicts.not_checked { (gap) "\n" }
                @for step in run.steps.iter().filter(|step| !step.output.is_empty()) {
                    "$ " (step.text) "\n" (step.output) "\n"
                }
            }
        }
    }
}

fn details(finding: &Finding, run: &RunRecord) -> Markup {
    html! {
        @for line in &finding.evidence { (line) "\n" }
        @for line in finding.circumstances() { (line) "\n" }
        @for line in finding.example.iter().flat_map(|example| &example.lines) { (line) "\n" }
        "repeat it: " (run.repeat)
    }
}

fn error_suite(NotRun { scenario, error }: &NotRun) -> Markup {
    html! {
        testsuite name=(scenario) tests="1" failures="0" errors="1" {
            testcase classname=(scenario) name="the scenario can be run" {
                error message=(error.lines().next().unwrap_or_default()) { (error) }
            }
        }
    }
}
