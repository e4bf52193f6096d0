//! Metadata of a Machine. Private DNS finds Machines by it, with names such as
//! `<value>.<key>.kv._metadata.<app>.internal`. A change does not restart the Machine.

use std::collections::BTreeMap;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use skein_control::ControlError;
use skein_control::machines::LocalMachine;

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

pub(super) async fn all(target: LocalMachine) -> Result<Response, ApiError> {
    Ok(ok(&target.get()?.config.metadata))
}

pub(super) async fn change(
    target: LocalMachine,
    JsonBodyWithNull(body): JsonBodyWithNull<UpdateMetadata>,
) -> Result<Response, ApiError> {
    let UpdateMetadata { metadata, machine_version, updated_at } = body;
    refuse_updated_at(updated_at.as_deref())?;
    apply(&target, metadata, machine_version.filter(|version| !version.is_empty())).await
}

pub(super) async fn show(
    target: LocalMachine,
    Path((_, _, key)): Path<(String, String, String)>,
) -> Result<Response, ApiError> {
    let machine = target.get()?;
    let value = machine.config.metadata.get(&key).ok_or_else(|| ApiError::not_found("metadata key"))?;
    Ok(ok(&json!({ "value": value })))
}

pub(super) async fn set(
    target: LocalMachine,
    Path((_, _, key)): Path<(String, String, String)>,
    JsonBody(body): JsonBody<SetMetadata>,
) -> Result<Response, ApiError> {
    refuse_updated_at(body.updated_at.as_deref())?;
    apply(&target, BTreeMap::from([(key, Some(body.value))]), None).await
}

pub(super) async fn remove(
    target: LocalMachine,
    Path((_, _, key)): Path<(String, String, String)>,
) -> Result<Response, ApiError> {
    apply(&target, BTreeMap::from([(key, None)]), None).await
}

async fn apply(
    target: &LocalMachine,
    changes: BTreeMap<String, Option<String>>,
    expected_version: Option<String>,
) -> Result<Response, ApiError> {
    target.set_metadata(changes, expected_version).await.map_err(|error| {
        let stale = matches!(error, ControlError::Machine(skein_machine::MachineError::Version { .. }));
        let error = ApiError::from(error);
        if stale { ApiError::new(StatusCode::PRECONDITION_FAILED, error.message) } else { error }
    })?;
    Ok(no_content())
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
