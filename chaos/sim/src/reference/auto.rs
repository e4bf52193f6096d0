//! The running Machines and the load, with which the simulator checks autostart and autostop. "Recently" means
//! within `DEMAND_VALIDITY`.

use skein_model::{AppId, MachineId, RegionCode};

use super::{LAG, Reference, Status, TrackedMachine};
use crate::request::ClientRequest;
use crate::schedule::{Micros, SECOND};

/// The longest time for which a node may decide by an old demand. A report is valid for 2 seconds; the rest is for
/// its delivery.
const DEMAND_VALIDITY: Micros = 3 * SECOND + LAG;

pub(super) fn runs(status: Status) -> bool {
    status.exists && status.started && status.healthy && !status.cordoned
}

impl Reference {
    pub fn record_manual_change(&mut self, now: Micros) {
        self.last_manual_change = now;
    }

    /// Whether every node must know of all Machines: there have been no faults and no manual changes
    /// recently.
    pub fn is_settled(&self, now: Micros) -> bool {
        self.is_fault_free(now) && now > self.last_manual_change + DEMAND_VALIDITY
    }

    /// Records that an edge has received a request (`is_new`) or has finished it. A request with a replay
    /// instruction can count for any app.
    pub fn record_held_request(&mut self, now: Micros, request: &ClientRequest, is_new: bool) {
        let app = request.instruction.is_none().then_some(request.app);
        let held = self.held.entry(app).or_default();
        let last = held.last().map_or(0, |(_, count)| *count);
        held.push((now, if is_new { last + 1 } else { last.saturating_sub(1) }));
        let old = held.iter().take_while(|(at, _)| at + DEMAND_VALIDITY < now).count();
        held.drain(..old.saturating_sub(1));
    }

    /// Returns the highest number of requests for an app that were held at once recently.
    fn load(&self, app: AppId) -> u32 {
        let highest =
            |app| self.held.get(&app).into_iter().flatten().map(|(_, count)| *count).max().unwrap_or(0);
        highest(Some(app)) + highest(None)
    }

    pub(super) fn inside(
        &self,
        app: AppId,
        region: RegionCode,
    ) -> impl Iterator<Item = (&MachineId, &TrackedMachine)> {
        self.machines.iter().filter(move |(_, tracked)| tracked.app == app && tracked.region == region)
    }

    /// Returns the number of Machines of an app that can take requests in a region.
    pub fn running(&self, app: AppId, region: RegionCode) -> u32 {
        let drains = |tracked: &TrackedMachine| {
            self.nodes
                .get(&tracked.node)
                .and_then(super::history::History::now)
                .is_none_or(|status| status.draining)
        };
        let all = self.inside(app, region).filter(|(_, tracked)| !drains(tracked));
        all.filter(|(_, tracked)| tracked.status.now().is_some_and(runs)).count() as u32
    }

    /// Records that autostart starts a Machine. Returns the capacity of the Machines that run or were
    /// started recently, and the recent load. Returns `None` if the deciding node may not know these
    /// numbers, or if this is the first start in the region recently.
    pub fn record_autostart(
        &mut self,
        now: Micros,
        app: AppId,
        region: RegionCode,
        machine: MachineId,
    ) -> Option<(u32, u32)> {
        let load = self.load(app);
        let starting: Vec<MachineId> =
            self.started.iter().filter(|(_, at)| at + DEMAND_VALIDITY > now).map(|(id, _)| *id).collect();
        let available = self.inside(app, region).filter(|(id, tracked)| {
            **id != machine && (starting.contains(id) || tracked.status.now().is_some_and(runs))
        });
        let capacity: u32 = available.map(|(_, tracked)| tracked.soft.max(1)).sum();
        let is_first_start =
            !starting.iter().any(|id| self.inside(app, region).any(|(other, _)| other == id));
        self.started.retain(|(_, at)| at + DEMAND_VALIDITY > now);
        self.started.push((machine, now));
        // If all running Machines report that they are at their soft limit, one Machine is started in any
        // case.
        (self.is_settled(now) && !is_first_start).then_some((capacity, load))
    }
}
