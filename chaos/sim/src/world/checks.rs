//! Compares the nodes' views with the true state.

use std::time::Duration;

use skein_model::NodeNumber;

use super::{Event, World};
use crate::invariants;
use crate::node::view;
use crate::reference::LAG;
use crate::schedule::{MS, SECOND, micros};

impl World {
    pub(super) fn check_ages(&mut self, number: NodeNumber) {
        let now = self.now();
        let ms = self.clock.ms();
        let Some(node) = self.nodes.get(&number) else { return };
        let ages: Vec<_> =
            node.cluster_view.nodes.iter().map(|(of, known)| (*of, known.confirmed.age(ms))).collect();
        let is_fault_free = self.reference.is_fault_free(now);
        let has_resumed = now > node.resumed + 2 * SECOND;
        for (of, age) in ages {
            let before =
                self.gossip_confirmed_at.get(&(number, of)).map(|at| Duration::from_micros(now - at));
            let verdict = invariants::ages_are_consistent(
                number,
                of,
                age,
                before,
                is_fault_free || (has_resumed && of == number),
            );
            self.check(verdict);
            if age < Duration::MAX {
                // Ages are whole milliseconds, so this is the earliest time that the age can stand for.
                let at = now.saturating_sub(micros(age) + MS);
                self.gossip_confirmed_at.insert((number, of), at);
            }
        }
    }

    /// Compares the views of all nodes with the true state.
    pub(super) fn compare_views(&mut self) {
        let machines = self.nodes.values().flat_map(|node| node.machines.values());
        if machines.map(|machine| machine.since).max().is_some_and(|changed| changed + LAG > self.now()) {
            // Autostop or autostart changed a Machine recently, so the comparison is postponed.
            self.schedule.after(LAG, Event::CompareViews);
            return;
        }
        let mut truth = invariants::View::default();
        for node in self.nodes.values() {
            let claim = |machine: &crate::node::Machine| {
                let record = node.record(machine);
                let load = skein_model::load::LoadClass::BelowSoft;
                format!(
                    "{:?} healthy {} cordoned {} {load:?} {}",
                    record.state, record.healthy, record.cordoned, record.version
                )
            };
            let machines = node.machines.values().map(|machine| (machine.id, claim(machine)));
            truth.nodes.insert(node.number, (true, node.is_draining(), machines.collect()));
        }
        let states = self.node_regions.iter().filter_map(|(number, _)| self.store.state(*number));
        let state = states.max_by_key(|(applied, _)| *applied).map(|(_, state)| state);
        for app in state.iter().flat_map(|state| state.apps()) {
            let machines = self.nodes.values().flat_map(|node| {
                let mine = node.machines.values().filter(|machine| machine.app == app.id);
                mine.map(|machine| (machine.id, node.number))
            });
            let mut machines: Vec<_> = machines.collect();
            machines.sort_unstable();
            truth.apps.insert(app.id, machines);
        }
        let views = self.nodes.values().map(|node| (node.number, view(&node.cluster_view, false)));
        let verdict = invariants::views_are_equal(&views.collect(), &truth);
        self.note(format_args!("views are compared"));
        self.check(verdict);
    }
}
