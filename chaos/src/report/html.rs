//! A page with the verdicts, plots and the time line of runs. It needs no other file and no script.

use maud::{DOCTYPE, Html, html};
use skein_faults::units::seconds;

use super::history;
use super::plot::{Axis, Series, Shape, lanes, plot};
use super::text::without_forbidden_characters;
use crate::explore::{Ending, Status, Summary};
use crate::record::{
    Answer, FailureKind, Finding, NotRun, Outcome, RunRecord, TimelineEntry, TimelineEntryKind,
};
use crate::verdict::failure_lines;

const STYLE: Html = Html::from_already_escaped_const(include_str!("style.css"));

pub fn html(runs: &[RunRecord], not_run: &[NotRun]) -> String {
    let count = runs.len() + not_run.len();
    let title = match (runs, not_run) {
        ([run], []) => run.title.clone(),
        ([], [only]) => only.scenario.clone(),
        _ => format!("{count} chaos scenarios"),
    };
    let body = html! {
        @if count != 1 {
            h1 { (title) }
            (overview(runs, not_run))
        }
        @for run in runs { (section(run)) }
        @for scenario in not_run { (error_section(scenario)) }
    };
    page(&title, &body)
}

/// The plan and all runs of a search, and then the runs with failures, or else the last one.
pub fn search_html(summary: &Summary) -> String {
    let mut records = summary.notable_records();
    if records.is_empty() {
        records.extend(summary.results.main_record());
    }
    let class = match (summary.ending, &summary.error) {
        (Ending::Survived, None) => "held",
        (Ending::Undecided | Ending::NotConfirmed, None) => "unclear",
        _ => "broken",
    };

    let body = html! {
        section {
            h1 { (summary.title) " " span class={ "badge " (class) } { (summary.headline()) } }
            p.facts { "A search of " (seconds(summary.took.as_millis() as u64)) }
            p.repeat { "Repeat it: " code { (summary.repeat) } }
            div.panel {
                @if let Some(error) = &summary.error { pre { (error) } }
                @for line in summary.conclusion().iter().chain(&summary.scope()) { p { (line) } }
            }
            @if !summary.results.plan.is_empty() { div.panel { (plan(summary)) } }
            details.panel { summary { "All " (summary.results.trials.len()) " runs" } (trials(summary)) }
        }
        @for run in records { (section(run)) }
    };
    page(&summary.title, &body)
}

fn plan(summary: &Summary) -> Html {
    let class = |status| match status {
        Status::Passed => "held",
        Status::Failed => "broken",
        Status::NoEffect | Status::Undecided | Status::NotTried => "unclear",
    };
    html! {
        table.plan {
            tr { th { "The plan" } th { "Fault" } th { "Result" } }
            @for row in &summary.results.plan {
                tr {
                    td { (row.aim) }
                    td { code { (row.fault) } }
                    td class=(class(row.status)) {
                        (row.status)
                        @if let Some(reason) = &row.reason { ": " (reason) }
                    }
                }
            }
        }
    }
}

fn trials(summary: &Summary) -> Html {
    html! {
        table.plan {
            tr { th { "Run" } th { "Began" } th {} th { "Faults" } th { "Result" } }
            @for trial in &summary.results.trials {
                tr {
                    td.number { (trial.number) }
                    td.number { (seconds(trial.began_ms)) }
                    td { (trial.purpose) }
                    td { (trial.schedule) }
                    td { (trial.outcome()) }
                }
            }
        }
    }
}

fn page(title: &str, body: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                style { (STYLE) }
            }
            body { (body) }
        }
    };
    without_forbidden_characters(&page.into_string())
}

fn overview(runs: &[RunRecord], not_run: &[NotRun]) -> Html {
    html! {
        div.panel {
            table {
                tr { th { "Scenario" } th {} th { "Requests" } th { "Failed" } th { "99 of 100 within" } }
                @for run in runs {
                    tr {
                        td { a href={ "#" (run.scenario) } { (run.title) } }
                        td { (badge(run.verdicts.outcome())) }
                        td.number { (run.traffic.sent) }
                        td.number { (run.traffic.failed) }
                        td.number { (format!("{:.0} ms", run.traffic.p99_ms)) }
                    }
                }
                @for NotRun { scenario, .. } in not_run {
                    tr { td { a href={ "#" (scenario) } { (scenario) } } td { (not_run_badge()) } }
                }
            }
        }
    }
}

fn badge(outcome: Outcome) -> Html {
    let class = match outcome {
        Outcome::Survived => "held",
        Outcome::Failed => "broken",
        Outcome::Undecided | Outcome::NotConfirmed => "unclear",
    };
    html! { span class={ "badge " (class) } { (outcome) } }
}

fn not_run_badge() -> Html {
    html! { span.badge.broken { "could not be run" } }
}

fn error_section(NotRun { scenario, error }: &NotRun) -> Html {
    html! {
        section id=(scenario) {
            h2 { (scenario) " " (not_run_badge()) }
            div.panel { pre { (error) } }
        }
    }
}

fn section(run: &RunRecord) -> Html {
    let nodes: Vec<&str> = run.nodes.iter().map(|node| node.as_str()).collect();
    let RunRecord { traffic, verdicts, .. } = run;
    let operations = || run.workloads.iter().flat_map(|workload| &workload.history);
    let sent = traffic.sent + operations().count() as u64;
    let failed = traffic.failed + operations().filter(|record| record.has_failed()).count() as u64;
    html! {
        section id=(run.scenario) {
            h2 { (run.title) " " (badge(verdicts.outcome())) }
            p.facts {
                (sent) " requests in " (seconds(run.length_ms)) ", " (failed) " failed · "
                (nodes.join(", ")) " · " (run.began)
            }
            p.repeat { "Repeat it: " code { (run.repeat) } }
            div.panel {
                @if !verdicts.happened.is_empty() {
                    (findings("Did the faults happen?", &verdicts.happened, run))
                }
                (findings("Did the app survive?", &verdicts.survived, run))
                @for gap in &verdicts.not_checked { p.facts { (gap) } }
            }
            (plots(run))
            @if !traffic.failures.is_empty() {
                div.panel id=(failures_id(run)) { (failures(&traffic.failures)) }
            }
            @for step in run.steps.iter().filter(|step| !step.output.is_empty()) {
                details.panel { summary { "The output of " code { (step.text) } } pre { (step.output) } }
            }
            div.panel { (timeline(&run.timeline)) }
        }
    }
}

/// The anchor of the part of the page that lists the failed requests of a run.
fn failures_id(run: &RunRecord) -> String {
    format!("{}-failures", run.scenario)
}

fn findings(question: &str, findings: &[Finding], run: &RunRecord) -> Html {
    let answer = Answer::of(findings);
    let words = match answer {
        Answer::Yes => "Yes",
        Answer::Undecided => "Can't judge",
        Answer::No => "No",
    };
    // The page lists the failed requests in a part of their own.
    let failures: Vec<String> = run.traffic.failures.iter().flat_map(failure_lines).collect();
    html! {
        h3 { (question) " " span class=(answer_class(answer)) { (words) } }
        ul {
            @for finding in findings {
                @let Finding { expected, observed, evidence, example, proof, .. } = finding;
                li class=(answer_class(finding.answer())) {
                    (expected) ": " strong { (observed) }
                    (history::proof(proof, run))
                    @if !evidence.is_empty() {
                        @if evidence.iter().all(|line| failures.contains(line)) {
                            " (" a href={ "#" (failures_id(run)) } { "examples" } ")"
                        } @else {
                            pre { (evidence.join("\n")) }
                        }
                    }
                    @let circumstances = finding.circumstances();
                    @if !circumstances.is_empty() { pre { (circumstances.join("\n")) } }
                    (history::traces(proof, run))
                    @if let Some(example) = example {
                        details { summary { "An example: trace " (example.span.trace_id) } pre { (example.lines.join("\n")) } }
                    }
                }
            }
        }
    }
}

fn answer_class(answer: Answer) -> &'static str {
    match answer {
        Answer::Yes => "held",
        Answer::Undecided => "unclear",
        Answer::No => "broken",
    }
}

fn plots(run: &RunRecord) -> Html {
    let traffic = &run.traffic;
    let of =
        |value: fn(&crate::record::Second) -> f64| traffic.seconds.iter().map(value).collect::<Vec<f64>>();
    let requests = [
        Series { name: "failed", values: of(|second| second.failed as f64), color: Some("bad") },
        Series {
            name: "answered",
            values: of(|second| (second.sent - second.failed) as f64),
            color: Some("good"),
        },
    ];
    let times = [
        Series { name: "99 of 100", values: of(|second| second.p99_ms), color: None },
        Series { name: "median", values: of(|second| second.p50_ms), color: None },
    ];
    let answers = traffic.answers.iter().map(|(region, seconds)| Series {
        name: region,
        values: seconds.iter().map(|count| *count as f64).collect(),
        color: None,
    });
    let answers: Vec<Series<'_>> = answers.collect();
    let last_operations = run.workloads.iter().filter_map(|workload| workload.history.last());
    let of_workloads = last_operations.map(|last| last.span_ms()[1].div_ceil(1_000) as usize);
    let longest =
        traffic.answers.values().map(Vec::len).chain(of_workloads).chain([traffic.seconds.len()]).max();
    let axis = Axis { seconds: longest.unwrap_or_default().max(1), faults: &run.faults, steps: &run.steps };
    html! {
        div.panel {
            @if !run.faults.is_empty() || !run.steps.is_empty() { (lanes(axis)) }
            @if traffic.sent > 0 {
                (plot("Requests", "1/s", Shape::Areas, &requests, axis))
                (plot("Time to the answer", "ms", Shape::Lines, &times, axis))
            }
            @for workload in &run.workloads { (history::plots(workload, axis)) }
            @if !answers.is_empty() {
                (plot("Answers of the Machines in", "1/s", Shape::Areas, &answers, axis))
            }
        }
    }
}

fn failures(kinds: &[FailureKind]) -> Html {
    html! {
        h3 { "What failed" }
        @for kind in kinds {
            details open[kind.examples.iter().any(|example| example.explanation.len() > 1)] {
                summary {
                    (kind.count) " × " strong { (kind.problem) }
                    ", from " (seconds(kind.first_ms)) " to " (seconds(kind.last_ms))
                }
                @for example in &kind.examples {
                    p {
                        (example.request) " for " (example.app) " from " (example.from) " at " (seconds(example.at_ms))
                        ", after " (format!("{:.0} ms", example.took_ms))
                    }
                    @if !example.explanation.is_empty() { pre { (example.explanation.join("\n")) } }
                }
            }
        }
    }
}

fn timeline(entries: &[TimelineEntry]) -> Html {
    let class = |kind: TimelineEntryKind| match kind {
        TimelineEntryKind::Fault => "fault",
        TimelineEntryKind::Healed => "healed",
        TimelineEntryKind::Seen => "seen",
        TimelineEntryKind::Recovered => "held",
        TimelineEntryKind::Broken => "broken",
    };
    html! {
        h3 { "What happened" }
        table.timeline {
            @for entry in entries {
                tr class=(class(entry.kind)) { td { (seconds(entry.at_ms)) } td { (entry.text) } }
            }
        }
    }
}
