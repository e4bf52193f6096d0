//! Lists and pulls the images of an app.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use skein_api_types::images::{ImageJson, PullImage};
use skein_clock as clock;
use skein_control::Call;
use skein_images::Credentials;
use skein_model::facts::Image;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::{JsonBody, ok};
use crate::error::ApiError;
use crate::route::{Access, Route, get, post};

pub(super) fn routes() -> Vec<Route> {
    vec![
        get("/skein/v1/apps/{app}/images", Access::Token, list),
        post("/skein/v1/apps/{app}/images/pull", Access::Token, pull),
        get("/skein/v1/apps/{app}/images/pull", Access::Token, progress),
    ]
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let needed = state.node().images.needed(&facts);
    let mut images: Vec<_> = facts.images_of(app).collect();
    images.sort_by_key(|image| std::cmp::Reverse(image.created_ms));
    let json = |image: &Arc<Image>| ImageJson {
        digest: image.digest,
        tags: image.tags.iter().cloned().collect(),
        sources: image.sources.iter().cloned().collect(),
        size: image.size(),
        created_at: clock::rfc3339(image.created_ms),
        nodes: image.holders.iter().filter_map(|node| Some(facts.node(*node)?.name.clone())).collect(),
        in_use: !image.users.is_empty() || needed.contains(&(app, image.digest)),
    };
    Ok(ok(&images.into_iter().map(json).collect::<Vec<_>>()))
}

async fn pull(
    State(state): State<ApiState>,
    call: Call,
    Path(app): Path<String>,
    JsonBody(PullImage { image, username, secret }): JsonBody<PullImage>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = call.caller.accessible_app(&facts, &app)?;
    let credentials = secret.map(|secret| Credentials { username, secret });
    Ok(ok(&state.control().pull_image(&call, app, &image.parse()?, credentials).await?))
}

async fn progress(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let app = caller.accessible_app(&state.facts(), &app)?.id;
    Ok(ok(&state.node().images.pull_progress(app).await?))
}
