//! Decides when the Machines of a node that has started may get processes. One that was destroyed or updated meanwhile
//! must not run even for a moment, since it may take jobs, or write to a database whose schema has changed.

use std::time::Duration;

use skein_model::machine::MachineJson;

use super::missed::OwnMachines;
use crate::fleet::LocalStatus;
use crate::health::condition;
use crate::machine::Role;

/// How long a node that hears no other waits for the cluster store.
const ALONE_TIME: Duration = Duration::from_secs(5);
/// How long any node waits for it. An election and the missed entries take time.
const CATCH_UP_TIME: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    Keep,
    Lift,
    /// A command whose process has ended with the server must not run a second time.
    Stop,
}

/// Decides about the Machines of one app that are held.
pub(super) fn judge<'a>(
    own: &OwnMachines<'a>,
    status: &LocalStatus,
    uptime: Duration,
    has_caught_up: bool,
) -> Vec<(&'a MachineJson, Hold)> {
    let held: Vec<_> = own.machines.iter().filter(|machine| status.held.contains(&machine.id)).collect();
    if held.is_empty() {
        return Vec::new();
    }
    let is_only_node = own.facts.nodes().map(|node| node.number).eq([own.node]);
    let hears_others =
        status.cluster_view.nodes.iter().any(|(number, node)| *number != own.node && node.alive);
    let has_waited = is_only_node || uptime >= if hears_others { CATCH_UP_TIME } else { ALONE_TIME };
    // The controller reports releases that can't be read. They must not keep an app down.
    let replaced = own.replaced().unwrap_or_default();
    let hold = |machine: &MachineJson| {
        let may_run = if has_caught_up { !replaced.contains(&machine.id) } else { has_waited };
        if Role::of(&machine.config) == Role::Command && !condition(machine, status.now_ms).is_asleep() {
            Hold::Stop
        } else if may_run {
            Hold::Lift
        } else {
            Hold::Keep
        }
    };
    held.into_iter().map(|machine| (machine, hold(machine))).collect()
}
