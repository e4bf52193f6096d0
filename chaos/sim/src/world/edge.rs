//! The edge's side of requests: sends attempts and passes their results to the request.

use skein_model::NodeNumber;
use skein_model::code::ErrorCode;
use skein_model::wire::RefuseReason;
use skein_routing::retry::Failure;
use skein_routing::routing;
use skein_routing::routing::AttemptTarget;

use super::{Event, Packet, Preamble, World};
use crate::invariants;
use crate::node::Attempt;
use crate::peers::PROBE_INTERVAL;
use crate::reference::Cause;
use crate::request::{End, Failed, Next};
use crate::schedule::SECOND;

/// The timeout for opening a connection: the backhaul's `dial_timeout`.
pub(super) const DIAL_TIMEOUT: u64 = 3 * SECOND;

impl World {
    /// Advances a request: starts its next attempt, lets it wait, or ends it.
    pub(super) fn advance(&mut self, edge: NodeNumber, request: u64) {
        let Some(open_request) =
            self.nodes.get_mut(&edge).and_then(|node| node.open_requests.get_mut(&request))
        else {
            return;
        };
        let next = open_request.routing.step();
        self.record(edge, request);
        self.start_demand_reports(edge);
        match next {
            Next::Attempt(target) => self.attempt(edge, request, &target),
            Next::Wait => {}
            Next::End(end) => self.end_request(edge, request, end),
        }
        self.wake(edge);
    }

    /// Checks the recorded actions of a request and reports them to the reference model.
    pub(super) fn record(&mut self, edge: NodeNumber, request: u64) {
        let open_request = self.nodes.get(&edge).and_then(|node| node.open_requests.get(&request));
        let actions =
            open_request.map(|open_request| open_request.routing.take_actions()).unwrap_or_default();
        actions.into_iter().for_each(|action| self.record_action(edge, request, action));
    }

    fn end_request(&mut self, edge: NodeNumber, request: u64, end: End) {
        let now = self.now();
        let Some(open_request) =
            self.nodes.get_mut(&edge).and_then(|node| node.open_requests.remove(&request))
        else {
            return;
        };
        let client = open_request.routing.client.clone();
        self.reference.record_held_request(now, &client, false);
        if let End::Answered(machine) = end {
            self.counts.answered += 1;
            self.note(format_args!("request {request} at {edge}: answered by {machine}"));
            return self.on_request_end(edge, request, open_request.routing);
        }
        self.counts.failed += 1;
        let text = match end {
            End::Code(code) => code.as_str(),
            End::NoApp | End::Answered(_) => "no app",
        };
        let confirmed = {
            let progress = open_request.routing.progress();
            let times = (progress.loaded, now);
            self.reference.confirm_request_failure(edge, end, &client, &progress, &self.regions, times)
        };
        match &confirmed {
            Ok(cause) => self.note(format_args!("request {request} at {edge}: {text}, {cause}")),
            Err(why) => self.note(format_args!("request {request} at {edge}: {text}, but {why}")),
        }
        self.count(text, &confirmed);
        self.check(invariants::failure_has_cause(request, text, confirmed));
        self.on_request_end(edge, request, open_request.routing);
    }

    fn count(&mut self, what: &'static str, confirmed: &Cause) {
        if let Ok(cause) = confirmed {
            *self.incidents.entry((what, *cause)).or_default() += 1;
        }
    }

    fn attempt(&mut self, edge: NodeNumber, request: u64, attempt_target: &AttemptTarget) {
        let now = self.now();
        let target = attempt_target.machine.node;
        let machine = attempt_target.machine.record.id;
        if let Some(via) = attempt_target.via {
            let troubled = self.reference.may_be_disconnected(edge, target, now);
            self.check(invariants::relayed_around_trouble(edge, target, troubled));
            self.note(format_args!("request {request} at {edge}: through {via} to {target}"));
        }
        let to = attempt_target.next_hop();
        let peer_incarnation = self.nodes.get(&to).and_then(|node| node.incarnation);
        let Some(node) = self.nodes.get_mut(&edge) else { return };
        let Some(open_request) = node.open_requests.get_mut(&request) else { return };
        let number = open_request.routing.progress().attempts;
        if let Some(peer) = attempt_target.via.and_then(|_| node.peers.get(target)) {
            peer.record_relay_start();
        }
        let connected = match node.peers.get(to) {
            Some(peer) => {
                peer.mark_used();
                peer.is_connected()
            }
            None => true,
        };
        let attempt = Attempt {
            number,
            target,
            node: to,
            admitted: false,
            sent: connected,
            incarnation: peer_incarnation,
        };
        open_request.attempt = Some(attempt);
        let client = &open_request.routing.client;
        let open = Preamble {
            request,
            attempt: number,
            edge,
            relay_to: attempt_target.via.map(|_| target),
            hops: 0,
            replays: open_request.routing.replays(),
            app: attempt_target.app,
            machine,
            post: client.post,
            takes: client.takes,
            // Only the first Machine that serves the request returns a replay instruction.
            instruction: client.instruction.clone().filter(|_| open_request.routing.replays() == 0),
        };
        open_request.open = Some(open.clone());
        open_request.attempt_start = now;
        let incarnation = node.incarnation;
        if connected {
            self.send(edge, to, Packet::Open(open), 0);
        } else {
            // Opening a connection takes a round trip, which a ping and its pong stand for.
            self.send(edge, to, Packet::Ping(now), 0);
            if let Some(incarnation) = incarnation {
                self.schedule.after(DIAL_TIMEOUT, Event::Silent(edge, incarnation, request, number));
            }
        }
        if to != edge {
            self.watch(edge, to, request, number);
        }
    }

    /// Schedules a check of a peer for the time at which it can become suspect, because a request waits for
    /// it.
    fn watch(&mut self, edge: NodeNumber, peer: NodeNumber, request: u64, attempt: u32) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let at = node.peers.get(peer).and_then(|peer| peer.suspect_at()).unwrap_or(self.now());
        if let Some(incarnation) = node.incarnation {
            self.schedule.at(at, Event::Silent(edge, incarnation, request, attempt));
        }
    }

    /// Handles a new connection to a peer: sends the attempts that waited for it.
    pub(super) fn on_connected(&mut self, edge: NodeNumber, peer: NodeNumber) {
        let incarnation = self.nodes.get(&peer).and_then(|node| node.incarnation);
        let Some(node) = self.nodes.get_mut(&edge) else { return };
        let mut opens = Vec::new();
        for open_request in node.open_requests.values_mut() {
            if let Some(attempt) =
                open_request.attempt.as_mut().filter(|attempt| attempt.node == peer && !attempt.sent)
            {
                attempt.sent = true;
                attempt.incarnation = incarnation;
                opens.extend(open_request.open.clone());
            }
        }
        for open in opens {
            self.send(edge, peer, Packet::Open(open), 0);
        }
    }

    /// Fails the attempts that were sent to an earlier incarnation of a peer: its new connection replaces the
    /// old one. Called for each message from the peer.
    pub(super) fn fail_stale_attempts(&mut self, edge: NodeNumber, peer: NodeNumber) {
        let incarnation = self.nodes.get(&peer).and_then(|node| node.incarnation);
        let Some(node) = self.nodes.get(&edge) else { return };
        let stale = |open_request: &crate::node::OpenRequest| {
            open_request
                .attempt
                .as_ref()
                .is_some_and(|a| a.node == peer && a.sent && a.incarnation != incarnation)
        };
        let stale: Vec<u64> = node
            .open_requests
            .iter()
            .filter(|(_, open_request)| stale(open_request))
            .map(|(id, _)| *id)
            .collect();
        for request in stale {
            let failure = Failure::Broken { code: ErrorCode::PU03, reached_app: true };
            self.fail(edge, request, failure, None);
        }
        self.fail_relayed(edge, |relayed| relayed.to == peer && relayed.incarnation != incarnation);
    }

    fn current_attempt(&mut self, edge: NodeNumber, request: u64, number: u32) -> Option<&mut Attempt> {
        let open_request = self.nodes.get_mut(&edge)?.open_requests.get_mut(&request)?;
        open_request.attempt.as_mut().filter(|attempt| attempt.number == number)
    }

    fn fail(&mut self, edge: NodeNumber, request: u64, failure: Failure, load: Option<u32>) {
        self.fail_as(edge, request, routing::Failed { load, ..routing::Failed::new(failure) });
    }

    fn fail_as(&mut self, edge: NodeNumber, request: u64, failed: routing::Failed) {
        let now = self.now();
        let failure = failed.failure;
        self.note(format_args!("request {request} at {edge}: attempt failed, {failure:?}"));
        let Some(open_request) =
            self.nodes.get_mut(&edge).and_then(|node| node.open_requests.get_mut(&request))
        else {
            return;
        };
        let (Some(open), Some(attempt)) = (&open_request.open, open_request.attempt.take()) else { return };
        let via = (attempt.node != attempt.target).then_some(attempt.node);
        let machine = open.machine;
        let node = attempt.target;
        let at = open_request.attempt_start;
        open_request.routing.on_failure(failed, via, at);
        let deadline = open_request.routing.client.deadline;
        let failed = Failed { machine, node, via, at, failure };
        let confirmed = self.reference.confirm_attempt_failure(edge, &failed, deadline, now);
        self.count("attempt", &confirmed);
        self.check(invariants::failure_has_cause(request, "a failed attempt", confirmed));
        self.advance(edge, request);
    }

    /// Records whether an attempt reached its target through another node, if it was relayed.
    fn record_relay(&self, edge: NodeNumber, request: u64, reached: bool) {
        let Some(node) = self.nodes.get(&edge) else { return };
        let attempt = node.open_requests.get(&request).and_then(|open_request| open_request.attempt.as_ref());
        let target = attempt.filter(|attempt| attempt.node != attempt.target).map(|attempt| attempt.target);
        if let Some(peer) = target.and_then(|target| node.peers.get(target)) {
            peer.record_relay_end(reached);
        }
    }

    pub(super) fn on_admitted(&mut self, edge: NodeNumber, request: u64, number: u32, load: u32) {
        let ms = self.clock.ms();
        let Some(attempt) = self.current_attempt(edge, request, number).filter(|attempt| !attempt.admitted)
        else {
            return;
        };
        attempt.admitted = true;
        self.record_relay(edge, request, true);
        let Some(node) = self.nodes.get_mut(&edge) else { return };
        let Some(open_request) = node.open_requests.get_mut(&request) else { return };
        if let Some(open) = &open_request.open {
            node.estimates.borrow_mut().get_or_create(open.machine).record_worker_count(load, ms);
        }
        self.on_request_admitted(edge, request);
        let open_request = self.nodes.get_mut(&edge).and_then(|node| node.open_requests.get_mut(&request));
        if let Some(open_request) = open_request {
            open_request.routing.on_admitted();
        }
        self.wake(edge);
    }

    pub(super) fn on_refused(
        &mut self,
        edge: NodeNumber,
        request: u64,
        number: u32,
        reason: RefuseReason,
        load: u32,
    ) {
        if self.current_attempt(edge, request, number).is_some_and(|attempt| !attempt.admitted) {
            self.record_relay(edge, request, reason != RefuseReason::Unreachable);
            self.fail(edge, request, Failure::Refused(reason), reason.knows_load().then_some(load));
        }
    }

    pub(super) fn on_response_head(
        &mut self,
        edge: NodeNumber,
        request: u64,
        number: u32,
        load: u32,
        instruction: Option<String>,
    ) {
        // Streams are ordered, so the worker must have admitted the request before it answers.
        if self.current_attempt(edge, request, number).is_some() {
            if let Some(instruction) = &instruction {
                self.note(format_args!("request {request} at {edge}: fly-replay: {instruction}"));
            }
            let open_request =
                self.nodes.get_mut(&edge).and_then(|node| node.open_requests.get_mut(&request));
            let Some(open_request) = open_request else { return };
            open_request.attempt = None;
            let end = open_request.routing.on_answer(load, instruction);
            self.record(edge, request);
            match end {
                Some(end) => {
                    self.end_request(edge, request, end);
                    self.wake(edge);
                }
                None => self.advance(edge, request),
            }
        }
    }

    pub(super) fn on_reset(
        &mut self,
        edge: NodeNumber,
        request: u64,
        number: u32,
        code: ErrorCode,
        reached_app: bool,
    ) {
        if self.current_attempt(edge, request, number).is_some() {
            self.fail(edge, request, Failure::Broken { code, reached_app }, None);
        }
    }

    /// Abandons an attempt if its peer has been silent for too long.
    pub(super) fn check_silence(&mut self, edge: NodeNumber, request: u64, number: u32) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&edge) else { return };
        let Some(open_request) = node.open_requests.get_mut(&request) else { return };
        let Some(attempt) = open_request.attempt.as_ref().filter(|attempt| attempt.number == number) else {
            return;
        };
        let Some(peer) = node.peers.get(attempt.node) else { return };
        let next_hop = attempt.node;
        let sent = attempt.sent;
        let is_suspect = peer.suspect_at().is_none();
        let has_timed_out = !sent && now >= open_request.attempt_start + DIAL_TIMEOUT;
        let can_repeat = !(sent && open_request.routing.client.post);
        let is_abandoned = is_suspect && open_request.routing.may_abandon(can_repeat);
        let is_stale = open_request.routing.has_other_path();
        self.record(edge, request);
        let failure = if sent {
            Failure::Broken { code: ErrorCode::PU03, reached_app: true }
        } else {
            Failure::Unreachable
        };
        if is_abandoned || has_timed_out {
            self.fail_as(
                edge,
                request,
                routing::Failed {
                    is_stale,
                    is_budget_charged: is_abandoned,
                    ..routing::Failed::new(failure)
                },
            );
        } else if !is_suspect && can_repeat {
            self.watch(edge, next_hop, request, number);
        }
    }

    /// Handles the deadline of a request that no Machine has admitted.
    pub(super) fn on_deadline(&mut self, edge: NodeNumber, request: u64) {
        let open_request = self.nodes.get(&edge).and_then(|node| node.open_requests.get(&request));
        let waits = open_request
            .and_then(|open_request| open_request.attempt.as_ref())
            .map(|attempt| (attempt.admitted, attempt.sent));
        match waits {
            Some((false, true)) => {
                self.fail(edge, request, Failure::Broken { code: ErrorCode::PU03, reached_app: true }, None);
            }
            Some((false, false)) => self.fail(edge, request, Failure::Unreachable, None),
            Some((true, _)) | None => {}
        }
    }

    /// Probes the peers that are in use, closes connections that have timed out, and requests missing
    /// configurations.
    pub(super) fn probe(&mut self, number: NodeNumber, incarnation: u64) {
        let now = self.now();
        self.schedule.after(PROBE_INTERVAL, Event::Probe(number, incarnation));
        let Some(node) = self.nodes.get(&number) else { return };
        let waits = |peer: NodeNumber| {
            let edge = node
                .open_requests
                .values()
                .any(|open_request| open_request.attempt.as_ref().is_some_and(|a| a.node == peer));
            let relayed = node.relayed.values().any(|relayed| relayed.to == peer || relayed.edge == peer);
            edge || relayed || node.served_requests.values().any(|work| work.from.0 == peer)
        };
        let mut probed = Vec::new();
        let mut lost = Vec::new();
        for (peer, connection) in node.peers.iter() {
            if connection.needs_probe(waits(peer)) {
                probed.push(peer);
            }
            if connection.close_if_timed_out() {
                lost.push(peer);
            }
        }
        for peer in probed {
            self.send(number, peer, Packet::Ping(now), 0);
        }
        for peer in lost {
            self.on_connection_lost(number, peer);
        }
        self.request_configs(number);
    }

    /// Handles a lost connection to a peer: all attempts and relayed requests sent over it fail.
    fn on_connection_lost(&mut self, number: NodeNumber, peer: NodeNumber) {
        let Some(node) = self.nodes.get(&number) else { return };
        let broken = node.open_requests.iter().filter(|(_, open_request)| {
            open_request.attempt.as_ref().is_some_and(|attempt| attempt.node == peer && attempt.sent)
        });
        let broken: Vec<u64> = broken.map(|(request, _)| *request).collect();
        for request in broken {
            let failure = Failure::Broken { code: ErrorCode::PU03, reached_app: true };
            self.fail(number, request, failure, None);
        }
        self.fail_relayed(number, |relayed| relayed.to == peer);
    }

    /// Closes a connection after a stream to the peer was not acknowledged for the idle timeout. The peer
    /// has received nothing and has closed its side, so anything that is sent later is rejected.
    pub(super) fn close_connection(&mut self, number: NodeNumber, peer: NodeNumber) {
        if let Some(connection) = self.nodes.get(&number).and_then(|node| node.peers.get(peer)) {
            connection.mark_closed();
        }
        self.on_connection_lost(number, peer);
    }
}
