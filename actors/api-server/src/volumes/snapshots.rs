//! Snapshots of volumes, and new volumes with the files of a snapshot or of another volume.
//!
//! The snapshots of a volume are on the same node as the volume. A new volume on another node gets an archive of the files.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, Uri};
use axum::response::Response;
use bytes::Bytes;
use skein_api_types::volumes::{VOLUME_COPY_TIMEOUT, VolumeSnapshotJson};
use skein_backups::Original;
use skein_clock as clock;
use skein_machine::{VolumeCopy, VolumeSnapshot};
use skein_model::facts::{Facts, OPERATIONS_LEVEL, Volume};
use skein_model::{NodeNumber, SnapshotId, VolumeId};

use super::lookup::find;
use crate::auth::Caller;
use crate::body::ok;
use crate::error::ApiError;
use crate::{ApiState, forward};

/// A new snapshot that takes longer is returned with the status `running`.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

fn snapshot_json(snapshot: VolumeSnapshot) -> VolumeSnapshotJson {
    VolumeSnapshotJson {
        id: snapshot.id,
        created_at: clock::rfc3339(snapshot.created_ms),
        status: if snapshot.size.is_some() { "created" } else { "running" }.to_owned(),
        size: snapshot.size.unwrap_or_default(),
        volume_size: u64::from(snapshot.volume_size_gb) << 30,
        retention_days: snapshot.retention_days,
        digest: String::new(),
    }
}

pub(super) async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    if volume.node != state.node().number {
        return forward_to_node(&state, volume.node, &headers, Method::GET, &uri, forward::READ_TIMEOUT)
            .await;
    }
    let snapshots = state.node().machines.snapshots(&volume.id).await?;
    Ok(ok(&snapshots.into_iter().map(snapshot_json).collect::<Vec<_>>()))
}

pub(super) async fn create(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, volume)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let volume = find(&state.facts(), caller, &app, &volume)?;
    if volume.node != state.node().number {
        return forward_to_node(&state, volume.node, &headers, Method::POST, &uri, VOLUME_COPY_TIMEOUT).await;
    }
    let machines = state.node().machines.clone();
    let id = volume.id.clone();
    let copying = run_to_completion(&state, async move { machines.create_snapshot(&volume).await });
    if let Ok(snapshot) = tokio::time::timeout(CREATE_TIMEOUT, copying).await {
        return Ok(ok(&snapshot_json(snapshot??)));
    }
    // The copy continues in the background. Clients see its completion in the list.
    let newest = state.node().machines.snapshots(&id).await?.pop();
    let newest = newest.ok_or_else(|| ApiError::internal("the snapshot is gone"))?;
    Ok(ok(&snapshot_json(newest)))
}

/// Forwards a call without a body to the node of a volume.
async fn forward_to_node(
    state: &ApiState,
    node: NodeNumber,
    headers: &HeaderMap,
    method: Method,
    uri: &Uri,
    timeout: Duration,
) -> Result<Response, ApiError> {
    let target = forward::target(uri);
    let call = forward::call(state, headers, method.as_str(), target, Bytes::new());
    forward::ask(state, node, call, timeout).await.map(forward::response)
}

/// Runs a future to its end even if the client disconnects.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    state: &ApiState,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, ApiError> {
    state
        .tasks
        .spawn(work)
        .await
        .map_err(|error| ApiError::internal(format!("the work ended early: {error}")))
}

/// The source of a new volume's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    Snapshot(SnapshotId),
    Volume(VolumeId),
}

impl Source {
    /// The source that a client has named, if any.
    ///
    /// # Errors
    /// 400 when it names both; 404 for a malformed id.
    pub(super) fn named(snapshot: Option<&str>, volume: Option<&str>) -> Result<Option<Self>, ApiError> {
        let snapshot = snapshot.filter(|id| !id.is_empty());
        match (snapshot, volume.filter(|id| !id.is_empty())) {
            (None, None) => Ok(None),
            (Some(id), None) => {
                id.parse().map(|id| Some(Self::Snapshot(id))).map_err(|_| ApiError::not_found("snapshot"))
            }
            (None, Some(id)) => {
                id.parse().map(|id| Some(Self::Volume(id))).map_err(|_| ApiError::not_found("source volume"))
            }
            (Some(_), Some(_)) => {
                Err(ApiError::bad_request("both snapshot_id and source_volume_id are given; leave one out"))
            }
        }
    }

    pub(super) fn node(&self, facts: &Facts) -> Result<NodeNumber, ApiError> {
        match self {
            Self::Snapshot(id) if facts.node(id.node()).is_some() => Ok(id.node()),
            Self::Snapshot(_) => Err(ApiError::not_found("snapshot")),
            Self::Volume(id) => {
                facts.volume(id).map(|volume| volume.node).ok_or_else(|| ApiError::not_found("source volume"))
            }
        }
    }

    /// Copies the files to a new volume of this node.
    ///
    /// # Errors
    /// 404 when the caller cannot access the app that the files belong to.
    pub(super) async fn copy(
        self,
        state: &ApiState,
        caller: Caller,
        to: &Volume,
    ) -> Result<VolumeCopy, ApiError> {
        let machines = &state.node().machines;
        let facts = state.facts();
        let can_access =
            |app| facts.app(app).is_some_and(|app| caller.accessible_app(&facts, app.name.as_str()).is_ok());
        let node = self.node(&facts)?;
        let backups = &state.node().backups;
        let is_remote = node != state.node().number;
        if is_remote && facts.level() < OPERATIONS_LEVEL {
            return Err(ApiError::not_supported("until every node is upgraded, a copy to another node"));
        }
        match self {
            Self::Snapshot(id) if is_remote => {
                let apps = facts.apps().filter(|app| caller.can_access_app(app)).map(|app| app.id).collect();
                Ok(backups.copy_from(node, Original::Snapshot(id, apps), to).await?)
            }
            Self::Snapshot(id) => {
                let found = machines.snapshot(&id).await?.filter(|snapshot| can_access(snapshot.app));
                found.ok_or_else(|| ApiError::not_found("snapshot"))?;
                Ok(machines.restore_snapshot(&id, &to.id, to.app).await?)
            }
            Self::Volume(id) => {
                let found = facts.volume(&id).filter(|volume| can_access(volume.app));
                found.ok_or_else(|| ApiError::not_found("source volume"))?;
                match is_remote {
                    true => Ok(backups.copy_from(node, Original::Volume(id), to).await?),
                    false => Ok(machines.fork_volume(&id, &to.id, to.app).await?),
                }
            }
        }
    }
}
