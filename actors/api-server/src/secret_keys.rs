//! `/v1/apps/{app}/secretkeys`: keys with which the API signs and encrypts for an app. The API never returns a key's
//! secret value.

mod key;
mod xaes;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::BASE64;
use serde::de::value::{Error as NameError, StrDeserializer};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skein_clock as clock;
use skein_cluster::sealed::secret_key_context as context;
use skein_model::facts::{Command, KeyKind, Secret};
use skein_model::{AppId, SecretName};

use self::key::{Key, generate, stored_form};
use super::auth::Caller;
use super::body::{JsonBody, Params, json, no_content, ok};
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post};
use super::{ApiState, secrets};

/// The routes for secret keys. Programs in Machines can use the keys of their app.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/secretkeys", Machine, list),
        get("/v1/apps/{app}/secretkeys/{name}", Machine, show),
        post("/v1/apps/{app}/secretkeys/{name}", Token, set),
        delete("/v1/apps/{app}/secretkeys/{name}", Token, unset),
        post("/v1/apps/{app}/secretkeys/{name}/generate", Token, generate_key),
        post("/v1/apps/{app}/secretkeys/{name}/encrypt", Machine, encrypt),
        post("/v1/apps/{app}/secretkeys/{name}/decrypt", Machine, decrypt),
        post("/v1/apps/{app}/secretkeys/{name}/sign", Machine, sign),
        post("/v1/apps/{app}/secretkeys/{name}/verify", Machine, verify),
    ]
}

/// Bytes in JSON. Serialized as base64, as the platform does. Deserialized from base64 or from an array of numbers,
/// which the description of the Machines API specifies.
#[derive(Debug, Default, PartialEq, Eq)]
struct Binary(Vec<u8>);

impl Serialize for Binary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "base64 or an array of bytes are needed")]
        enum ByteEncoding {
            Text(String),
            Numbers(Vec<u8>),
        }
        match ByteEncoding::deserialize(deserializer)? {
            ByteEncoding::Text(text) => {
                BASE64.decode(text.as_bytes()).map(Self).map_err(serde::de::Error::custom)
            }
            ByteEncoding::Numbers(bytes) => Ok(Self(bytes)),
        }
    }
}

#[derive(Debug, Serialize)]
struct KeyJson {
    name: SecretName,
    #[serde(rename = "type")]
    kind: Option<KeyKind>,
    public_key: Option<Binary>,
    created_at: String,
    updated_at: String,
    /// Only set in the response to a change.
    version: Option<u64>,
}

/// Decrypts a stored key.
fn open(state: &ApiState, secret: &Secret) -> Result<Key, ApiError> {
    let decryption_error = || {
        tracing::error!(app = %secret.app, key = %secret.name, "a secret key can't be decrypted");
        ApiError::internal(format!("the secret key {} can't be decrypted", secret.name))
    };
    let value = state.node().identity.data_key().open(context(secret.app, &secret.name), &secret.sealed);
    Key::from_stored(secret.key.ok_or_else(decryption_error)?, &value.map_err(|_| decryption_error())?)
}

fn key_json(secret: &Secret, key: &Key, version: Option<u64>) -> KeyJson {
    KeyJson {
        name: secret.name.clone(),
        kind: secret.key,
        public_key: key.public().map(Binary),
        created_at: clock::rfc3339(secret.created_ms),
        updated_at: clock::rfc3339(secret.updated_ms),
        version,
    }
}

/// Finds a key of an app that the caller can access.
fn find(state: &ApiState, caller: Caller, app: &str, name: &str) -> Result<Arc<Secret>, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, app)?.id;
    let found = facts.secret_keys_of(app).find(|secret| secret.name.as_str() == name);
    found.cloned().ok_or_else(|| ApiError::not_found("secret key"))
}

/// Finds and decrypts the key that a call uses.
async fn find_key(
    state: &ApiState,
    caller: Caller,
    (app, name): (String, String),
    params: &Params,
) -> Result<Key, ApiError> {
    secrets::wait_for_version(state, params).await?;
    open(state, &*find(state, caller, &app, &name)?)
}

/// The types of keys that the parameter `types` names, separated by commas; all if the list is empty.
fn types(params: &Params) -> Result<Vec<KeyKind>, ApiError> {
    let names = params.all("types").flat_map(|list| list.split(',')).map(str::trim);
    let parse = |name| KeyKind::deserialize(StrDeserializer::<NameError>::new(name));
    let kinds: Result<Vec<KeyKind>, NameError> = names.filter(|name| !name.is_empty()).map(parse).collect();
    kinds.map_err(|error| ApiError::bad_request(format!("types: {error}")))
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let types = types(&params)?;
    secrets::wait_for_version(&state, &params).await?;
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let is_listed =
        |secret: &&Arc<Secret>| types.is_empty() || secret.key.is_some_and(|kind| types.contains(&kind));
    let keys: Result<Vec<KeyJson>, ApiError> = facts
        .secret_keys_of(app)
        .filter(is_listed)
        .map(|secret| Ok(key_json(secret, &open(&state, secret)?, None)))
        .collect();
    Ok(ok(&serde_json::json!({ "secret_keys": keys? })))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    secrets::wait_for_version(&state, &params).await?;
    let secret = find(&state, caller, &app, &name)?;
    Ok(ok(&key_json(&secret, &open(&state, &secret)?, None)))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SetKey {
    #[serde(rename = "type")]
    kind: Option<KeyKind>,
    value: Option<Binary>,
}

impl SetKey {
    fn kind(&self) -> Result<KeyKind, ApiError> {
        self.kind.ok_or_else(|| ApiError::bad_request("type is needed, for example hs256 or xaes256gcm"))
    }

    /// Generates a value of the requested type.
    ///
    /// # Errors
    /// 400 if the request has a value itself.
    fn generate(&self) -> Result<Vec<u8>, ApiError> {
        if self.value.as_ref().is_some_and(|value| !value.0.is_empty()) {
            return Err(ApiError::bad_request("generate creates the value; leave value out"));
        }
        generate(self.kind()?)
    }
}

async fn set(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
    JsonBody(body): JsonBody<SetKey>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    let kind = body.kind()?;
    let value = body.value.ok_or_else(|| ApiError::bad_request("value is needed, or call …/generate"))?;
    store(&state, app, &name, kind, &value.0).await
}

async fn generate_key(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
    JsonBody(body): JsonBody<SetKey>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    store(&state, app, &name, body.kind()?, &body.generate()?).await
}

async fn store(
    state: &ApiState,
    app: AppId,
    name: &str,
    kind: KeyKind,
    value: &[u8],
) -> Result<Response, ApiError> {
    let name = secrets::parse_name(name)?;
    let key = Key::new(kind, value)?;
    let now = clock::unix_ms();
    let stored = stored_form(kind, value, state.facts().level());
    let sealed = state.node().identity.data_key().seal(context(app, &name), &stored);
    let secret = Secret {
        app,
        name,
        sealed,
        digest: String::new(),
        created_ms: now,
        updated_ms: now,
        key: Some(kind),
    };
    let set = vec![secret.clone()];
    state.propose(Command::ChangeSecrets { app, set, unset: BTreeSet::new() }).await?;
    let version = state.node().cluster_store.applied();
    Ok(json(StatusCode::CREATED, &key_json(&secret, &key, Some(version))))
}

async fn unset(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, name)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let secret = find(&state, caller, &app, &name)?;
    let unset = BTreeSet::from([secret.name.clone()]);
    state.propose(Command::ChangeSecrets { app: secret.app, set: Vec::new(), unset }).await?;
    Ok(secrets::removal_response(&state))
}

/// The body of calls that use a key.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct KeyInput {
    plaintext: Binary,
    ciphertext: Binary,
    /// Data that is authenticated together with the plaintext. Decryption needs the same data.
    associated_data: Binary,
    signature: Binary,
}

async fn encrypt(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
    JsonBody(input): JsonBody<KeyInput>,
) -> Result<Response, ApiError> {
    let key = find_key(&state, caller, path, &params).await?;
    let sealed = key.cipher()?.seal(&input.associated_data.0, &input.plaintext.0)?;
    Ok(ok(&serde_json::json!({ "ciphertext": Binary(sealed) })))
}

async fn decrypt(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
    JsonBody(input): JsonBody<KeyInput>,
) -> Result<Response, ApiError> {
    let key = find_key(&state, caller, path, &params).await?;
    let plaintext = key.cipher()?.open(&input.associated_data.0, &input.ciphertext.0);
    let plaintext = plaintext.ok_or_else(|| {
        ApiError::bad_request("the text can't be decrypted with this key and associated data")
    })?;
    Ok(ok(&serde_json::json!({ "plaintext": Binary(plaintext) })))
}

async fn sign(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
    JsonBody(input): JsonBody<KeyInput>,
) -> Result<Response, ApiError> {
    let signature = find_key(&state, caller, path, &params).await?.sign(&input.plaintext.0)?;
    Ok(ok(&serde_json::json!({ "signature": Binary(signature) })))
}

async fn verify(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
    JsonBody(input): JsonBody<KeyInput>,
) -> Result<Response, ApiError> {
    if find_key(&state, caller, path, &params).await?.verify(&input.plaintext.0, &input.signature.0)? {
        Ok(no_content())
    } else {
        Err(ApiError::bad_request("the signature does not match this key and this text"))
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts;
    use axum::http::Request;

    use super::*;

    #[test]
    fn bytes_are_read_as_base64_and_as_numbers() {
        let read = |json: &str| serde_json::from_str::<Binary>(json).map(|bytes| bytes.0);
        assert_eq!(read("\"AQL/\"").unwrap(), [1, 2, 255]);
        assert_eq!(read("[1, 2, 255]").unwrap(), [1, 2, 255]);
        assert!(read("[256]").is_err() && read("\"?\"").is_err() && read("7").is_err());
        assert_eq!(serde_json::to_string(&Binary(vec![1, 2, 255])).unwrap(), "\"AQL/\"");
    }

    #[tokio::test]
    async fn keys_are_filtered_by_type() {
        let read = async |query: &str| {
            let (mut parts, ()) = Request::get(format!("/x?{query}")).body(()).unwrap().into_parts();
            types(&Params::from_request_parts(&mut parts, &()).await.unwrap())
        };
        assert_eq!(read("").await.unwrap(), []);
        assert_eq!(read("types=hs256,%20nacl_sign,").await.unwrap(), [KeyKind::Hs256, KeyKind::NaclSign]);
        let error = read("types=hs256,donuts").await.unwrap_err();
        assert!(error.status == 400 && error.message.contains("`donuts`"), "{}", error.message);
    }

    #[test]
    fn generated_key_does_not_take_a_value() {
        let generate = |json: &str| serde_json::from_str::<SetKey>(json).unwrap().generate();
        for body in [r#"{"type":"hs256"}"#, r#"{"type":"hs256","value":""}"#] {
            assert_eq!(generate(body).unwrap().len(), 32, "{body}");
        }
        let error = generate(r#"{"type":"hs256","value":"AQL/"}"#).unwrap_err();
        assert!(error.status == 400 && error.message.contains("leave value out"), "{}", error.message);
    }
}
