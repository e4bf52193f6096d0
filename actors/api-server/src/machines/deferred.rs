//! Defers calls on a Machine whose node is unreachable. The cluster store stores the operation, and the node carries it
//! out when it is back.

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::facts::{App, Command, Deferred, MAX_DEFERRED_CONFIG, Work};
use skein_model::{AppId, MachineId, NodeNumber, TokenId};

use super::create::check_public_ports;
use super::target::last_known_machine;
use super::verbs::take_config;
use crate::ApiState;
use crate::auth::Caller;
use crate::body::{Params, json, ok_true, parse};
use crate::error::ApiError;
use crate::images::ImageRequest;
use crate::volumes::mounts::node_of_volumes;

/// A call that can wait until the Machine's node is back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deferrable {
    /// A new configuration, if the caller permits waiting with `?defer=true`.
    Update,
    /// A forced destruction.
    Destroy,
}

impl Deferrable {
    /// Returns the kind of operation if the call can be deferred.
    pub(super) fn of(parts: &Parts, params: &Params, id: MachineId) -> Option<Self> {
        if !parts.uri.path().ends_with(&format!("/machines/{id}")) {
            return None;
        }
        match parts.method {
            Method::POST if params.flag("defer") => Some(Self::Update),
            Method::DELETE if params.flag("force") || params.flag("kill") => Some(Self::Destroy),
            _ => None,
        }
    }

    /// Stores the operation in the cluster store for the Machine's node.
    ///
    /// # Errors
    /// [`ApiError`], also while some node of the cluster runs a version that does not support deferred operations.
    pub(super) async fn defer(
        self,
        state: &ApiState,
        (caller, headers): (Caller, &HeaderMap),
        app: &App,
        (machine, node): (MachineId, NodeNumber),
        body: &Bytes,
    ) -> Result<Response, ApiError> {
        let machine_json =
            last_known_machine(state, app, machine).ok_or_else(|| ApiError::not_found("machine"))?;
        let work = match self {
            Self::Destroy => Work::Destroy,
            Self::Update => {
                let mut config = take_config(&mut parse(body)?)?;
                ImageRequest { state, caller, headers, app }
                    .pin(&mut config, Some(&machine_json.config))
                    .await?;
                check_public_ports(state, app.id, &config)?;
                if node_of_volumes(state, app, &config, Some(machine))?.is_some_and(|other| other != node) {
                    return Err(ApiError::unprocessable("a volume of this configuration is on another node"));
                }
                let config =
                    serde_json::to_vec(&config).map_err(|error| ApiError::internal(error.to_string()))?;
                if config.len() > MAX_DEFERRED_CONFIG {
                    return Err(ApiError::unavailable(format!(
                        "its node is out of reach, and a configuration of more than {MAX_DEFERRED_CONFIG} bytes can't wait for it"
                    )));
                }
                Work::Update { version: machine_json.instance_id, config, by_operator: caller.is_operator() }
            }
        };
        defer(state, app.id, (machine, node), work).await?;
        Ok(match self {
            Self::Destroy => ok_true(),
            Self::Update => json(StatusCode::ACCEPTED, &machine_json),
        })
    }
}

pub(crate) async fn defer(
    state: &ApiState,
    app: AppId,
    (machine, node): (MachineId, NodeNumber),
    work: Work,
) -> Result<(), ApiError> {
    let id = TokenId::generate(clock::unix_ms(), &mut Entropy::default()).0;
    state.propose(Command::Defer { deferred: Deferred { id, machine, app, node, work } }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts;
    use axum::http::Request;

    use super::*;

    #[tokio::test]
    async fn only_calls_on_the_machine_itself_can_be_deferred() {
        let id: MachineId = "148e1234567890".parse().unwrap();
        let machine = format!("/apps/web/machines/{id}");
        for (path, expected) in [
            (machine.clone(), Some(Deferrable::Destroy)),
            (format!("{machine}/metadata/{id}"), None),
            (format!("{machine}/lease"), None),
        ] {
            let request = Request::delete(format!("{path}?force=true")).body(()).unwrap();
            let (mut parts, ()) = request.into_parts();
            let params = Params::from_request_parts(&mut parts, &()).await.unwrap();
            assert_eq!(Deferrable::of(&parts, &params, id), expected, "{path}");
        }
    }
}
