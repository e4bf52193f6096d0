//! The calls that create and change a single Machine.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use serde::Serialize;
use skein_api_types::machines::{CreateMachine, SendSignal, StopMachine, UpdateMachine};
use skein_control::machines::{LocalMachine, Stop};
use skein_control::{Call, ControlError};
use skein_machine::MachineError;
use skein_model::machine::{GoDuration, MachineState};

use crate::ApiState;
use crate::body::{JsonBody, Params, ok, ok_true};
use crate::error::ApiError;

pub(super) async fn create(
    State(state): State<ApiState>,
    call: Call,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<CreateMachine>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().create_machine(&call, &app, body).await?))
}

pub(super) async fn show(machine: LocalMachine) -> Result<Response, ApiError> {
    Ok(ok(&machine.get()?))
}

pub(super) async fn update(
    machine: LocalMachine,
    JsonBody(body): JsonBody<UpdateMachine>,
) -> Result<Response, ApiError> {
    Ok(ok(&machine.update(body).await?))
}

pub(super) async fn destroy(machine: LocalMachine, params: Params) -> Result<Response, ApiError> {
    // Clients use either name.
    machine.destroy(params.flag("force") || params.flag("kill")).await.map_err(precondition_as_conflict)?;
    Ok(ok_true())
}

/// Converts an error of `start` or `destroy`. For these two calls, the Machines API reports a failed precondition (such
/// as the wrong Machine state) as 409 instead of the usual 412.
fn precondition_as_conflict(error: ControlError) -> ApiError {
    if matches!(error, ControlError::Machine(MachineError::Precondition(_))) {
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

pub(super) async fn start(machine: LocalMachine) -> Result<Response, ApiError> {
    let previous_state = machine.start().await.map_err(precondition_as_conflict)?;
    Ok(ok(&Started { message: "", status: machine.get()?.state, previous_state }))
}

/// Begins to suspend the Machine and responds at once. Clients call the `wait` endpoint with `state=suspended` to learn
/// when the Machine is suspended.
pub(super) async fn suspend(machine: LocalMachine) -> Result<Response, ApiError> {
    machine.suspend().await?;
    Ok(ok_true())
}

pub(super) async fn stop(
    machine: LocalMachine,
    JsonBody(body): JsonBody<StopMachine>,
) -> Result<Response, ApiError> {
    machine
        .stop(Stop {
            signal: body.signal(),
            timeout: body.timeout(),
            drain: body.skein_drain.map(|time| time.0),
        })
        .await?;
    Ok(ok_true())
}

pub(super) async fn restart(
    machine: LocalMachine,
    params: Params,
    JsonBody(body): JsonBody<StopMachine>,
) -> Result<Response, ApiError> {
    let signal = params.get("signal").map(str::to_owned).or_else(|| body.signal());
    let timeout = params.get("timeout").map(parse_duration).transpose()?.filter(|timeout| !timeout.is_zero());
    let timeout = timeout.or_else(|| body.timeout());
    // `force_stop` is passed on as a timeout of zero, which makes `restart` kill the process at once.
    let timeout = if params.flag("force_stop") { Some(Duration::ZERO) } else { timeout };
    machine.restart(Stop { signal, timeout, drain: body.skein_drain.map(|time| time.0) }).await?;
    Ok(ok_true())
}

pub(super) async fn signal(
    machine: LocalMachine,
    JsonBody(body): JsonBody<SendSignal>,
) -> Result<Response, ApiError> {
    machine.signal(body.signal.text()).await?;
    Ok(ok_true())
}

pub(super) async fn cordon(machine: LocalMachine) -> Result<Response, ApiError> {
    machine.cordon().await?;
    Ok(ok_true())
}

pub(super) async fn uncordon(machine: LocalMachine) -> Result<Response, ApiError> {
    machine.uncordon().await?;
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

pub(super) async fn events(machine: LocalMachine, params: Params) -> Result<Response, ApiError> {
    let limit = params.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| ApiError::bad_request("limit must be a number"))?.unwrap_or(DEFAULT_EVENTS);
    let mut events = machine.get()?.events;
    events.truncate(limit.min(MAX_EVENTS));
    Ok(ok(&events))
}

/// Responds with 501, naming the part of the path after `/v1/apps/{app}/machines/{machine}/`.
pub(super) async fn not_supported(_machine: LocalMachine, uri: Uri) -> ApiError {
    let operation = uri.path().splitn(7, '/').nth(6).unwrap_or_default();
    ApiError::not_supported(&format!("the Machine operation `{operation}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
