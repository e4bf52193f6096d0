//! JUnit XML: a test suite for each run, and a test case for each finding.

use maud::{Markup, PreEscaped, html};

use crate::record::{Finding, RunRecord};

pub fn junit(runs: &[RunRecord]) -> String {
    let all = || runs.iter().flat_map(findings);
    let document = html! {
        (PreEscaped("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n"))
        testsuites name="skein chaos run" tests=(all().count()) failures=(count_failures(all())) {
            @for run in runs { (suite(run)) }
        }
    };
    without_control_characters(&document.into_string())
}

fn findings(run: &RunRecord) -> impl Iterator<Item = &Finding> {
    run.verdicts.happened.iter().chain(&run.verdicts.survived)
}

fn count_failures<'r>(findings: impl Iterator<Item = &'r Finding>) -> usize {
    findings.filter(|finding| !finding.held).count()
}

fn suite(run: &RunRecord) -> Markup {
    let name = format!("{}: {}", run.scenario, run.title);
    let time = format!("{:.3}", run.length_ms as f64 / 1e3);
    html! {
        testsuite name=(name) tests=(findings(run).count()) failures=(count_failures(findings(run)))
            time=(time) timestamp=(run.began) {
            @for finding in findings(run) {
                testcase classname=(run.scenario) name=(finding.expected) {
                    @if !finding.held {
                        failure message=(finding.observed) {
                            @for line in &finding.evidence { (line) "\n" }
                            @for line in finding.example.iter().flat_map(|example| &example.lines) { (line) "\n" }
                            "repeat it: " (run.repeat)
                        }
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

/// XML can't contain most control characters, not even escaped.
fn without_control_characters(text: &str) -> String {
    let is_allowed = |char: &char| !char.is_control() || matches!(char, '\n' | '\t');
    text.chars().filter(is_allowed).collect()
}
