//! Routes an HTTP request to a Machine: performs the steps that [`skein_routing::routing`] decides, until a
//! Machine responds or the routing gives up.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Method, StatusCode};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::attr;
use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::machine::{HttpOptions, MachineConfig};
use skein_model::wire::RefuseReason;
use skein_routing::replay::Form;
use skein_routing::retry::Failure;
use skein_routing::routing::{AttemptTarget, Failed, Repeatable, Routing, RoutingError, Step};

use crate::proxy::attempt::{MachineResponse, Outcome, ProxiedRequest};
use crate::proxy::reply::Reply;
use crate::proxy::response_source::ResponseSource;
use crate::proxy::state::ProxyState;
use crate::proxy::{idle_timeout, instruction, waiting};
use crate::shared::estimates::InFlight;
use crate::shared::trace::Trace;

/// How often an attempt checks whether its request's body still arrives. Well below [`skein_routing::outlier::STALL`].
const UPLOAD_INTERVAL: Duration = Duration::from_millis(200);

/// The service that responded, and the configuration of its Machine.
pub(crate) struct RespondingService {
    config: Option<Arc<MachineConfig>>,
    service: usize,
}

impl RespondingService {
    fn new(target: &AttemptTarget) -> Self {
        Self { config: target.machine.config.clone(), service: target.service }
    }

    pub(crate) fn options(&self, port: u16) -> Option<&HttpOptions> {
        options(self.config.as_ref(), self.service, port)
    }
}

fn options(config: Option<&Arc<MachineConfig>>, service: usize, port: u16) -> Option<&HttpOptions> {
    config?.services.get(service)?.port(port)?.http_options.as_ref()
}

/// Sends the request to Machines until one of them responds.
///
/// # Errors
/// The proxy's own response, if no Machine responds.
pub(crate) async fn route(
    state: &ProxyState,
    mut cluster_view: Arc<ClusterView>,
    request: &mut ProxiedRequest<'_>,
    (routing, trace): (&mut Routing<ProxyState>, &Trace),
    started: Instant,
    rng: &mut Entropy,
) -> Result<(Box<MachineResponse>, RespondingService), Reply> {
    let mut now = started;
    let is_head = request.method == Method::HEAD;
    loop {
        let step = decide(state, &cluster_view, routing, trace, now, rng);
        match step {
            Step::Attempt(target) => {
                if let Some(connection) = request.addresses.private_connection()
                    && let Some(network) = &state.config.machine_network
                {
                    network.on_request_routed(connection, target.machine.record.id);
                }
                let mut in_flight =
                    state.estimates.record_sent(&target.machine, &cluster_view, clock::monotonic_ms_at(now));
                let outcome = {
                    let report = |is_uploading| in_flight.set_uploading(is_uploading);
                    // Boxed: most requests have no body.
                    let mut upload = request
                        .body
                        .as_ref()
                        .map(|body| Box::pin(body.follow_upload(UPLOAD_INTERVAL, report)));
                    let mut attempt =
                        pin!(attempt(state, &cluster_view, request, &target, routing, trace, now));
                    poll_fn(|cx| {
                        upload.take_if(|upload| upload.as_mut().poll(cx).is_ready());
                        attempt.as_mut().poll(cx)
                    })
                    .await
                };
                let sent_at = std::mem::replace(&mut now, clock::now());
                let mut response = match outcome {
                    Outcome::Answered(response) => response,
                    Outcome::Failed(failed) => {
                        let failed = Failed { took: now.saturating_duration_since(sent_at), ..failed };
                        let repeatable = request.repeatable();
                        note_failure(
                            state,
                            &cluster_view,
                            &target,
                            failed,
                            repeatable,
                            (routing, in_flight),
                            now,
                        );
                        cluster_view = state.reader.load();
                        continue;
                    }
                };
                in_flight.record_response(response.load, clock::monotonic_ms_at(now));
                let is_upgraded = matches!(response.source, ResponseSource::Upgraded(_));
                if response.head.status == StatusCode::SWITCHING_PROTOCOLS && !is_upgraded {
                    // The client did not ask for an upgrade.
                    return Err(Reply::Code(ErrorCode::PU02, None));
                }
                // A 101 response has no body, so only its header can be an instruction.
                let form = instruction::form(&response.head.headers)
                    .filter(|form| !is_upgraded || *form == Form::Header);
                if is_head && instruction::repeats_head_as_get(request, form, &mut response) {
                    cluster_view = state.reader.load();
                    continue;
                }
                let Some(form) = form else {
                    if request.retries_with_weak_tags(response.head.status) {
                        cluster_view = state.reader.load();
                        continue;
                    }
                    routing.on_answer();
                    if let Some(body) = &request.body {
                        body.stop_buffering();
                    }
                    response.guards.in_flight = Some(in_flight);
                    return Ok((response, RespondingService::new(&target)));
                };
                drop(in_flight);
                Box::pin(instruction::follow(state, (form, response), &target.machine, routing)).await;
            }
            Step::Wait(wait) => {
                Box::pin(waiting::wait(state, wait, &cluster_view, routing, trace)).await;
            }
            Step::ReadBody => {
                Box::pin(instruction::read_client_body(state, &cluster_view, request, routing)).await;
            }
            Step::Fail(RoutingError { code, why, .. }) => return Err(Reply::Code(code, why)),
        }
        now = clock::now();
        cluster_view = state.reader.load();
    }
}

/// Sends the request to a Machine.
async fn attempt(
    state: &ProxyState,
    cluster_view: &ClusterView,
    request: &mut ProxiedRequest<'_>,
    target: &AttemptTarget,
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
    now: Instant,
) -> Outcome {
    let machine = &target.machine;
    let options = options(machine.config.as_ref(), target.service, request.addresses.public.port());
    match options.and_then(HttpOptions::effective_idle_timeout) {
        None if machine.node == state.config.node => {
            request.send_local(state, target, routing, trace, now).await
        }
        // Boxed: these futures are large, and most requests stay on their node.
        None => Box::pin(request.send_remote(state, cluster_view, target, routing, trace)).await,
        Some(idle) => {
            let arguments = (request, target, routing, trace);
            Box::pin(idle_timeout::attempt(idle, state, cluster_view, arguments, now)).await
        }
    }
}

/// Records a failed attempt in the Machine's estimate and in the routing, before the next decision.
pub(crate) fn note_failure(
    state: &ProxyState,
    cluster_view: &ClusterView,
    target: &AttemptTarget,
    failed: Failed,
    repeatable: Repeatable,
    (routing, in_flight): (&mut Routing<ProxyState>, InFlight),
    now: Instant,
) {
    let now_ms = clock::monotonic_ms_at(now);
    // Record this before the attempt ends, so that no other request sees the Machine as neither ejected nor
    // being tried.
    if matches!(failed.failure, Failure::Refused(RefuseReason::Connect(_))) {
        in_flight.estimate().record_connect_failure(target.machine.state_ms, now_ms);
    }
    if let Some(load) = failed.load {
        in_flight.estimate().record_worker_count(load, now_ms);
    }
    in_flight.record_failure();
    tracing::debug!(machine = %target.machine.record.id, failure = ?failed.failure, "attempt failed");
    routing.on_failure(
        target,
        failed,
        repeatable,
        &state.routing_inputs(cluster_view, &state.estimates.load(), now),
    );
}

/// Decides the next step, and records the decision in the trace.
pub(crate) fn decide(
    state: &ProxyState,
    cluster_view: &ClusterView,
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
    now: Instant,
    rng: &mut Entropy,
) -> Step {
    let step = routing.next(&state.routing_inputs(cluster_view, &state.estimates.load(), now), rng);
    if !trace.is_sampled() {
        return step;
    }
    let code = match &step {
        Step::Attempt(_) => None,
        Step::Fail(error) => Some(error.code),
        Step::Wait(_) => routing.steps().last_decision().and_then(|decided| decided.code),
        Step::ReadBody => return step,
    };
    let span = trace.route();
    span.set(attr::CLUSTER_VIEW_VERSION, || i64::try_from(cluster_view.version).unwrap_or(i64::MAX));
    if let Some(of) = routing.cached_replay_scope() {
        span.set(attr::REPLAY_CACHE_OF, || of.to_owned());
    }
    span.set(attr::ROUTE_PASSED_OVER, || routing.steps().passed_over());
    if let Some(code) = code {
        span.set(attr::ROUTE_CANDIDATES, || 0i64);
        span.set_app(&cluster_view.cluster_store, routing.app());
        span.set(attr::ERROR_CODE, || code.as_str());
        // A request that waits has not failed.
        if matches!(step, Step::Fail(_)) {
            span.fail(code.as_str());
        }
        return step;
    }
    if let Step::Attempt(target) = &step {
        span.set_app(&cluster_view.cluster_store, target.app);
    }
    if let Some(decided) = routing.steps().last_decision() {
        span.set(attr::ROUTE_CANDIDATES, || i64::from(decided.candidates));
        if let Some(reason) = decided.reason {
            span.set(attr::ROUTE_REASON, || reason.as_str());
        }
        if let Some(chosen) = decided.machines.first() {
            span.set(attr::ROUTE_AGE, || i64::from(chosen.facts.map_or(0, |facts| facts.age_ms)));
            span.set(attr::MACHINE, || chosen.machine.to_string());
            span.set(attr::REGION, || chosen.region.to_string());
        }
    }
    step
}
