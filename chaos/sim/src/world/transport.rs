//! Transport of packets between nodes, except those of gossip and the cluster store.

use std::sync::Arc;

use skein_model::NodeNumber;

use super::{Event, Packet, World};
use crate::net::{Class, IDLE_TIMEOUT};
use crate::schedule::{MS, Micros};

/// The time between two attempts to send a stream over a link that is cut.
const RETRY_DELAY: Micros = 100 * MS;

impl World {
    /// Sends a packet. Probes and hints are datagrams, all other packets use streams. The packet arrives at
    /// `not_before` at the earliest. Returns the time of its arrival, or `not_before` if it is lost or sent
    /// again later.
    pub(super) fn send(
        &mut self,
        from: NodeNumber,
        to: NodeNumber,
        mut packet: Packet,
        not_before: Micros,
    ) -> Micros {
        let now = self.now();
        if let Some(node) = self.nodes.get(&from) {
            if let Some(false_load) = node.false_load {
                packet.replace_load(false_load);
            }
            if !matches!(packet, Packet::Pong(_))
                && let Some(peer) = node.peers.get(to)
            {
                peer.message_sent();
            }
        }
        self.deliver(from, to, packet, not_before, now)
    }

    pub(super) fn deliver(
        &mut self,
        from: NodeNumber,
        to: NodeNumber,
        packet: Packet,
        not_before: Micros,
        since: Micros,
    ) -> Micros {
        let now = self.now();
        // Hints can be lost, delayed and duplicated. This is a harder test than the streams that production
        // uses.
        let hint = matches!(packet, Packet::SlotFree { .. } | Packet::SlotFreeAnswer { .. });
        let probe = hint || matches!(packet, Packet::Ping(_) | Packet::Pong(_));
        let class = if probe { Class::Datagram } else { Class::Stream };
        if !probe && from != to && self.network.rule(from, to).cut {
            if now - since < IDLE_TIMEOUT {
                self.schedule.after(RETRY_DELAY, Event::Resend { from, to, packet, not_before, since });
            } else {
                self.close_connection(from, to);
            }
            return not_before;
        }
        let arrivals = if from == to { vec![now] } else { self.network.send(now, from, to, class, 300) };
        let mut last = not_before;
        for at in arrivals {
            last = at.max(not_before);
            self.schedule.at(last, Event::Packet { from, to, packet: packet.clone() });
        }
        last
    }

    pub(super) fn on_packet(&mut self, from: NodeNumber, to: NodeNumber, packet: Packet) {
        let Some(packet) = self.relay_answer(to, from, packet) else { return };
        match packet {
            Packet::Ping(at) => drop(self.send(to, from, Packet::Pong(at), 0)),
            Packet::Pong(at) => {
                let now = self.now();
                if let Some(peer) = self.nodes.get(&to).and_then(|node| node.peers.get(from)) {
                    peer.record_rtt(now - at);
                }
                self.on_connected(to, from);
                self.send_waiting_relays(to, from);
            }
            Packet::Open(open) => match open.relay_to.filter(|target| *target != to) {
                Some(target) => self.relay(to, from, target, open),
                None => self.open(to, from, open),
            },
            Packet::Admitted { request, attempt, load } => self.on_admitted(to, request, attempt, load),
            Packet::Refused { request, attempt, reason, load } => {
                self.on_refused(to, request, attempt, reason, load);
            }
            Packet::Head { request, attempt, load, instruction } => {
                self.on_response_head(to, request, attempt, load, instruction);
            }
            Packet::Reset { request, attempt, code, reached_app } => {
                self.on_reset(to, request, attempt, code, reached_app);
            }
            Packet::SlotFree { hint, app, machine, load } => {
                self.handle_hint(from, to, hint, app, machine, load)
            }
            Packet::SlotFreeAnswer { hint, waits } => self.on_hint_answer(to, hint, waits),
            Packet::Demand(app, region, demand) => self.on_demand(to, from, app, region, demand),
            Packet::StartRequest(machine) => self.on_start_request(to, from, machine),
            Packet::StartAnswer { machine, begun } => self.on_start_answer(to, machine, begun),
            Packet::StopRequest { round, sequence, machine, action } => {
                self.on_stop_request(to, from, (round, sequence), machine, action)
            }
            Packet::StopAnswer { round, sequence, stopped } => {
                self.continue_stop_round(to, round, Some((sequence, stopped)))
            }
            Packet::GetConfig(hash) => {
                let machines = self.nodes.get(&to).map(|node| &node.machines);
                let machine = machines.and_then(|all| all.values().find(|machine| machine.hash == hash));
                if let Some(config) = machine.map(|machine| Arc::clone(&machine.config)) {
                    self.send(to, from, Packet::Config(hash, config), 0);
                }
            }
            Packet::Config(hash, config) => {
                self.unfolded_machine_configs.entry(to).or_default().push((hash, config));
                self.fold_soon(to);
            }
        }
    }
}
