//! Starts, kills and pauses nodes, and injects and heals faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use skein_cluster::gossip::Membership;
use skein_model::fault::LinkRule;
use skein_model::{MachineId, NodeNumber};

use super::{CONVERGENCE_LIMIT, Event, World};
use crate::node::NodeHandles;
use crate::peers::{PROBE_INTERVAL, Peers};
use crate::reference::NodeStatus;

impl World {
    pub(super) fn start(&mut self, number: NodeNumber) {
        let now = self.now();
        self.last_incarnation += 1;
        let incarnation = self.last_incarnation;
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.incarnation.is_none()) else {
            return;
        };
        node.incarnation = Some(incarnation);
        node.resumed = now;
        node.draining.store(false, Ordering::Relaxed);
        let rng = self.seed.child(&format!("gossip {number} {incarnation}"));
        let machines: Vec<MachineId> = node.machines.keys().copied().collect();
        // Like a real node's generation: the wall clock in microseconds. The incarnation number keeps two
        // generations apart.
        let generation = node.unix_ms(now) * 1_000 + incarnation % 1_000;
        let mut gossips = Vec::new();
        let mut fetches = Vec::new();
        let membership: Arc<dyn Membership> =
            Arc::new(self.gossip.start(now, number, generation, rng, &mut gossips));
        let Some(facts) = self.store.start(now, number, &mut fetches) else { return };
        node.handles = Some(NodeHandles::new(membership, facts));
        node.announce_machines();
        node.announce_node();
        self.put_gossip(gossips);
        self.put_store(fetches);
        self.process_changes(Some(number));
        // Like a real node, it folds the state on its disk before it accepts requests.
        self.fold(number);
        self.schedule.after(PROBE_INTERVAL, Event::Probe(number, incarnation));
        self.schedule.after(0, Event::CheckIdle(number, incarnation));
        self.reference.set_node(now, number, NodeStatus { runs: true, answers: true, draining: false });
        for machine in machines {
            self.boot(number, machine);
        }
    }

    pub(super) fn kill(&mut self, number: NodeNumber) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some()) else {
            return;
        };
        self.counts.orphaned += node.open_requests.len() as u64;
        let clients: Vec<_> =
            node.open_requests.values().map(|request| request.routing.client.clone()).collect();
        clients.iter().for_each(|client| self.reference.record_held_request(now, client, false));
        let Some(node) = self.nodes.get_mut(&number) else { return };
        self.reference.set_reports_full(now, number, false);
        let served: Vec<MachineId> = node.served_requests.values().map(|work| work.machine).collect();
        node.die(Arc::new(Peers::new(number, &self.node_regions, &self.regions, &self.clock)));
        let machines: Vec<MachineId> = node.machines.keys().copied().collect();
        self.reference.forget_edge(number);
        machines.iter().for_each(|machine| self.reference.forget_reservations(*machine));
        served.into_iter().for_each(|machine| self.reference.record_request_end(now, machine));
        self.gossip.kill(number);
        self.store.kill(number);
        // The checks of Machines go on in the node's next process.
        let postponed = self.events_for_paused_nodes.remove(&number).into_iter().flatten();
        for event in
            postponed.filter(|event| matches!(event, Event::ProbeCheck(..) | Event::PublishHealth(..)))
        {
            self.schedule.at(now, event);
        }
        self.unfolded_machine_configs.remove(&number);
        self.gossip_confirmed_at.retain(|(viewer, _), _| *viewer != number);
        self.reference.set_node(now, number, NodeStatus { runs: false, answers: false, draining: false });
        for machine in machines {
            if let Some(node) = self.nodes.get_mut(&number) {
                node.publish(machine, &self.clock);
            }
            self.publish_state(number, machine);
        }
        self.update_fault_state();
    }

    /// Heals all faults. From now on the views of all nodes must become equal.
    pub(super) fn heal_all(&mut self) {
        self.note(format_args!("all is healed"));
        self.heal();
        for (number, _) in self.node_regions.clone() {
            self.pause(number, false);
            self.set_false_load(number, None);
            self.start(number);
        }
        self.update_fault_state();
        self.schedule.after(CONVERGENCE_LIMIT, Event::CompareViews);
    }

    /// Reports to the reference model whether there is any fault.
    pub(super) fn update_fault_state(&mut self) {
        let now = self.now();
        let nodes = self.nodes.values().any(|node| node.incarnation.is_none() || node.paused);
        let tables = self.node_regions.iter().filter_map(|(number, _)| self.network.table(*number));
        let links = tables.map(|table| table.faults()).any(|faults| !faults.is_empty());
        self.reference.set_broken(now, nodes || links);
    }

    pub(super) fn fault(&mut self, from: NodeNumber, to: NodeNumber, rule: LinkRule) {
        let now = self.now();
        if let Some(table) = self.network.table(from).filter(|_| from != to) {
            let mut faults = table.faults();
            faults.insert(to, rule);
            table.set_faults(faults);
            self.reference.set_link(now, from, to, rule.cut || rule.loss > 0.0 || rule.delay_us > 0);
        }
    }

    pub(super) fn heal(&mut self) {
        let now = self.now();
        for (number, _) in &self.node_regions {
            let Some(table) = self.network.table(*number) else { continue };
            for to in table.faults().keys() {
                self.reference.set_link(now, *number, *to, false);
            }
            table.set_faults(BTreeMap::new());
        }
    }

    pub(super) fn pause(&mut self, number: NodeNumber, on: bool) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.incarnation.is_some()) else {
            return;
        };
        if std::mem::replace(&mut node.paused, on) == on {
            return;
        }
        node.resumed = now;
        self.store.set_paused(number, on);
        let draining = node.is_draining();
        self.reference.set_node(now, number, NodeStatus { runs: true, answers: !on, draining });
        if !on {
            for event in self.events_for_paused_nodes.remove(&number).unwrap_or_default() {
                self.schedule.at(now, event);
            }
        }
    }
}
