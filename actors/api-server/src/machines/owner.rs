//! Finds the node that owns a Machine, and forwards calls about the Machine to that node.

use axum::body::to_bytes;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use serde::de::IgnoredAny;
use skein_model::facts::App;
use skein_model::{AppId, MachineId, NodeNumber};
use tokio::task::JoinSet;

use super::deferred::Deferrable;
use super::target::{TargetMachine, last_known_machine};
use crate::auth::Caller;
use crate::body::{Params, ok};
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::silence::{OtherNodes, unknown_machine};
use crate::{ApiState, forward};

/// The greatest size of the body of a call that is forwarded to the Machine's node, in bytes.
const MAX_BODY: usize = 2 << 20;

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
    let timeout = if is_read { forward::READ_TIMEOUT } else { forward::write_timeout(&body) };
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
        (Err(_), Some(deferrable)) => {
            deferrable.defer(&state, (caller, &parts.headers), &app, machine, &body).await
        }
        (Err(error), None) if parts.method == Method::GET && parts.uri.path().ends_with(&id.to_string()) => {
            // The Machine's node does not answer, so the cluster view's state is returned and marked as such.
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
    let cluster_view = state.node().reader.load();
    let facts = state.facts();
    let released = facts.latest_release(app).and_then(|latest| Some(latest.machines.get(&id)?.node));
    let unheard =
        released.filter(|node| facts.node(*node).is_some() && !cluster_view.nodes.contains_key(node));
    let Some(view) = cluster_view.apps.get(&app) else { return unheard };
    let alive = |node: &NodeNumber| cluster_view.nodes.get(node).is_some_and(|node| node.alive);
    let claims = || view.machines.keys().filter(|(machine, _)| *machine == id).map(|(_, node)| *node);
    claims().find(alive).or_else(|| claims().next()).or(unheard)
}

/// Asks the other nodes for a Machine that is missing from the cluster view: gossip may not have delivered it.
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
