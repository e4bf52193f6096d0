//! `/v1/apps/{app}/volumes`: persistent directories for the files of Machines. Each volume is on one node.

mod lookup;
pub(super) mod mounts;
mod org_list;
mod snapshots;
mod usage;

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, Uri};
use axum::response::Response;
use bytes::Bytes;
use serde::Deserialize;
use skein_api_types::volumes::{CreateVolume, VOLUME_COPY_TIMEOUT, VolumeJson};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_machine::VolumeCopy;
use skein_model::facts::{Command, Facts, Volume};
use skein_model::{AppId, NodeNumber, VolumeId};
use snapshots::Source;
pub(super) use snapshots::run_to_completion;
use tokio::time::timeout;

use self::lookup::{DIRECTORY, find, volume_json};
use super::auth::Caller;
use super::body::{JsonBody, ok};
use super::error::ApiError;
use super::placement::choose_node;
use super::route::{Access, Route, delete, get, post, put};
use super::{ApiState, forward};

/// The greatest size of a volume, in GB.
const MAX_SIZE_GB: u32 = 500;
/// The default retention of snapshots, as on the platform.
const DEFAULT_RETENTION_DAYS: u32 = 5;
/// For a node that has room on its disk again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/volumes", Machine, list),
        post("/v1/apps/{app}/volumes", Token, create),
        get("/v1/apps/{app}/volumes/{volume}", Machine, show),
        put("/v1/apps/{app}/volumes/{volume}", Token, update),
        delete("/v1/apps/{app}/volumes/{volume}", Token, destroy).frees_space(),
        put("/v1/apps/{app}/volumes/{volume}/extend", Token, extend),
        get("/v1/apps/{app}/volumes/{volume}/snapshots", Machine, snapshots::list),
        post("/v1/apps/{app}/volumes/{volume}/snapshots", Token, snapshots::create),
        get("/v1/orgs/{org}/volumes", Token, org_list::list),
    ]
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let app = caller.accessible_app(&facts, &app)?.id;
    let mut volumes: Vec<VolumeJson> =
        facts.volumes_of(app).map(|volume| volume_json(&facts, &cluster_view, volume)).collect();
    usage::fill_in(&state, app, &mut volumes).await;
    Ok(ok(&volumes))
}

fn size(requested: Option<u32>) -> Result<u32, ApiError> {
    let size = requested.filter(|size| *size > 0).unwrap_or(1);
    if size > MAX_SIZE_GB {
        return Err(ApiError::unprocessable(format!("size_gb is {size}, but the maximum is {MAX_SIZE_GB}")));
    }
    Ok(size)
}

/// The number of days for which snapshots are kept.
fn retention(requested: Option<u32>, default: u32) -> Result<u32, ApiError> {
    if requested == Some(0) {
        return Err(ApiError::unprocessable(
            "snapshot_retention is 0, but snapshots are kept for at least 1 day",
        ));
    }
    Ok(requested.unwrap_or(default))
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
    caller: Caller,
    Path(app): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    JsonBody(body): JsonBody<CreateVolume>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    check_file_system(body.fstype.as_deref())?;
    let source = Source::named(body.snapshot_id.as_deref(), body.source_volume_id.as_deref())?;
    let node = node_for_new_volume(&state, &facts, &body, source.as_ref())?;
    if source.is_some() && node != state.node().number {
        // The receiver must not choose another node.
        let body = CreateVolume { node: facts.node(node).map(|node| node.name.clone()), ..body };
        let body = serde_json::to_vec(&body).map_err(|error| ApiError::internal(error.to_string()))?;
        let call = forward::call(&state, &headers, "POST", uri.path(), body.into());
        return forward::ask(&state, node, call, VOLUME_COPY_TIMEOUT).await.map(forward::response);
    }
    create_on(&state, caller, app, node, body).await
}

/// For a copy, `node` has to be this one.
pub(crate) async fn create_on(
    state: &ApiState,
    caller: Caller,
    app: AppId,
    node: NodeNumber,
    body: CreateVolume,
) -> Result<Response, ApiError> {
    let source = Source::named(body.snapshot_id.as_deref(), body.source_volume_id.as_deref())?;
    let snapshot_retention = retention(body.snapshot_retention, DEFAULT_RETENTION_DAYS)?;
    let name = body
        .name
        .parse()
        .map_err(|error: skein_model::id::InvalidId| ApiError::bad_request(error.to_string()))?;
    let volume = Volume {
        id: caller
            .if_release(body.skein_id)
            .unwrap_or_else(|| VolumeId::generate(clock::unix_ms(), &mut Entropy::default())),
        app,
        node,
        name,
        size_gb: size(body.size_gb)?,
        snapshot_retention,
        auto_backup: body.auto_backup_enabled.unwrap_or(true),
        created_ms: clock::unix_ms(),
        is_destroyed: false,
    };
    let Some(source) = source else { return put_volume(state, volume).await };
    let copy_state = state.clone();
    run_to_completion(state, async move {
        let copy = source.copy(&copy_state, caller, &volume).await?;
        if caller.release.is_some_and(|release| !release.is_running(&copy_state.facts())) {
            copy.discard().await?;
            return Err(ApiError::conflict("the move was undone during the copy"));
        }
        register_copy(&copy_state, volume, copy).await
    })
    .await?
}

/// Adds a volume whose files were copied to the cluster store. If that has no clear result, the cleanup of volumes
/// decides about the files later.
async fn register_copy(state: &ApiState, volume: Volume, copy: VolumeCopy) -> Result<Response, ApiError> {
    let response = put_volume(state, volume).await;
    let decided = match &response {
        Ok(_) => copy.keep().await,
        Err(error) if error.status.is_client_error() => copy.discard().await,
        Err(_) => Ok(()),
    };
    if let Err(error) = decided {
        tracing::warn!(%error, "the files of a new volume are left to the cleanup of volumes");
    }
    response
}

/// Chooses the node for a new volume: the requested node, else the node of the files that are copied to it unless another
/// region is requested, else a node in the requested region.
fn node_for_new_volume(
    state: &ApiState,
    facts: &Facts,
    body: &CreateVolume,
    source: Option<&Source>,
) -> Result<NodeNumber, ApiError> {
    let requested_node = match &body.node {
        Some(name) => {
            let found = facts.nodes().find(|node| node.name == *name).map(|node| node.number);
            Some(found.ok_or_else(|| ApiError::not_found("node"))?)
        }
        None => None,
    };
    let region = body.region.as_deref().filter(|region| !region.is_empty());
    let of_source =
        source.map(|source| source.node(facts)).transpose()?.and_then(|number| facts.node(number));
    let of_source = of_source
        .filter(|node| region.is_none_or(|region| region.eq_ignore_ascii_case(node.region.as_str())));
    match requested_node.or(of_source.map(|node| node.number)) {
        Some(node) => Ok(node),
        None => Ok(choose_node(
            &state.node().reader.load(),
            &state.node().regions,
            region,
            &[state.node().region],
        )?),
    }
}

async fn put_volume(state: &ApiState, volume: Volume) -> Result<Response, ApiError> {
    state.propose(Command::PutVolume { volume: volume.clone() }).await?;
    Ok(ok(&volume_json(&state.facts(), &state.node().reader.load(), &volume)))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let volume = find(&facts, caller, &app, &volume)?;
    let mut json = volume_json(&facts, &state.node().reader.load(), &volume);
    usage::fill_in(&state, volume.app, std::slice::from_mut(&mut json)).await;
    Ok(ok(&json))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct UpdateVolume {
    snapshot_retention: Option<u32>,
    auto_backup_enabled: Option<bool>,
}

async fn update(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
    JsonBody(body): JsonBody<UpdateVolume>,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    let changed = Volume {
        snapshot_retention: retention(body.snapshot_retention, volume.snapshot_retention)?,
        auto_backup: body.auto_backup_enabled.unwrap_or(volume.auto_backup),
        ..Volume::clone(&volume)
    };
    put_volume(&state, changed).await
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ExtendVolume {
    size_gb: Option<u32>,
}

async fn extend(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
    JsonBody(body): JsonBody<ExtendVolume>,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    let size_gb = size(body.size_gb)?;
    if size_gb < volume.size_gb {
        let current = volume.size_gb;
        return Err(ApiError::unprocessable(format!(
            "size_gb is {size_gb}: a volume does not shrink, and this one has {current}"
        )));
    }
    let changed = Volume { size_gb, ..Volume::clone(&volume) };
    state.propose(Command::PutVolume { volume: changed.clone() }).await?;
    let volume = volume_json(&state.facts(), &state.node().reader.load(), &changed);
    Ok(ok(&serde_json::json!({ "needs_restart": false, "volume": volume })))
}

/// Destroys a volume on its own node, because no other node can know that no Machine has it.
async fn destroy(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    if volume.node != state.node().number {
        let call =
            forward::call(&state, &headers, Method::DELETE.as_str(), forward::target(&uri), Bytes::new());
        return forward::ask_unless_dead(&state, volume.node, call).await.map(forward::response).map_err(
            |error| {
                ApiError::unavailable(format!(
                    "volume {} can only be destroyed by its node, and {}",
                    volume.id, error.message
                ))
            },
        );
    }
    let unused = state.node().machines.lock_unused_volume(&volume.id).await?;
    let task_state = state.clone();
    // A client that disconnects must not release the lock while the cluster store decides.
    run_to_completion(&state, async move {
        let node = task_state.node();
        node.machines.make_room_to_destroy(&unused).await?;
        if node.cluster_store.trouble().is_some()
            && timeout(CATCH_UP_TIMEOUT, node.cluster_store.until_caught_up()).await.is_err()
        {
            tracing::warn!("this node does not follow the cluster store, although room was made on its disk");
        }
        put_volume(&task_state, Volume { is_destroyed: true, ..Volume::clone(&volume) }).await
    })
    .await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_retention_of_zero_is_refused() {
        assert_eq!((retention(None, 5), retention(Some(1), 5)), (Ok(5), Ok(1)));
        assert_eq!(retention(Some(0), 5).unwrap_err().status, 422);
    }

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
