//! The faults that `skein chaos` injects into this node and its links.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use skein_api_types::actors::CrashActorJson;
use skein_api_types::{LinkJson, LinksJson};
use skein_model::app_faults::AppFault;
use skein_model::dependency_use::RecordDependencies;
use skein_model::event::FaultUpdate;
use skein_model::node_faults::NodeFaults;
use skein_node::actor_tree::CrashError;

use crate::ApiState;
use crate::body::JsonBody;
use crate::body::complete::ok;
use crate::error::ApiError;

fn check_allowed(state: &ApiState) -> Result<(), ApiError> {
    if state.node().faults.are_allowed {
        return Ok(());
    }
    Err(ApiError::forbidden(
        "no faults can be injected into this node: its node.toml has `allow_faults = false`",
    ))
}

fn links_json(state: &ApiState) -> LinksJson {
    let rules = state.node().links.chaos().into_iter();
    LinksJson { rules: rules.map(|(peer, rule)| LinkJson { peer, rule }).collect() }
}

/// The faults that are injected into this node's links.
pub(super) async fn links(State(state): State<ApiState>) -> Result<Response, ApiError> {
    Ok(ok(&links_json(&state)))
}

/// Replaces the faults that are injected into this node's links.
pub(super) async fn set_links(
    State(state): State<ApiState>,
    JsonBody(body): JsonBody<LinksJson>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    let mut rules = BTreeMap::new();
    for LinkJson { peer, rule } in body.rules {
        let shares = [rule.loss, rule.duplicate, rule.reorder];
        if shares.iter().any(|share| !(0.0..=1.0).contains(share)) {
            return Err(ApiError::bad_request(format!(
                "{peer}: loss, duplicate and reorder are from 0 to 1"
            )));
        }
        if rules.insert(peer.clone(), rule).is_some() {
            return Err(ApiError::bad_request(format!("{peer} has two rules")));
        }
    }
    state.node().links.set_chaos(rules);
    Ok(ok(&links_json(&state)))
}

/// The faults that are injected into this node itself.
pub(super) async fn faults(State(state): State<ApiState>) -> Response {
    ok(&state.node().faults.current())
}

/// Replaces all faults that are injected into this node itself. A missing field means no fault.
pub(super) async fn set_faults(
    State(state): State<ApiState>,
    JsonBody(faults): JsonBody<NodeFaults>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    if let Some(problem) = faults.problem() {
        return Err(ApiError::bad_request(problem));
    }
    state.node().faults.set(faults);
    Ok(ok(&state.node().faults.current()))
}

/// Replaces the faults between apps. Answers when they have reset the connections that they break.
pub(super) async fn set_app_faults(
    State(state): State<ApiState>,
    JsonBody(faults): JsonBody<Vec<AppFault>>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    if let Some(problem) = faults.iter().find_map(AppFault::problem) {
        return Err(ApiError::bad_request(problem));
    }
    let applied = state.node().packet_router.set_faults(faults).await;
    applied.map_err(|error| ApiError::unavailable(format!("list the connections of a Machine: {error}")))?;
    Ok(crate::body::ok_true())
}

/// Forgets which dependencies this node's Machines have used, and records them anew.
pub(super) async fn record_dependencies(
    State(state): State<ApiState>,
    JsonBody(RecordDependencies { for_ms }): JsonBody<RecordDependencies>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    state.node().packet_router.record_dependencies(Duration::from_millis(for_ms));
    Ok(crate::body::ok_true())
}

pub(super) async fn used_dependencies(State(state): State<ApiState>) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    Ok(ok(&state.node().packet_router.used_dependencies()))
}

/// Tells this node about the faults of its testbed, so that it links their effects to them.
pub(super) async fn learn_of_faults(
    State(state): State<ApiState>,
    JsonBody(news): JsonBody<FaultUpdate>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    state.node().packet_router.record_calls_until(news.affects_requests_until_us());
    state.node().events.learn_of_faults(news);
    Ok(crate::body::ok_true())
}

/// Kills an actor of this node, and answers with its full name.
pub(super) async fn crash_actor(
    State(state): State<ApiState>,
    JsonBody(CrashActorJson { actor }): JsonBody<CrashActorJson>,
) -> Result<Response, ApiError> {
    check_allowed(&state)?;
    match state.node().actors.crash(&actor).await {
        Ok(actor) => Ok(ok(&CrashActorJson { actor })),
        Err(error @ CrashError::Unknown(_)) => Err(ApiError::bad_request(error.to_string())),
        Err(error @ CrashError::NotRunning(_)) => Err(ApiError::conflict(error.to_string())),
    }
}

/// Ends `hold_latency` of this node.
pub(super) async fn begin_distances(State(state): State<ApiState>) -> Response {
    state.node().links.hold_distances(false);
    crate::body::ok_true()
}
