//! Manifests and tags.

use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use skein_images::limits::MAX_DOCUMENT_BYTES;
use skein_images::manifest::Manifest;
use skein_images::{ImageError, digest_of, is_tag};
use skein_model::facts::Command;

use super::blobs::{DIGEST_HEADER, parse_digest};
use crate::ApiState;
use crate::auth::Caller;
use crate::body::{Params, ok};
use crate::error::ApiError;

pub(super) async fn read(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, reference)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let image = match reference.parse() {
        Ok(digest) => facts.image(app, digest).cloned(),
        Err(_) => facts.tagged_image(app, &reference).cloned(),
    };
    let image = image.ok_or_else(|| ApiError::not_found("manifest").with_code("MANIFEST_UNKNOWN"))?;
    let bytes = state.node().images.manifest(&image).await?;
    let (_, media_type) = Manifest::parse(&bytes)?;
    Ok(([("content-type", media_type.to_owned()), (DIGEST_HEADER, image.digest.to_string())], bytes)
        .into_response())
}

pub(super) async fn write(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, reference)): Path<(String, String)>,
    body: Body,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.clone();
    let bytes = to_bytes(body, MAX_DOCUMENT_BYTES as usize).await.map_err(|_| {
        ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("a manifest has at most {} MiB", MAX_DOCUMENT_BYTES >> 20),
        )
    })?;
    let tag = is_tag(&reference).then(|| reference.clone());
    if tag.is_none() && parse_digest(&reference)? != digest_of(&bytes) {
        let error = format!("the manifest has the digest {}", digest_of(&bytes));
        return Err(ApiError::bad_request(error).with_code("DIGEST_INVALID"));
    }
    let digest =
        state.node().images.put_manifest(app.id, &bytes, tag).await.map_err(|error| match error {
            ImageError::NotFound(reason) => ApiError::bad_request(reason).with_code("MANIFEST_BLOB_UNKNOWN"),
            ImageError::Invalid(reason) | ImageError::Mismatch(reason) => {
                ApiError::bad_request(reason).with_code("MANIFEST_INVALID")
            }
            ImageError::Denied(_)
            | ImageError::InUse(_)
            | ImageError::DiskFull
            | ImageError::Unavailable(_)
            | ImageError::Unresolved(_) => error.into(),
        })?;
    let headers =
        [("location", format!("/v2/{}/manifests/{digest}", app.name)), (DIGEST_HEADER, digest.to_string())];
    Ok((StatusCode::CREATED, headers).into_response())
}

/// A tag is removed alone. A digest removes the image with its tags.
pub(super) async fn remove(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, reference)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let command = match is_tag(&reference) {
        true => Command::RemoveImageTag { app, tag: reference },
        false => {
            let digest = parse_digest(&reference)?;
            // A node reports a new Machine to the cluster store later than to gossip.
            if state.node().images.needed(&facts).contains(&(app, digest)) {
                let reason =
                    "a Machine runs this image, or a release that is kept needs it; see `skein releases`";
                return Err(ImageError::InUse(reason.into()).into());
            }
            Command::RemoveImage { app, digest, if_used_ms: None }
        }
    };
    state.propose(command).await.map_err(|error| match error.status {
        StatusCode::NOT_FOUND => error.with_code("MANIFEST_UNKNOWN"),
        _ => error,
    })?;
    Ok(StatusCode::ACCEPTED.into_response())
}

pub(super) async fn tags(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let images = facts.images_of(caller.accessible_app(&facts, &app)?.id);
    let mut tags: Vec<&str> = images.flat_map(|image| &image.tags).map(String::as_str).collect();
    tags.retain(|tag| Some(*tag) > params.get("last"));
    tags.sort_unstable();
    tags.truncate(params.get("n").and_then(|count| count.parse().ok()).unwrap_or(usize::MAX));
    Ok(ok(&json!({ "name": app, "tags": tags })))
}
