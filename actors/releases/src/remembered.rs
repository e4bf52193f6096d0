//! What the cluster store knows of Machines whose nodes are unreachable.

use std::sync::Arc;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::{Target, find};
use skein_clock as clock;
use skein_model::facts::{Facts, ReleasedMachine};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};

use crate::history::Entry;
use crate::machine::expected_config;

/// The Machines that the app's latest release remembers, for nodes of which gossip has nothing. Each is shown as started,
/// with the configuration that it should have.
pub fn remembered_machines(facts: &Facts, app: AppId) -> Vec<(NodeNumber, MachineJson)> {
    let Some(latest) = facts.latest_release(app) else { return Vec::new() };
    let current = facts.current_release(app).unwrap_or(latest);
    let read = |release| {
        Entry::of(release).unwrap_or_else(|error| {
            tracing::warn!(%app, %error, "Machines are listed without their configuration");
            Entry { release: Arc::clone(release), target: Target::default() }
        })
    };
    let target = read(current).target;
    let recorded = read(latest);
    let machine = |(id, released): (&MachineId, &ReleasedMachine)| {
        let node = facts.node(released.node)?;
        let time = clock::rfc3339(released.version.0.timestamp_ms());
        let config =
            expected_config(&target, &released.group, find(recorded.outcome(), *id), released.is_behind);
        let machine = MachineJson {
            id: *id,
            name: released.name.clone(),
            state: MachineState::Started,
            region: node.region,
            instance_id: released.version,
            private_ip: released.private_ip.clone(),
            image_ref: config.image_ref(),
            config,
            created_at: time.clone(),
            updated_at: time,
            events: Vec::new(),
            checks: Vec::new(),
            host_status: UNREACHABLE.to_owned(),
            cordoned: false,
            node: Some(node.name.clone()),
            start_ms: 0,
            resume_ms: 0,
            user: None,
            error: None,
            pull: None,
        };
        Some((released.node, machine))
    };
    latest.machines.iter().filter_map(machine).collect()
}
