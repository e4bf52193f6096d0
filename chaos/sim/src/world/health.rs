//! Health checks: probes a Machine and publishes the result, like the production's `checks::tasks` and its actor.

use std::time::Duration;

use skein_model::{MachineId, NodeNumber};

use super::{Event, World};
use crate::invariants;
use crate::schedule::micros;

/// The default interval of a check.
const INTERVAL: Duration = Duration::from_secs(15);

impl World {
    /// Makes an app fail or pass its check from now on. The probes of a passing check are not simulated, so a failure
    /// meets one at once.
    pub(super) fn set_well(&mut self, number: NodeNumber, id: MachineId, is_well: bool) {
        let now = self.now();
        let Some(machine) = self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)) else {
            return;
        };
        machine.check.is_well = is_well;
        self.reference.set_well(now, id, is_well);
        if machine.healthy {
            self.probe_check(number, id);
        }
    }

    pub(super) fn probe_check(&mut self, number: NodeNumber, id: MachineId) {
        let Some(machine) = self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)) else {
            return;
        };
        let check = &mut machine.check;
        machine.healthy = check.is_well;
        if check.is_well {
            check.history.record_pass();
        } else {
            check.history.record_failure();
            self.schedule.after(micros(check.history.pause(INTERVAL)), Event::ProbeCheck(number, id));
        }
        self.publish_health(number, id);
    }

    pub(super) fn publish_health(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        let Some(machine) = self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)) else {
            return;
        };
        let published = &mut machine.check.published;
        if published.observe(self.clock.instant(now), machine.healthy) {
            machine.since = now;
            self.reference.record_manual_change(now);
        }
        if let Some(at) = published.next_observation(machine.healthy) {
            self.schedule.at(self.clock.micros(at), Event::PublishHealth(number, id));
        }
        self.publish_state(number, id);
    }

    /// Checks that a node keeps no Machine out of service whose app has recovered.
    pub(super) fn check_recoveries(&mut self, number: NodeNumber) {
        let Some(node) = self.nodes.get(&number) else { return };
        let mut refused =
            node.machines.values().filter(|machine| !machine.healthy || !node.record(machine).healthy);
        let verdict = refused.try_for_each(|machine| {
            invariants::refused_only_while_unwell(
                machine.id,
                self.reference.may_be_unhealthy(machine.id, self.now()),
            )
        });
        self.check(verdict);
    }
}
