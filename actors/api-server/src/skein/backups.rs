//! The routes for backups. A call about a directory is answered by the node that has it.

use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::response::Response;
use skein_api_types::backups::{
    BACKUP_TIMEOUT, BackupPlanJson, BackupStore, RestoreBackup, SetBackupPlan, VerifyBackup,
};
use skein_model::NodeNumber;
use skein_model::facts::Command;

use super::nodes::number_of;
use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;
use crate::body::{JsonBody, ok_true};
use crate::error::ApiError;
use crate::forward::{WRITE_TIMEOUT, unless_here};

/// The node that uses a store, or by default the store of the plan; `None` if any node can.
fn node_for(state: &ApiState, store: Option<&BackupStore>) -> Result<Option<NodeNumber>, ApiError> {
    match store {
        Some(store) => store.node.as_ref().map(|name| number_of(state, name.as_str())).transpose(),
        None => Ok(skein_backups::maker(&state.facts(), state.node().cluster_store.status().leader)),
    }
}

pub(super) async fn plan(State(state): State<ApiState>) -> Result<Response, ApiError> {
    state.facts().backup_plan().ok_or_else(|| ApiError::not_found("plan for backups"))?;
    Ok(ok(&state.node().backups.plan()?))
}

pub(super) async fn set_plan(
    State(state): State<ApiState>,
    parts: Parts,
    JsonBody(change): JsonBody<SetBackupPlan>,
) -> Result<Response, ApiError> {
    let node = if change.store.is_some() { node_for(&state, change.store.as_ref())? } else { None };
    if let Some(response) = unless_here(&state, node, &parts, (&change, WRITE_TIMEOUT)).await? {
        return Ok(response);
    }
    let warnings = state.node().backups.set_plan(change).await?;
    Ok(ok(&BackupPlanJson { warnings, ..state.node().backups.plan()? }))
}

pub(super) async fn list(State(state): State<ApiState>, parts: Parts) -> Result<Response, ApiError> {
    match unless_here(&state, node_for(&state, None)?, &parts, (&(), WRITE_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&state.node().backups.list(None).await?)),
    }
}

/// Lists the backups in any store.
pub(super) async fn search(
    State(state): State<ApiState>,
    parts: Parts,
    JsonBody(store): JsonBody<BackupStore>,
) -> Result<Response, ApiError> {
    match unless_here(&state, node_for(&state, Some(&store))?, &parts, (&store, WRITE_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&state.node().backups.list(Some(store)).await?)),
    }
}

pub(super) async fn create(State(state): State<ApiState>, parts: Parts) -> Result<Response, ApiError> {
    if let Some(response) =
        unless_here(&state, node_for(&state, None)?, &parts, (&(), BACKUP_TIMEOUT)).await?
    {
        return Ok(response);
    }
    let backups = state.node().backups.clone();
    Ok(ok(&state.control().run_to_completion(async move { backups.create().await }).await??))
}

pub(super) async fn restore(
    State(state): State<ApiState>,
    caller: Caller,
    parts: Parts,
    JsonBody(request): JsonBody<RestoreBackup>,
) -> Result<Response, ApiError> {
    // One node carries out all restores, so that a repeated call waits for the first one.
    let node = node_for(&state, request.store.as_ref())?;
    let is_directory = request.store.as_ref().is_some_and(BackupStore::is_directory);
    let node = node.or(state.node().cluster_store.status().leader.filter(|_| !is_directory));
    if let Some(response) = unless_here(&state, node, &parts, (&request, BACKUP_TIMEOUT)).await? {
        return Ok(response);
    }
    let control = state.control().clone();
    Ok(ok(&state
        .control()
        .run_to_completion(async move { control.restore(caller, request).await })
        .await??))
}

pub(super) async fn verify(
    State(state): State<ApiState>,
    parts: Parts,
    JsonBody(request): JsonBody<VerifyBackup>,
) -> Result<Response, ApiError> {
    let node = node_for(&state, request.store.as_ref())?;
    match unless_here(&state, node, &parts, (&request, BACKUP_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&state.node().backups.verify(request).await?)),
    }
}

pub(super) async fn contents(
    State(state): State<ApiState>,
    parts: Parts,
    JsonBody(request): JsonBody<VerifyBackup>,
) -> Result<Response, ApiError> {
    let node = node_for(&state, request.store.as_ref())?;
    match unless_here(&state, node, &parts, (&request, WRITE_TIMEOUT)).await? {
        Some(response) => Ok(response),
        None => Ok(ok(&state.node().backups.stored_volumes(request).await?)),
    }
}

/// Gives up the volume of a removed node.
pub(super) async fn forget(
    State(state): State<ApiState>,
    Path(volume): Path<String>,
) -> Result<Response, ApiError> {
    let id = volume.parse().map_err(|_| ApiError::not_found("volume"))?;
    state.propose(Command::ForgetLostVolume { id }).await?;
    Ok(ok_true())
}
