//! The routes for the traces that a testbed has collected. The token of an organization sees the spans of its apps.

use std::time::Duration;

use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::Deserialize;
use skein_api_client::{CallError, Client};
use skein_api_types::trace::TraceFilter;
use skein_model::event::TraceKind;
use tokio::task::JoinSet;

use crate::api_proxy::{is_operator, refusal};
use crate::otlp::Viewer;
use crate::testbed::Testbed;

/// The longest time that a caller can wait for a trace.
const MAX_WAIT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn router(testbed: Testbed) -> Router {
    Router::new()
        .route("/skein/v1/testbed/traces", get(list))
        .route("/skein/v1/testbed/traces/{id}", get(trace))
        .with_state(testbed)
}

impl FromRequestParts<Testbed> for Viewer {
    type Rejection = Response;

    /// Only the nodes know the other tokens.
    async fn from_request_parts(head: &mut Parts, testbed: &Testbed) -> Result<Self, Response> {
        if is_operator(&head.headers, testbed.token()) {
            return Ok(Self::Operator);
        }
        let token = head
            .headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = token.ok_or_else(|| refusal(StatusCode::UNAUTHORIZED, "this needs a token"))?;
        match Client::internal(testbed.api_url(), token).with_timeout(CALL_TIMEOUT).orgs().await {
            Ok(orgs) => Ok(Self::Orgs(orgs.iter().map(|org| org.slug.to_string()).collect())),
            Err(CallError::Refused { status: ..500, error, .. }) => {
                Err(refusal(StatusCode::UNAUTHORIZED, &error))
            }
            Err(error) => Err(refusal(StatusCode::BAD_GATEWAY, &error.message())),
        }
    }
}

async fn list(
    State(testbed): State<Testbed>,
    viewer: Viewer,
    filter: Result<Query<TraceFilter>, QueryRejection>,
) -> Response {
    let filter = match filter {
        Ok(Query(filter)) => filter,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    };
    let kinds = TraceKind::ALL.map(TraceKind::as_str);
    if filter.kind.as_deref().is_some_and(|kind| !kinds.contains(&kind)) {
        return refusal(StatusCode::BAD_REQUEST, &format!("kind is one of {}", kinds.join(", ")));
    }
    flush_nodes(&testbed).await;
    Json(testbed.traces().list(&viewer, &filter)).into_response()
}

/// Fetches the spans of the requests that were answered a moment ago.
async fn flush_nodes(testbed: &Testbed) {
    let mut calls = JoinSet::new();
    for api in testbed.nodes().iter().filter_map(|node| node.api()) {
        calls.spawn(testbed.client(api, FLUSH_TIMEOUT).flush_spans().into_future());
    }
    for error in calls.join_all().await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "the list of traces may lack the latest ones of a node");
    }
}

#[derive(Deserialize)]
struct TraceQuery {
    #[serde(default)]
    wait_ms: u64,
}

async fn trace(
    State(testbed): State<Testbed>,
    viewer: Viewer,
    Path(id): Path<String>,
    Query(TraceQuery { wait_ms }): Query<TraceQuery>,
) -> Response {
    let trace = testbed.traces().wait_until_complete(&id, Duration::from_millis(wait_ms).min(MAX_WAIT)).await;
    match trace.and_then(|trace| viewer.restrict(trace)) {
        Some(trace) => Json(trace).into_response(),
        None => refusal(
            StatusCode::NOT_FOUND,
            &format!(
                "no trace of {} has been collected: it was not sampled (see `skein up --trace-sample 1`), \
                 is older than the newest {} traces, or never reached an edge",
                id.chars().take(80).collect::<String>(),
                testbed.traces().limits().traces,
            ),
        ),
    }
}
