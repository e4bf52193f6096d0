//! JSON bodies of requests and responses, and query parameters. The content type of a request does not matter.
//!
//! Clients of the Machines API rely on two conventions of Go's JSON package: `null` in a request counts as absent, and
//! fields without a value are left out of responses.

pub(crate) mod complete;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::ApiError;

/// The content type of every JSON response.
const JSON: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");

/// A JSON response of the Machines API, without fields that are `null` or an empty object.
pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    without_unset(status, serde_json::to_value(value))
}

fn without_unset(status: StatusCode, value: serde_json::Result<Value>) -> Response {
    let value = value.map(|mut value| {
        remove_unset(&mut value, |member| {
            member.is_null() || member.as_object().is_some_and(serde_json::Map::is_empty)
        });
        value
    });
    json_response(status, value.and_then(|value| serde_json::to_vec(&value)))
}

/// Removes fields for which `is_unset` returns `true`, at every depth.
fn remove_unset(value: &mut Value, is_unset: fn(&Value) -> bool) {
    match value {
        Value::Object(members) => {
            members.values_mut().for_each(|member| remove_unset(member, is_unset));
            members.retain(|_, member| !is_unset(member));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| remove_unset(item, is_unset)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn json_response(status: StatusCode, json: serde_json::Result<Vec<u8>>) -> Response {
    match json {
        Ok(bytes) => {
            let mut response = (status, Body::from(bytes)).into_response();
            response.headers_mut().insert(header::CONTENT_TYPE, JSON);
            response
        }
        Err(error) => {
            tracing::error!(%error, "an answer could not be written as JSON");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// 200 with a JSON body.
pub(crate) fn ok(value: &impl Serialize) -> Response {
    json(StatusCode::OK, value)
}

/// 200 `{"ok":true}`.
pub(crate) fn ok_true() -> Response {
    ok(&serde_json::json!({ "ok": true }))
}

/// 204 without a body.
pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// A JSON body. An empty body and the body `null` count as `{}`, and a field with the value `null` as absent.
#[derive(Debug)]
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;
    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        read_body(request, state).await.and_then(|bytes| parse(&bytes)).map(Self)
    }
}

/// A JSON body with a map in which `null` is a value. Only fields of the body itself count as absent with `null`.
#[derive(Debug)]
pub(crate) struct JsonBodyWithNull<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBodyWithNull<T> {
    type Rejection = ApiError;
    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        read_body(request, state).await.and_then(|bytes| parse_with_null(&bytes)).map(Self)
    }
}

async fn read_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes, ApiError> {
    let bytes = Bytes::from_request(request, state).await;
    bytes.map_err(|rejection| ApiError::new(rejection.status(), rejection.body_text()))
}

/// Reads a body as [`JsonBody`] does.
///
/// # Errors
/// 400 with the position in the body and the reason.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let mut value = parse_value(bytes)?;
    remove_unset(&mut value, Value::is_null);
    deserialize(value)
}

/// Reads a body as [`JsonBodyWithNull`] does.
fn parse_with_null<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let mut value = parse_value(bytes)?;
    if let Value::Object(members) = &mut value {
        members.retain(|_, member| !member.is_null());
    }
    deserialize(value)
}

fn parse_value(bytes: &[u8]) -> Result<Value, ApiError> {
    // Some editors save a byte order mark at the beginning.
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let bytes = if bytes.trim_ascii().is_empty() { b"{}" } else { bytes };
    let value: Value = serde_json::from_slice(bytes)
        .map_err(|error| ApiError::bad_request(format!("invalid body: {error}")))?;
    Ok(if value == Value::Null { Value::Object(serde_json::Map::new()) } else { value })
}

fn deserialize<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    serde_path_to_error::deserialize(value)
        .map_err(|error| ApiError::bad_request(format!("invalid body: {error}")))
}

/// The parameters of a query, in order. A name may occur more than once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    /// The first value of a name; an empty one counts as absent.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let mut of_name = self.0.iter().filter(|(key, value)| key == name && !value.is_empty());
        of_name.next().map(|(_, value)| value.as_str())
    }

    /// All values of a name that are not empty.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let of_name = self.0.iter().filter(move |(key, value)| key == name && !value.is_empty());
        of_name.map(|(_, value)| value.as_str())
    }

    /// Whether a flag is set: the name occurs with any value except `false` and `0`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.0.iter().any(|(key, value)| key == name && value != "false" && value != "0")
    }

    /// The parameters whose names begin with `prefix`. The returned names lack the prefix.
    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.iter().filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value.as_str())))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, state).await;
        query
            .map(|Query(pairs)| Self(pairs))
            .map_err(|rejection| ApiError::bad_request(rejection.body_text()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default)]
    struct Stop {
        signal: Option<String>,
    }

    #[test]
    fn missing_body_counts_as_an_empty_object() {
        for body in ["", " ", "{}", "null"] {
            assert_eq!(parse::<Stop>(body.as_bytes()).unwrap(), Stop::default(), "{body:?}");
        }
        assert_eq!(parse::<Stop>(br#"{"id":"m1","signal":"SIGTERM"}"#).unwrap().signal.unwrap(), "SIGTERM");
        let error = parse::<Stop>(b"[").unwrap_err();
        assert_eq!(error.status, StatusCode::BAD_REQUEST);
        assert!(error.message.starts_with("invalid body: "), "{}", error.message);
        let error = parse::<Stop>(br#"{"signal":9}"#).unwrap_err();
        assert!(error.message.starts_with("invalid body: signal: "), "{}", error.message);
    }

    #[test]
    fn null_counts_as_absent_at_every_depth() {
        let config: skein_model::machine::MachineConfig = parse(
            br#"{"image":null,"env":null,"restart":{"policy":null},"services":[{"internal_port":80,"ports":null}],
                "auto_destroy":null,"guest":null,"mounts":null}"#,
        )
        .unwrap();
        let service = skein_model::machine::Service { internal_port: 80, ..Default::default() };
        let expected = skein_model::machine::MachineConfig { services: vec![service], ..Default::default() };
        assert_eq!(config, expected);
    }

    #[test]
    fn null_is_a_value_only_inside_a_map() {
        #[derive(Debug, Default, PartialEq, serde::Deserialize)]
        #[serde(default)]
        struct Values {
            values: std::collections::BTreeMap<String, Option<String>>,
        }
        for body in ["", "null", r#"{"values":null}"#] {
            assert_eq!(parse_with_null::<Values>(body.as_bytes()).unwrap(), Values::default(), "{body:?}");
        }
        let read: Values = parse_with_null(br#"{"values":{"A":null}}"#).unwrap();
        assert_eq!(read.values["A"], None);
    }

    #[tokio::test]
    async fn responses_of_the_machines_api_omit_unset_members() {
        let value =
            serde_json::json!({"a": null, "b": {"restart": {}, "c": [{"d": null}, {"e": 0}]}, "f": ""});
        let body_json = async |response: Response| {
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            serde_json::from_slice::<Value>(&body).unwrap()
        };
        let without_unset = serde_json::json!({"b": {"c": [{}, {"e": 0}]}, "f": ""});
        assert_eq!(body_json(ok(&value)).await, without_unset);
        assert_eq!(body_json(complete::ok(&value)).await, value);
    }

    #[test]
    fn parameters_can_repeat_and_flags_can_be_switched_off() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let params = Params(vec![
            pair("state", "stopped"),
            pair("state", "suspended"),
            pair("kill", "true"),
            pair("force", "false"),
            pair("region", ""),
        ]);
        assert_eq!(params.all("state").collect::<Vec<_>>(), ["stopped", "suspended"]);
        assert!(params.flag("kill") && !params.flag("force"));
        assert_eq!(params.get("region"), None);
    }
}
