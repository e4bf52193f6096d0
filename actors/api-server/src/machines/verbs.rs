//! The operations on a single Machine: update, start, stop, restart, suspend, destroy and others. The Machine is always
//! on this node.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde::Serialize;
use skein_api_types::machines::{SendSignal, StopMachine, UpdateMachine};
use skein_machine::validate::check_and_set_defaults;
use skein_machine::{MachineError, Update};
use skein_model::MachineId;
use skein_model::machine::{GoDuration, MachineConfig, MachineJson, MachineState};

use super::create::{check_public_ports, lsvd_not_supported};
use super::leases::check_lease;
use super::rights::Control;
use super::target::TargetMachine;
use crate::ApiState;
use crate::body::{JsonBody, Params, ok, ok_true};
use crate::error::ApiError;
use crate::images::ImageRequest;
use crate::volumes::mounts::node_of_volumes;

pub(super) async fn show(State(state): State<ApiState>, target: TargetMachine) -> Result<Response, ApiError> {
    Ok(ok(&target.machine(&state)?))
}

/// Checks the request and takes the configuration out of it.
///
/// # Errors
/// If the configuration is missing or invalid, or the request sets an unsupported field.
pub(super) fn take_config(body: &mut UpdateMachine) -> Result<MachineConfig, ApiError> {
    if body.lsvd {
        return Err(lsvd_not_supported());
    }
    if body.lease_ttl.is_some_and(|ttl| ttl > 0) {
        return Err(ApiError::not_supported(
            "lease_ttl in an update (take the lease first, with a call of its own)",
        ));
    }
    let mut config = body.config.take().ok_or_else(|| ApiError::bad_request("config is needed"))?;
    check_and_set_defaults(&mut config)?;
    Ok(config)
}

pub(super) async fn update(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
    JsonBody(body): JsonBody<UpdateMachine>,
) -> Result<Response, ApiError> {
    Ok(ok(&update_here(&state, &target, &headers, body).await?))
}

pub(crate) async fn update_here(
    state: &ApiState,
    target: &TargetMachine,
    headers: &HeaderMap,
    mut body: UpdateMachine,
) -> Result<MachineJson, ApiError> {
    check_lease(state, target.id, headers)?;
    let mut config = take_config(&mut body)?;
    let facts = state.facts();
    // Look the Machine up on this node: the cluster view may not contain a newly created Machine yet.
    let app = state.node().machines.app_of(target.id).and_then(|(app, _)| facts.app(app));
    let app = app.ok_or_else(|| ApiError::not_found("app"))?;
    check_public_ports(state, app.id, &config)?;
    if let Some(node) = node_of_volumes(state, app, &config, Some(target.id))?
        && node != state.node().number
    {
        return Err(ApiError::unprocessable(
            "a volume of this configuration is on another node; destroy the machine and make one there",
        ));
    }
    let region = state.node().region;
    if body.region.is_some_and(|requested| !requested.is_empty() && requested != region.as_str()) {
        return Err(ApiError::bad_request(format!(
            "the Machine is in {region} and can't be moved; create one in the other region"
        )));
    }
    let MachineJson { name, config: previous, state: before, .. } = target.machine(state)?;
    if body.name.is_some_and(|requested| !requested.is_empty() && requested != name) {
        return Err(ApiError::bad_request(format!("the Machine's name is {name:?} and can't be changed")));
    }
    ImageRequest { state, caller: target.caller, headers, app }.pin(&mut config, Some(&previous)).await?;
    let update = Update {
        skip_launch: body.skip_launch || (!config.standbys().is_empty() && before != MachineState::Started),
        config,
        author: target.caller.author(),
        user: body.user,
        drain: target.caller.if_release(body.skein_drain).map(|time| time.0),
        cordon: body.skip_service_registration,
        current_version: body.current_version.filter(|version| !version.is_empty()),
    };
    Ok(state.node().machines.update(target.id, update).await?)
}

pub(super) async fn destroy(
    State(state): State<ApiState>,
    target: TargetMachine,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    // Clients use either name.
    let force = params.flag("force") || params.flag("kill");
    destroy_here(&state, target.id, force).await?;
    Ok(ok_true())
}

pub(crate) async fn destroy_here(state: &ApiState, id: MachineId, force: bool) -> Result<(), ApiError> {
    state.node().machines.destroy(id, force).await.map_err(precondition_as_conflict)?;
    state.leases(|leases| leases.forget(id));
    // The caller's next list must not show the Machine.
    state.node().machines.wait_while_destroying(id).await;
    Ok(())
}

/// Converts an error of `start` or `destroy`. For these two calls, the Machines API reports a failed precondition (such
/// as the wrong Machine state) as 409 instead of the usual 412.
fn precondition_as_conflict(error: MachineError) -> ApiError {
    if matches!(error, MachineError::Precondition(_)) {
        return ApiError::conflict(error.to_string());
    }
    error.into()
}

#[derive(Debug, Serialize)]
struct Started {
    message: &'static str,
    status: MachineState,
    previous_state: MachineState,
}

pub(super) async fn start(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    let previous_state =
        state.node().machines.start_machine(target.id).await.map_err(precondition_as_conflict)?;
    let status = target.machine(&state)?.state;
    Ok(ok(&Started { message: "", status, previous_state }))
}

/// Begins to suspend the Machine and responds at once. Clients call the `wait` endpoint with `state=suspended` to learn
/// when the Machine is suspended.
pub(super) async fn suspend(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    state.node().machines.suspend(target.id).await?;
    Ok(ok_true())
}

pub(super) async fn stop(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    headers: HeaderMap,
    JsonBody(body): JsonBody<StopMachine>,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    control.check_signal(body.signal().as_deref())?;
    match target.caller.if_release(body.skein_drain) {
        Some(drain) => state.node().machines.drain_and_stop(target.id, Some(drain.0)).await?,
        None => _ = state.node().machines.stop(target.id, body.signal(), body.timeout()).await?,
    }
    Ok(ok_true())
}

pub(super) async fn restart(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    params: Params,
    headers: HeaderMap,
    JsonBody(body): JsonBody<StopMachine>,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    let signal = params.get("signal").map(str::to_owned).or_else(|| body.signal());
    control.check_signal(signal.as_deref())?;
    let timeout = params.get("timeout").map(parse_duration).transpose()?.filter(|timeout| !timeout.is_zero());
    let timeout = timeout.or_else(|| body.timeout());
    // `force_stop` is passed on as a timeout of zero, which makes `restart` kill the process at once.
    let timeout = if params.flag("force_stop") { Some(Duration::ZERO) } else { timeout };
    match target.caller.if_release(body.skein_drain) {
        Some(drain) => state.node().machines.drain_and_restart(target.id, Some(drain.0)).await?,
        None => _ = state.node().machines.restart(target.id, signal, timeout).await?,
    }
    Ok(ok_true())
}

pub(super) async fn signal(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    headers: HeaderMap,
    JsonBody(body): JsonBody<SendSignal>,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    let signal = body.signal.text();
    control.check_signal(Some(&signal))?;
    state.node().machines.signal(target.id, signal).await?;
    Ok(ok_true())
}

pub(super) async fn cordon(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    state.node().machines.cordon(target.id).await?;
    Ok(ok_true())
}

pub(super) async fn uncordon(
    State(state): State<ApiState>,
    target: TargetMachine,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    check_lease(&state, target.id, &headers)?;
    state.node().machines.uncordon(target.id).await?;
    Ok(ok_true())
}

/// Parses a number of seconds (`30`) or a Go duration (`1m30s`).
pub(super) fn parse_duration(text: &str) -> Result<Duration, ApiError> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Ok(Duration::from_secs(seconds.into()));
    }
    let duration = text.parse::<GoDuration>();
    duration.map(|duration| duration.0).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// The default number of events in a response.
const DEFAULT_EVENTS: usize = 20;
/// The maximum number of events in a response.
const MAX_EVENTS: usize = 50;

pub(super) async fn events(
    State(state): State<ApiState>,
    target: TargetMachine,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = params.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| ApiError::bad_request("limit must be a number"))?.unwrap_or(DEFAULT_EVENTS);
    let mut events = target.machine(&state)?.events;
    events.truncate(limit.min(MAX_EVENTS));
    Ok(ok(&events))
}

/// Responds with 501, naming the part of the path after `/v1/apps/{app}/machines/{machine}/`.
pub(super) async fn not_supported(_target: TargetMachine, uri: Uri) -> ApiError {
    let operation = uri.path().splitn(7, '/').nth(6).unwrap_or_default();
    ApiError::not_supported(&format!("the Machine operation `{operation}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_refuses_unsupported_fields() {
        let take_config = |mut body: serde_json::Value| {
            body["config"] = serde_json::json!({"image": "skein/hello"});
            take_config(&mut serde_json::from_value(body).unwrap())
        };
        assert!(take_config(serde_json::json!({"lsvd": false, "lease_ttl": 0})).is_ok());
        for (name, value) in [("lsvd", serde_json::json!(true)), ("lease_ttl", serde_json::json!(30))] {
            let error = take_config(serde_json::json!({ name: value })).unwrap_err();
            assert!(error.status == 501 && error.message.starts_with(name), "{}", error.message);
        }
    }

    #[test]
    fn a_signal_is_a_name_or_a_number() {
        let text = |json: &str| serde_json::from_str::<SendSignal>(json).unwrap().signal.text();
        assert_eq!(text(r#"{"signal":9}"#), "9");
        assert_eq!(text(r#"{"signal":"SIGTERM"}"#), "SIGTERM");
    }

    #[test]
    fn stop_ignores_unknown_fields() {
        let stop: StopMachine = serde_json::from_str(r#"{"id":"m1","timeout":"10s"}"#).unwrap();
        assert_eq!(stop.timeout(), Some(Duration::from_secs(10)));
        let stop: StopMachine = serde_json::from_str(r#"{"timeout":5000000000,"signal":"SIGTERM"}"#).unwrap();
        assert_eq!(stop.timeout(), Some(Duration::from_secs(5)));
    }

    #[test]
    fn stop_uses_signal_and_timeout_of_the_machine_by_default() {
        for body in ["{}", r#"{"timeout":"0s"}"#, r#"{"timeout":0,"signal":""}"#] {
            let stop: StopMachine = serde_json::from_str(body).unwrap();
            assert_eq!((stop.signal(), stop.timeout()), (None, None), "{body}");
        }
    }
}
