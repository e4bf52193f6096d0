//! Names of new Machines, which are unique within an app.
//!
//! Only the node of a Machine stores its name, so a name is free if no node has a Machine with it. Two simultaneous
//! calls could both find the name free. To prevent that, the cluster store's leader handles all calls that create a named
//! Machine, and one at a time for each name.

use skein_model::facts::App;
use skein_model::machine::MachineJson;
use tokio::sync::OwnedMutexGuard;

use super::list::remote_machines;
use crate::caller::Call;
use crate::control::Control;
use crate::error::{ControlError, SilenceError, listed};
use crate::forward::{Location, path_in};

/// The node that handles calls which create a named Machine. Without a reachable leader, each
/// node handles its own calls, and simultaneous calls through different nodes can then get the same name.
pub(super) fn decider(control: &Control) -> Location {
    let cluster_view = control.node().reader.load();
    let leader = control.node().cluster_store.status().leader;
    let leader = leader.filter(|leader| cluster_view.nodes.get(leader).is_some_and(|node| node.alive));
    leader.map_or(Location::Here, |leader| control.locate(leader))
}

/// Reserves a name that no Machine of the app has, for as long as the guard lives.
///
/// # Errors
/// If a Machine has it, or it may be the name of a Machine whose node does not answer.
pub(super) async fn reserve(
    control: &Control,
    app: &App,
    call: &Call,
    name: &str,
) -> Result<OwnedMutexGuard<()>, ControlError> {
    let guard = control.name_locks.lock((app.id, name.to_owned())).await;
    let target = path_in(app, "machines");
    let mut machines = control.node().machines.list(Some(app.id));
    let remote = remote_machines(control, app, call, &target).await;
    machines.extend(remote.current);
    let facts = control.facts();
    let exists = |machine: &&MachineJson| !machine.state.is_final() && !facts.is_destroyed(machine.id);
    if let Some(existing) = machines.iter().filter(exists).find(|machine| machine.name == name) {
        return Err(ControlError::NameTaken(existing.id, name.to_owned()));
    }
    let holder = match remote.last_known.iter().find(exists) {
        Some(machine) => format!("machine {}, whose node does not answer", machine.id),
        None if remote.unknown_nodes.is_empty() => return Ok(guard),
        None => {
            format!("a machine on {}, which does not answer", listed(&control.labels(&remote.unknown_nodes)))
        }
    };
    Err(SilenceError::NameUnknown { name: name.to_owned(), holder }.into())
}
