//! Names of new Machines, which are unique within an app.
//!
//! Only the node of a Machine stores its name, so a name is free if no node has a Machine with it. Two simultaneous
//! calls could both find the name free. To prevent that, the cluster store's leader handles all calls that create a named
//! Machine, and one at a time for each name.

use axum::http::HeaderMap;
use skein_model::NodeNumber;
use skein_model::facts::App;
use skein_model::machine::MachineJson;
use tokio::sync::OwnedMutexGuard;

use super::list::remote_machines;
use crate::error::ApiError;
use crate::{ApiState, silence};

/// The node that handles calls which create a named Machine, if it is not this one. Without a reachable leader, each
/// node handles its own calls, and simultaneous calls through different nodes can then get the same name.
pub(super) fn naming_leader(state: &ApiState) -> Option<NodeNumber> {
    let leader = state.node().cluster_store.status().leader?;
    let is_alive = state.node().reader.load().nodes.get(&leader).is_some_and(|node| node.alive);
    (is_alive && leader != state.node().number).then_some(leader)
}

/// Reserves a name that no Machine of the app has, for as long as the guard lives.
///
/// # Errors
/// 409 that names the Machine that has it, or 503 if it may be the name of a Machine whose node does not answer.
pub(super) async fn reserve(
    state: &ApiState,
    app: &App,
    headers: &HeaderMap,
    name: &str,
) -> Result<OwnedMutexGuard<()>, ApiError> {
    let guard = state.name_locks.lock(app.id, name).await;
    let target = format!("/v1/apps/{}/machines", app.name);
    let mut machines = state.node().machines.list(Some(app.id));
    let remote = remote_machines(state, app, headers, &target).await;
    machines.extend(remote.current);
    let facts = state.facts();
    let exists = |machine: &&MachineJson| !machine.state.is_final() && !facts.is_destroyed(machine.id);
    if let Some(existing) = machines.iter().filter(exists).find(|machine| machine.name == name) {
        return Err(ApiError::conflict(format!(
            "unique machine name violation, machine ID {} already exists with name \"{name}\"",
            existing.id
        )));
    }
    let holder = match remote.last_known.iter().find(exists) {
        Some(machine) => format!("machine {}, whose node does not answer", machine.id),
        None if remote.unknown_nodes.is_empty() => return Ok(guard),
        None => {
            format!("a machine on {}, which does not answer", silence::names(state, &remote.unknown_nodes))
        }
    };
    Err(ApiError::unavailable(format!(
        "the name \"{name}\" may belong to {holder}; leave the name out, or try again when the node is back or removed"
    )))
}
