//! `/v1/apps/{app}/volumes`: persistent directories for the files of Machines. Each volume is on one node.

mod org_list;

use axum::extract::{Path, State};
use axum::response::Response;
use serde::Deserialize;
use skein_api_types::volumes::CreateVolume;
use skein_control::Call;
use skein_control::volumes::DIRECTORY;

use super::ApiState;
use super::body::{JsonBody, ok};
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post, put};

pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/volumes", Machine, list),
        post("/v1/apps/{app}/volumes", Token, create),
        get("/v1/apps/{app}/volumes/{volume}", Machine, show),
        put("/v1/apps/{app}/volumes/{volume}", Token, update),
        delete("/v1/apps/{app}/volumes/{volume}", Token, destroy).frees_space(),
        put("/v1/apps/{app}/volumes/{volume}/extend", Token, extend),
        get("/v1/apps/{app}/volumes/{volume}/snapshots", Machine, list_snapshots),
        post("/v1/apps/{app}/volumes/{volume}/snapshots", Token, create_snapshot),
        get("/v1/orgs/{org}/volumes", Token, org_list::list),
    ]
}

async fn list(
    State(state): State<ApiState>,
    call: Call,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().volumes(&app).await))
}

/// Refuses a volume without a file system (`raw`), and unknown kinds. Clients ask for `ext4` by default.
fn check_file_system(fstype: Option<&str>) -> Result<(), ApiError> {
    match fstype {
        None | Some("" | "ext4" | DIRECTORY) => Ok(()),
        Some(other) => Err(ApiError::not_supported(&format!("fstype {other:?} (volumes are directories)"))),
    }
}

async fn create(
    State(state): State<ApiState>,
    call: Call,
    Path(app): Path<String>,
    JsonBody(body): JsonBody<CreateVolume>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    check_file_system(body.fstype.as_deref())?;
    Ok(ok(&state.control().create_volume(&call, &app, body).await?))
}

async fn show(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().volume(&app, &volume).await?))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct UpdateVolume {
    snapshot_retention: Option<u32>,
    auto_backup_enabled: Option<bool>,
}

async fn update(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
    JsonBody(body): JsonBody<UpdateVolume>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state
        .control()
        .update_volume(&app, &volume, body.snapshot_retention, body.auto_backup_enabled)
        .await?))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ExtendVolume {
    size_gb: Option<u32>,
}

async fn extend(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
    JsonBody(body): JsonBody<ExtendVolume>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    let volume = state.control().extend_volume(&app, &volume, body.size_gb).await?;
    Ok(ok(&serde_json::json!({ "needs_restart": false, "volume": volume })))
}

async fn destroy(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().destroy_volume(&call, &app, &volume).await?))
}

async fn list_snapshots(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().snapshots(&call, &app, &volume).await?))
}

async fn create_snapshot(
    State(state): State<ApiState>,
    call: Call,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let app = call.caller.accessible_app(&state.facts(), &app)?.clone();
    Ok(ok(&state.control().create_snapshot(&call, &app, &volume).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_flyctl_are_accepted_and_raw_volumes_are_refused() {
        let check = |fstype: serde_json::Value| {
            // The fields that flyctl sends with each request.
            let body: CreateVolume = serde_json::from_value(serde_json::json!({
                "name": "data", "region": "iad", "size_gb": 1, "encrypted": true, "require_unique_zone": true,
                "unique_zone_app_wide": false, "compute": {"cpus": 1}, "compute_image": "nginx", "fstype": fstype,
            }))
            .unwrap();
            check_file_system(body.fstype.as_deref())
        };
        for fstype in [serde_json::Value::Null, "".into(), "ext4".into(), "folder".into()] {
            assert!(check(fstype.clone()).is_ok(), "{fstype}");
        }
        let error = check("raw".into()).unwrap_err();
        assert!(error.status == 501 && error.message.contains("fstype \"raw\""), "{}", error.message);
    }
}
