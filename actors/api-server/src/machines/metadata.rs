//! Metadata of a Machine. Private DNS finds Machines by it, with names such as
//! `<value>.<key>.kv._metadata.<app>.internal`. A change does not restart the Machine and needs no lease: flyctl's
//! blue-green deploys change the metadata of leased Machines without sending the nonce.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use skein_model::AppId;
use skein_model::facts::Facts;

use super::rights::Control;
use super::target::TargetMachine;
use crate::ApiState;
use crate::body::{JsonBody, JsonBodyWithNull, no_content, ok};
use crate::error::ApiError;

#[derive(Debug, Deserialize)]
pub(super) struct UpdateMetadata {
    /// A key without a value, or with an empty one, is removed.
    metadata: BTreeMap<String, Option<String>>,
    #[serde(default)]
    machine_version: Option<String>,
    #[serde(default)]
    updated_at: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct SetMetadata {
    value: String,
    #[serde(default)]
    updated_at: Option<String>,
}

/// Refuses the precondition `updated_at`, because Skein does not store when metadata changed.
fn refuse_updated_at(updated_at: Option<&str>) -> Result<(), ApiError> {
    match updated_at {
        None | Some("") => Ok(()),
        Some(_) => Err(ApiError::not_supported("updated_at of metadata (use machine_version)")),
    }
}

pub(super) async fn all(State(state): State<ApiState>, target: TargetMachine) -> Result<Response, ApiError> {
    Ok(ok(&target.machine(&state)?.config.metadata))
}

pub(super) async fn change(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    JsonBodyWithNull(body): JsonBodyWithNull<UpdateMetadata>,
) -> Result<Response, ApiError> {
    let UpdateMetadata { metadata, machine_version, updated_at } = body;
    refuse_updated_at(updated_at.as_deref())?;
    apply(&state, &target, control, metadata, machine_version.filter(|version| !version.is_empty())).await
}

pub(super) async fn show(
    State(state): State<ApiState>,
    target: TargetMachine,
    Path((_, _, key)): Path<(String, String, String)>,
) -> Result<Response, ApiError> {
    let machine = target.machine(&state)?;
    let value = machine.config.metadata.get(&key).ok_or_else(|| ApiError::not_found("metadata key"))?;
    Ok(ok(&json!({ "value": value })))
}

pub(super) async fn set(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    Path((_, _, key)): Path<(String, String, String)>,
    JsonBody(body): JsonBody<SetMetadata>,
) -> Result<Response, ApiError> {
    refuse_updated_at(body.updated_at.as_deref())?;
    apply(&state, &target, control, BTreeMap::from([(key, Some(body.value))]), None).await
}

pub(super) async fn remove(
    State(state): State<ApiState>,
    target: TargetMachine,
    control: Control,
    Path((_, _, key)): Path<(String, String, String)>,
) -> Result<Response, ApiError> {
    apply(&state, &target, control, BTreeMap::from([(key, None)]), None).await
}

async fn apply(
    state: &ApiState,
    target: &TargetMachine,
    control: Control,
    changes: BTreeMap<String, Option<String>>,
    expected_version: Option<String>,
) -> Result<Response, ApiError> {
    if let Some(app) = target.caller.machine_app {
        check_no_policy_selects(&state.facts(), app, &changes)?;
    }
    control.check_metadata()?;
    state.node().machines.set_metadata(target.id, changes, expected_version).await.map_err(|error| {
        let stale = matches!(error, skein_machine::MachineError::Version { .. });
        let error = ApiError::from(error);
        if stale { ApiError::new(StatusCode::PRECONDITION_FAILED, error.message) } else { error }
    })?;
    Ok(no_content())
}

/// Refuses keys by which a network policy of the app selects. With them, a program could leave a policy that
/// restricts it, or join one that allows more.
fn check_no_policy_selects(
    facts: &Facts,
    app: AppId,
    changes: &BTreeMap<String, Option<String>>,
) -> Result<(), ApiError> {
    for policy in facts.policies_of(app) {
        if let Some(key) = policy.selector.metadata.keys().find(|key| changes.contains_key(*key)) {
            return Err(ApiError::forbidden(format!(
                "the network policy {:?} selects Machines by the metadata key {key:?}; changing it needs a token",
                policy.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updated_at_is_refused_with_its_name_in_the_error() {
        assert!(refuse_updated_at(None).is_ok() && refuse_updated_at(Some("")).is_ok());
        let error = refuse_updated_at(Some("2025-01-01T00:00:00Z")).unwrap_err();
        assert!(error.status == 501 && error.message.starts_with("updated_at"), "{}", error.message);
    }
}
