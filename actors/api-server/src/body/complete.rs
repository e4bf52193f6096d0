//! Responses of `/skein/v1`, which keep all fields, also with the value `null`.

use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;

use super::json_response;

pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    json_response(status, serde_json::to_vec(value))
}

/// 200 with a JSON body.
pub(crate) fn ok(value: &impl Serialize) -> Response {
    json(StatusCode::OK, value)
}
