//! Decides when a standby starts.
//!
//! A node that is cut off takes all others for dead, and for a moment after it is back. So a death counts only once it
//! has lasted for [`CONFIRMATION_TIME`] in which the standby's node was on the side of the quorum.

use std::time::Duration;

use skein_model::facts::Facts;
use skein_model::{AppId, MachineId, NodeNumber};

use crate::fleet::LocalStatus;
use crate::history::{Entry, History, UnreadableRelease};

const CONFIRMATION_TIME: Duration = Duration::from_secs(5);
/// The cluster store confirms a node every 3 s. After a longer gap than this, the time begins anew.
const LONGEST_GAP: Duration = Duration::from_secs(8);

/// The death of a watched Machine's node. The times are the controller's uptime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Failure {
    noticed_at: Duration,
    first_confirmed_at: Option<Duration>,
    /// The last run of the standby, if it rested when the death was noticed. It starts once, so that a user can stop it.
    resting_after: Option<u64>,
}

impl Failure {
    pub(super) fn new(now: Duration, resting_after: Option<u64>) -> Self {
        Self { noticed_at: now, first_confirmed_at: None, resting_after }
    }

    /// Returns whether the standby has to start.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        confirmed_ago: Option<Duration>,
        resting_after: Option<u64>,
    ) -> bool {
        let confirmed_at =
            confirmed_ago.filter(|ago| *ago < LONGEST_GAP).and_then(|ago| now.checked_sub(ago));
        let Some(confirmed_at) = confirmed_at.filter(|at| *at > self.noticed_at) else {
            self.first_confirmed_at = None;
            return false;
        };
        let first = *self.first_confirmed_at.get_or_insert(confirmed_at);
        confirmed_at >= first + CONFIRMATION_TIME
            && resting_after.is_some()
            && resting_after == self.resting_after
    }
}

/// The silent nodes on which a Machine is, or may be.
pub(super) fn silent_hosts(
    id: MachineId,
    app: AppId,
    facts: &Facts,
    status: &LocalStatus,
) -> Vec<NodeNumber> {
    let nodes = &status.cluster_view.nodes;
    match status.cluster_view.machine(id) {
        Some(machine) => {
            let exists = machine.record.app == app && !machine.record.state.is_final();
            let is_dead = nodes.get(&machine.node).is_some_and(|node| !node.alive);
            Vec::from_iter((exists && is_dead).then_some(machine.node))
        }
        None => facts.nodes().map(|node| node.number).filter(|number| !nodes.contains_key(number)).collect(),
    }
}

/// The removed node of a Machine that is missing.
pub(super) fn lost_host(id: MachineId, app: AppId, facts: &Facts) -> Option<NodeNumber> {
    let node = facts.latest_release(app)?.machines.get(&id)?.node;
    facts.removed_node(node).map(|removed| removed.number)
}

/// The Machine that stands in the place of another.
#[derive(Debug, Clone, Copy)]
pub(super) struct Successor {
    pub(super) id: MachineId,
    /// Whether it has replaced a Machine that was missing.
    pub(super) ends_failure: bool,
}

/// Follows a Machine through the moves and replacements of the releases that are kept.
pub(super) fn successor(
    mut id: MachineId,
    app: AppId,
    facts: &Facts,
) -> Result<Option<Successor>, UnreadableRelease> {
    let watched = id;
    let mut ends_failure = false;
    for Entry { target, .. } in History::of(facts, app)?.0.iter().filter(|entry| entry.is_complete()) {
        let moved = target.moved.as_ref().and_then(|moved| moved.machine).filter(|moved| moved.id == id);
        let replacement = target.successors.get(&id).copied();
        ends_failure |= replacement.is_some() && target.settled.contains(&id);
        id = moved.map(|moved| moved.successor).or(replacement).unwrap_or(id);
    }
    Ok((id != watched).then_some(Successor { id, ends_failure }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a standby starts whose node notices a death at 10 s, and is confirmed at these seconds.
    fn start(confirmations: &[u64], run: u64) -> Option<u64> {
        let mut failure = Failure::new(Duration::from_secs(10), Some(0));
        (10..100).find(|now| {
            let ago = confirmations.iter().rfind(|at| *at <= now).map(|at| Duration::from_secs(now - at));
            failure.observe(Duration::from_secs(*now), ago, Some(run))
        })
    }

    #[test]
    fn standby_starts_once_after_the_death_has_lasted_beside_a_quorum() {
        assert_eq!(start(&[9, 12, 15, 18], 0), Some(18));
        assert_eq!(start(&[9, 12, 15, 18], 1), None, "it has run since");
    }

    #[test]
    fn standby_of_a_node_that_is_cut_off_does_not_start() {
        assert_eq!(start(&[7, 10], 0), None);
        assert_eq!(start(&[10, 30, 33], 0), None, "gossip needs time after a partition");
        assert_eq!(start(&[10, 30, 50, 70], 0), None, "short contacts do not add up");
    }
}
