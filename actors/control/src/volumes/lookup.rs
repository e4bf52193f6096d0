//! Finds volumes and the Machines that mount them.

use std::sync::Arc;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::volumes::VolumeJson;
use skein_clock as clock;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{App, Facts, Volume};
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::{AppId, MachineId, VolumeId};

use crate::error::ControlError;

/// The `fstype` of all volumes.
pub const DIRECTORY: &str = "folder";

pub(super) fn find(facts: &Facts, app: &App, volume: &str) -> Result<Arc<Volume>, ControlError> {
    let found = volume.parse().ok().and_then(|id| facts.volume(&id));
    found.filter(|volume| volume.app == app.id).cloned().ok_or(ControlError::NotFound("volume"))
}

/// The Machine that mounts a volume, as far as gossip has told. Only the node of the volume knows for certain.
pub(super) fn attached_machine(
    cluster_view: &ClusterView,
    app: AppId,
    volume: &VolumeId,
) -> Option<MachineId> {
    let machines = cluster_view.apps.get(&app)?.machines.values();
    let uses = |config: &MachineConfig| config.mounts.iter().any(|mount| mount.volume == volume.as_str());
    let mut using = machines.filter(|machine| {
        machine.record.state != MachineState::Destroyed
            && machine.last_config().is_some_and(|config| uses(config))
    });
    using.next().map(|machine| machine.record.id)
}

pub fn state_name(volume: &Volume) -> &'static str {
    if volume.is_destroyed { "destroyed" } else { "created" }
}

pub fn volume_json(facts: &Facts, cluster_view: &ClusterView, volume: &Volume) -> VolumeJson {
    let node = facts.node(volume.node);
    let is_alive = cluster_view.nodes.get(&volume.node).is_some_and(|node| node.alive);
    let machine = attached_machine(cluster_view, volume.app, &volume.id);
    VolumeJson {
        id: volume.id.clone(),
        name: volume.name.clone(),
        state: state_name(volume).to_owned(),
        region: node.map(|node| node.region),
        size_gb: volume.size_gb,
        zone: node.map(|node| node.name.clone()),
        encrypted: false,
        fstype: DIRECTORY.to_owned(),
        attached_machine_id: machine,
        attached_alloc_id: machine,
        auto_backup_enabled: volume.auto_backup,
        snapshot_retention: volume.snapshot_retention,
        created_at: clock::rfc3339(volume.created_ms),
        host_status: if is_alive { "ok" } else { UNREACHABLE }.to_owned(),
        app_name: facts.app(volume.app).map(|app| app.name.to_string()).unwrap_or_default(),
        bytes_used: None,
    }
}
