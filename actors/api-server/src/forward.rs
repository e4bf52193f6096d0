//! The HTTP side of calls between nodes: the headers of a call that has arrived, and the response to one that was passed
//! on. [`skein_control::forward`] sends them.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use skein_control::forward::{self, APPLIED, DECIDES, FORWARDED, Location};
pub(crate) use skein_control::forward::{READ_TIMEOUT, WRITE_TIMEOUT};
use skein_model::NodeNumber;
use skein_model::wire::{ApiAnswer, ApiCall};
use skein_node::FromPeer;

use super::ApiState;
use super::error::ApiError;

/// The longest wait for this node's cluster store to reach the sender's entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether another node forwarded the call, and this node must answer it itself. `false` for a call for which this node
/// chooses the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forwarded(pub(crate) bool);

impl<S: Sync> FromRequestParts<S> for Forwarded {
    type Rejection = std::convert::Infallible;
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Self::Rejection> {
        Ok(Self(parts.headers.contains_key(FORWARDED)))
    }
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

/// Has the node `to` answer a call with this body. Returns `None` if this node has to answer it.
///
/// # Errors
/// 503 that names the node when it does not answer in time.
pub(crate) async fn unless_here(
    state: &ApiState,
    to: Option<NodeNumber>,
    parts: &Parts,
    (body, timeout): (&impl serde::Serialize, Duration),
) -> Result<Option<Response>, ApiError> {
    let Some(Location::Remote(peer)) = to.map(|to| state.control().locate(to)) else { return Ok(None) };
    if parts.headers.contains_key(FORWARDED) {
        return Ok(None);
    }
    let body = serde_json::to_vec(body).map_err(|error| ApiError::internal(error.to_string()))?;
    let call = state.control().api_call(&parts.headers, parts.method.as_str(), parts.uri.path(), body.into());
    Ok(Some(response(peer.ask(call, timeout).await?)))
}

/// Sends a call to another node, and reads the JSON of its answer.
pub(crate) async fn ask_for_json<T: serde::de::DeserializeOwned>(
    state: &ApiState,
    to: NodeNumber,
    call: ApiCall,
    timeout: Duration,
) -> Result<T, ApiError> {
    parse_json(&state.control().peer(to).ask(call, timeout).await?)
}

pub(crate) fn parse_json<T: serde::de::DeserializeOwned>(answer: &ApiAnswer) -> Result<T, ApiError> {
    Ok(forward::parse_json(answer)?)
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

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
