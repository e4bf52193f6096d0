//! Routes an HTTP request to a Machine: performs the steps that [`skein_routing::routing`] decides, until a
//! Machine responds or the routing gives up.

use std::sync::Arc;
use std::time::Instant;

use http::{Method, StatusCode};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::app_faults::Clearance;
use skein_model::attr;
use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::machine::{HttpOptions, MachineConfig};
use skein_routing::replay::Form;
use skein_routing::routing::{AttemptTarget, Routing, RoutingError, Step, Wait};

use crate::proxy::attempt::{Attempt, MachineResponse, Outcome, ProxiedRequest, http_options};
use crate::proxy::reply::Reply;
use crate::proxy::response_source::ResponseSource;
use crate::proxy::state::ProxyState;
use crate::proxy::{hedging, instruction, waiting};
use crate::shared::trace::Trace;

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
        http_options(self.config.as_deref(), self.service, port)
    }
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
    routing.set_repetition(request.repetition());
    let mut pause_span = None;
    loop {
        let step = decide(state, &cluster_view, routing, trace, &mut pause_span, now, rng);
        match step {
            Step::Attempt(target) => {
                if let Some(hold) = request.announce(state, &target) {
                    if Box::pin(waiting::wait_for_fault(hold, routing)).await == Clearance::Abandon {
                        let why = "an injected fault between apps has ended the caller's connection";
                        return Err(Reply::Code(ErrorCode::PU02, Some(why.to_owned())));
                    }
                    now = clock::now();
                    cluster_view = state.reader.load();
                }
                let (target, outcome) = if target.may_hedge {
                    Box::pin(hedging::attempt(state, &cluster_view, request, target, routing, trace, now))
                        .await
                } else {
                    let headers = request.take_headers(routing);
                    let attempt = Attempt::new(state, &cluster_view, request, &target, routing, trace, now);
                    let outcome = attempt.make(headers, &mut || routing.on_admitted()).await;
                    (target, outcome)
                };
                let mut response = match outcome {
                    Outcome::Answered(response) => response,
                    Outcome::Failed(failed) => {
                        now = clock::now();
                        let estimates = state.estimates.load();
                        let inputs = state.routing_inputs(&cluster_view, &estimates, now);
                        routing.on_failure(&target, failed, request.repeatable(), &inputs);
                        cluster_view = state.reader.load();
                        continue;
                    }
                };
                let is_upgraded = matches!(response.source, ResponseSource::Upgraded(_));
                if response.head.status == StatusCode::SWITCHING_PROTOCOLS && !is_upgraded {
                    // The client did not ask for an upgrade.
                    return Err(Reply::Code(ErrorCode::PU02, None));
                }
                // A 101 response has no body, so only its header can be an instruction.
                let form = instruction::form(&response.head.headers)
                    .filter(|form| !is_upgraded || *form == Form::Header);
                if is_head && instruction::repeats_head_as_get(request, form, &mut response) {
                    now = clock::now();
                    cluster_view = state.reader.load();
                    continue;
                }
                let Some(form) = form else {
                    if request.retries_with_weak_tags(response.head.status) {
                        now = clock::now();
                        cluster_view = state.reader.load();
                        continue;
                    }
                    routing.on_answer();
                    if let Some(body) = &request.body {
                        body.stop_buffering();
                    }
                    return Ok((response, RespondingService::new(&target)));
                };
                response.guards.in_flight = None;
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

/// Decides the next step, and records the decision in the trace.
///
/// A request that waits for a link or a restart decides again every few milliseconds. These pauses share `pause_span`.
pub(crate) fn decide(
    state: &ProxyState,
    cluster_view: &ClusterView,
    routing: &mut Routing<ProxyState>,
    trace: &Trace,
    pause_span: &mut Option<Trace>,
    now: Instant,
    rng: &mut Entropy,
) -> Step {
    let step = routing.next(&state.routing_inputs(cluster_view, &state.estimates.load(), now), rng);
    if !trace.is_sampled() {
        return step;
    }

    let is_pause = matches!(step, Step::Wait(Wait::Pause(_)));
    match (is_pause, &pause_span) {
        (true, Some(_)) => {}
        (true, None) => {
            record_decision(cluster_view, routing, trace, &step);
            *pause_span = Some(trace.pause());
        }
        (false, _) => {
            *pause_span = None;
            record_decision(cluster_view, routing, trace, &step);
        }
    }
    step
}

fn record_decision(cluster_view: &ClusterView, routing: &Routing<ProxyState>, trace: &Trace, step: &Step) {
    let code = match step {
        Step::Attempt(_) => None,
        Step::Fail(error) => Some(error.code),
        Step::Wait(_) => routing.steps().last_decision().and_then(|decided| decided.code),
        Step::ReadBody => return,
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
        return;
    }
    if let Step::Attempt(target) = step {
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
}
