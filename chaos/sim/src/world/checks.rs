//! Compares the nodes' views with the true state.

use std::time::Duration;

use skein_model::NodeNumber;

use super::{CONVERGENCE_LIMIT, ELECTION_LIMIT, Event, FollowedLeader, World};
use crate::invariants;
use crate::node::view;
use crate::reference::LAG;
use crate::schedule::{MS, Micros, SECOND, micros};

/// The time between two checks for a leader.
const LEADER_CHECK_INTERVAL: Micros = 50 * MS;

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

    /// Checks the cluster store after healing. Waits until a quorum of the voters follows a leader, and compares
    /// the views of all nodes [`CONVERGENCE_LIMIT`] later. A leader that all voters follow must stay. Until
    /// all voters follow the leader, another voter can replace it, and the wait starts again.
    pub(super) fn check_leader(&mut self) {
        let now = self.now();
        let healed = self.healed_at.unwrap_or(now);
        let quorum = self.cluster_store.leader_of_quorum(now);
        let all = self.cluster_store.leader_of_all(now);
        let before = self.followed_leader.filter(|lead| quorum.is_none_or(|now| now == lead.node_and_term));
        if let Some(lost) = self.followed_leader.filter(|lead| lead.by_all && before.is_none()) {
            self.check(invariants::leader_stays(lost.node_and_term, quorum));
        }
        let lead = before.or(quorum.map(|node_and_term| FollowedLeader {
            node_and_term,
            since: now,
            by_all: false,
        }));
        let lead = lead
            .map(|lead| FollowedLeader { by_all: lead.by_all || all == Some(lead.node_and_term), ..lead });
        if lead != self.followed_leader {
            let followed =
                lead.map(|lead| (lead.node_and_term.0, if lead.by_all { "all" } else { "a quorum" }));
            followed
                .into_iter()
                .for_each(|(leader, of)| self.note(format_args!("{of} of the voters follow {leader}")));
            self.followed_leader = lead;
        }
        match lead {
            Some(lead) if now >= lead.since + CONVERGENCE_LIMIT => self.compare_views(true),
            Some(_) => self.schedule.after(LEADER_CHECK_INTERVAL, Event::CheckLeader),
            None => {
                self.check(invariants::leader_elected_in_time(now - healed, ELECTION_LIMIT));
                self.schedule.after(LEADER_CHECK_INTERVAL, Event::CheckLeader);
            }
        }
    }

    /// Compares the gossip views of all nodes with the true state, and with `apps` the cluster store views, too.
    pub(super) fn compare_views(&mut self, apps: bool) {
        let machines = self.nodes.values().flat_map(|node| node.machines.values());
        if machines.map(|machine| machine.since).max().is_some_and(|changed| changed + LAG > self.now()) {
            // Autostop or autostart changed a Machine recently, so the comparison is postponed.
            self.schedule.after(LAG, if apps { Event::CheckLeader } else { Event::CompareViews });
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
        if apps {
            let states = self.node_regions.iter().filter_map(|(number, _)| self.cluster_store.state(*number));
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
        }
        let views = self.nodes.values().map(|node| {
            let mut view = view(&node.cluster_view, false);
            if !apps {
                view.apps.clear();
            }
            (node.number, view)
        });
        let verdict = invariants::views_are_equal(&views.collect(), &truth);
        self.note(format_args!("views are compared{}", if apps { ", the cluster store's too" } else { "" }));
        self.check(verdict);
    }
}
