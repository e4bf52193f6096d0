//! `/v2/`, the [OCI distribution API](https://github.com/opencontainers/distribution-spec/blob/main/spec.md). The name of a
//! repository is that of an app, and the password is a token.

mod blobs;
mod manifests;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::body::ok;
use crate::route::{Access, Route, delete, get, patch, post, put};

const MAX_ERROR_BYTES: usize = 64 << 10;

pub(super) fn routes() -> Vec<Route> {
    use Access::Token;
    vec![
        get("/v2/", Token, async || ok(&json!({}))).serves_one_app(),
        get("/v2/{app}/blobs/{digest}", Token, blobs::read),
        post("/v2/{app}/blobs/uploads/", Token, blobs::begin),
        get("/v2/{app}/blobs/uploads/{upload}", Token, blobs::status),
        patch("/v2/{app}/blobs/uploads/{upload}", Token, blobs::append),
        put("/v2/{app}/blobs/uploads/{upload}", Token, blobs::finish),
        delete("/v2/{app}/blobs/uploads/{upload}", Token, blobs::cancel),
        get("/v2/{app}/manifests/{reference}", Token, manifests::read),
        put("/v2/{app}/manifests/{reference}", Token, manifests::write),
        delete("/v2/{app}/manifests/{reference}", Token, manifests::remove),
        get("/v2/{app}/tags/list", Token, manifests::tags),
    ]
}

/// Middleware that takes the token from a password, and gives errors the form that clients of registries read. Other
/// paths accept no password: a browser would send it with the requests of any page.
pub(super) async fn translate(mut request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with("/v2/") {
        return next.run(request).await;
    }
    if let Some(token) =
        password(request.headers()).filter(|_| !request.headers().contains_key(header::ORIGIN))
    {
        request.headers_mut().insert(header::AUTHORIZATION, token);
    }
    let (mut head, mut body) = next.run(request).await.into_parts();
    head.headers.insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    // The dashboard has the same origin, so a blob must not become a page.
    head.headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if head.status == StatusCode::UNAUTHORIZED {
        head.headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Skein\""));
    }
    if head.status.as_u16() >= 400 {
        let bytes = to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
        let error: Value = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| json!({ "error": String::from_utf8_lossy(&bytes) }));
        let code = error["code"].as_str().unwrap_or(match head.status.as_u16() {
            401 => "UNAUTHORIZED",
            403 | 409 => "DENIED",
            404 => "NAME_UNKNOWN",
            405 => "UNSUPPORTED",
            _ => "UNKNOWN",
        });
        head.headers.remove(header::CONTENT_LENGTH);
        body = json!({ "error": error["error"], "errors": [{ "code": code, "message": error["error"] }] })
            .to_string()
            .into();
    }
    Response::from_parts(head, body)
}

fn password(headers: &HeaderMap) -> Option<HeaderValue> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let pair = String::from_utf8(BASE64.decode(encoded.trim().as_bytes()).ok()?).ok()?;
    let (_, token) = pair.split_once(':').filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    HeaderValue::from_str(&format!("Bearer {}", token.trim())).ok()
}
