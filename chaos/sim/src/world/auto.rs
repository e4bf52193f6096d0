//! Autostop and autostart: calls `core::autostop` for edges, deciding nodes and the owners of Machines,
//! like the production's `demand`, `autostop` and `owner` modules.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skein_model::machine::MachineState;
use skein_model::suspicion::Proximity as _;
use skein_model::{AppId, MachineId, NodeNumber, RegionCode};
use skein_routing::autostop::start::Demand;
use skein_routing::autostop::stop::{MachineActivity, Running, WithdrawalStep, check_stop, withdrawal_step};
use skein_routing::autostop::wake::StartTarget;
use skein_routing::autostop::{IdleAction, can_autostart, decider, min_running, stop};

use super::apply::STOP_TIME;
use super::{Event, Packet, World};
use crate::demand::DemandKey;
use crate::invariants;
use crate::node::{IdleObservation, StopRound};
use crate::request::{PORT, WakeReason};
use crate::schedule::{MS, Micros, SECOND};

/// The time between two demand reports of an edge for the same region or Machine, as in production.
const REPORT_INTERVAL: Micros = 100 * MS;
/// The time that the owner of a Machine has to answer, as in production.
const OWNER_TIMEOUT: Micros = SECOND;
/// The time between two checks of a withdrawn Machine, as in production.
const WITHDRAWAL_INTERVAL: Micros = 100 * MS;

impl World {
    /// Starts the demand reports for new needs of an edge's requests.
    pub(super) fn start_demand_reports(&mut self, edge: NodeNumber) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let new_keys = node.demands.take_new_keys();
        let Some(incarnation) = node.incarnation else { return };
        for key in new_keys {
            self.schedule.after(0, Event::SendDemand(edge, incarnation, key, true));
        }
    }

    /// Sends a demand report of an edge, if a request still needs the start.
    pub(super) fn send_demand(&mut self, edge: NodeNumber, key: DemandKey, first: bool) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let Some(incarnation) = node.incarnation.filter(|_| first || !node.demands.end_if_unneeded(key))
        else {
            return;
        };
        self.schedule.after(REPORT_INTERVAL, Event::SendDemand(edge, incarnation, key, false));
        let waiting = node.demands.start_report(key);
        let (app, target) = key;
        let region = match target {
            StartTarget::Region(region) => region,
            StartTarget::Machine(machine, owner) => {
                self.use_peer(edge, owner);
                self.send(edge, owner, Packet::StartRequest(machine), 0);
                return;
            }
        };
        let Some(view) = node.cluster_view.apps.get(&app) else { return };
        let in_region = view.machines.values().filter(|machine| machine.region == region);
        let own = |id| node.estimates.borrow().get(id).map_or(0, |estimate| estimate.own_requests());
        let in_flight: u32 = in_region.map(|machine| own(machine.record.id)).sum();
        let waiting = if in_flight == 0 { waiting.max(1) } else { waiting };
        let mut order = decider::deciders(view, region, &node.cluster_view);
        order.sort_by_key(|node| self.nodes.get(&edge).is_some_and(|own| own.peers.suspect(*node)));
        if let Some(decider) = order.first().copied() {
            self.use_peer(edge, decider);
            self.send(edge, decider, Packet::Demand(app, region, Demand { waiting, in_flight }), 0);
        }
    }

    fn use_peer(&self, node: NodeNumber, peer: NodeNumber) {
        let peer = self.nodes.get(&node).and_then(|node| node.peers.get(peer));
        peer.into_iter().for_each(crate::peers::Peer::mark_used);
    }

    /// Handles an edge's demand report at the node that decides for the region.
    pub(super) fn on_demand(
        &mut self,
        number: NodeNumber,
        edge: NodeNumber,
        app: AppId,
        region: RegionCode,
        demand: Demand,
    ) {
        let now = self.now();
        let at = self.clock.instant(now);
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let regional_port = (app, PORT, region);
        node.starter.report_demand(at, edge, regional_port, demand);
        for machine in node.starter.take_due_starts(at, regional_port, &node.cluster_view) {
            let needed = self.reference.record_autostart(now, app, region, machine.id);
            self.check(invariants::started_for_load(machine.id, needed));
            self.use_peer(number, machine.node);
            self.send(number, machine.node, Packet::StartRequest(machine.id), 0);
        }
    }

    /// Handles a request to start a Machine, at the Machine's owner.
    pub(super) fn on_start_request(&mut self, number: NodeNumber, from: NodeNumber, id: MachineId) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let machine = node.machines.get_mut(&id).filter(|m| !m.cordoned && can_autostart(&m.config));
        let state = machine.map(|machine| {
            machine.should_run |= matches!(machine.state, MachineState::Stopped | MachineState::Suspended);
            machine.state
        });
        let rests = matches!(state, Some(MachineState::Stopped | MachineState::Suspended));
        let begun = rests || matches!(state, Some(MachineState::Started | MachineState::Starting));
        if rests {
            self.note(format_args!("traffic starts {id}"));
            self.counts.started += 1;
            self.boot(number, id);
        } else if begun {
            self.return_to_service(number, id);
        }
        self.send(number, from, Packet::StartAnswer { machine: id, begun }, 0);
    }

    /// Handles the owner's answer to a request to start a Machine.
    pub(super) fn on_start_answer(&mut self, number: NodeNumber, id: MachineId, begun: bool) {
        let at = self.clock.instant(self.now());
        if let Some(node) = self.nodes.get_mut(&number).filter(|_| !begun) {
            node.starter.record_failure(at, id);
        }
    }

    /// Checks whether more Machines run than the load needs.
    pub(super) fn check_idle(&mut self, number: NodeNumber, incarnation: u64) {
        let now = self.now();
        let interval = self.setup.autostop_interval;
        let at = self.clock.instant(now);
        self.schedule.after(interval, Event::CheckIdle(number, incarnation));
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.starter.remove_expired(at);
        let has_missed_checks = node.last_check.replace(now).is_some_and(|last| now - last > 3 * interval);
        let machines = &node.machines;
        node.observations.retain(|id, _| machines.contains_key(id) && !has_missed_checks);
        for id in node.machines.keys().copied().collect::<Vec<_>>() {
            node.observe(id, now);
        }
        if has_missed_checks || !node.stop_rounds.is_empty() {
            return;
        }
        let cluster_view = std::sync::Arc::clone(&node.cluster_view);
        let region = node.region;
        let mut rounds = Vec::new();
        for app in cluster_view.apps.values() {
            let has_own_machine = app.machines.values().any(|machine| machine.node == number);
            if has_own_machine && decider::decides(number, app, region, &cluster_view) {
                let groups = stop::running(app, region, &cluster_view, |id| node.in_flight(id));
                let stops =
                    groups.values().map(|running| stop::select_stops(running, self.setup.autostop_batch));
                rounds.extend(stops.filter(|stops| stops.count > 0).map(|stops| (app.app.id, stops)));
            }
        }
        for (app, stops) in rounds {
            let others =
                self.nodes.values().filter(|node| node.number != number && node.incarnation.is_some());
            let other = others.clone().find(|other| {
                let view = other.cluster_view.apps.get(&app);
                other.region == region
                    && view
                        .is_some_and(|view| decider::decides(other.number, view, region, &other.cluster_view))
            });
            let other = other.map(|node| node.number).filter(|_| self.reference.is_settled(now));
            self.check(invariants::single_decider(app, region, number, other));
            self.last_autostop_or_admission_id += 1;
            let round =
                StopRound { left: stops.count, candidates: VecDeque::from(stops.candidates), requests: 0 };
            if let Some(node) = self.nodes.get_mut(&number) {
                node.stop_rounds.insert(self.last_autostop_or_admission_id, round);
            }
            self.continue_stop_round(number, self.last_autostop_or_admission_id, None);
        }
    }

    /// Handles the answer of the last owner and sends the next stop request.
    pub(super) fn continue_stop_round(&mut self, number: NodeNumber, key: u64, stopped: Option<(u32, bool)>) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let (Some(incarnation), Some(round)) = (node.incarnation, node.stop_rounds.get_mut(&key)) else {
            return;
        };
        if let Some((sequence, stopped)) = stopped {
            if sequence != round.requests {
                return;
            }
            round.left -= usize::from(stopped);
        }
        let next = round.candidates.pop_front().filter(|_| round.left > 0);
        let Some((machine, owner, action)) = next else {
            node.stop_rounds.remove(&key);
            return;
        };
        round.requests += 1;
        let sequence = round.requests;
        self.use_peer(number, owner);
        self.send(number, owner, Packet::StopRequest { round: key, sequence, machine, action }, 0);
        self.schedule.after(OWNER_TIMEOUT, Event::StopTimeout(number, incarnation, key, sequence));
    }

    /// Handles a request to stop an idle Machine, at the Machine's owner. The owner makes the final
    /// decision.
    pub(super) fn on_stop_request(
        &mut self,
        number: NodeNumber,
        from: NodeNumber,
        (round, sequence): (u64, u32),
        id: MachineId,
        action: IdleAction,
    ) {
        let now = self.now();
        let may_stop = self.may_rest(number, id, now).map(|allowed| allowed.min(action)).is_some();
        if !may_stop {
            self.send(number, from, Packet::StopAnswer { round, sequence, stopped: false }, 0);
            return;
        }
        let Some(machine) = self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)) else {
            return;
        };
        if machine.slots.in_flight() == 0 {
            machine.stop_reply = Some((from, round, sequence));
            return self.stop_idle(number, id);
        }
        machine.withdrawn_since = Some(now);
        machine.since = now;
        self.note(format_args!("{id} is withdrawn"));
        self.publish_state(number, id);
        self.send(number, from, Packet::StopAnswer { round, sequence, stopped: true }, 0);
        self.check_withdrawal(number, id, now);
    }

    /// Takes the next step for a Machine, if its withdrawal from the time `since` still lasts.
    pub(super) fn check_withdrawal(&mut self, number: NodeNumber, id: MachineId, since: Micros) {
        let Some(node) = self.nodes.get(&number) else { return };
        if node.machines.get(&id).is_none_or(|machine| machine.withdrawn_since != Some(since)) {
            return;
        }
        let running = node.running_in_group(id).unwrap_or_default();
        match withdrawal_step(id, &running, node.in_flight(id), Duration::from_micros(self.now() - since)) {
            WithdrawalStep::Wait => {
                self.check(invariants::withdrawn_only_while_spare(
                    id,
                    self.reference.may_be_spare(id, self.now()),
                ));
                self.schedule.after(WITHDRAWAL_INTERVAL, Event::CheckWithdrawal(number, id, since));
            }
            WithdrawalStep::Stop => self.stop_idle(number, id),
            WithdrawalStep::Return => self.return_to_service(number, id),
        }
    }

    fn return_to_service(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        let Some(machine) = self.nodes.get_mut(&number).and_then(|node| node.machines.get_mut(&id)) else {
            return;
        };
        if machine.withdrawn_since.take().is_some() {
            machine.since = now;
            self.note(format_args!("{id} returns to service"));
            self.publish_state(number, id);
        }
    }

    fn stop_idle(&mut self, number: NodeNumber, id: MachineId) {
        let now = self.now();
        self.note(format_args!("{id} comes to rest"));
        self.counts.stopped += 1;
        let counts = self.nodes.get(&number).and_then(|node| {
            let machine = node.machines.get(&id)?;
            let least = min_running(&machine.config, node.region);
            let running = self.reference.running(machine.app, node.region)
                + u32::from(machine.withdrawn_since.is_some());
            // The larger of the configured minimum and the minimum from the Machine's creation applies.
            Some((running, machine.min_running.max(least), machine.slots.in_flight()))
        });
        if let Some((running, least, in_flight)) = counts.filter(|_| self.reference.is_settled(now)) {
            self.check(invariants::minimum_keeps_running(id, running - 1, least));
            self.check(invariants::only_idle_machines_stop(id, in_flight));
        }
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(machine) = node.machines.get_mut(&id) else { return };
        machine.should_run = false;
        machine.incarnation += 1;
        machine.state = MachineState::Stopping;
        machine.since = now;
        self.schedule.after(STOP_TIME, Event::ProcessChanged(number, id, machine.incarnation));
        self.publish_state(number, id);
    }

    fn may_rest(&mut self, number: NodeNumber, id: MachineId, now: Micros) -> Option<IdleAction> {
        let interval = Duration::from_micros(self.setup.autostop_interval);
        let node = self.nodes.get_mut(&number)?;
        let observation = node.observe(id, now)?;
        let machine = node.machines.get(&id).filter(|machine| machine.state == MachineState::Started)?;
        let running = node.running_in_group(id)?;
        let instant = |at: Micros| -> Instant { self.clock.instant(at) };
        let is_long_ago = |since| instant(now).saturating_duration_since(instant(since)) >= interval;
        let own = MachineActivity {
            in_flight: machine.slots.in_flight(),
            soft_limit: machine.config.services.first()?.limits().soft,
            has_datagrams: false,
            settled: is_long_ago(machine.since),
            quiet: is_long_ago(observation.quiet_since),
        };
        check_stop(id, &running, own).ok()
    }

    /// Resumes the first request of each queue if it waits for a start, because the edge's cluster view changed.
    pub(super) fn wake_start_waiters(&mut self, edge: NodeNumber) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let Some(incarnation) = node.incarnation else { return };
        let mut waiting = Vec::new();
        for (request, open_request) in &node.open_requests {
            let is_first = || open_request.routing.place().is_some_and(crate::queue::QueueGuard::is_first);
            if open_request.routing.awaits_start() && open_request.attempt.is_none() && is_first() {
                waiting.push((*request, open_request.routing.progress().waits));
            }
        }
        for (request, wait) in waiting {
            self.schedule.after(0, Event::Resume(edge, incarnation, request, Some(wait), WakeReason::Poll));
        }
    }
}

impl crate::node::Node {
    /// The Machines that take requests in the process group of one of this node's Machines.
    fn running_in_group(&self, id: MachineId) -> Option<Vec<Running>> {
        let machine = self.machines.get(&id)?;
        let app = self.cluster_view.apps.get(&machine.app)?;
        let mut groups = stop::running(app, self.region, &self.cluster_view, |id| self.in_flight(id));
        groups.remove(&machine.config.process_group())
    }

    /// Records the admitted requests and the requests in flight of a Machine.
    fn observe(&mut self, id: MachineId, now: Micros) -> Option<IdleObservation> {
        let slots = &self.machines.get(&id)?.slots;
        let taken = slots.total_acquired();
        let busy = slots.in_flight() > 0;
        let fresh = IdleObservation { taken, busy, quiet_since: now };
        let observation = self.observations.entry(id).or_insert(fresh);
        if observation.taken != taken || observation.busy || busy {
            *observation = fresh;
        }
        Some(*observation)
    }
}
