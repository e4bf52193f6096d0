//! One attempt sends a request to one Machine, on this node or on another. In both cases the same worker code admits
//! and sends the request; for another node, the backhaul (the connections between nodes) carries it there.

mod remote;

use std::time::Instant;

use http::header::{HOST, TRANSFER_ENCODING};
use http::uri::Authority;
use http::{HeaderMap, Method, Request, StatusCode, Uri, response};
use hyper::upgrade::OnUpgrade;
use skein_cluster::admission::AdmissionRequest;
use skein_model::code::ErrorCode;
use skein_model::wire::{Refused, Target};
use skein_model::{AppId, attr};
use skein_routing::explain::{MAX_TEXT, bounded};
use skein_routing::headers::{FLY_PREFERRED_INSTANCE_UNAVAILABLE, FLY_REPLAY_CACHE_STATUS, TRACEPARENT};
use skein_routing::retry;
use skein_routing::retry::Failure;
use skein_routing::routing::{AttemptTarget, Failed, Repeatable, Routing};

use crate::body::buffered::{BufferedBody, BufferedBodyReader, RequestBody};
use crate::protocol::validators;
use crate::proxy::request_headers::MachineHeaders;
use crate::proxy::response_source::{AttemptGuards, ResponseSource, UpgradedMachine};
use crate::proxy::state::ProxyState;
use crate::proxy::{expect, instruction};
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::interim::InterimSender;
use crate::shared::trace::Trace;
use crate::worker::admission::{AdmittedRequest, log_refusal};

/// A client's request in the form that the Machine gets.
#[derive(Debug)]
pub(crate) struct ProxiedRequest<'c> {
    pub(crate) addresses: ClientAddresses,
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) target: Uri,
    /// The headers for the Machine. `traceparent` is set for each attempt.
    pub(crate) headers: MachineHeaders<'c>,
    pub(crate) body: Option<BufferedBody>,
    /// The client's connection, if the request asks for a protocol upgrade.
    pub(crate) upgrade: Option<OnUpgrade>,
    /// Whether the request is a gRPC call, whose body may stay open until the client has a response.
    pub(crate) is_stream: bool,
    /// Whether the Machine gets the weak tags of `If-Match` as strong ones; see [`validators::strengthen`].
    pub(crate) strengthens_tags: bool,
    /// Takes interim responses for the client, if its protocol allows them.
    pub(crate) interim: Option<InterimSender>,
}

/// The result of an attempt.
#[derive(Debug)]
pub(crate) enum Outcome {
    Answered(Box<MachineResponse>),
    Failed(Failed),
}

/// A response whose head has been received.
#[derive(Debug)]
pub(crate) struct MachineResponse {
    pub(crate) head: response::Parts,
    pub(crate) source: ResponseSource,
    /// The number of requests in flight at the Machine.
    pub(crate) load: u32,
    pub(crate) guards: AttemptGuards,
}

/// The outcome of an attempt that failed after it was admitted.
pub(crate) fn broken_attempt(code: ErrorCode, reached_app: bool) -> Outcome {
    Outcome::Failed(Failed::new(Failure::Broken { code, reached_app }))
}

/// The failure of an attempt that the worker refused.
pub(crate) fn refused_attempt(refused: &Refused) -> Failed {
    let load = refused.reason.knows_load().then_some(refused.load);
    let code = retry::refused_code(refused);
    Failed { code, load, ..Failed::new(Failure::Refused(refused.reason)) }
}

impl ProxiedRequest<'_> {
    pub(crate) fn request_id(&self) -> &str {
        // The id is always ASCII.
        self.headers.id().to_str().unwrap_or_default()
    }

    /// The body, if the client still waits for `100 Continue`.
    fn body_awaiting_continue(&self) -> Option<&BufferedBody> {
        self.body.as_ref().filter(|body| body.awaits_continue())
    }

    fn reader(&self) -> Option<BufferedBodyReader> {
        self.body.as_ref().map(BufferedBody::reader)
    }

    /// Allows the client to send the body.
    fn allow_continue(&self) {
        if let Some(body) = &self.body {
            body.allow_continue();
        }
    }

    /// Whether the request can be sent again.
    pub(crate) fn repeatable(&self) -> Repeatable {
        Repeatable {
            is_idempotent: retry::is_idempotent(&self.method),
            is_replayable: self.body.as_ref().is_none_or(BufferedBody::is_replayable),
        }
    }

    /// Whether a response with `status` makes the proxy send the request again, with `If-Match` as the client sent it.
    /// An app may have weak tags of its own and compare them as text. It has changed nothing when it answers 412.
    pub(crate) fn retries_with_weak_tags(&mut self, status: StatusCode) -> bool {
        status == StatusCode::PRECONDITION_FAILED
            && std::mem::take(&mut self.strengthens_tags)
            && self.repeatable().is_replayable
    }

    /// Records that a worker has admitted the request.
    fn on_admitted(&mut self, routing: &mut Routing<ProxyState>) {
        routing.on_admitted();
        if let Some(body) = &self.body {
            body.admit();
        }
    }

    /// The headers for an attempt. Where possible this is the original map, whose spare capacity hyper can
    /// use.
    fn headers(&mut self, routing: &Routing<ProxyState>, trace: Option<&Trace>) -> HeaderMap {
        let mut headers = match routing.rewrite() {
            Some(rewrite) => rewrite.headers(|| self.headers.take()),
            None => self.headers.take(),
        };
        if self.strengthens_tags {
            validators::strengthen(&mut headers);
        }
        if let Some(context) = trace.and_then(Trace::header) {
            headers.insert(TRACEPARENT, context);
        }
        headers
    }

    /// Path and query for an attempt.
    fn target<'r>(&'r self, routing: &'r Routing<ProxyState>) -> &'r Uri {
        routing.rewrite().map_or(&self.target, |rewrite| rewrite.target(&self.target))
    }

    pub(crate) async fn send_local(
        &mut self,
        state: &ProxyState,
        target: &AttemptTarget,
        routing: &mut Routing<ProxyState>,
        trace: &Trace,
        now: Instant,
    ) -> Outcome {
        let machine = Target::Machine(target.machine.record.id);
        let port = self.addresses.public.port();
        let admission_request =
            AdmissionRequest { app: target.app, port, target: machine, hops: 0, edge: state.config.node };
        let admitted = {
            let admission = match routing.replay_until() {
                None => state.worker.admit_request(admission_request, now).await,
                Some(until) => {
                    let admission = state.worker.admit_request(admission_request, now);
                    match Box::pin(tokio::time::timeout_at(until.into(), admission)).await {
                        Ok(admission) => admission,
                        // The app chose this timeout, which may be too short for a healthy Machine. A refusal with
                        // `RefuseReason::Connect` would eject the Machine.
                        Err(_) => return broken_attempt(ErrorCode::PC05, false),
                    }
                }
            };
            match admission {
                Ok(admitted) => admitted,
                Err(refusal) => {
                    log_refusal(self.request_id(), admission_request, &refusal);
                    return Outcome::Failed(refused_attempt(&refusal));
                }
            }
        };
        let span = machine_span(state, trace, &self.method, target.app, &admitted);
        note_attempt(&span, routing);
        let body = self.reader().map_or_else(RequestBody::empty, RequestBody::buffered);
        self.on_admitted(routing);
        let mut request = Box::new(Request::new(body));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.target(routing).clone();
        *request.headers_mut() = self.headers(routing, Some(&span));
        note_target(&span, &request);
        let machine = admitted.machine();
        let waiting_body = self.body_awaiting_continue();
        let expectation = waiting_body.map(|body| expect::forward(body, &mut request, state.worker.tasks()));
        let allow_continue = waiting_body.map(BufferedBody::continue_callback);
        let interim = self.interim.clone();
        if allow_continue.is_some() || interim.is_some() {
            hyper::ext::on_informational(&mut *request, move |response| {
                match (response.status(), &allow_continue) {
                    (StatusCode::CONTINUE, Some(allow_continue)) => allow_continue(),
                    (status, _) => {
                        interim.iter().for_each(|interim| interim.send(status, response.headers().clone()))
                    }
                }
            });
        }
        let result = admitted.send(request, state.worker.tasks()).await;
        drop(expectation);
        match result {
            Ok((response, load)) => {
                let (mut head, body) = response.into_parts();
                note_status(&span, &head);
                let guards =
                    AttemptGuards { in_flight: None, _upload: None, link_wait: None, _trace: Some(span) };
                let upgrade = self.upgrade.as_ref().and_then(|_| head.extensions.remove::<OnUpgrade>());
                let body = Box::new(body);
                let source = match upgrade {
                    Some(upgrade) => {
                        ResponseSource::Upgraded(Box::new(UpgradedMachine::Local { machine, body, upgrade }))
                    }
                    None => ResponseSource::Machine(body),
                };
                Outcome::Answered(Box::new(MachineResponse { head, source, load, guards }))
            }
            Err(failure) => {
                span.fail(failure.code.as_str());
                let broken = Failure::Broken { code: failure.code, reached_app: failure.reached_app };
                Outcome::Failed(Failed { is_stale: failure.stale, ..Failed::new(broken) })
            }
        }
    }
}

/// Records in the span of an attempt its number and the changes to the request.
fn note_attempt(span: &Trace, routing: &Routing<ProxyState>) {
    if !span.is_sampled() {
        return;
    }
    if routing.attempts() > 1 {
        span.set(attr::RESEND, || i64::from(routing.attempts() - 1));
    }
    let Some(rewrite) = routing.rewrite() else { return };
    if let Some(hop) = rewrite.hop() {
        span.set(attr::REPLAY_HOP, || i64::from(hop.number));
        span.set(attr::REPLAY_KIND, || hop.kind);
        span.set(attr::REPLAY_FORM, || hop.form.as_str());
        if let Some(timeout) = hop.timeout {
            span.set(attr::REPLAY_TIMEOUT, || i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX));
        }
        if let Some(fallback) = hop.fallback {
            span.set(attr::REPLAY_FALLBACK, || fallback);
        }
    }
    if let Some(reason) = rewrite.replay_failure() {
        span.set(attr::REPLAY_FAILED, || reason.as_str());
    }
    for (name, key) in [
        (FLY_REPLAY_CACHE_STATUS, attr::REPLAY_CACHE),
        (FLY_PREFERRED_INSTANCE_UNAVAILABLE, attr::PREFERRED_MISSED),
    ] {
        if let Some(value) = rewrite.added(&name) {
            span.set(key, || value.to_owned());
        }
    }
}

pub(crate) fn machine_span(
    state: &ProxyState,
    trace: &Trace,
    method: &Method,
    app: AppId,
    admitted: &AdmittedRequest,
) -> Trace {
    let span = trace.machine(method);
    if !span.is_sampled() {
        return span;
    }
    let facts = &state.reader.load().cluster_store;
    span.set_app(facts, app);
    if let Some(app) = facts.app(app) {
        span.set(attr::PEER_SERVICE, || app.name.to_string());
    }
    span.set(attr::MACHINE, || admitted.machine().to_string());
    span.set(attr::PEER_ADDRESS, || admitted.address().ip().to_string());
    span.set(attr::PEER_PORT, || i64::from(admitted.address().port()));
    span
}

/// Records in the span of an attempt the URL that the Machine gets, without its query, which may hold a secret.
pub(crate) fn note_target(span: &Trace, request: &Request<RequestBody>) {
    if !span.is_sampled() {
        return;
    }
    let host = request.headers().get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let Some(host) = host else { return };
    span.set(attr::SERVER_ADDRESS, || String::from(bounded(host.host(), MAX_TEXT)).to_ascii_lowercase());
    span.set(attr::SERVER_PORT, || i64::from(host.port_u16().unwrap_or(80)));
    span.set(attr::URL_FULL, || {
        String::from(bounded(&format!("http://{host}{}", request.uri().path()), 2 * MAX_TEXT))
    });
}

/// Records that a worker has refused an attempt. That is no failure of the span, because the edge waits or tries another
/// Machine (the conventions' page "Recording errors").
pub(crate) fn note_refusal(span: &Trace, refused: &Refused) {
    span.set(attr::ERROR_CODE, || retry::refused_code(refused).as_str());
}

/// Records the response's status in a client span. The span fails from status 400 on, unless the response is
/// an instruction to replay.
pub(crate) fn note_status(span: &Trace, head: &response::Parts) {
    let status = head.status.as_u16();
    span.set(attr::STATUS, || i64::from(status));
    if status >= 400 && instruction::form(&head.headers).is_none() {
        span.fail(head.status.as_str());
    }
}

pub(crate) fn has_body(headers: &HeaderMap) -> bool {
    headers.contains_key(TRANSFER_ENCODING)
        || headers
            .get(http::header::CONTENT_LENGTH)
            .is_some_and(|length| length.as_bytes().iter().any(|digit| *digit != b'0'))
}
