//! Forwards API calls that another node must answer. The complete request is sent over the backhaul, and the other node
//! handles it with the same routes. A forwarded call is not forwarded again, unless the sender lets the receiver choose
//! the node.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use skein_api_types::ErrorJson;
use skein_api_types::machines::UpdateMachine;
use skein_model::wire::{ApiAnswer, ApiCall, Query};
use skein_model::{NodeNumber, codec};
use skein_node::FromPeer;
use tokio::task::JoinSet;

use super::error::ApiError;
use super::{ApiState, silence};

/// Marks a call that another node forwarded: the receiver must answer it itself.
const FORWARDED: HeaderName = HeaderName::from_static("skein-forwarded");
/// Marks a forwarded call for which the receiver chooses the node that carries it out.
const DECIDES: HeaderName = HeaderName::from_static("skein-decides");
/// The last cluster store entry that the sender had applied. The receiver must have applied it before it handles the
/// call.
const APPLIED: HeaderName = HeaderName::from_static("skein-applied");
pub(crate) const LEASE_NONCE: HeaderName = HeaderName::from_static("fly-machine-lease-nonce");
/// The longest wait for this node's cluster store to reach the sender's entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a read on another node.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for an operation on a Machine of another node.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(70);

/// The timeout for a call whose body may have a configuration. The Machine's node pulls an image before it answers.
pub(crate) fn write_timeout(body: &[u8]) -> Duration {
    let body = super::body::parse::<UpdateMachine>(body).ok();
    let has_image = body.and_then(|body| body.config).is_some_and(|config| config.names_image());
    if has_image { Duration::from_secs(3600) } else { WRITE_TIMEOUT }
}

/// Whether another node forwarded the call, and this node must answer it itself. `false` for a call for which this node
/// chooses the node: see [`is_decided_here`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forwarded(pub(crate) bool);

impl<S: Sync> FromRequestParts<S> for Forwarded {
    type Rejection = std::convert::Infallible;
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Self::Rejection> {
        Ok(Self(parts.headers.contains_key(FORWARDED)))
    }
}

/// Whether the sender lets this node choose the node that carries out the call.
pub(crate) fn is_decided_here(headers: &HeaderMap) -> bool {
    headers.contains_key(DECIDES)
}

/// Middleware that removes the headers of forwarded calls from the request of a client. They let a handler skip what the
/// sending node has checked, such as whether a name is free.
pub(crate) async fn ignore_headers_of_clients(mut request: Request) -> Request {
    if request.extensions().get::<FromPeer>().is_none() {
        for name in [FORWARDED, DECIDES, APPLIED] {
            request.headers_mut().remove(name);
        }
    }
    request
}

/// Middleware that waits until this node has applied the cluster store entries that the sender had applied. After
/// [`CATCH_UP_TIMEOUT`], the call is handled anyway.
pub(crate) async fn catch_up(State(state): State<ApiState>, request: Request, next: Next) -> Response {
    let sender_applied =
        request.headers().get(APPLIED).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if let Some(sender_applied) = sender_applied
        && !state.wait_until_applied(sender_applied, CATCH_UP_TIMEOUT).await
    {
        tracing::warn!(
            wanted = sender_applied,
            "a call was answered before this node received the state that it refers to"
        );
    }
    next.run(request).await
}

/// The path and the query of a request, with which the same call is made to another node.
pub(crate) fn target(uri: &Uri) -> String {
    uri.path_and_query().map_or_else(|| uri.path().to_owned(), ToString::to_string)
}

/// Builds a call to another node with the credentials of the current request.
pub(crate) fn call(
    state: &ApiState,
    headers: &HeaderMap,
    method: &str,
    target: impl Into<String>,
    body: Bytes,
) -> ApiCall {
    call_with_header(state, &FORWARDED, headers, method, target.into(), body)
}

/// As [`call`], but the receiver may forward the call to a third node.
pub(crate) fn call_to_decide(
    state: &ApiState,
    headers: &HeaderMap,
    method: &str,
    target: impl Into<String>,
    body: Bytes,
) -> ApiCall {
    call_with_header(state, &DECIDES, headers, method, target.into(), body)
}

fn call_with_header(
    state: &ApiState,
    mark: &HeaderName,
    headers: &HeaderMap,
    method: &str,
    target: String,
    body: Bytes,
) -> ApiCall {
    let forwarded = [header::AUTHORIZATION, header::CONTENT_TYPE, header::HOST, LEASE_NONCE];
    let forwarded = forwarded.into_iter().filter_map(|name| {
        let value = headers.get(&name)?;
        Some((name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes())))
    });
    let added = [
        (mark.as_str().to_owned(), state.node().number.to_string().into()),
        (APPLIED.as_str().to_owned(), state.node().cluster_store.applied().to_string().into()),
    ];
    ApiCall { method: method.to_owned(), target, headers: forwarded.chain(added).collect(), body }
}

/// Sends a call to a node and returns its response.
///
/// # Errors
/// 503 that names the node when it does not answer within `timeout`.
pub(crate) async fn ask(
    state: &ApiState,
    to: NodeNumber,
    call: ApiCall,
    timeout: Duration,
) -> Result<ApiAnswer, ApiError> {
    let no_answer = |reason: String| {
        let name = state.facts().node_label(to).to_string();
        ApiError::unavailable(format!("{name} does not answer: {reason}; see `skein status`"))
    };
    let answer = state.node().backhaul.ask(to, Query::Api(call), timeout).await;
    let answer = answer.map_err(|error| no_answer(error.to_string()))?;
    codec::decode(&answer).map_err(|error| no_answer(error.to_string()))
}

/// Has the node `to` answer a call with this body. Returns `None` if this node has to answer it.
///
/// # Errors
/// As [`ask`].
pub(crate) async fn unless_here(
    state: &ApiState,
    to: Option<NodeNumber>,
    parts: &Parts,
    (body, timeout): (&impl serde::Serialize, Duration),
) -> Result<Option<Response>, ApiError> {
    let Some(to) = to.filter(|to| *to != state.node().number && !parts.headers.contains_key(FORWARDED))
    else {
        return Ok(None);
    };
    let body = serde_json::to_vec(body).map_err(|error| ApiError::internal(error.to_string()))?;
    let call = call(state, &parts.headers, parts.method.as_str(), parts.uri.path(), body.into());
    ask(state, to, call, timeout).await.map(response).map(Some)
}

/// Sends a call that changes something to a node, and stops waiting for the response when gossip finds the node dead.
///
/// # Errors
/// 503 that names the node.
pub(crate) async fn ask_unless_dead(
    state: &ApiState,
    to: NodeNumber,
    call: ApiCall,
) -> Result<ApiAnswer, ApiError> {
    let dead = async {
        // Gossip may not have noticed yet that the node is back.
        tokio::time::sleep(READ_TIMEOUT).await;
        wait_until_dead(state, to).await;
    };
    tokio::select! {
        answer = ask(state, to, call, WRITE_TIMEOUT) => answer,
        () = dead => {
            let name = silence::names(state, &[to]);
            Err(ApiError::unavailable(format!("{name} does not answer; see `skein status`")))
        }
    }
}

/// Returns once the node is considered dead.
pub(crate) async fn wait_until_dead(state: &ApiState, node: NodeNumber) {
    let reader = &state.node().reader;
    let mut versions = reader.watch();
    while reader.load().nodes.get(&node).is_some_and(|node| node.alive) {
        if versions.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Sends a `GET` call to several nodes concurrently and returns their responses. Nodes that fail are left out and
/// logged.
pub(crate) async fn ask_all<T: serde::de::DeserializeOwned>(
    state: &ApiState,
    nodes: impl IntoIterator<Item = NodeNumber>,
    headers: &HeaderMap,
    target: &str,
) -> BTreeMap<NodeNumber, T> {
    let mut queries = JoinSet::new();
    for node in nodes {
        let (state, call) = (state.clone(), call(state, headers, "GET", target, Bytes::new()));
        queries.spawn(query(state, node, call));
    }
    let mut answers = BTreeMap::new();
    while let Some(answer) = queries.join_next().await {
        match answer.map(|(node, answer)| (node, answer.and_then(|answer| parse_json(&answer)))) {
            Ok((node, Ok(answer))) => drop(answers.insert(node, answer)),
            Ok((node, Err(error))) => {
                tracing::debug!(%node, error = error.message, target, "the answer of a node is missing from the result");
            }
            Err(error) => tracing::error!(%error, target, "a query to a node failed"),
        }
    }
    answers
}

/// Reads from a node, and returns the node with its response.
async fn query(
    state: ApiState,
    node: NodeNumber,
    call: ApiCall,
) -> (NodeNumber, Result<ApiAnswer, ApiError>) {
    (node, ask(&state, node, call, READ_TIMEOUT).await)
}

/// Converts another node's response to this node's response.
pub(crate) fn response(answer: ApiAnswer) -> Response {
    let mut response = Response::new(Body::from(answer.body));
    *response.status_mut() = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let forwarded = [header::CONTENT_TYPE, header::RETRY_AFTER];
    for (name, value) in answer.headers {
        let pair = (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(&value));
        if let (Ok(name), Ok(value)) = pair
            && forwarded.contains(&name)
        {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Parses the JSON of a successful response.
///
/// # Errors
/// The error in the response, or 503 when the response can't be read.
pub(crate) fn parse_json<T: serde::de::DeserializeOwned>(answer: &ApiAnswer) -> Result<T, ApiError> {
    let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
    if !status.is_success() {
        let error = serde_json::from_slice::<ErrorJson>(&answer.body)
            .map_or_else(|_| format!("the node answered {status}"), |body| body.error);
        return Err(ApiError::new(status, error));
    }
    serde_json::from_slice(&answer.body)
        .map_err(|error| ApiError::unavailable(format!("a node's answer can't be read: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, body: &'static str) -> ApiAnswer {
        let header =
            |name: &str, value: &'static str| (name.to_owned(), Bytes::from_static(value.as_bytes()));
        let headers = vec![
            header("content-type", "application/json; charset=utf-8"),
            header("content-length", "999"),
            header("fly-request-id", "other-node"),
        ];
        ApiAnswer { status, headers, body: Bytes::from_static(body.as_bytes()) }
    }

    #[test]
    fn forwarded_response_keeps_status_type_and_body() {
        let response = response(answer(404, "{}"));
        assert_eq!(response.status(), 404);
        assert_eq!(response.headers()["content-type"], "application/json; charset=utf-8");
        assert_eq!(response.headers().len(), 1);
    }

    #[test]
    fn error_message_of_the_other_node_is_kept() {
        assert_eq!(parse_json::<Vec<u8>>(&answer(200, "[1,2]")).unwrap(), [1, 2]);
        let error = parse_json::<Vec<u8>>(&answer(409, r#"{"error":"lease held"}"#)).unwrap_err();
        assert_eq!((error.status.as_u16(), error.message.as_str()), (409, "lease held"));
        assert_eq!(parse_json::<Vec<u8>>(&answer(200, "<html>")).unwrap_err().status, 503);
    }
}
