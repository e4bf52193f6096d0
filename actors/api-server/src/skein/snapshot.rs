//! `GET /skein/v1/snapshot`: the state of the cluster, its latest requests and the ends of its logs, without secrets.

mod collect;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use tokio::task::spawn_blocking;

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
    let filtered = spawn_blocking(move || {
        let mut snapshot = snapshot;
        snapshot.responses.values_mut().for_each(|response| filter.apply(response));
        snapshot
    });
    let snapshot = filtered.await.map_err(|error| ApiError::internal(error.to_string()))?;
    if !params.flag("html") {
        return Ok(ok(&snapshot));
    }
    let json = serde_json::to_string(&snapshot).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(skein_dashboard::snapshot_html(&json))
}
