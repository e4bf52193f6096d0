//! Makes the trace of a run, and finds the traces that show why an expectation has failed.

use futures_util::future::try_join_all;
use serde_json::Value;
use skein_api_client::{CallError, Client};
use skein_api_types::trace::{TraceFilter, TraceSummary};
use skein_events::{Event, EventKind, SpanRef};
use skein_model::event::{Link, TraceKind};

use super::explain;
use crate::record::{Answer, ExampleTrace, Failure, Outcome, RunRecord, TracedRequest};
use crate::verdict::judge;

/// How long to wait for the spans of an example, in milliseconds.
const WAIT_MS: u64 = 3_000;
/// The lines of an example that are kept, besides its causes.
const MAX_LINES: usize = 24;
/// As many traces as a testbed keeps.
const MAX_SEARCHED: usize = 10_000;

/// `began_us` is the beginning of the load. A testbed of an earlier version has no routes for this, and the verdicts
/// hold without traces.
pub(super) async fn complete(
    client: &Client,
    record: &mut RunRecord,
    began_us: u64,
    time_text: fn(u64) -> String,
) {
    if matches!(record.verdicts.outcome(), Outcome::Failed | Outcome::Undecided) {
        if let Err(error) = add_examples(client, record, began_us, time_text).await {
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

/// Looks up the requests that the findings name.
async fn add_examples(
    client: &Client,
    record: &mut RunRecord,
    began_us: u64,
    time_text: fn(u64) -> String,
) -> Result<(), CallError> {
    let filter = TraceFilter {
        kind: Some(TraceKind::Request.as_str().to_owned()),
        limit: Some(MAX_SEARCHED),
        ..TraceFilter::default()
    };
    let traced: Vec<TraceSummary> = client.traces(&filter).await?;
    let RunRecord { traffic, verdicts, traces, .. } = record;
    let failed = traffic.failures.iter().find_map(|kind| kind.examples.first());
    let named = verdicts.survived.iter().filter_map(|finding| finding.request.as_ref());
    for request in named.chain(failed).chain(&traffic.slowest) {
        if traces.of(request).is_some() {
            continue;
        }
        let mut request = request.clone();
        let mut trace = None;
        if let Some(id) = request.request_id.clone().or_else(|| find_unanswered(&request, &traced, began_us))
        {
            trace = example(client, &id).await?;
            if let Some(explained) = explain::record(client, &id).await {
                request.explanation =
                    skein_routing::explain::lines(&explained, &time_text(explained.begun_ms));
            }
        }
        traces.examples.push(TracedRequest { request, trace });
    }
    // Each lookup may wait for spans that never come, so they wait together.
    let steps = verdicts.survived.iter().flat_map(|finding| &finding.proof);
    let ids = Vec::from_iter(steps.map(|step| step.operation.trace_id.to_string()));
    traces.operations =
        try_join_all(ids.iter().map(|id| example(client, id))).await?.into_iter().flatten().collect();
    traces.failed = failed.and_then(|request| traces.of(request)?.trace.clone());
    traces.slowest = traffic.slowest.as_ref().and_then(|request| traces.of(request)?.trace.clone());
    Ok(())
}

/// The id of the trace of a request whose client got no answer, and so no id. That trace has the same target, began and
/// ended at the same times, and shows no success.
fn find_unanswered(request: &Failure, traced: &[TraceSummary], began_us: u64) -> Option<String> {
    const TOLERANCE_US: u64 = 250_000;
    let target = request.request.split('?').next().unwrap_or_default();
    let offset_us =
        |trace: &TraceSummary| (trace.start_unix_ns / 1_000).abs_diff(began_us + request.at_ms * 1_000);
    let is_alike = |trace: &&TraceSummary| {
        let Some(status) =
            trace.title.strip_prefix(target).filter(|rest| rest.is_empty() || rest.starts_with(' '))
        else {
            return false;
        };
        trace.app.as_deref() == Some(request.app.as_str())
            && (trace.failed || !status.trim_start().starts_with(['2', '3']))
            && offset_us(trace) < TOLERANCE_US
            && (trace.duration_ns / 1_000).abs_diff((request.took_ms * 1e3) as u64) < TOLERANCE_US
    };
    traced.iter().filter(is_alike).min_by_key(|trace| offset_us(trace)).map(|trace| trace.trace_id.clone())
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
        let error = match finding.answer() {
            Answer::Yes => None,
            Answer::Undecided => Some("it can't be judged"),
            Answer::No => Some("it has not held"),
        };
        let mut event = child(EventKind::Verdict, &text, now_us).with_error(error);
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
        Outcome::Undecided => ("an expectation can't be judged", Some("an expectation can't be judged")),
        Outcome::NotConfirmed => ("a fault was not confirmed", Some("a fault was not confirmed")),
    };
    let text = format!("the scenario {} with the seed {}: {outcome}", record.scenario, record.seed);
    events.push(Event::new(root, EventKind::Scenario, text, now_us).since(began_us).with_error(error));
    events
}
