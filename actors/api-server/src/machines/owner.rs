//! Finds the node that owns a Machine, and forwards calls about the Machine to that node.

use axum::body::to_bytes;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use serde::de::IgnoredAny;
use skein_cluster::clock;
use skein_model::facts::App;
use skein_model::machine::{ImageRef, MachineJson};
use skein_model::snapshot::{MachineView, NodeView};
use skein_model::{AppId, MachineId, NodeNumber, sixpn};
use tokio::task::JoinSet;

use super::deferred::Deferrable;
use crate::auth::Caller;
use crate::body::{Params, ok};
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::silence::{OtherNodes, unknown_machine};
use crate::{ApiState, forward};

/// The greatest size of the body of a call that is forwarded to the Machine's node, in bytes.
const MAX_BODY: usize = 2 << 20;

/// The Machine that a call is about. It is on this node.
#[derive(Debug, Clone)]
pub(crate) struct TargetMachine {
    pub(crate) id: MachineId,
    /// The authenticated caller.
    pub(crate) caller: Caller,
}

impl TargetMachine {
    /// The Machine in the API's form.
    pub(crate) fn machine(&self, state: &ApiState) -> Result<MachineJson, ApiError> {
        Ok(state.node().machines.get(self.id)?)
    }
}

impl<S: Sync> FromRequestParts<S> for TargetMachine {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let owned = parts.extensions.get::<Self>().cloned();
        owned.ok_or_else(|| ApiError::internal("the call did not pass the search for its Machine"))
    }
}

/// Middleware for routes about one Machine. If the Machine is on this node, the handler runs here. Otherwise the call
/// is forwarded to the Machine's node, and that node's response is returned.
pub(crate) async fn at_owner(
    State(state): State<ApiState>,
    path: RawPathParams,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let param = |name: &str| path.iter().find(|(key, _)| *key == name).map(|(_, value)| value);
    let (mut parts, body) = request.into_parts();
    let Ok(Forwarded(forwarded)) = Forwarded::from_request_parts(&mut parts, &state).await;
    let facts = state.facts();
    let caller = Caller::from_request_parts(&mut parts, &state).await?;
    let app = caller.accessible_app(&facts, param("app").unwrap_or_default())?.clone();
    // A malformed id is treated like an unknown one.
    let id: MachineId =
        param("machine").and_then(|text| text.parse().ok()).ok_or_else(|| ApiError::not_found("machine"))?;
    if facts.is_destroyed(id) {
        return Err(ApiError::not_found("machine"));
    }

    if state.node().machines.app_of(id).is_some_and(|(owning_app, _)| owning_app == app.id) {
        parts.extensions.insert(TargetMachine { id, caller });
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    if forwarded {
        return Err(ApiError::not_found("machine"));
    }
    let owner = match known_owner(&state, app.id, id) {
        Some(owner) => owner,
        None => find_owner_by_query(&state, &parts.headers, &app, id).await?,
    };
    let body = to_bytes(body, MAX_BODY)
        .await
        .map_err(|_| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the body is too long"))?;
    let target = forward::target(&parts.uri);
    let is_read = parts.method.is_safe() && !parts.uri.path().ends_with("/wait");
    let timeout = if is_read { forward::READ_TIMEOUT } else { forward::WRITE_TIMEOUT };
    let params = Params::from_request_parts(&mut parts, &state).await?;
    let deferrable = Deferrable::of(&parts, &params, id);
    let machine = (id, owner);
    let call = forward::call(&state, &parts.headers, parts.method.as_str(), target, body.clone());
    let answer = tokio::select! {
        answer = forward::ask(&state, owner, call, timeout) => answer,
        // The node may have carried out the call before it died. Deferring the call is still safe, because the
        // operation is not repeated: see `Work`.
        () = forward::wait_until_dead(&state, owner), if deferrable.is_some() => Err(ApiError::unavailable("its node died")),
    };
    match (answer, deferrable) {
        (Ok(answer), _) => Ok(forward::response(answer)),
        (Err(_), Some(deferrable)) => deferrable.defer(&state, caller, &app, machine, &body).await,
        (Err(error), None) if parts.method == Method::GET && parts.uri.path().ends_with(&id.to_string()) => {
            // The Machine's node does not answer, so the snapshot's state is returned and marked as such.
            last_known_machine(&state, &app, id).map(|machine| ok(&machine)).ok_or(error)
        }
        (Err(mut error), None) => {
            if parts.method == Method::DELETE {
                error.message.push_str(
                    "; with force the Machine counts as destroyed now, and ends when its node is back",
                );
            }
            Err(error)
        }
    }
}

fn known_owner(state: &ApiState, app: AppId, id: MachineId) -> Option<NodeNumber> {
    let snapshot = state.node().reader.load();
    let view = snapshot.apps.get(&app)?;
    let alive = |node: &NodeNumber| snapshot.nodes.get(node).is_some_and(|node| node.alive);
    let claims = || view.machines.keys().filter(|(machine, _)| *machine == id).map(|(_, node)| *node);
    claims().find(alive).or_else(|| claims().next())
}

/// Asks the other nodes for a Machine that is missing from the snapshot: gossip may not have delivered it.
///
/// # Errors
/// 404 when no node has the Machine, and 503 when that is unknown because a node is dead or did not answer.
async fn find_owner_by_query(
    state: &ApiState,
    headers: &HeaderMap,
    app: &App,
    id: MachineId,
) -> Result<NodeNumber, ApiError> {
    let OtherNodes { alive, dead, unheard } = OtherNodes::of(state);
    let mut queries = JoinSet::new();
    for number in alive.into_iter().chain(unheard) {
        let target = format!("/v1/apps/{}/machines/{id}", app.name);
        let call = forward::call(state, headers, "GET", target, Bytes::new());
        let state = state.clone();
        queries.spawn(async move {
            let answer = forward::ask(&state, number, call, forward::READ_TIMEOUT).await;
            (number, answer.and_then(|answer| forward::parse_json::<IgnoredAny>(&answer)))
        });
    }
    first_owner(queries).await.map_err(|error| match error.status {
        StatusCode::NOT_FOUND => unknown_machine(state, &dead),
        _ => error,
    })
}

/// The first node that returns the Machine.
///
/// # Errors
/// 404 when no node has the Machine, and 503 when that is unknown because a node did not answer.
async fn first_owner(
    mut queries: JoinSet<(NodeNumber, Result<IgnoredAny, ApiError>)>,
) -> Result<NodeNumber, ApiError> {
    let mut failure = ApiError::not_found("machine");
    while let Some(answer) = queries.join_next().await {
        match answer {
            Ok((owner, Ok(IgnoredAny))) => return Ok(owner),
            Ok((_, Err(error))) if error.status == StatusCode::NOT_FOUND => {}
            Ok((_, Err(error))) => failure = ApiError::unavailable(error.message),
            Err(error) => failure = ApiError::unavailable(format!("a query to a node failed: {error}")),
        }
    }
    Err(failure)
}

/// The last known state of a Machine whose node does not answer.
pub(super) fn last_known_machine(state: &ApiState, app: &App, id: MachineId) -> Option<MachineJson> {
    let snapshot = state.node().reader.load();
    let view = snapshot.apps.get(&app.id)?;
    let machine = view.machines.iter().find(|((machine, _), _)| *machine == id)?.1;
    Some(from_snapshot(app, machine, snapshot.nodes.get(&machine.node)?))
}

/// Builds a Machine's JSON from the snapshot. The name, the events and the results of checks are missing, because
/// gossip does not carry them.
pub(super) fn from_snapshot(app: &App, machine: &MachineView, node: &NodeView) -> MachineJson {
    let record = &machine.record;
    let config = machine.config.as_deref().cloned().unwrap_or_default();
    let version_ms = record.version.0.timestamp_ms();
    MachineJson {
        id: record.id,
        name: String::new(),
        state: record.state,
        region: machine.region,
        instance_id: record.version,
        private_ip: sixpn::machine(app.network, machine.node, record.number).to_string(),
        image_ref: ImageRef::parse(&config.image),
        config,
        created_at: clock::rfc3339(version_ms),
        updated_at: clock::rfc3339(record.changed_ms.max(version_ms)),
        events: Vec::new(),
        checks: Vec::new(),
        host_status: "unreachable".to_owned(),
        cordoned: record.cordoned,
        node: Some(node.record.name.clone()),
        start_ms: record.start_ms,
        resume_ms: 0,
        user: None,
        error: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn owner(answers: Vec<Result<IgnoredAny, ApiError>>) -> Result<NodeNumber, ApiError> {
        let mut queries = JoinSet::new();
        for (number, answer) in (1..).zip(answers) {
            queries.spawn(std::future::ready((NodeNumber(number), answer)));
        }
        first_owner(queries).await
    }

    #[tokio::test]
    async fn machine_is_not_found_only_if_all_nodes_answer() {
        let not_found = || Err(ApiError::not_found("machine"));
        let silent = || Err(ApiError::unavailable("lhr-1 does not answer"));
        assert_eq!(owner(vec![not_found(), not_found()]).await.unwrap_err().status, 404);
        let error = owner(vec![not_found(), silent(), not_found()]).await.unwrap_err();
        assert_eq!((error.status.as_u16(), &*error.message), (503, "lhr-1 does not answer"));
        assert_eq!(owner(vec![silent(), Ok(IgnoredAny), not_found()]).await, Ok(NodeNumber(2)));
    }
}
