//! Leads a call about one Machine to its handler, or to the Machine's node.

use axum::body::to_bytes;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use skein_api_types::machines::UpdateMachine;
use skein_control::Call;
use skein_control::forward::{READ_TIMEOUT, write_timeout};
use skein_control::machines::{Fallback, LocalMachine, Owner, Relayed};
use skein_model::MachineId;

use crate::body::{Params, json, ok, ok_true, parse};
use crate::error::ApiError;
use crate::{ApiState, forward};

/// The greatest size of the body of a call that is forwarded to the Machine's node, in bytes.
const MAX_BODY: usize = 2 << 20;

/// Middleware for routes about one Machine. If the Machine is on this node, the handler runs and gets it as
/// [`LocalMachine`]. Otherwise the response is that of the Machine's node.
pub(crate) async fn at_owner(
    State(state): State<ApiState>,
    call: Call,
    path: RawPathParams,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let param = |name: &str| path.iter().find(|(key, _)| *key == name).map(|(_, value)| value);
    let (mut parts, body) = request.into_parts();
    let app = call.caller.accessible_app(&state.facts(), param("app").unwrap_or_default())?.clone();
    // A malformed id is treated like an unknown one.
    let id: MachineId =
        param("machine").and_then(|text| text.parse().ok()).ok_or_else(|| ApiError::not_found("machine"))?;
    let owner = state.control().find_machine(call, &app, id).await?;
    let machine = match owner {
        Owner::Local(machine) => {
            parts.extensions.insert(machine);
            return Ok(next.run(Request::from_parts(parts, body)).await);
        }
        Owner::Remote(machine) => machine,
    };
    let body = to_bytes(body, MAX_BODY)
        .await
        .map_err(|_| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the body is too long"))?;
    let is_read = parts.method.is_safe() && !parts.uri.path().ends_with("/wait");
    // The bodies of other calls have no configuration.
    let config = parse::<UpdateMachine>(&body).ok().and_then(|body| body.config);
    let timeout = if is_read { READ_TIMEOUT } else { write_timeout(config.as_ref()) };
    let params = Params::from_request_parts(&mut parts, &state).await?;
    let fallback = fallback(&parts, &params, id, &body)?;
    let lacks_force = parts.method == Method::DELETE && matches!(fallback, Fallback::Fail);
    let request =
        state.control().api_call(&parts.headers, parts.method.as_str(), forward::target(&parts.uri), body);
    match machine.relay(request, timeout, fallback).await {
        Ok(Relayed::Answered(answer)) => Ok(forward::response(answer)),
        Ok(Relayed::LastKnown(machine)) => Ok(ok(&machine)),
        Ok(Relayed::UpdateDeferred(machine)) => Ok(json(StatusCode::ACCEPTED, &machine)),
        Ok(Relayed::DestructionDeferred) => Ok(ok_true()),
        Err(error) if lacks_force => Err(ApiError::unavailable(format!(
            "{error}; with force the Machine counts as destroyed now, and ends when its node is back"
        ))),
        Err(error) => Err(error.into()),
    }
}

fn fallback(parts: &Parts, params: &Params, id: MachineId, body: &[u8]) -> Result<Fallback, ApiError> {
    if !parts.uri.path().ends_with(&format!("/machines/{id}")) {
        return Ok(Fallback::Fail);
    }
    Ok(match parts.method {
        Method::GET => Fallback::LastKnown,
        Method::POST if params.flag("defer") => Fallback::DeferUpdate(Box::new(parse(body)?)),
        Method::DELETE if params.flag("force") || params.flag("kill") => Fallback::DeferDestruction,
        _ => Fallback::Fail,
    })
}

impl FromRequestParts<ApiState> for LocalMachine {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _state: &ApiState) -> Result<Self, ApiError> {
        parts
            .extensions
            .remove()
            .ok_or_else(|| ApiError::internal("the call did not pass the search for its Machine"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_calls_on_the_machine_itself_can_be_deferred() {
        let id: MachineId = "148e1234567890".parse().unwrap();
        for (rest, expected) in [("", true), (&format!("/metadata/{id}"), false), ("/lease", false)] {
            let request =
                Request::delete(format!("/apps/web/machines/{id}{rest}?force=true")).body(()).unwrap();
            let (mut parts, ()) = request.into_parts();
            let params = Params::from_request_parts(&mut parts, &()).await.unwrap();
            assert_eq!(
                matches!(fallback(&parts, &params, id, b""), Ok(Fallback::DeferDestruction)),
                expected,
                "{rest}"
            );
        }
    }
}
