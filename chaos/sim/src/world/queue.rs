//! Requests that wait at edges, and the hints by which workers report free slots. This drives `core::queue`
//! and `core::slot_reservations`, and reports the results to the reference model.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::queue::POLL_INTERVAL;

use super::{Event, Packet, World};
use crate::invariants;
use crate::request::{Action, PORT, RoutedRequest, WakeReason};
use crate::schedule::{Micros, SECOND, micros};

/// The timeout for an edge's answer to a hint, as in production.
const ANSWER_TIMEOUT: Micros = 2 * SECOND;

impl World {
    /// Checks one action of a request and reports it to the reference model.
    pub(super) fn record_action(&mut self, edge: NodeNumber, request: u64, action: Action) {
        let now = self.now();
        match action {
            Action::Decided(decided) => {
                self.counts.decisions += 1;
                let verdict = invariants::decision_follows_rules(&decided, &self.regions);
                self.check(verdict);
                for known in decided.known.iter().filter(|known| known.ejected || known.silent) {
                    let is_tested = self.reference.has_unanswered_test(edge, known.machine);
                    self.check(invariants::avoided_only_after_a_test(known.machine, is_tested));
                }
            }
            Action::SentWhole(machine) => self.reference.record_whole_request(now, edge, machine),
            Action::Answered(machine) => self.reference.record_response(now, edge, machine),
            Action::Joined(app, constraint, filter, arrived_at) => {
                self.reference.queues.record_join(now, edge, request, app, (constraint, filter, arrived_at))
            }
            Action::BeganWait { first, until, filter } => {
                self.reference.queues.record_wait(now, edge, request, filter);
                self.schedule_wait(edge, request, first, until);
            }
            Action::TriedAgain => {
                let ahead = self.reference.queues.record_try(edge, request);
                self.check(invariants::tried_in_arrival_order(edge, request, ahead));
            }
            Action::SkippedQueue(app, filter) => {
                let ahead = self.reference.queues.first_waiting(edge, app, &filter);
                self.check(invariants::tried_in_arrival_order(edge, request, ahead));
            }
            Action::ReplayedTo(app) => self.reference.budgets.record_request(now, edge, app),
            Action::TookRetry(app) => {
                let spent = self.reference.budgets.record_retry(now, edge, app);
                self.check(invariants::retried_within_budget(edge, app, spent));
            }
        }
    }

    fn schedule_wait(&mut self, edge: NodeNumber, request: u64, first: bool, until: Micros) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let (Some(incarnation), Some(open_request)) = (node.incarnation, node.open_requests.get(&request))
        else {
            return;
        };
        let wait = Some(open_request.routing.progress().waits);
        if wait == Some(1) {
            self.counts.waited += 1;
            self.note(format_args!("request {request} at {edge}: waits"));
        }
        if first {
            self.schedule.after(
                micros(POLL_INTERVAL),
                Event::Resume(edge, incarnation, request, wait, WakeReason::Poll),
            );
        }
        self.schedule.at(until, Event::Resume(edge, incarnation, request, wait, WakeReason::Late));
    }

    /// Resumes the requests that were woken at an edge.
    pub(super) fn wake(&mut self, edge: NodeNumber) {
        self.start_demand_reports(edge);
        let Some(node) = self.nodes.get(&edge) else { return };
        let woken = node.queue.take_woken();
        let Some(incarnation) = node.incarnation else { return };
        for request in woken {
            let ahead = self.reference.queues.record_try(edge, request);
            self.check(invariants::tried_in_arrival_order(edge, request, ahead));
            self.schedule.after(0, Event::Resume(edge, incarnation, request, None, WakeReason::Woken));
        }
    }

    /// Resumes a waiting request, unless it has been resumed since the wait with number `wait`.
    pub(super) fn resume(&mut self, edge: NodeNumber, request: u64, wait: Option<u32>, reason: WakeReason) {
        let Some(open_request) =
            self.nodes.get_mut(&edge).and_then(|node| node.open_requests.get_mut(&request))
        else {
            return;
        };
        let is_old = wait.is_some_and(|wait| wait != open_request.routing.progress().waits);
        let Some(place) = open_request.routing.place().filter(|_| open_request.attempt.is_none() && !is_old)
        else {
            return;
        };
        if reason == WakeReason::Poll && !place.begin_poll() {
            return;
        }
        open_request.routing.wake(reason);
        self.advance(edge, request);
    }

    pub(super) fn on_request_end(&mut self, edge: NodeNumber, request: u64, routing: RoutedRequest) {
        self.check_served_in_turn(edge, request, &routing);
        // Dropping the request wakes the next one in its queue.
        drop(routing);
        self.wake(edge);
    }

    /// Handles the admission of a request by a Machine.
    pub(super) fn on_request_admitted(&mut self, edge: NodeNumber, request: u64) {
        let Some(node) = self.nodes.get_mut(&edge) else { return };
        let Some(open_request) = node.open_requests.remove(&request) else { return };
        self.check_served_in_turn(edge, request, &open_request.routing);
        if let Some(node) = self.nodes.get_mut(&edge) {
            node.open_requests.insert(request, open_request);
        }
    }

    fn check_served_in_turn(&mut self, edge: NodeNumber, request: u64, routing: &RoutedRequest) {
        let now = self.now();
        let region =
            |node: NodeNumber| self.node_regions.iter().find(|(n, _)| *n == node).map(|(_, region)| *region);
        let rtt = |node| match (region(edge), region(node)) {
            (Some(a), Some(b)) => micros(self.regions.simulated_rtt(a, b)),
            _ => 0,
        };
        let progress = routing.progress();
        let left = self.reference.leave_queue(edge, request, &progress, &self.regions, now, rtt);
        drop(progress);
        self.check(invariants::served_when_free(edge, request, left));
    }

    /// Makes a Machine's slots report when one is released.
    pub(super) fn watch_slots(&mut self, number: NodeNumber, id: MachineId) {
        let Some(machine) = self.nodes.get(&number).and_then(|node| node.machines.get(&id)) else { return };
        let freed = Arc::clone(&machine.freed);
        machine.slots.on_free(|| Box::new(move || freed.store(true, Ordering::Relaxed)));
    }

    /// Handles released slots. In production a separate task makes the offers, so a request that arrives
    /// microseconds before that task runs can take the slot.
    pub(super) fn offer_freed_slots(&mut self, number: NodeNumber, id: MachineId) {
        let Some(node) = self.nodes.get(&number) else { return };
        let freed = node.machines.get(&id).is_some_and(|m| m.freed.swap(false, Ordering::Relaxed));
        if freed {
            self.offer(number, id);
        }
    }

    /// Offers free slots to the edges whose turn it is.
    pub(super) fn offer(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        loop {
            let Some(node) = self.nodes.get(&number) else { return };
            let (Some(incarnation), Some(machine)) = (node.incarnation, node.machines.get(&id)) else {
                return;
            };
            let Some((_, service, _)) = machine.config.tcp_service(PORT) else { return };
            let Some(hard) = service.limits().hard else { return };
            let slots = Arc::clone(&machine.slots);
            let app = machine.app;
            let mut refused = false;
            for edge in slots.offer(hard, self.clock.instant(now)) {
                self.reference.record_reservation(now, id, edge);
                if edge != number {
                    self.hints_sent += 1;
                    let hint = self.hints_sent;
                    let room = Packet::SlotFree { hint, app, machine: id, load: slots.in_flight() };
                    self.send(number, edge, room, 0);
                    self.schedule.after(ANSWER_TIMEOUT, Event::HintTimeout(number, incarnation, hint));
                    if let Some(node) = self.nodes.get_mut(&number) {
                        node.hints.insert(hint, (id, edge));
                    }
                } else if !self.wake_for_slot(number, app, id) {
                    slots.withdraw(edge);
                    self.reference.record_withdrawal(now, id, edge);
                    refused = true;
                }
            }
            if !refused {
                return;
            }
        }
    }

    /// Wakes a request that waits at an edge for this Machine. Returns whether there was one.
    fn wake_for_slot(&mut self, edge: NodeNumber, app: AppId, id: MachineId) -> bool {
        let Some(node) = self.nodes.get(&edge) else { return false };
        let region = self.nodes.values().find(|node| node.machines.contains_key(&id)).map(|node| node.region);
        let Some(region) = region else { return false };
        let within = |name: &str, region| self.regions.matches(name, region) == Some(true);
        let waits = node.queue.on_free_slot((app, PORT), |filter| filter.takes(id, region, within));
        self.wake(edge);
        waits
    }

    /// Handles a hint at an edge: wakes a waiting request and answers whether there was one.
    pub(super) fn handle_hint(
        &mut self,
        from: NodeNumber,
        to: NodeNumber,
        hint: u64,
        app: AppId,
        id: MachineId,
        load: u32,
    ) {
        let Some(node) = self.nodes.get(&to) else { return };
        let machine = node.cluster_view.machine(id).filter(|machine| machine.record.app == app);
        let known = machine.is_some_and(|machine| {
            node.estimates.borrow_mut().get_or_create(id).record_worker_count(load, self.clock.ms());
            machine.config.as_ref().is_some_and(|config| config.tcp_service(PORT).is_some())
        });
        let waits = known && self.wake_for_slot(to, app, id);
        self.send(to, from, Packet::SlotFreeAnswer { hint, waits }, 0);
    }

    /// Handles an edge's answer to a hint, or the timeout of that answer.
    pub(super) fn on_hint_answer(&mut self, number: NodeNumber, hint: u64, waits: bool) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some((id, edge)) = node.hints.remove(&hint) else { return };
        if let Some(machine) = node.machines.get(&id).filter(|_| !waits) {
            machine.slots.withdraw(edge);
            self.reference.record_withdrawal(now, id, edge);
            self.offer(number, id);
        }
    }
}
