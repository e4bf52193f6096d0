//! `/v1/apps/{app}/secrets`: environment variables of Machines. The API never returns their values.

mod with_type;

use std::collections::{BTreeMap, BTreeSet};

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::HEXLOWER;
use ring::hmac;
use skein_api_types::secrets::{SecretJson, SecretList, SetSecret, UpdateSecrets};
use skein_clock as clock;
use skein_cluster::identity::DataKey;
use skein_control::READ_YOUR_WRITES;
use skein_model::facts::{Command, MAX_SECRET, Secret, SecretsChange, TENANCY_LEVEL};
use skein_model::{AppId, SecretName};
use skein_node::secrets::context;

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, JsonBodyWithNull, Params, json, ok};
use super::error::ApiError;
use super::route::{Access, OlderClient, Route, delete, get, post};

pub(super) fn routes() -> Vec<Route> {
    use Access::Token;
    let mut routes = vec![
        get("/v1/apps/{app}/secrets", Token, list),
        post("/v1/apps/{app}/secrets", Token, update),
        get("/v1/apps/{app}/secrets/{name}", Token, show),
        post("/v1/apps/{app}/secrets/{name}", Token, set),
        delete("/v1/apps/{app}/secrets/{name}", Token, unset),
    ];
    routes.extend(with_type::routes());
    routes
}

fn secret_json(secret: &Secret) -> SecretJson {
    SecretJson {
        name: secret.name.clone(),
        digest: secret.digest.clone(),
        created_at: clock::rfc3339(secret.created_ms),
        updated_at: clock::rfc3339(secret.updated_ms),
    }
}

/// Encrypts a value.
fn seal(key: &DataKey, app: AppId, name: SecretName, value: &str) -> Result<Secret, ApiError> {
    if value.len() > MAX_SECRET {
        let length = value.len();
        let limit = MAX_SECRET;
        return Err(ApiError::unprocessable(format!(
            "the secret {name} has {length} bytes, but the maximum is {limit}: store a file of that size on a volume"
        )));
    }
    if value.contains('\0') {
        return Err(ApiError::unprocessable(format!(
            "the secret {name} contains a zero byte, which environment variables can't contain; encode the value, for example with base64"
        )));
    }
    let digest =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.derive("digests of secrets")), value.as_bytes());
    let now = clock::unix_ms();
    Ok(Secret {
        app,
        sealed: key.seal(context(app, &name), value.as_bytes()),
        digest: HEXLOWER.encode(&digest.as_ref()[..8]),
        name,
        created_ms: now,
        updated_ms: now,
        key: None,
    })
}

pub(super) fn parse_name(text: &str) -> Result<SecretName, ApiError> {
    text.parse().map_err(|error: skein_model::id::InvalidId| ApiError::bad_request(error.to_string()))
}

/// Refuses the parameter `show_secrets`: the API never returns values.
fn refuse_values(params: &Params) -> Result<(), ApiError> {
    if params.flag("show_secrets") {
        return Err(ApiError::forbidden(
            "values of secrets are not given back; a Machine has them in its environment",
        ));
    }
    Ok(())
}

/// The version that a client has read from an earlier response; 0 if it names none.
fn min_version(params: &Params) -> Result<u64, ApiError> {
    let version = params.get("min_version").map(str::parse::<u64>).transpose();
    version.map(Option::unwrap_or_default).map_err(|_| ApiError::bad_request("min_version must be a number"))
}

/// Waits until this node knows the version of the secrets that `min_version` names.
///
/// # Errors
/// 503 when the version does not arrive in time.
pub(super) async fn wait_for_version(state: &ApiState, params: &Params) -> Result<(), ApiError> {
    let version = min_version(params)?;
    if state.wait_until_applied(version, READ_YOUR_WRITES).await {
        return Ok(());
    }
    Err(ApiError::unavailable(format!("this node has not received version {version} of the secrets yet")))
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    older: Option<Extension<OlderClient>>,
    params: Params,
) -> Result<Response, ApiError> {
    refuse_values(&params)?;
    wait_for_version(&state, &params).await?;
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    if older.is_some() {
        return Ok(with_type::list(&facts, app));
    }
    let secrets: Vec<SecretJson> = facts.secrets_of(app).map(|secret| secret_json(secret)).collect();
    Ok(ok(&SecretList { secrets }))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    refuse_values(&params)?;
    wait_for_version(&state, &params).await?;
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let secret = facts.secrets_of(app).find(|secret| secret.name.as_str() == name);
    Ok(ok(&secret_json(secret.ok_or_else(|| ApiError::not_found("secret"))?)))
}

/// Encrypts the values. A name without one is removed.
pub(super) fn seal_all(
    state: &ApiState,
    caller: Caller,
    app: AppId,
    values: BTreeMap<String, Option<String>>,
) -> Result<SecretsChange, ApiError> {
    let key = state.node().identity.data_key();
    let facts = state.facts();
    let mut set = Vec::new();
    let mut unset = BTreeSet::new();
    for (name, value) in values {
        let name = parse_name(&name)?;
        match value {
            Some(value) => set.push(seal(key, app, name, &value)?),
            // `null` only removes variables, not a secret key with the same name.
            None if facts.secret_keys_of(app).any(|secret| secret.name == name) => {}
            None => drop(unset.insert(name)),
        }
    }
    Ok(SecretsChange { set, unset, by_operator: caller.is_operator() && facts.level() >= TENANCY_LEVEL })
}

/// Changes several secrets atomically. Returns those that were set, and the cluster store's version after the change.
async fn change(
    state: &ApiState,
    caller: Caller,
    app: AppId,
    values: BTreeMap<String, Option<String>>,
) -> Result<(Vec<Secret>, u64), ApiError> {
    let SecretsChange { set: secrets, unset, by_operator } = seal_all(state, caller, app, values)?;
    if !secrets.is_empty() || !unset.is_empty() {
        let set = secrets.clone();
        let command = if by_operator {
            Command::ChangeSecretsAsOperator { app, set, unset }
        } else {
            Command::ChangeSecrets { app, set, unset }
        };
        state.propose(command).await?;
    }
    Ok((secrets, state.node().cluster_store.applied()))
}

async fn update(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBodyWithNull(body): JsonBodyWithNull<UpdateSecrets>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    let (_, version) = change(&state, caller, app, body.values).await?;
    let facts = state.facts();
    let secrets: Vec<SecretJson> = facts.secrets_of(app).map(|secret| secret_json(secret)).collect();
    Ok(ok(&serde_json::json!({ "secrets": secrets, "version": version, "Version": version })))
}

async fn set(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
    JsonBody(body): JsonBody<SetSecret>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    let value = body.value.ok_or_else(|| ApiError::bad_request("value is needed"))?;
    let (secrets, version) = change(&state, caller, app, BTreeMap::from([(name, Some(value))])).await?;
    let secret = secrets.first().map(secret_json);
    let secret = serde_json::to_value(secret).map_err(|error| ApiError::internal(error.to_string()))?;
    let mut body_json = serde_json::json!({ "version": version, "Version": version });
    if let (Some(members), serde_json::Value::Object(secret)) = (body_json.as_object_mut(), secret) {
        members.extend(secret);
    }
    Ok(json(StatusCode::CREATED, &body_json))
}

/// The response to a removal. Older clients read the capitalized field.
pub(super) fn removal_response(state: &ApiState) -> Response {
    let version = state.node().cluster_store.applied();
    ok(&serde_json::json!({ "version": version, "Version": version }))
}

async fn unset(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    if !facts.secrets_of(app).any(|secret| secret.name.as_str() == name) {
        return Err(ApiError::not_found("secret"));
    }
    change(&state, caller, app, BTreeMap::from([(name, None)])).await?;
    Ok(removal_response(&state))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::extract::FromRequestParts;
    use axum::http::Request;
    use skein_node::secrets::environment;

    use super::*;

    const APP: AppId = AppId(ulid::Ulid(1));

    fn sealed(key: &DataKey, name: &str, value: &str) -> Result<Secret, ApiError> {
        seal(key, APP, name.parse().unwrap(), value)
    }

    #[test]
    fn secret_is_decrypted_only_by_its_cluster_and_under_its_name() {
        let key = DataKey::from_bytes([1; 32]);
        let other = DataKey::from_bytes([2; 32]);
        let secret = Arc::new(sealed(&key, "A", "line 1\nline 2").unwrap());
        assert!(!secret.sealed.windows(6).any(|part| part == b"line 1"));
        assert_eq!(environment(&key, [&secret].into_iter())["A"], "line 1\nline 2");
        assert!(environment(&other, [&secret].into_iter()).is_empty());
        let renamed = Arc::new(Secret { name: "B".parse().unwrap(), ..Secret::clone(&secret) });
        assert!(environment(&key, [&renamed].into_iter()).is_empty());
    }

    #[tokio::test]
    async fn min_version_is_a_number_and_optional() {
        for (query, expected) in
            [("", Some(0)), ("min_version=", Some(0)), ("min_version=7", Some(7)), ("min_version=x", None)]
        {
            let (mut parts, ()) = Request::get(format!("/x?{query}")).body(()).unwrap().into_parts();
            let params = Params::from_request_parts(&mut parts, &()).await.unwrap();
            assert_eq!(min_version(&params).ok(), expected, "{query}");
        }
    }

    #[test]
    fn digest_depends_only_on_the_value() {
        let key = DataKey::from_bytes([1; 32]);
        let digest = |value| sealed(&key, "A", value).unwrap().digest;
        assert_eq!(digest("x"), digest("x"));
        assert_ne!(digest("x"), digest("y"));
        assert_eq!(digest("").len(), 16);
    }

    #[test]
    fn values_with_zero_bytes_or_above_the_limit_are_refused() {
        let key = DataKey::from_bytes([1; 32]);
        assert!(sealed(&key, "A", &"x".repeat(MAX_SECRET)).is_ok());
        let long = sealed(&key, "A", &"x".repeat(1 << 20)).unwrap_err();
        assert!(long.message.contains("1048576 bytes") && long.message.contains("65536"), "{}", long.message);
        assert!(sealed(&key, "A", "a\0b").unwrap_err().message.contains("zero byte"));
    }
}
