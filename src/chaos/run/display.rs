//! The text output of a run: the live time line on stderr, and the verdicts on stdout.

use skein_api_types::ClusterJson;
use skein_chaos::{
    Answer, Finding, Outcome, RunProgress, RunRecord, Scenario, Second, TimelineEntry, TimelineEntryKind,
};

use super::find::Found;
use crate::out::{self, announce as note};

/// Shows a run while it lasts.
pub(super) trait LiveDisplay {
    /// The apps are ready, and the load begins.
    fn begin(&mut self, scenario: &Scenario, cluster: &ClusterJson);

    /// A second has passed, or the time line has a new entry.
    fn progress(&mut self, progress: RunProgress);
}

/// Shows nothing.
pub(super) struct Silent;

impl LiveDisplay for Silent {
    fn begin(&mut self, _: &Scenario, _: &ClusterJson) {}

    fn progress(&mut self, _: RunProgress) {}
}

/// Prints the time line on stderr.
pub(super) struct Terminal;

impl LiveDisplay for Terminal {
    fn begin(&mut self, scenario: &Scenario, cluster: &ClusterJson) {
        heading(scenario, cluster);
    }

    fn progress(&mut self, progress: RunProgress) {
        line(&progress);
    }
}

/// Prints the title, the description and the seed of a scenario.
pub(super) fn title(found: &Found, seed: u64) {
    note(&format!("\n{}: {}", found.name, found.scenario.title));
    if let Some(text) = &found.scenario.text {
        text.trim().lines().for_each(|line| note(&format!("  {}", line.trim())));
    }
    note(&format!("seed {seed}"));
}

/// Prints the heading of the time line: the cluster, the load and the columns.
fn heading(scenario: &Scenario, cluster: &ClusterJson) {
    let nodes: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    let at_least = if scenario.has_waits() { "at least " } else { "" };
    let duration = format!("{at_least}{} s", scenario.duration.as_secs_f64());
    if scenario.clients().next().is_none() {
        return note(&format!("cluster {} with {}, for {duration}\n", cluster.name, nodes.join(", ")));
    }
    let rate: f64 = scenario
        .loads
        .iter()
        .map(|load| load.rate)
        .chain(scenario.workloads.iter().map(|workload| workload.rate))
        .sum();
    note(&format!("cluster {} with {}; {rate} requests/s for {duration}\n", cluster.name, nodes.join(", ")));
    note("    TIME  ANSWERED  FAILED   MEDIAN      P99");
}

/// Prints the next line of the time line.
fn line(progress: &RunProgress) {
    note(&match progress {
        RunProgress::Second { at, traffic: Second { sent, failed, p50_ms, p99_ms } } => {
            let answered = sent - failed;
            format!("{at:>6} s  {answered:>8}  {failed:>6}  {p50_ms:>4.0} ms  {p99_ms:>4.0} ms")
        }
        RunProgress::TimelineEntry(TimelineEntry { at_ms, kind, text }) => {
            let sign = match kind {
                TimelineEntryKind::Fault => "▶",
                TimelineEntryKind::Healed => "■",
                TimelineEntryKind::Seen => " ",
                TimelineEntryKind::Recovered => "✓",
                TimelineEntryKind::Broken => "✗",
            };
            format!("{:>6.1} s  {sign} {text}", *at_ms as f64 / 1e3)
        }
    });
}

/// Prints the two verdicts of a run, and how to repeat it unless it survived.
pub(super) fn verdicts(record: &RunRecord) -> anyhow::Result<()> {
    let verdicts = &record.verdicts;
    note("");
    if !verdicts.happened.is_empty() {
        section("Did the faults happen?", &verdicts.happened)?;
    }
    section("Did the app survive?", &verdicts.survived)?;
    verdicts.not_checked.iter().try_for_each(|gap| out::data(&format!("  - {gap}")))?;
    if verdicts.outcome() != Outcome::Survived {
        out::data(&format!("\nrepeat it: {}", record.repeat))?;
    }
    Ok(())
}

fn section(question: &str, findings: &[Finding]) -> anyhow::Result<()> {
    let answer = match Answer::of(findings) {
        Answer::Yes => "yes",
        Answer::Undecided => "can't judge",
        Answer::No => "NO",
    };
    out::data(&format!("{question} {answer}"))?;

    let mut shown = Vec::new();
    let mut last_circumstances = Vec::new();
    for finding in findings {
        let Finding { expected, observed, evidence, example, .. } = finding;
        let sign = match finding.answer() {
            Answer::Yes => "✓",
            Answer::Undecided => "?",
            Answer::No => "✗",
        };
        out::data(&format!("  {sign} {expected}: {observed}"))?;
        evidence.iter().try_for_each(|line| out::data(&format!("      {line}")))?;

        // Several expectations often fail by the same request.
        let circumstances = finding.circumstances();
        if !circumstances.is_empty() && circumstances == last_circumstances {
            out::data("      see the faults and logs above")?;
        } else if !circumstances.is_empty() {
            circumstances.iter().try_for_each(|line| out::data(&format!("      {line}")))?;
            last_circumstances = circumstances;
        }

        let Some(example) = example else { continue };
        if shown.contains(&example.span) {
            out::data(&format!("      see trace {} above", example.span.trace_id))?;
        } else {
            shown.push(example.span);
            example.lines.iter().try_for_each(|line| out::data(&format!("      {line}")))?;
        }
    }
    Ok(())
}

/// Prints a line for each scenario, if there were several.
pub(super) fn summary(runs: &[RunRecord], not_run: &[&str]) -> anyhow::Result<()> {
    if runs.len() + not_run.len() < 2 {
        return Ok(());
    }
    out::data("")?;
    let mut table = out::Table::new(&["SCENARIO", "VERDICT", "REQUESTS", "FAILED"]);
    for record in runs {
        let verdict = match record.verdicts.outcome() {
            Outcome::Survived => "survived",
            Outcome::Failed => "FAILED",
            Outcome::Undecided => "can't judge",
            Outcome::NotConfirmed => "a fault was not confirmed",
        };
        let traffic = &record.traffic;
        table.row([
            record.scenario.clone(),
            verdict.into(),
            traffic.sent.to_string(),
            traffic.failed.to_string(),
        ]);
    }
    not_run.iter().for_each(|name| table.row([*name, "could not be run"]));
    table.print()?;
    let repeats = runs.iter().filter(|record| record.verdicts.outcome() != Outcome::Survived);
    repeats.into_iter().try_for_each(|record| out::data(&format!("repeat it: {}", record.repeat)))
}
