//! One attempt sends a request to one Machine, on this node or on another. In both cases the same worker code admits
//! and sends the request; for another node, the backhaul (the connections between nodes) carries it there.

mod remote;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::header::{HOST, TRANSFER_ENCODING};
use http::uri::Authority;
use http::{HeaderMap, Method, Request, StatusCode, Uri, response};
use hyper::upgrade::OnUpgrade;
use skein_clock as clock;
use skein_cluster::admission::AdmissionRequest;
use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::machine::{HttpOptions, MachineConfig};
use skein_model::wire::{Refused, Target};
use skein_model::{AppId, attr};
use skein_routing::explain::{MAX_TEXT, bounded};
use skein_routing::headers::{FLY_PREFERRED_INSTANCE_UNAVAILABLE, FLY_REPLAY_CACHE_STATUS, TRACEPARENT};
use skein_routing::retry;
use skein_routing::retry::{Failure, Repetition};
use skein_routing::routing::{AttemptTarget, Failed, Repeatable, RequestRewrite, Routing};

use crate::body::buffered::{BufferedBody, BufferedBodyReader, RequestBody};
use crate::protocol::validators;
use crate::proxy::request_headers::MachineHeaders;
use crate::proxy::response_source::{AttemptGuards, ResponseSource, UpgradedMachine};
use crate::proxy::state::ProxyState;
use crate::proxy::{expect, idle_timeout, instruction};
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::interim::InterimSender;
use crate::shared::machine_network::FaultHold;
use crate::shared::trace::Trace;
use crate::worker::admission::{AdmittedRequest, log_refusal};

/// How often an attempt checks whether its request's body still arrives. Well below [`skein_routing::outlier::STALL`].
const UPLOAD_INTERVAL: Duration = Duration::from_millis(200);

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

    /// Tells the private network which Machine gets the request. Every attempt is preceded by this call.
    pub(crate) fn announce(&self, state: &ProxyState, target: &AttemptTarget) -> Option<FaultHold> {
        let connection = self.addresses.private_connection()?;
        state.config.machine_network.as_ref()?.on_request_routed(connection, target.machine.record.id)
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

    pub(crate) fn repetition(&self) -> Repetition {
        if self.body.is_some() || !retry::is_idempotent(&self.method) {
            Repetition::Unsafe
        } else if matches!(self.method, Method::GET | Method::HEAD) && self.upgrade.is_none() {
            Repetition::Concurrent
        } else {
            Repetition::AfterFailure
        }
    }

    /// The headers for an attempt. Where possible this is the original map, whose spare capacity hyper can
    /// use.
    pub(crate) fn take_headers(&mut self, routing: &Routing<ProxyState>) -> HeaderMap {
        rewritten_headers(routing, || self.headers.take())
    }
}

pub(crate) fn rewritten_headers(
    routing: &Routing<ProxyState>,
    original: impl FnOnce() -> HeaderMap,
) -> HeaderMap {
    match routing.rewrite() {
        Some(rewrite) => rewrite.headers(original),
        None => original(),
    }
}

pub(crate) fn http_options(
    config: Option<&MachineConfig>,
    service: usize,
    port: u16,
) -> Option<&HttpOptions> {
    config?.services.get(service)?.port(port)?.http_options.as_ref()
}

/// Called when a worker has admitted the request.
type OnAdmitted<'a> = &'a mut (dyn FnMut() + Send);

/// An attempt. It does not borrow the routing, which may decide on a second one meanwhile.
pub(crate) struct Attempt<'a> {
    state: &'a ProxyState,
    cluster_view: &'a ClusterView,
    request: &'a ProxiedRequest<'a>,
    target: &'a AttemptTarget,
    trace: &'a Trace,
    began: Instant,
    /// The position among the attempts of the request, from 1.
    number: u32,
    /// Path and query, if the request was rewritten.
    rewritten_target: Option<Box<Uri>>,
    /// The changes to the request, if it is traced.
    traced_rewrite: Option<Box<RequestRewrite>>,
    answer_deadline: Instant,
    replay_until: Option<Instant>,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(
        state: &'a ProxyState,
        cluster_view: &'a ClusterView,
        request: &'a ProxiedRequest<'a>,
        target: &'a AttemptTarget,
        routing: &Routing<ProxyState>,
        trace: &'a Trace,
        began: Instant,
    ) -> Self {
        let rewrite = routing.rewrite();
        Self {
            state,
            cluster_view,
            request,
            target,
            trace,
            began,
            number: routing.attempts(),
            rewritten_target: rewrite.map(|rewrite| Box::new(rewrite.target(&request.target).clone())),
            traced_rewrite: if trace.is_sampled() { rewrite.cloned().map(Box::new) } else { None },
            answer_deadline: routing.answer_deadline(),
            replay_until: routing.replay_until(),
        }
    }

    /// Sends the request, and records the result in the estimate of the Machine.
    pub(crate) async fn make(&self, mut headers: HeaderMap, on_admitted: OnAdmitted<'_>) -> Outcome {
        let Self { state, request, target, .. } = *self;
        if request.strengthens_tags {
            validators::strengthen(&mut headers);
        }

        let mut in_flight = state.estimates.record_sent(
            &target.machine,
            self.cluster_view,
            clock::monotonic_ms_at(self.began),
        );
        in_flight.set_end_if_dropped(target.end_if_dropped);
        let mut outcome = {
            let report = |is_uploading| in_flight.set_uploading(is_uploading);
            // Boxed: most requests have neither a body nor an idle timeout.
            let mut upload =
                request.body.as_ref().map(|body| Box::pin(body.follow_upload(UPLOAD_INTERVAL, report)));
            let mut idle = self.idle_timeout().map(|limit| Box::pin(self.fail_when_idle(limit)));
            let mut sending = pin!(async {
                if target.machine.node == state.config.node {
                    self.send_local(&mut headers, on_admitted).await
                } else {
                    // Boxed: this future is large, and most requests stay on their node.
                    Box::pin(self.send_remote(&mut headers, on_admitted)).await
                }
            });
            poll_fn(|cx| {
                upload.take_if(|upload| upload.as_mut().poll(cx).is_ready());
                let sent = sending.as_mut().poll(cx);
                match &mut idle {
                    Some(idle) if sent.is_pending() => idle.as_mut().poll(cx),
                    Some(_) | None => sent,
                }
            })
            .await
        };

        let now = clock::now();
        match &mut outcome {
            Outcome::Answered(response) => {
                in_flight.record_response(response.load, clock::monotonic_ms_at(now));
                response.guards.in_flight = Some(in_flight);
            }
            Outcome::Failed(failed) => {
                failed.took = now.saturating_duration_since(self.began);
                in_flight.record_failure(&target.machine, *failed, clock::monotonic_ms_at(now));
            }
        }
        outcome
    }

    fn idle_timeout(&self) -> Option<Duration> {
        let AttemptTarget { machine, service, .. } = self.target;
        http_options(machine.config.as_deref(), *service, self.request.addresses.public.port())?
            .effective_idle_timeout()
    }

    /// Fails with PC05 if the Machine does not read the request's body for `limit`.
    async fn fail_when_idle(&self, limit: Duration) -> Outcome {
        let frames_read = self.request.body.as_ref().map(BufferedBody::frames_read);
        idle_timeout::until_stalled(limit, || {
            frames_read.as_ref().map_or(Some(0), |frames_read| frames_read())
        })
        .await;
        self.state.metrics.idle.fetch_add(1, Ordering::Relaxed);
        broken_attempt(ErrorCode::PC05, true)
    }

    fn note_admitted(&self, on_admitted: OnAdmitted<'_>) {
        on_admitted();
        if let Some(body) = &self.request.body {
            body.admit();
        }
    }

    fn path_and_query(&self) -> Uri {
        self.rewritten_target.as_deref().unwrap_or(&self.request.target).clone()
    }

    async fn send_local(&self, headers: &mut HeaderMap, on_admitted: OnAdmitted<'_>) -> Outcome {
        let Self { state, target, trace, began: now, .. } = *self;
        let machine = Target::Machine(target.machine.record.id);
        let port = self.request.addresses.public.port();
        let admission_request =
            AdmissionRequest { app: target.app, port, target: machine, hops: 0, edge: state.config.node };
        let admitted = {
            let admission = match self.replay_until {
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
                    log_refusal(self.request.request_id(), admission_request, &refusal);
                    return Outcome::Failed(refused_attempt(&refusal));
                }
            }
        };
        let span = machine_span(state, trace, &self.request.method, target.app, &admitted);
        note_attempt(&span, self);
        let body = self.request.reader().map_or_else(RequestBody::empty, RequestBody::buffered);
        self.note_admitted(on_admitted);
        let mut request = Box::new(Request::new(body));
        *request.method_mut() = self.request.method.clone();
        *request.uri_mut() = self.path_and_query();
        *request.headers_mut() = with_trace_context(headers, Some(&span));
        note_target(&span, &request);
        let machine = admitted.machine();
        let waiting_body = self.request.body_awaiting_continue();
        let expectation = waiting_body.map(|body| expect::forward(body, &mut request, state.worker.tasks()));
        let allow_continue = waiting_body.map(BufferedBody::continue_callback);
        let interim = self.request.interim.clone();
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
                let upgrade =
                    self.request.upgrade.as_ref().and_then(|_| head.extensions.remove::<OnUpgrade>());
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

/// Takes the headers, and adds the context of `span` to them.
fn with_trace_context(headers: &mut HeaderMap, span: Option<&Trace>) -> HeaderMap {
    if let Some(context) = span.and_then(Trace::header) {
        headers.insert(TRACEPARENT, context);
    }
    std::mem::take(headers)
}

/// Records in the span of an attempt its number and the changes to the request.
fn note_attempt(span: &Trace, attempt: &Attempt<'_>) {
    if !span.is_sampled() {
        return;
    }
    if attempt.number > 1 {
        span.set(attr::RESEND, || i64::from(attempt.number - 1));
    }
    let Some(rewrite) = &attempt.traced_rewrite else { return };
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
