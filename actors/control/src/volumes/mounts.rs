//! Validates the volumes in the configurations of Machines: they must belong to the app and be on the same node.

use skein_model::facts::App;
use skein_model::machine::MachineConfig;
use skein_model::{MachineId, NodeNumber};

use super::lookup::attached_machine;
use crate::control::Control;
use crate::error::{ControlError, SilenceError, VolumeError};

/// Checks the mounts of a Machine, and returns the node that has the volumes; `None` without mounts.
///
/// # Errors
/// When a volume does not belong to the app, is mounted by a Machine other than `machine`, or is on a different node
/// than the others.
fn node_of_volumes(
    control: &Control,
    app: &App,
    config: &MachineConfig,
    machine: Option<MachineId>,
) -> Result<Option<NodeNumber>, ControlError> {
    let facts = control.facts();
    let cluster_view = control.node().reader.load();
    let mut node = None;
    for mount in &config.mounts {
        let found =
            mount.volume.parse().ok().and_then(|id| facts.volume(&id)).filter(|volume| volume.app == app.id);
        let Some(volume) = found else {
            return Err(VolumeError::Unknown { app: app.name.clone(), volume: mount.volume.clone() }.into());
        };
        if let Some(other) =
            attached_machine(&cluster_view, app.id, &volume.id).filter(|other| Some(*other) != machine)
        {
            return Err(ControlError::Volume(VolumeError::Taken {
                app: app.name.clone(),
                id: volume.id.clone(),
                name: volume.name.clone(),
                holder: other,
            }));
        }
        if node.is_some_and(|node| node != volume.node) {
            return Err(VolumeError::Scattered.into());
        }
        node = Some(volume.node);
    }
    Ok(node)
}

/// Checks the mounts in the next configuration of a Machine on `node`.
pub(crate) fn check_on_node(
    control: &Control,
    app: &App,
    config: &MachineConfig,
    machine: MachineId,
    node: NodeNumber,
) -> Result<(), ControlError> {
    if node_of_volumes(control, app, config, Some(machine))?.is_some_and(|other| other != node) {
        return Err(VolumeError::OtherNode.into());
    }
    Ok(())
}

/// Checks the mounts of a new Machine, which must run on the node of its volumes.
///
/// # Errors
/// As [`node_of_volumes`], or when that node is not in the requested region or is dead.
pub(crate) fn node_for_new_machine(
    control: &Control,
    app: &App,
    config: &MachineConfig,
    region: Option<&str>,
) -> Result<Option<NodeNumber>, ControlError> {
    let Some(number) = node_of_volumes(control, app, config, None)? else { return Ok(None) };
    let facts = control.facts();
    let Some(node) = facts.node(number) else { return Err(ControlError::NotFound("node")) };
    if let Some(region) = region.filter(|region| !region.eq_ignore_ascii_case(node.region.as_str())) {
        return Err(VolumeError::OtherRegion { region: region.to_owned(), at: node.region }.into());
    }
    let alive = control.node().reader.load().nodes.get(&number).is_some_and(|node| node.alive);
    if !alive {
        return Err(SilenceError::VolumeAway(node.name.clone()).into());
    }
    Ok(Some(number))
}
