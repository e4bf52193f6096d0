//! The progress of moves, forks and restores of volumes.

use axum::extract::State;
use axum::response::Response;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;

pub(super) async fn list(State(state): State<ApiState>, caller: Caller) -> Response {
    ok(&state.node().backups.copies(&|app| caller.can_access_app(app)).await)
}
