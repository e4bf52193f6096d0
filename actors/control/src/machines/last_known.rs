//! The last known state of a Machine whose node does not answer.

use skein_api_types::machines::UNREACHABLE;
use skein_clock as clock;
use skein_model::cluster_view::{MachineView, NodeView};
use skein_model::facts::App;
use skein_model::machine::MachineJson;
use skein_model::{MachineId, sixpn};
use skein_releases::remembered_machines;

use crate::control::Control;

pub(super) fn last_known_machine(control: &Control, app: &App, id: MachineId) -> Option<MachineJson> {
    let cluster_view = control.node().reader.load();
    match cluster_view.machine(id).filter(|machine| machine.record.app == app.id) {
        Some(machine) => Some(from_cluster_view(app, machine, cluster_view.nodes.get(&machine.node)?)),
        None => remembered_machines(&control.facts(), app.id)
            .into_iter()
            .map(|(_, machine)| machine)
            .find(|machine| machine.id == id),
    }
}

/// Builds a Machine's JSON from the cluster view. The name, the events and the results of checks are missing, because
/// gossip does not carry them.
pub(super) fn from_cluster_view(app: &App, machine: &MachineView, node: &NodeView) -> MachineJson {
    let record = &machine.record;
    let config = machine.config.as_deref().cloned().unwrap_or_default();
    let version_ms = record.version.0.timestamp_ms();
    MachineJson {
        id: record.id,
        name: String::new(),
        state: record.state,
        region: machine.region,
        instance_id: record.version,
        private_ip: sixpn::machine(app.network, machine.node, record.number).to_string(),
        image_ref: config.image_ref(),
        config,
        created_at: clock::rfc3339(version_ms),
        updated_at: clock::rfc3339(record.changed_ms.max(version_ms)),
        events: Vec::new(),
        checks: Vec::new(),
        host_status: UNREACHABLE.to_owned(),
        cordoned: record.cordoned,
        node: Some(node.record.name.clone()),
        start_ms: record.start_ms,
        resume_ms: 0,
        user: None,
        error: None,
        egress_error: None,
        pull: None,
    }
}
