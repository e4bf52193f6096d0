//! Makes the spans of a request that was not sampled, from the record that the edge keeps of every request.

use skein_edge::method_names;
use skein_model::event::{AppLabel, Link, SpanId, SpanRef, TraceKind};
use skein_model::{MachineId, NodeName, attr};
use skein_routing::explain::{RecordedStep, RequestRecord, Verdict};
use skein_routing::retry::Failure;
use skein_telemetry::{Span, SpanKind};

pub(super) struct LateTrace<'a> {
    pub(super) kind: TraceKind,
    pub(super) record: &'a RequestRecord,
    pub(super) id: SpanRef,
    /// The client's span.
    pub(super) parent: Option<SpanId>,
    pub(super) end_us: u64,
    pub(super) app: Option<AppLabel>,
    pub(super) node: &'a NodeName,
    /// The node of a Machine, or its app if it is on this node.
    pub(super) destination_of: &'a dyn Fn(MachineId) -> Option<String>,
}

impl LateTrace<'_> {
    /// The span of the request, and one for each wait and attempt.
    pub(super) fn spans(&self, causes: Vec<Link>) -> Vec<Span> {
        let ended = &self.record.ended;
        let mut spans = vec![self.root(causes)];
        let mut attempt = None;
        for step in &self.record.steps {
            match step {
                RecordedStep::Decided(decided) => {
                    let chosen = decided.machines.iter().find(|machine| machine.verdict == Verdict::Chosen);
                    attempt = chosen.map(|chosen| (chosen.machine, decided.at_us));
                }
                RecordedStep::Failed(failed) => {
                    attempt = None;
                    let mut span = self.attempt(
                        failed.machine,
                        failed.at_us.saturating_sub(failed.took_us),
                        failed.at_us.into(),
                    );
                    span.set(attr::ERROR_CODE, failed.code.as_str());
                    if !matches!(failed.failure, Failure::Refused(_)) {
                        fail(&mut span, failed.code.as_str());
                    }
                    spans.push(span);
                }
                RecordedStep::Queued(queued) => {
                    attempt = None;
                    spans.push(self.child(
                        "queue",
                        queued.at_us.saturating_sub(queued.took_us),
                        queued.at_us.into(),
                    ));
                }
                RecordedStep::Replayed(replayed) => {
                    spans.extend(
                        attempt
                            .take()
                            .map(|(machine, from_us)| self.attempt(machine, from_us, replayed.at_us.into())),
                    );
                }
                RecordedStep::Relayed(_)
                | RecordedStep::NotReplayed(_)
                | RecordedStep::PreferredUnavailable(_)
                | RecordedStep::FellBack(_)
                | RecordedStep::Cached(_) => {}
            }
        }
        spans.extend(attempt.map(|(machine, from_us)| self.attempt(machine, from_us, ended.took_us)));
        spans
    }

    fn root(&self, causes: Vec<Link>) -> Span {
        let RequestRecord { request_id, method, path, ended, .. } = self.record;
        let mut span = Span {
            id: self.id,
            parent: self.parent,
            kind: SpanKind::Server,
            links: causes,
            ..self.child(method, 0, ended.took_us)
        };
        span.set(attr::KIND, self.kind.as_str());
        span.set(attr::UNSAMPLED, true);
        span.set(attr::REQUEST_ID, request_id.to_string());
        span.set(attr::NODE, self.node.to_string());
        span.set(attr::REGION, request_id.region.to_string());
        if self.kind == TraceKind::Request {
            let (name, value) = method_names(method);
            name.clone_into(&mut span.name);
            span.set(attr::METHOD, value.to_owned());
            span.set(attr::PATH, path.to_string());
        }
        if let Some(app) = &self.app {
            span.set(attr::APP, app.name.to_string());
            span.set(attr::ORG, app.org.to_string());
        }
        if let Some(status) = ended.status {
            span.set(attr::STATUS, i64::from(status));
        }
        if let Some(code) = &ended.code {
            span.set(attr::ERROR_CODE, code.to_string());
        }
        // As for a sampled request, a status below 500 is the client's error.
        match (&ended.code, ended.status) {
            (Some(code), None | Some(500..)) => fail(&mut span, code),
            (None, Some(status @ 500..)) => fail(&mut span, &status.to_string()),
            _ if self.kind == TraceKind::Request && !ended.complete => fail(&mut span, "cut_off"),
            _ => {}
        }
        span
    }

    fn attempt(&self, machine: MachineId, from_us: u32, until_us: u64) -> Span {
        let mut span = Span { kind: SpanKind::Client, ..self.child("attempt", from_us, until_us) };
        span.set(attr::MACHINE, machine.to_string());
        if let Some(destination) = (self.destination_of)(machine) {
            span.set(attr::PEER_SERVICE, destination);
        }
        span
    }

    /// The times count from the beginning of the request.
    fn child(&self, name: &str, from_us: u32, until_us: u64) -> Span {
        let start_us = self.end_us.saturating_sub(self.record.ended.took_us);
        Span {
            id: SpanRef { trace_id: self.id.trace_id, ..skein_events::new_id() },
            parent: Some(self.id.span_id),
            name: name.to_owned(),
            kind: SpanKind::Internal,
            start_us: start_us + until_us.min(from_us.into()),
            end_us: start_us + until_us,
            error: None,
            attributes: Vec::new(),
            links: Vec::new(),
        }
    }
}

fn fail(span: &mut Span, why: &str) {
    span.error = Some(why.to_owned());
    span.set(attr::ERROR_TYPE, why.to_owned());
}
