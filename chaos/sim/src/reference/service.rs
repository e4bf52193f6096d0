//! When a running Machine may be kept from requests: for its check, for its silence, or by autostop.

use skein_model::{MachineId, NodeNumber};

use super::auto::runs;
use super::{LAG, Reference, Silence};
use crate::schedule::{MS, Micros, SECOND};

/// The longest time from an app's recovery to the probe that finds it.
const RECOVERY: Micros = SECOND;
/// The shortest silence that makes a Machine suspected.
const STALL: Micros = 750 * MS;

impl Reference {
    pub fn set_well(&mut self, now: Micros, machine: MachineId, is_well: bool) {
        self.well.entry(machine).or_default().set(now, is_well);
    }

    /// Whether a Machine's app was unwell, or its node could not probe it, within the last second.
    pub fn may_be_unhealthy(&self, machine: MachineId, now: Micros) -> bool {
        let from = now.saturating_sub(RECOVERY);
        let node = self.machines.get(&machine).map(|tracked| tracked.node);
        self.well.get(&machine).is_some_and(|well| well.ever(from, now, |is_well| !is_well))
            || node.is_some_and(|node| self.node_was(node, from, now, |status| !status.answers))
    }

    /// Records that an edge sends a Machine a request that is no upload.
    pub fn record_whole_request(&mut self, now: Micros, edge: NodeNumber, machine: MachineId) {
        self.silences
            .entry((edge, machine))
            .or_insert(Silence { since: now, last_request: now })
            .last_request = now;
    }

    pub fn record_response(&mut self, now: Micros, edge: NodeNumber, machine: MachineId) {
        self.silences.insert((edge, machine), Silence { since: now, last_request: now });
    }

    /// Whether an edge has sent a request after the Machine was silent for long, and has had no response since.
    pub fn has_unanswered_test(&self, edge: NodeNumber, machine: MachineId) -> bool {
        self.silences
            .get(&(edge, machine))
            .is_some_and(|silence| silence.last_request >= silence.since + STALL)
    }

    /// Whether the node of a withdrawn Machine may believe that another Machine serves its region.
    pub fn may_be_spare(&self, machine: MachineId, now: Micros) -> bool {
        let Some(tracked) = self.machines.get(&machine) else { return false };
        let mut others = self.inside(tracked.app, tracked.region).filter(|(id, _)| **id != machine);
        !self.is_settled(now) || others.any(|(_, other)| other.status.ever(now - LAG, now, runs))
    }
}
