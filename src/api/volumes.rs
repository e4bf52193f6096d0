//! `/v1/apps/{app}/volumes`: persistent directories for the files of Machines. Each volume is on one node.

pub(super) mod mounts;
mod org_list;
mod snapshots;

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use skein_cluster::clock;
use skein_cluster::entropy::Entropy;
use skein_core::facts::{Command, State as Facts, Volume};
use skein_core::machine::{MachineConfig, MachineState};
use skein_core::snapshot::Snapshot;
use skein_core::{AppId, MachineId, NodeName, NodeNumber, RegionCode, VolumeId, VolumeName};

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, ok};
use super::error::ApiError;
use super::forward::{self, Forwarded};
use super::placement::choose_node;
use super::routes::{Access, Route, delete, get, post, put};
use snapshots::Source;
pub(crate) use snapshots::VOLUME_COPY_TIMEOUT;

/// The greatest size of a volume, in GB.
const MAX_SIZE_GB: u32 = 500;
/// The `fstype` of all volumes.
const FOLDER: &str = "folder";
/// The default retention of snapshots, as on the platform.
const DEFAULT_RETENTION_DAYS: u32 = 5;

/// The routes for volumes.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/volumes", Machine, list),
        post("/v1/apps/{app}/volumes", Token, create),
        get("/v1/apps/{app}/volumes/{volume}", Machine, show),
        put("/v1/apps/{app}/volumes/{volume}", Token, update),
        delete("/v1/apps/{app}/volumes/{volume}", Token, destroy),
        put("/v1/apps/{app}/volumes/{volume}/extend", Token, extend),
        get("/v1/apps/{app}/volumes/{volume}/snapshots", Machine, snapshots::list),
        post("/v1/apps/{app}/volumes/{volume}/snapshots", Token, snapshots::create),
        get("/v1/orgs/{org}/volumes", Token, org_list::list),
    ]
}

#[derive(Debug, Serialize)]
struct VolumeJson {
    id: VolumeId,
    name: VolumeName,
    state: &'static str,
    region: Option<RegionCode>,
    size_gb: u32,
    /// The node that has the volume's files.
    zone: Option<NodeName>,
    encrypted: bool,
    fstype: &'static str,
    attached_machine_id: Option<MachineId>,
    attached_alloc_id: Option<MachineId>,
    auto_backup_enabled: bool,
    snapshot_retention: u32,
    created_at: String,
    host_status: &'static str,
    app_name: String,
}

/// The Machine that mounts a volume.
fn attached_machine(snapshot: &Snapshot, app: AppId, volume: &VolumeId) -> Option<MachineId> {
    let machines = snapshot.apps.get(&app)?.machines.values();
    let uses = |config: &MachineConfig| config.mounts.iter().any(|mount| mount.volume == volume.as_str());
    let mut using = machines.filter(|machine| {
        machine.record.state != MachineState::Destroyed
            && machine.last_config().is_some_and(|config| uses(config))
    });
    using.next().map(|machine| machine.record.id)
}

fn state_name(volume: &Volume) -> &'static str {
    if volume.is_destroyed { "destroyed" } else { "created" }
}

fn volume_json(facts: &Facts, snapshot: &Snapshot, volume: &Volume) -> VolumeJson {
    let node = facts.node(volume.node);
    let machine = attached_machine(snapshot, volume.app, &volume.id);
    VolumeJson {
        id: volume.id.clone(),
        name: volume.name.clone(),
        state: state_name(volume),
        region: node.map(|node| node.region),
        size_gb: volume.size_gb,
        zone: node.map(|node| node.name.clone()),
        encrypted: false,
        fstype: FOLDER,
        attached_machine_id: machine,
        attached_alloc_id: machine,
        auto_backup_enabled: volume.auto_backup,
        snapshot_retention: volume.snapshot_retention,
        created_at: clock::rfc3339(volume.created_ms),
        host_status: match snapshot.nodes.get(&volume.node) {
            Some(node) if node.alive => "ok",
            Some(_) | None => "unreachable",
        },
        app_name: facts.app(volume.app).map(|app| app.name.to_string()).unwrap_or_default(),
    }
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let (facts, snapshot) = (state.facts(), state.node().reader.load());
    let app = caller.accessible_app(&facts, &app)?.id;
    let volumes: Vec<VolumeJson> =
        facts.volumes_of(app).map(|volume| volume_json(&facts, &snapshot, volume)).collect();
    Ok(ok(&volumes))
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CreateVolume {
    name: String,
    region: Option<String>,
    size_gb: Option<u32>,
    snapshot_retention: Option<u32>,
    auto_backup_enabled: Option<bool>,
    fstype: Option<String>,
    snapshot_id: Option<String>,
    source_volume_id: Option<String>,
    /// The node for the new volume. An extension of Skein: an existing Machine needs its volumes on its own node.
    node: Option<NodeName>,
}

fn size(requested: Option<u32>) -> Result<u32, ApiError> {
    let size = requested.filter(|size| *size > 0).unwrap_or(1);
    if size > MAX_SIZE_GB {
        return Err(ApiError::unprocessable(format!("size_gb is {size}, but the maximum is {MAX_SIZE_GB}")));
    }
    Ok(size)
}

/// Refuses a volume without a file system (`raw`), and unknown kinds. Clients ask for `ext4` by default.
fn check_file_system(fstype: Option<&str>) -> Result<(), ApiError> {
    match fstype {
        None | Some("" | "ext4" | FOLDER) => Ok(()),
        Some(other) => Err(ApiError::not_supported(&format!("fstype {other:?} (volumes are folders)"))),
    }
}

async fn create(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    Forwarded(forwarded): Forwarded,
    uri: Uri,
    headers: HeaderMap,
    JsonBody(body): JsonBody<CreateVolume>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    check_file_system(body.fstype.as_deref())?;
    let source = Source::named(body.snapshot_id.as_deref(), body.source_volume_id.as_deref())?;
    let name = body
        .name
        .parse()
        .map_err(|error: skein_core::id::InvalidId| ApiError::bad_request(error.to_string()))?;
    let node = node_for_new_volume(&state, &facts, &body, source.as_ref())?;
    if source.is_some() && node != state.node().number && !forwarded {
        let body = serde_json::to_vec(&body).map_err(|error| ApiError::internal(error.to_string()))?;
        let call = forward::call(&state, &headers, "POST", uri.path(), body.into());
        return forward::ask(&state, node, call, VOLUME_COPY_TIMEOUT).await.map(forward::response);
    }
    let volume = Volume {
        id: VolumeId::generate(clock::unix_ms(), &mut Entropy::default()),
        app,
        node,
        name,
        size_gb: size(body.size_gb)?,
        snapshot_retention: body.snapshot_retention.unwrap_or(DEFAULT_RETENTION_DAYS),
        auto_backup: body.auto_backup_enabled.unwrap_or(true),
        created_ms: clock::unix_ms(),
        is_destroyed: false,
    };
    let Some(source) = source else { return put_volume(&state, volume).await };
    let copy_state = state.clone();
    snapshots::run_to_completion(&state, async move {
        source.copy(&copy_state, caller, &volume).await?;
        put_volume(&copy_state, volume).await
    })
    .await?
}

/// Chooses the node for a new volume: the node of the files that are copied to it, else the requested node, else a
/// node in the requested region.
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
    let Some(source) = source else {
        if let Some(requested_node) = requested_node {
            return Ok(requested_node);
        }
        let own = [state.node().region];
        return Ok(choose_node(&state.node().reader.load(), &state.node().regions, region, &own)?);
    };
    let number = source.node(facts)?;
    let node = facts.node(number).ok_or_else(|| ApiError::not_found("node"))?;
    let is_other_region = region.is_some_and(|region| !region.eq_ignore_ascii_case(node.region.as_str()));
    if is_other_region || requested_node.is_some_and(|requested_node| requested_node != number) {
        return Err(ApiError::unprocessable(format!(
            "the files are on {} in {}, and are not copied to other nodes; leave out region and node",
            node.name, node.region
        )));
    }
    Ok(number)
}

async fn put_volume(state: &ApiState, volume: Volume) -> Result<Response, ApiError> {
    state.propose(Command::PutVolume { volume: volume.clone() }).await?;
    Ok(ok(&volume_json(&state.facts(), &state.node().reader.load(), &volume)))
}

/// Finds a volume of an app that the caller can access.
fn find(facts: &Facts, caller: Caller, app: &str, volume: &str) -> Result<Arc<Volume>, ApiError> {
    let app = caller.accessible_app(facts, app)?.id;
    let found = volume.parse().ok().and_then(|id| facts.volume(&id));
    found.filter(|volume| volume.app == app).cloned().ok_or_else(|| ApiError::not_found("volume"))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let volume = find(&facts, caller, &app, &volume)?;
    Ok(ok(&volume_json(&facts, &state.node().reader.load(), &volume)))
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
        snapshot_retention: body.snapshot_retention.unwrap_or(volume.snapshot_retention),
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

async fn destroy(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    if let Some(machine) = attached_machine(&state.node().reader.load(), volume.app, &volume.id) {
        let error =
            format!("volume {} is attached to machine {machine}; destroy the machine first", volume.id);
        return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, error));
    }
    put_volume(&state, Volume { is_destroyed: true, ..Volume::clone(&volume) }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_flyctl_are_accepted_and_raw_volumes_are_refused() {
        let check = |fstype: serde_json::Value| {
            // The members that flyctl sends with each request.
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
