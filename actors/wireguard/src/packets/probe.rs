//! Detects packet loss in the tunnel between two nodes.
//!
//! While the tunnel is in use, each end sends a probe every [`INTERVAL`] that tells how long ago it last
//! heard the other end. A node that receives a probe from an end that hears nothing knows that its own
//! packets are lost.

use std::net::SocketAddr;
use std::time::Duration;

use skein_model::id::NodeNumber;
use skein_model::sixpn::PrivateAddress;

pub use super::packet::NETWORK;
use super::reply;
use super::transport::{TransportPacket, read as parse};

/// The interval between probes.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// The time without probes after which packets count as lost, in milliseconds. With a random loss of 5%, this
/// happens once in 10,000 cases.
const SILENT_MS: u64 = 1_900;
/// The UDP port of probes. No program listens on it.
const PORT: u16 = 1;
/// The UDP port of the message that a node closes its tunnels.
const CLOSING_PORT: u16 = 3;

/// Encodes a probe. `heard_ms` is the time since `from` last heard `to`, if ever.
pub fn write(from: NodeNumber, to: NodeNumber, heard_ms: Option<u64>) -> Option<Vec<u8>> {
    message(from, to, PORT, &heard_ms.unwrap_or(u64::MAX).to_be_bytes())
}

/// Encodes the message that the process of `from` ends, and its session with it.
pub fn write_closing(from: NodeNumber, to: NodeNumber) -> Option<Vec<u8>> {
    message(from, to, CLOSING_PORT, &[])
}

pub fn is_closing(bytes: &[u8]) -> bool {
    payload(bytes, CLOSING_PORT).is_some()
}

/// Encodes a message between two nodes: a datagram whose port tells its kind.
pub(super) fn message(from: NodeNumber, to: NodeNumber, port: u16, payload: &[u8]) -> Option<Vec<u8>> {
    reply::datagram(node_address(from, port), node_address(to, port), payload)
}

/// The payload of a [`message`] with this port; `None` for any other packet.
pub(super) fn payload(bytes: &[u8], port: u16) -> Option<&[u8]> {
    let TransportPacket::Udp { addresses, payload } = parse(bytes) else { return None };
    (addresses.to.port() == port).then_some(payload)
}

/// The address of a node itself, with this port.
fn node_address(node: NodeNumber, port: u16) -> SocketAddr {
    SocketAddr::new(PrivateAddress { network: NETWORK, node, number: 0 }.address().into(), port)
}

/// Decodes the `heard_ms` of a probe. Returns `None` if the packet is not a probe.
pub fn read(bytes: &[u8]) -> Option<Option<u64>> {
    let heard = u64::from_be_bytes(payload(bytes, PORT)?.try_into().ok()?);
    Some((heard != u64::MAX).then_some(heard))
}

/// Whether a probe needs an immediate answer. An end whose tunnel is idle sends no probes by itself, but it
/// answers. The answer reports a time below [`INTERVAL`], so it needs no answer itself.
pub fn wants_answer(peer_heard_ms: Option<u64>) -> bool {
    peer_heard_ms.is_none_or(|heard| u128::from(heard) >= INTERVAL.as_millis())
}

/// The state of the tunnel to another node. Times are in milliseconds of one clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TunnelHealth {
    /// When the first probe was sent since the tunnel was last idle, or since the last loss was detected.
    since_ms: Option<u64>,
    /// When the other end was last heard.
    heard_ms: Option<u64>,
    /// Whether the other end hears nothing from this node.
    lost: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelChange {
    /// The other end is heard but hears nothing. The tunnel must be set up again.
    OneWay,
    /// The other end hears this node again.
    Restored,
}

impl TunnelHealth {
    /// Called for each probe that is sent. Returns its `heard_ms`.
    pub fn probe_sent(&mut self, now_ms: u64) -> Option<u64> {
        self.since_ms.get_or_insert(now_ms);
        self.heard_ms.map(|heard| now_ms.saturating_sub(heard))
    }

    /// Called while the tunnel is idle. No probes are sent, so missing probes do not count as loss.
    pub fn mark_idle(&mut self) {
        *self = Self { lost: self.lost, ..Self::default() };
    }

    /// Called when a handshake has passed in both directions. Earlier silence no longer counts.
    pub fn handshake_ended(&mut self, now_ms: u64) {
        self.since_ms = None;
        self.heard_ms = Some(now_ms);
    }

    /// Called for each probe that is received. `peer_heard_ms` is the time since the other end heard this
    /// node.
    pub fn probe_received(&mut self, peer_heard_ms: Option<u64>, now_ms: u64) -> Option<TunnelChange> {
        self.heard_ms = Some(now_ms);
        let has_probed = self.since_ms.is_some_and(|since| now_ms.saturating_sub(since) > SILENT_MS);
        let hears_nothing = peer_heard_ms.is_none_or(|heard| heard > SILENT_MS);
        match (hears_nothing && has_probed, self.lost) {
            (true, false) => {
                *self = Self { lost: true, since_ms: Some(now_ms), ..*self };
                Some(TunnelChange::OneWay)
            }
            (false, true) if !hears_nothing => {
                self.lost = false;
                Some(TunnelChange::Restored)
            }
            (true | false, _) => None,
        }
    }

    pub fn is_lost(&self) -> bool {
        self.lost
    }

    /// Whether to send packets through an intermediate node: the other end hears nothing, or is not heard
    /// although probes are sent.
    pub fn is_cut(&self, now_ms: u64) -> bool {
        let silent = |since: u64| now_ms.saturating_sub(since) > SILENT_MS;
        self.lost || self.since_ms.is_some_and(silent) && self.heard_ms.is_none_or(silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packets::packet::{Origin, PacketAction, route};

    #[test]
    fn probes_round_trip_and_are_addressed_to_the_node() {
        let one = NodeNumber(1);
        let two = NodeNumber(2);
        for heard in [None, Some(0), Some(7_000)] {
            let bytes = write(one, two, heard).unwrap();
            assert_eq!(read(&bytes), Some(heard));
            let PacketAction::Here { to, .. } = route(&bytes, Origin::Node(one), two) else { panic!() };
            assert_eq!(to.network, NETWORK);
        }
        assert_eq!(read(b"x"), None);
    }

    /// Runs two nodes that send a probe every 500 ms. Probes of `from` are lost while `cut` returns true.
    fn run(cut: impl Fn(u64) -> bool) -> Vec<(u64, TunnelChange)> {
        let mut from = TunnelHealth::default();
        let mut to = TunnelHealth::default();
        let mut changes = Vec::new();
        for now in (0..30_000).step_by(500) {
            let from_heard_ms = from.probe_sent(now);
            let to_heard_ms = to.probe_sent(now);
            if !cut(now) {
                assert_eq!(
                    to.probe_received(from_heard_ms, now),
                    None,
                    "the other direction loses no probes"
                );
            }
            changes.extend(from.probe_received(to_heard_ms, now).map(|change| (now, change)));
        }
        changes
    }

    #[test]
    fn tunnel_is_cut_while_either_end_hears_nothing() {
        let mut tunnel = TunnelHealth::default();
        assert!(!tunnel.is_cut(9_000), "no probe was sent");
        tunnel.probe_sent(10_000);
        assert!(!tunnel.is_cut(10_000 + SILENT_MS) && tunnel.is_cut(10_001 + SILENT_MS));
        tunnel.probe_received(Some(0), 13_000);
        assert!(!tunnel.is_cut(13_000 + SILENT_MS) && tunnel.is_cut(13_001 + SILENT_MS));
        let mut restarted = tunnel;
        restarted.handshake_ended(16_000);
        assert!(!restarted.is_cut(16_000));
        assert_eq!(restarted.probe_received(None, 16_000), None);
        assert_eq!(tunnel.probe_received(None, 16_000), Some(TunnelChange::OneWay));
        assert!(tunnel.is_cut(16_000), "the other end hears nothing");
        assert_eq!(tunnel.probe_received(Some(100), 19_000), Some(TunnelChange::Restored));
        assert!(!tunnel.is_cut(19_000));
        tunnel.mark_idle();
        assert!(!tunnel.is_cut(99_000), "an idle tunnel is not cut");
    }

    /// The packet that began the use was lost, so the other end does not know that the tunnel is in use.
    #[test]
    fn idle_end_answers_probes() {
        let mut from = TunnelHealth::default();
        let mut idle = TunnelHealth::default();
        for now in (10_000..40_000).step_by(500) {
            let sent = from.probe_sent(now);
            assert_eq!(idle.probe_received(sent, now + 40), None);
            if wants_answer(sent) {
                assert!(!wants_answer(Some(0)), "an answer must not cause another answer");
                assert_eq!(from.probe_received(Some(0), now + 80), None);
            }
            assert!(!from.is_cut(now + 100) && !idle.is_cut(now + 100), "{now}");
        }
    }

    #[test]
    fn one_way_loss_is_detected_within_three_seconds() {
        assert_eq!(run(|_| false), []);
        assert_eq!(run(|now| now % 2_000 == 0), [], "single losses are ignored");
        let changes = run(|now| (10_000..20_000).contains(&now));
        let [(lost_ms, TunnelChange::OneWay), (restored_ms, TunnelChange::Restored)] = changes[..] else {
            panic!("{changes:?}")
        };
        assert!(
            (10_000..13_000).contains(&lost_ms) && (20_000..21_000).contains(&restored_ms),
            "{changes:?}"
        );
    }
}
