//! Handles one event, and the changes in gossip and the cluster store that result from it.

use std::sync::Arc;

use skein_model::NodeNumber;

use super::{Event, World};
use crate::input::Reply;
use crate::{gossipers, store};

impl World {
    pub(super) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Input(position) => {
                if let Some((index, (_, input))) = self.trace.get(position).copied() {
                    self.note(format_args!("[{index}] {input}"));
                    self.counts.last_input_index = index;
                    self.apply(index, input);
                }
            }
            Event::ClientRequest { edge, app, post, takes } => {
                self.request(edge, app, post, takes, Reply::Plain)
            }
            Event::Gossip(event) => {
                if let gossipers::Event::Arrive { from, to, .. } = &event {
                    self.record_heard(*to, *from);
                }
                let mut later = Vec::new();
                self.gossip.handle(self.schedule.now(), event, &mut self.network, &mut later);
                self.put_gossip(later);
            }
            Event::Store(event) => {
                let number = event.node();
                let mut later = Vec::new();
                let ended = self.store.handle(self.schedule.now(), event, &mut self.network, &mut later);
                self.put_store(later);
                if let Some((request, answer)) = ended {
                    self.note(format_args!("store at {number}: write {} is {answer:?}", request.0));
                }
            }
            Event::Packet { from, to, packet } => {
                if self.nodes.get(&to).is_some_and(|node| node.incarnation.is_some()) {
                    self.record_heard(to, from);
                    self.on_packet(from, to, packet);
                }
            }
            Event::Resend { from, to, packet, not_before, since } => {
                if self.nodes.get(&from).is_some_and(|node| node.incarnation.is_some()) {
                    self.deliver(from, to, packet, not_before, since);
                }
            }
            Event::Fold(number, incarnation) if self.is_current(number, incarnation) => self.fold(number),
            Event::Probe(number, incarnation) if self.is_current(number, incarnation) => {
                self.check_ages(number);
                self.check_recoveries(number);
                self.probe(number, incarnation);
            }
            Event::Served(number, incarnation, work) if self.is_current(number, incarnation) => {
                self.on_served(number, work)
            }
            Event::ProcessChanged(number, machine, incarnation) => {
                self.on_process_change(number, machine, incarnation)
            }
            Event::Silent(number, incarnation, request, attempt) if self.is_current(number, incarnation) => {
                self.check_silence(number, request, attempt);
            }
            Event::Late(number, incarnation, request) if self.is_current(number, incarnation) => {
                self.on_deadline(number, request)
            }
            Event::HintTimeout(number, incarnation, hint) if self.is_current(number, incarnation) => {
                self.on_hint_answer(number, hint, false)
            }
            Event::SendDemand(number, incarnation, key, first) if self.is_current(number, incarnation) => {
                self.send_demand(number, key, first)
            }
            Event::CheckIdle(number, incarnation) if self.is_current(number, incarnation) => {
                self.check_idle(number, incarnation)
            }
            Event::StopTimeout(number, incarnation, round, sequence)
                if self.is_current(number, incarnation) =>
            {
                self.continue_stop_round(number, round, Some((sequence, false)));
            }
            Event::RelayConnectTimeout(number, incarnation, key) if self.is_current(number, incarnation) => {
                self.on_relay_connect_timeout(number, key)
            }
            Event::Resume(number, incarnation, request, wait, reason)
                if self.is_current(number, incarnation) =>
            {
                self.resume(number, request, wait, reason);
            }
            Event::Fold(..)
            | Event::Probe(..)
            | Event::Served(..)
            | Event::Silent(..)
            | Event::Late(..)
            | Event::HintTimeout(..)
            | Event::RelayConnectTimeout(..)
            | Event::SendDemand(..)
            | Event::CheckIdle(..)
            | Event::StopTimeout(..)
            | Event::Resume(..) => {}
            Event::CheckWithdrawal(number, machine, since) => self.check_withdrawal(number, machine, since),
            Event::ProbeCheck(number, machine) => self.probe_check(number, machine),
            Event::PublishHealth(number, machine) => self.publish_health(number, machine),
            Event::HealAll => self.heal_all(),
            Event::CompareViews => self.compare_views(),
        }
    }

    pub(super) fn is_current(&self, number: NodeNumber, incarnation: u64) -> bool {
        self.nodes.get(&number).is_some_and(|node| node.incarnation == Some(incarnation))
    }

    pub(super) fn record_heard(&mut self, number: NodeNumber, from: NodeNumber) {
        if let Some(peer) = self.nodes.get(&number).and_then(|node| node.peers.get(from)) {
            peer.record_packet();
        }
        self.fail_stale_attempts(number, from);
    }

    pub(super) fn put_gossip(&mut self, later: gossipers::FutureEvents) {
        for (at, event) in later {
            self.schedule.at(at, Event::Gossip(event));
        }
    }

    pub(super) fn put_store(&mut self, later: store::FutureEvents) {
        for (at, event) in later {
            self.schedule.at(at, Event::Store(event));
        }
    }

    /// Handles the changes in gossip and the cluster store that the event at `number` made.
    pub(super) fn process_changes(&mut self, number: Option<NodeNumber>) {
        let now = self.now();
        if let Some(number) = number {
            self.apply_news(number);
        }
        let mut later = Vec::new();
        self.gossip.process_changes(now, &mut later);
        self.put_gossip(later);
    }

    /// Applies news from gossip and the cluster store at a node: updates the seeds of gossip, and schedules
    /// a fold.
    pub(super) fn apply_news(&mut self, number: NodeNumber) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(handles) = node.handles.as_mut() else { return };
        if handles.nodes.has_changed().is_ok_and(|changed| changed) {
            let state = Arc::clone(&handles.nodes.borrow_and_update().1);
            let others = state.nodes().map(|other| other.number).filter(|other| *other != number);
            handles.membership.set_seeds(others.collect());
            state.apps().for_each(|app| self.reference.add_app(now, app.id));
        }
        if handles.has_changes() {
            self.fold_soon(number);
        }
    }
}
