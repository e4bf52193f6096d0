//! Relays requests for edges that cannot reach a Machine's node, as the edge's `relay_stream` does.

use skein_model::NodeNumber;
use skein_model::code::ErrorCode;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::RefuseReason;

use super::edge::DIAL_TIMEOUT;
use super::{Event, Packet, Preamble, World};
use crate::invariants;
use crate::node::RelayedRequest;

impl World {
    /// Handles a request that must be relayed to another node.
    pub(super) fn relay(&mut self, number: NodeNumber, from: NodeNumber, to: NodeNumber, open: Preamble) {
        let now = self.now();
        let key = (open.request, open.attempt);
        let times = self.reference.record_relay(key);
        self.check(invariants::relayed_once(open.request, times));
        self.note(format_args!("request {} of {}: {number} relays it to {to}", open.request, open.edge));
        let Some(node) = self.nodes.get(&number) else { return };
        let refusal = match open.hops {
            0 if node.peers.suspect(to) => Some(RefuseReason::Unreachable),
            0 => None,
            _ => Some(RefuseReason::Hops),
        };
        let (request, attempt) = key;
        if let Some(reason) = refusal {
            self.send(number, from, Packet::Refused { request, attempt, reason, load: 0 }, 0);
            return;
        }
        let connected = node.peers.get(to).is_none_or(|peer| {
            peer.mark_used();
            peer.is_connected()
        });
        let incarnation = node.incarnation;
        let peer_incarnation = self.nodes.get(&to).and_then(|node| node.incarnation);
        let open = Preamble { relay_to: None, hops: open.hops.saturating_add(1), ..open };
        let waiting = (!connected).then(|| open.clone());
        let relayed =
            RelayedRequest { edge: from, to, open: waiting, incarnation: peer_incarnation, not_before: 0 };
        if let Some(node) = self.nodes.get_mut(&number) {
            node.relayed.insert(key, relayed);
        }
        if connected {
            self.send(number, to, Packet::Open(open), 0);
        } else {
            self.send(number, to, Packet::Ping(now), 0);
            incarnation.into_iter().for_each(|incarnation| {
                self.schedule.after(DIAL_TIMEOUT, Event::RelayConnectTimeout(number, incarnation, key))
            });
        }
    }

    /// Handles a new connection to a peer: relays the requests that waited for it.
    pub(super) fn send_waiting_relays(&mut self, number: NodeNumber, to: NodeNumber) {
        let incarnation = self.nodes.get(&to).and_then(|node| node.incarnation);
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let mut opens = Vec::new();
        for relayed in node.relayed.values_mut().filter(|relayed| relayed.to == to) {
            if let Some(open) = relayed.open.take() {
                relayed.incarnation = incarnation;
                opens.push(open);
            }
        }
        for open in opens {
            self.send(number, to, Packet::Open(open), 0);
        }
    }

    /// Handles the timeout of a connection for a relayed request.
    pub(super) fn on_relay_connect_timeout(&mut self, number: NodeNumber, key: (u64, u32)) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        if node.relayed.get(&key).is_some_and(|relayed| relayed.open.is_some())
            && let Some(relayed) = node.relayed.remove(&key)
        {
            let (request, attempt) = key;
            let refused = Packet::Refused { request, attempt, reason: RefuseReason::Unreachable, load: 0 };
            self.send(number, relayed.edge, refused, 0);
        }
    }

    /// Forwards an answer to the edge if it belongs to a relayed request. Otherwise returns the packet.
    pub(super) fn relay_answer(
        &mut self,
        number: NodeNumber,
        from: NodeNumber,
        packet: Packet,
    ) -> Option<Packet> {
        let Some(key) = packet.answered_attempt() else { return Some(packet) };
        let Some(node) = self.nodes.get_mut(&number) else { return Some(packet) };
        let Some(relayed) = node.relayed.get(&key).filter(|relayed| relayed.to == from) else {
            return Some(packet);
        };
        let edge = relayed.edge;
        let not_before = relayed.not_before;
        let over = !matches!(packet, Packet::Admitted { .. });
        if over {
            node.relayed.remove(&key);
        }
        let at = self.send(number, edge, packet, not_before);
        if let Some(relayed) = self.nodes.get_mut(&number).and_then(|node| node.relayed.get_mut(&key)) {
            relayed.not_before = at;
        }
        None
    }

    /// Fails the relayed requests for which `lost` is true, after a connection was lost or a peer
    /// restarted.
    pub(super) fn fail_relayed(&mut self, number: NodeNumber, lost: impl Fn(&RelayedRequest) -> bool) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let broken = node.relayed.iter().filter(|(_, relayed)| relayed.open.is_none() && lost(relayed));
        let broken: Vec<(u64, u32)> = broken.map(|(key, _)| *key).collect();
        let broken: Vec<_> =
            broken.into_iter().filter_map(|key| Some((key, node.relayed.remove(&key)?))).collect();
        for ((request, attempt), RelayedRequest { edge, not_before, .. }) in broken {
            let reset = Packet::Reset { request, attempt, code: ErrorCode::PU03, reached_app: true };
            self.send(number, edge, reset, not_before);
        }
    }
}
