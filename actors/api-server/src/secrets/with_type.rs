//! How clients written before 2025, such as the crate `fly-sdk`, use secrets: each has a type, and values are arrays of
//! bytes.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;
use skein_entropy as entropy;
use skein_model::AppId;
use skein_model::facts::Facts;

use super::{Access, ApiError, ApiState, Caller, JsonBody, Route, change, json, ok, post};

/// The routes for secrets with a type.
pub(super) fn routes() -> [Route; 2] {
    [
        post("/v1/apps/{app}/secrets/{name}/type/{type}", Access::Token, set),
        post("/v1/apps/{app}/secrets/{name}/type/{type}/generate", Access::Token, generate),
    ]
}

/// A secret as these clients know it.
fn secret(name: &str) -> serde_json::Value {
    serde_json::json!({ "label": name, "type": "secret", "publickey": [] })
}

pub(super) fn list(facts: &Facts, app: AppId) -> Response {
    ok(&facts.secrets_of(app).map(|known| secret(known.name.as_str())).collect::<Vec<_>>())
}

/// Refuses types other than environment variables. Keys have the routes of `secretkeys`.
fn check_type(name: &str, secret_type: &str) -> Result<(), ApiError> {
    match secret_type.to_ascii_lowercase().as_str() {
        "secret" | "opaque" => Ok(()),
        _ => Err(ApiError::bad_request(format!(
            "the type {secret_type:?} is not an environment variable's, which is \"secret\"; for keys use \
             …/secretkeys/{name}"
        ))),
    }
}

async fn store(
    state: &ApiState,
    caller: Caller,
    app: AppId,
    name: String,
    value: String,
) -> Result<Response, ApiError> {
    change(state, caller, app, BTreeMap::from([(name.clone(), Some(value))])).await?;
    Ok(json(StatusCode::CREATED, &secret(&name)))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SetSecretBytes {
    value: Option<Vec<u8>>,
}

async fn set(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name, secret_type)): Path<(String, String, String)>,
    JsonBody(body): JsonBody<SetSecretBytes>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    check_type(&name, &secret_type)?;
    let value = body.value.ok_or_else(|| ApiError::bad_request("value is needed"))?;
    let value = String::from_utf8(value).map_err(|_| {
        ApiError::unprocessable(format!(
            "the secret {name} is not UTF-8 text, as an environment variable must be"
        ))
    })?;
    store(&state, caller, app, name, value).await
}

/// Sets 32 random bytes, encoded as base64url.
async fn generate(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name, secret_type)): Path<(String, String, String)>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    check_type(&name, &secret_type)?;
    store(&state, caller, app, name, BASE64URL_NOPAD.encode(&entropy::secret::<32>())).await
}
