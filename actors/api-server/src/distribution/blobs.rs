//! Downloads and uploads of blobs.

use std::io::SeekFrom;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use skein_images::{ImageError, PartialBlob};
use skein_model::facts::App;
use skein_model::image::Digest;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio_util::io::ReaderStream;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::{Params, no_content};
use crate::error::ApiError;

pub(super) const DIGEST_HEADER: &str = "docker-content-digest";

pub(super) fn parse_digest(text: &str) -> Result<Digest, ApiError> {
    text.parse().map_err(|error| ApiError::bad_request(format!("{error}")).with_code("DIGEST_INVALID"))
}

const CHUNK_BYTES: usize = 256 << 10;
/// The longest time in which a client may send nothing of an upload.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn read(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, digest)): Path<(String, String)>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.clone();
    let images = &state.node().images;
    let blob = images.find_blob(app.org, parse_digest(&digest)?);
    let blob = blob.ok_or_else(|| ApiError::not_found("blob").with_code("BLOB_UNKNOWN"))?;
    let range = headers
        .get(header::RANGE)
        .and_then(|range| first_and_last(range.to_str().ok()?.strip_prefix("bytes=")?));
    let range = range
        .map(|(first, last)| first..blob.size.min(last.map_or(blob.size, |last| last.saturating_add(1))));
    let mut response = Response::builder()
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(header::ACCEPT_RANGES, "bytes")
        .header(DIGEST_HEADER, blob.digest.to_string());
    if let Some(range) = &range {
        if range.is_empty() {
            return Err(ApiError::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                format!("the blob has {} bytes", blob.size),
            ));
        }
        let part = format!("bytes {}-{}/{}", range.start, range.end - 1, blob.size);
        response = response.status(StatusCode::PARTIAL_CONTENT).header(header::CONTENT_RANGE, part);
    }
    let range = range.unwrap_or(0..blob.size);
    let mut body = Body::empty();
    if method != Method::HEAD {
        let mut file =
            tokio::fs::File::open(images.blob_file(app.id, blob).await?).await.map_err(ImageError::from)?;
        file.seek(SeekFrom::Start(range.start)).await.map_err(ImageError::from)?;
        body =
            Body::from_stream(ReaderStream::with_capacity(file.take(range.end - range.start), CHUNK_BYTES));
    }
    let response = response.header(header::CONTENT_LENGTH, range.end - range.start).body(body);
    response.map_err(|error| ApiError::internal(error.to_string()))
}

fn first_and_last(range: &str) -> Option<(u64, Option<u64>)> {
    let (first, last) = range.trim().split_once('-')?;
    Some((first.parse().ok()?, if last.is_empty() { None } else { Some(last.parse().ok()?) }))
}

/// Begins an upload. With `digest` the body is the whole blob, and with `mount` the organization may have it already.
pub(super) async fn begin(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    params: Params,
    body: Body,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.clone();
    let images = &state.node().images;
    if let Some(blob) = params.get("mount").and_then(|digest| images.find_blob(app.org, digest.parse().ok()?))
    {
        return Ok(created(&app, blob.digest));
    }
    let digest = params.get("digest").map(parse_digest).transpose()?;
    let id = images.begin_upload(app.id)?;
    match digest {
        Some(digest) => commit(&app, images.upload(app.id, &id).await?, body, digest).await,
        None => Ok(progress(StatusCode::ACCEPTED, &app, &id, 0)),
    }
}

async fn open(
    state: &ApiState,
    caller: Caller,
    (app, id): &(String, String),
) -> Result<(App, PartialBlob), ApiError> {
    let app = caller.accessible_app(&state.facts(), app)?.clone();
    let upload = state.node().images.upload(app.id, id).await;
    Ok((app, upload.map_err(|error| ApiError::from(error).with_code("BLOB_UPLOAD_UNKNOWN"))?))
}

pub(super) async fn status(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let (app, upload) = open(&state, caller, &path).await?;
    Ok(progress(StatusCode::NO_CONTENT, &app, &path.1, upload.offset()))
}

pub(super) async fn append(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (app, mut upload) = open(&state, caller, &path).await?;
    check_offset(&headers, &upload)?;
    receive(&mut upload, body).await?;
    Ok(progress(StatusCode::ACCEPTED, &app, &path.1, upload.offset()))
}

pub(super) async fn finish(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (app, upload) = open(&state, caller, &path).await?;
    check_offset(&headers, &upload)?;
    commit(&app, upload, body, parse_digest(params.get("digest").unwrap_or_default())?).await
}

pub(super) async fn cancel(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
) -> Result<Response, ApiError> {
    open(&state, caller, &path).await?.1.discard().map_err(ImageError::from)?;
    Ok(no_content())
}

fn check_offset(headers: &HeaderMap, upload: &PartialBlob) -> Result<(), ApiError> {
    match headers.get(header::CONTENT_RANGE).and_then(|range| first_and_last(range.to_str().ok()?)) {
        Some((first, _)) if first != upload.offset() => {
            let error = format!("the upload continues at byte {}, not at {first}", upload.offset());
            Err(ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, error).with_code("BLOB_UPLOAD_INVALID"))
        }
        Some(_) | None => Ok(()),
    }
}

/// What has arrived is kept also if the body breaks, so that the client can go on from there.
async fn receive(upload: &mut PartialBlob, mut body: Body) -> Result<(), ApiError> {
    let ended = loop {
        match tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => upload.append(&frame.into_data().unwrap_or_default()).await?,
            Ok(None) => break Ok(()),
            Ok(Some(Err(_))) | Err(_) => {
                break Err(ApiError::bad_request("the body ended early").with_code("BLOB_UPLOAD_INVALID"));
            }
        }
    };
    upload.flush().await?;
    ended
}

async fn commit(
    app: &App,
    mut upload: PartialBlob,
    body: Body,
    digest: Digest,
) -> Result<Response, ApiError> {
    receive(&mut upload, body).await?;
    upload.commit(digest, Some(app.org)).await.map_err(|error| match error {
        ImageError::Mismatch(reason) => ApiError::bad_request(reason).with_code("DIGEST_INVALID"),
        ImageError::NotFound(_)
        | ImageError::Invalid(_)
        | ImageError::Denied(_)
        | ImageError::InUse(_)
        | ImageError::DiskFull
        | ImageError::Unresolved(_)
        | ImageError::Unavailable(_) => error.into(),
    })?;
    Ok(created(app, digest))
}

fn created(app: &App, digest: Digest) -> Response {
    let headers =
        [("location", format!("/v2/{}/blobs/{digest}", app.name)), (DIGEST_HEADER, digest.to_string())];
    (StatusCode::CREATED, headers).into_response()
}

fn progress(status: StatusCode, app: &App, id: &str, length: u64) -> Response {
    let headers = [
        ("location", format!("/v2/{}/blobs/uploads/{id}", app.name)),
        ("range", format!("0-{}", length.saturating_sub(1))),
        ("docker-upload-uuid", id.to_owned()),
    ];
    (status, headers).into_response()
}
