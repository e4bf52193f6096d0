//! Makes the trace of a run, and finds the traces that show why an expectation has failed.

use serde_json::Value;
use skein_api_client::{CallError, Client};
use skein_api_types::trace::{TraceFilter, TraceSummary};
use skein_events::{Event, EventKind, SpanRef};
use skein_model::event::{Link, TraceKind};

use crate::record::{ExampleTrace, RunRecord};
use crate::verdict::{Outcome, judge};

/// How long to wait for the spans of an example, in milliseconds.
const WAIT_MS: u64 = 3_000;
/// The lines of an example that are kept, besides its causes.
const MAX_LINES: usize = 24;
/// As many traces as a testbed keeps.
const MAX_SEARCHED: usize = 10_000;

/// `began_us` is the beginning of the load. A testbed of an earlier version has no routes for this, and the verdicts
/// hold without traces.
pub(super) async fn complete(client: &Client, record: &mut RunRecord, began_us: u64) {
    if record.verdicts.outcome() == Outcome::Failed {
        if let Err(error) = add_examples(client, record, began_us).await {
            tracing::warn!(%error, "the report has no example of a trace");
        }
        record.verdicts = judge(record);
    }
    let root = skein_events::new_id();
    let events = events(record, root, began_us, skein_events::now_us());
    match client.post::<Value>("/skein/v1/testbed/events", &events).await {
        Ok(_) => record.traces.scenario = Some(root.trace_id),
        Err(error) => tracing::warn!(%error, "the scenario has no trace"),
    }
}

async fn add_examples(client: &Client, record: &mut RunRecord, began_us: u64) -> Result<(), CallError> {
    let examples =
        record.traffic.failures.iter().filter_map(|kind| kind.examples.first()?.request_id.clone());
    for id in examples.take(2).collect::<Vec<_>>() {
        if record.traces.failed.is_none() {
            record.traces.failed = example(client, &id).await?;
        }
    }
    let filter = TraceFilter {
        kind: Some(TraceKind::Request.as_str().to_owned()),
        limit: Some(MAX_SEARCHED),
        ..TraceFilter::default()
    };
    let mut requests: Vec<TraceSummary> = client.traces(&filter).await?;
    requests.retain(|trace| trace.start_unix_ns / 1_000 >= began_us);
    // A client that has given up knows no id.
    if record.traces.failed.is_none()
        && let Some(failed) =
            requests.iter().filter(|trace| trace.failed).max_by_key(|trace| trace.causes.len())
    {
        record.traces.failed = example(client, &failed.trace_id).await?;
    }
    if let Some(slowest) = requests.iter().max_by_key(|trace| trace.duration_ns) {
        record.traces.slowest = example(client, &slowest.trace_id).await?;
    }
    Ok(())
}

async fn example(client: &Client, id: &str) -> Result<Option<ExampleTrace>, CallError> {
    let Some(trace) = client.trace(&id, Some(WAIT_MS)).optional().await? else { return Ok(None) };
    let all = skein_testbed::trace::render(&trace).into_iter().enumerate();
    let lines =
        all.filter(|(index, line)| *index < MAX_LINES || line.starts_with("cause: ")).map(|(_, line)| line);
    let first = trace.spans.iter().min_by_key(|span| span.start_unix_ns);
    let span = first.and_then(|first| {
        Some(SpanRef {
            trace_id: trace.trace_id.parse().ok()?,
            span_id: first.span_id.clone().try_into().ok()?,
        })
    });
    Ok(span.map(|span| ExampleTrace { span, lines: lines.collect() }))
}

/// The scenario, with its faults, commands and verdicts.
fn events(record: &RunRecord, root: SpanRef, began_us: u64, now_us: u64) -> Vec<Event> {
    let time = |at_ms: u64| began_us + at_ms * 1_000;
    let child =
        |kind, text: &str, end_us| Event::new(skein_events::new_id(), kind, text, end_us).child_of(root);
    let step = |text: &str, at_ms, ended_ms: Option<u64>| {
        child(EventKind::ScenarioStep, text, ended_ms.map_or(now_us, time)).since(time(at_ms))
    };
    let mut events = Vec::new();
    for fault in &record.faults {
        let mut event = step(&fault.text, fault.at_ms, fault.healed_ms).with_error(fault.error.as_ref());
        event.links.extend(fault.span.map(|to| Link { to, text: format!("the fault `{}`", fault.text) }));
        events.push(event);
    }
    events.extend(record.steps.iter().map(|command| {
        step(&command.text, command.at_ms, command.ended_ms).with_error(command.error.as_ref())
    }));
    for finding in record.verdicts.happened.iter().chain(&record.verdicts.survived) {
        let text = format!("{}: {}", finding.expected, finding.observed);
        let mut event =
            child(EventKind::Verdict, &text, now_us).with_error((!finding.held).then_some("it has not held"));
        event.links.extend(
            finding
                .example
                .as_ref()
                .map(|example| Link { to: example.span, text: "an example of a request".to_owned() }),
        );
        events.push(event);
    }
    let (outcome, error) = match record.verdicts.outcome() {
        Outcome::Survived => ("the app has survived", None),
        Outcome::Failed => ("an expectation has failed", Some("an expectation has failed")),
        Outcome::NotConfirmed => ("a fault was not confirmed", Some("a fault was not confirmed")),
    };
    let text = format!("the scenario {} with the seed {}: {outcome}", record.scenario, record.seed);
    events.push(Event::new(root, EventKind::Scenario, text, now_us).since(began_us).with_error(error));
    events
}
