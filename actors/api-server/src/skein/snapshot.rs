//! `GET /skein/v1/snapshot`: the state of the cluster, its latest requests and the ends of its logs, without secrets.

mod collect;
mod secret_filter;
mod shape;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
pub use secret_filter::SecretFilter;
pub use shape::select;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::Params;
use crate::body::complete::ok;
use crate::error::ApiError;

/// Returns a snapshot of what the caller can see: as JSON, or with the parameter `html` as a page.
pub(super) async fn snapshot(
    State(state): State<ApiState>,
    caller: Caller,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (snapshot, filter) = collect::collect(&state, caller, &headers).await?;
    // Searching megabytes of text takes longer than a task may hold its thread.
    let filtered = tokio::task::spawn_blocking(move || {
        let mut snapshot = snapshot;
        snapshot.responses.values_mut().for_each(|response| filter.apply(response));
        snapshot
    });
    let snapshot = filtered.await.map_err(|error| ApiError::internal(error.to_string()))?;
    if !params.flag("html") {
        return Ok(ok(&snapshot));
    }
    let json = serde_json::to_string(&snapshot).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(html(&json))
}

/// Returns the page with a snapshot as an HTML file.
pub fn html(json: &str) -> Response {
    let content_type = (header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    // Only as a file: on this address, its script could use the token of the dashboard.
    let disposition = (header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    ([content_type, disposition], skein_dashboard::snapshot(json)).into_response()
}
