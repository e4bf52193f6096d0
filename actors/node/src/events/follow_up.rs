//! Completes what is said about requests that have met an obstacle: the links of their spans, the spans of the faults
//! at their dependencies and of requests that were not sampled, and the proxy's errors in the app's log.

use std::time::Duration;

use skein_edge::{EndedRequest, Recording};
use skein_events::{Event, EventKind};
use skein_model::MachineId;
use skein_model::event::{Period, SpanRef};
use skein_model::facts::Facts;
use skein_routing::explain::{Obstacles, RequestRecord};
use skein_telemetry::Signal;
use tokio::sync::mpsc;

use super::causes::CauseFinder;
use super::fault_spans;
use super::late_trace::LateTrace;

/// A request may fail a moment before the node of its Machine learns of the exit.
const SETTLE_TIME: Duration = Duration::from_millis(250);

pub(super) async fn run(finder: &CauseFinder, requests: &mut mpsc::Receiver<EndedRequest>) {
    let parts = &finder.events.0;
    let mut batch = Vec::new();
    while requests.recv_many(&mut batch, requests.max_capacity()).await > 0 {
        let taken = parts.follow_ups.passed_on().saturating_sub(requests.len() as u64);
        complete(finder, std::mem::take(&mut batch)).await;
        parts.followed_up.send_replace(taken);
    }
}

async fn complete(finder: &CauseFinder, batch: Vec<EndedRequest>) {
    let events = &finder.events;
    let facts = events.facts();
    batch.iter().filter_map(|request| proxy_error(request, &facts)).for_each(skein_events::emit);
    let exporter = events.exporter();
    if !exporter.takes(Signal::Traces) {
        return;
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let obstacles: Vec<Obstacles> = batch.iter().map(|request| Obstacles::of(&request.record)).collect();
    let starts = batch.iter().map(|request| request.end_us.saturating_sub(request.record.ended.took_us));
    let time = Period { from_us: starts.min().unwrap_or(0), until_us: skein_events::now_us() };
    let findings = finder.collect(&obstacles, time).await;
    for (request, obstacles) in batch.into_iter().zip(&obstacles) {
        let EndedRequest { kind, record, end_us, recording, .. } = request;
        let causes = findings.causes(&record, obstacles, end_us);

        let time = Period { from_us: end_us.saturating_sub(record.ended.took_us), until_us: end_us };
        let is_tried = |machine| obstacles.tried_machines().any(|(tried, _)| tried == machine);
        let faults = findings.dependency_faults(&record).filter(|fault| is_tried(fault.machine));
        let spans = fault_spans::of_request(span_id(&recording), time, faults);
        if !spans.is_empty() {
            exporter.request_spans(record.app.as_ref().map(|app| app.as_str()), spans);
        }

        match recording {
            Recording::Sampled(span) => span.end(causes, end_us),
            Recording::Late { id, parent } => {
                let app =
                    record.app.as_ref().and_then(|app| facts.app_label(facts.app_by_name(app.as_str())?.id));
                let trace = LateTrace {
                    kind,
                    record: &record,
                    id,
                    parent,
                    end_us,
                    app,
                    node: &events.0.node,
                    destination_of: &|machine| destination(finder, machine),
                };
                exporter.spans(record.app.as_ref().map(|app| app.as_str()), trace.spans(causes));
            }
        }
        // With one thread, the node's requests run between these.
        tokio::task::yield_now().await;
    }
}

fn span_id(recording: &Recording) -> SpanRef {
    match recording {
        Recording::Sampled(span) => span.id(),
        Recording::Late { id, .. } => *id,
    }
}

fn destination(finder: &CauseFinder, machine: MachineId) -> Option<String> {
    let cluster_view = finder.reader.load();
    let facts = &cluster_view.cluster_store;
    let machine = cluster_view.machine(machine)?;
    if machine.node == finder.number {
        Some(facts.app(machine.record.app)?.name.to_string())
    } else {
        Some(facts.node(machine.node)?.name.to_string())
    }
}

fn proxy_error(request: &EndedRequest, facts: &Facts) -> Option<Event> {
    let RequestRecord { request_id, app, method, path, ended, .. } = &request.record;
    let code = ended.code.as_deref().filter(|_| request.is_reported)?;
    let id = span_id(&request.recording);
    let text = format!("[{code}] {method} {path} ({request_id})");
    let event = Event::new(id, EventKind::ProxyError, text, request.end_us)
        .of_app(facts.app_by_name(app.as_ref()?.as_str())?.id);
    Some(Event { machine: ended.machine, ..event }.with_error(Some(ended.why.as_deref().unwrap_or(code))))
}
