//! Validates the volumes in the configurations of Machines: they must belong to the app and be on the same node.

use skein_model::facts::App;
use skein_model::machine::MachineConfig;
use skein_model::{MachineId, NodeNumber};

use super::lookup::attached_machine;
use crate::ApiState;
use crate::error::ApiError;

/// Checks the mounts of a Machine, and returns the node that has the volumes; `None` without mounts.
///
/// # Errors
/// When a volume does not belong to the app, is mounted by a Machine other than `machine`, or is on a different node
/// than the others.
pub(crate) fn node_of_volumes(
    state: &ApiState,
    app: &App,
    config: &MachineConfig,
    machine: Option<MachineId>,
) -> Result<Option<NodeNumber>, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let mut node = None;
    for mount in &config.mounts {
        let invalid_mount =
            |text: String| ApiError::unprocessable(format!("invalid machine config: mounts: {text}"));
        let found =
            mount.volume.parse().ok().and_then(|id| facts.volume(&id)).filter(|volume| volume.app == app.id);
        let Some(volume) = found else {
            return Err(invalid_mount(format!(
                "app {0} has no volume {1:?}; `skein volumes list -a {0}` shows them",
                app.name, mount.volume
            )));
        };
        if let Some(other) =
            attached_machine(&cluster_view, app.id, &volume.id).filter(|other| Some(*other) != machine)
        {
            return Err(invalid_mount(format!(
                "volume {} ({}) belongs to machine {other}: each machine needs a volume of its own; \
                 `skein volumes create {} -a {}` creates one",
                volume.id, volume.name, volume.name, app.name
            )));
        }
        if node.is_some_and(|node| node != volume.node) {
            return Err(invalid_mount(
                "the volumes are on different nodes; all volumes of a machine must be on the same node"
                    .to_owned(),
            ));
        }
        node = Some(volume.node);
    }
    Ok(node)
}

/// Checks the mounts of a new Machine, which must run on the node of its volumes.
///
/// # Errors
/// As [`node_of_volumes`], or when that node is not in the requested region or is dead.
pub(crate) fn node_for_new_machine(
    state: &ApiState,
    app: &App,
    config: &MachineConfig,
    region: Option<&str>,
) -> Result<Option<NodeNumber>, ApiError> {
    let Some(number) = node_of_volumes(state, app, config, None)? else { return Ok(None) };
    let facts = state.facts();
    let Some(node) = facts.node(number) else { return Err(ApiError::not_found("node")) };
    if region.is_some_and(|region| !region.eq_ignore_ascii_case(node.region.as_str())) {
        let region = region.unwrap_or_default();
        let at = node.region;
        return Err(ApiError::unprocessable(format!(
            "the machine was requested in {region}, but its volume is in {at}; create a volume in {region}, or leave the region out"
        )));
    }
    let alive = state.node().reader.load().nodes.get(&number).is_some_and(|node| node.alive);
    if !alive {
        return Err(ApiError::unavailable(format!("node {} has the volume and does not answer", node.name)));
    }
    Ok(Some(number))
}
