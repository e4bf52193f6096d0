//! Starts this node's standby Machines and scheduled Machines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::clock;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::snapshot::Snapshot;
use skein_model::{AppId, MachineId};
use tokio_util::sync::CancellationToken;

use crate::ApiState;
use crate::silence::OtherNodes;

const INTERVAL: Duration = Duration::from_secs(1);
/// Nodes ask the registry's leader every 3 s, and take longer than this to call a node dead.
const CONNECTED_WITHIN: Duration = Duration::from_millis(3_200);
/// After this time, a node that has started has heard of all live nodes.
const GOSSIP_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(state: ApiState, cancel: CancellationToken) {
    let (node, began) = (state.node(), tokio::time::Instant::now());
    // A standby starts once for each failure, so that a user can stop it.
    let mut stepped_in: BTreeSet<MachineId> = BTreeSet::new();
    while cancel.run_until_cancelled(clock::next_tick(INTERVAL)).await.is_some() {
        let snapshot = Arc::clone(&node.reader.load());
        let own = snapshot.nodes.get(&node.number).into_iter().flat_map(|view| view.machines.values());
        // A node that is cut off takes all others for dead.
        let is_connected = node.registry.current_ago().is_some_and(|ago| ago < CONNECTED_WITHIN);
        let has_unheard_nodes = began.elapsed() > GOSSIP_TIME && !OtherNodes::of(&state).unheard.is_empty();
        let mut needed = BTreeSet::new();
        for (record, config) in own.filter_map(|machine| Some((&machine.record, machine.config.as_deref()?)))
        {
            // A Machine of which gossip has nothing runs on no live node, and may be on one that is away.
            let is_unknown = |id: &MachineId| snapshot.machine(*id).is_none();
            let is_needed = has_lost_its_machine(&snapshot, record.app, config)
                || (has_unheard_nodes && config.standbys().iter().any(is_unknown));
            let steps_in = is_needed && is_connected && !stepped_in.contains(&record.id);
            needed.extend((steps_in || is_needed && stepped_in.contains(&record.id)).then_some(record.id));
            let is_resting =
                matches!(record.state, MachineState::Created | MachineState::Stopped | MachineState::Failed);
            if is_resting
                && (steps_in || config.schedule().is_some_and(|period| is_due(&state, record.id, period)))
                && let Err(error) = node.machines.start_machine(record.id).await
            {
                tracing::warn!(machine = %record.id, %error, "a standby or scheduled Machine does not start");
            }
        }
        stepped_in = needed;
    }
}

fn has_lost_its_machine(snapshot: &Snapshot, app: AppId, config: &MachineConfig) -> bool {
    let watched = config.standbys().into_iter().filter_map(|id| snapshot.machine(id));
    watched
        .filter(|machine| machine.record.app == app)
        .any(|machine| snapshot.nodes.get(&machine.node).is_some_and(|node| !node.alive))
}

fn is_due(state: &ApiState, id: MachineId, period: Duration) -> bool {
    let Ok(machine) = state.node().machines.get(id) else { return false };
    let last_start = machine.events.iter().find(|event| event.status == "starting");
    let since_ms = last_start.map_or(machine.instance_id.0.timestamp_ms(), |event| event.timestamp);
    Duration::from_millis(clock::unix_ms().saturating_sub(since_ms)) >= period
}
