//! The reference model of the slots of full Machines: which edge may take a free slot, and how long a slot
//! stood free while a request waited for it.

use skein_model::{MachineId, NodeNumber};

use super::queue::Waiter;
use super::reservations::{Reservations, SlotState};
use super::{CONFIGS_DELAY, LAG, Reference, Status, TrackedMachine};
use crate::schedule::Micros;

impl Reference {
    /// Records that a Machine reserves a free slot for an edge.
    pub fn record_reservation(&mut self, now: Micros, machine: MachineId, to: NodeNumber) {
        let free = self.free(machine);
        let reservations = self.reservations.entry(machine).or_default();
        reservations.expire(now, free);
        reservations.reserved.push((to, now));
        reservations.last = Some(now);
        reservations.record_availability(now, free);
    }

    fn free(&self, machine: MachineId) -> u32 {
        let tracked = self.machines.get(&machine);
        tracked.map_or(0, |tracked| tracked.hard.unwrap_or(u32::MAX).saturating_sub(tracked.in_flight))
    }

    /// Records a change of the requests in flight at a Machine. `free` is the number of free slots before
    /// the change.
    pub(super) fn record_in_flight_change(&mut self, now: Micros, machine: MachineId, free: u32) {
        let after = self.free(machine);
        let reservations = self.reservations.entry(machine).or_default();
        reservations.expire(now, free);
        reservations.record_availability(now, after);
    }

    /// Records that an edge has no more requests that wait for a Machine.
    pub fn record_withdrawal(&mut self, now: Micros, machine: MachineId, edge: NodeNumber) {
        let free = self.free(machine);
        let reservations = self.reservations.entry(machine).or_default();
        reservations.expire(now, free);
        reservations.reserved.retain(|(to, _)| *to != edge);
        reservations.waits.remove(&edge);
        reservations.record_availability(now, free);
    }

    /// Records that a Machine admits a request of an edge, after [`Self::record_request_start`] has counted
    /// the request. Returns the state of the slots just before that.
    pub fn record_admission(&mut self, now: Micros, machine: MachineId, edge: NodeNumber) -> SlotState {
        let limited = self.machines.get(&machine).is_some_and(|tracked| tracked.hard.is_some());
        let now_free = self.free(machine);
        let free = limited.then_some(now_free + 1);
        let reservations = self.reservations.entry(machine).or_default();
        reservations.expire(now, now_free + 1);
        let own = reservations.reserved.iter().position(|(to, _)| *to == edge);
        let others = if own.is_some() { 0 } else { reservations.for_others(edge) };
        if let Some(own) = own {
            reservations.reserved.remove(own);
        }
        reservations.record_availability(now, now_free);
        reservations.waits.remove(&edge);
        let edges = reservations.waits.len() + 1;
        reservations.waits.values_mut().for_each(|(_, served)| *served += 1);
        let starved = reservations.waits.iter().map(|(edge, (_, served))| (*served, *edge)).max();
        SlotState { free, others, edges, starved }
    }

    /// Records that a Machine refuses an edge as full. Returns the number of free slots, and the number of
    /// slots reserved for other edges.
    pub fn record_refusal(&mut self, now: Micros, machine: MachineId, edge: NodeNumber) -> (u32, u32) {
        let free = self.free(machine);
        let reservations = self.reservations.entry(machine).or_default();
        reservations.expire(now, free);
        reservations.waits.entry(edge).or_insert((now, 0)).0 = now;
        (free, reservations.for_others(edge))
    }

    /// Removes the reservations of a Machine whose node restarted. The time of the last one stays, because a refusal
    /// that it caused may still be on its way.
    pub fn forget_reservations(&mut self, machine: MachineId) {
        if let Some(reservations) = self.reservations.get_mut(&machine) {
            *reservations = Reservations { last: reservations.last, ..Reservations::default() };
        }
    }

    /// Returns the longest time for which a Machine had a free slot that `waiter` could have used while it
    /// was the first in its queue, and that Machine. Returns `None` if `waiter` was never first or could use
    /// no Machine, or if there were faults.
    pub(super) fn longest_unused_slot(
        &mut self,
        edge: NodeNumber,
        waiter: &Waiter,
        now: Micros,
        failed: impl Fn(MachineId) -> bool,
        within: impl Fn(&str, skein_model::RegionCode) -> bool,
    ) -> Option<(Micros, MachineId)> {
        let first = waiter.first_since?;
        if self.broken.ever(first.saturating_sub(CONFIGS_DELAY), now, |broken| broken)
            || self.node_was(edge, first.saturating_sub(CONFIGS_DELAY), now, |status| !status.runs)
        {
            return None;
        }
        for machine in self.reservations.keys().copied().collect::<Vec<_>>() {
            let free = self.free(machine);
            self.reservations.entry(machine).or_default().expire(now, free);
        }
        let usable = self.machines.iter().filter(|(id, tracked)| {
            tracked.app == waiter.app
                && waiter.constraint.machine.is_none_or(|machine| machine == **id)
                && (waiter.constraint.regions.is_empty()
                    || waiter.constraint.regions.iter().any(|name| within(name, tracked.region)))
                && !failed(**id)
        });
        usable.map(|(id, tracked)| (self.longest_free(*id, tracked, first, now), *id)).max()
    }

    fn longest_free(&self, id: MachineId, tracked: &TrackedMachine, from: Micros, to: Micros) -> Micros {
        let Some(created) = tracked.status.begin() else { return 0 };
        let from = from.max(created + CONFIGS_DELAY);
        let routable = |s: Status| s.exists && s.started && s.healthy && !s.cordoned;
        // A waiting request learns only after [`LAG`] that a Machine has become available.
        let with_lag = |(start, end): (Micros, Micros)| (start, end.saturating_add(LAG));
        let unavailable = tracked.status.spans(|status| !routable(status)).map(with_lag);
        let drains = self
            .nodes
            .get(&tracked.node)
            .into_iter()
            .flat_map(|history| history.spans(|status| status.draining || !status.answers).map(with_lag));
        // A reserved slot is not available until the reservation expires.
        let full = self
            .reservations
            .get(&id)
            .into_iter()
            .flat_map(|reservations| reservations.claimed.spans(|claimed| claimed));
        let mut closed: Vec<(Micros, Micros)> = full.chain(unavailable).chain(drains).collect();
        closed.sort_unstable();
        let mut open = from;
        let mut longest = 0;
        for (start, end) in closed {
            longest = longest.max(start.min(to).saturating_sub(open));
            open = open.max(end);
        }
        longest.max(to.saturating_sub(open))
    }
}
