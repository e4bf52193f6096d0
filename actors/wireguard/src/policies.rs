//! Applies network policies to the packets of this node's Machines.
//!
//! A policy is about who opens a connection. For the packets between Machines this module therefore remembers
//! which side did. It does so only for Machines with policies, so the packets of other Machines need no
//! lookup in this list.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use lru::LruCache;
use skein_model::policy::{Direction, PacketFilter, RuleRef, Transport};
use skein_model::sixpn::PrivateAddress;

use crate::packets::filter::{PacketKind, classify, is_probably_client};
use crate::packets::reply;

/// The maximum number of connections whose direction is remembered, about 100 bytes each. The one unused for
/// longest is forgotten first.
const MAX_CONNECTIONS: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();

/// The filters of this node's Machines with policies, by address.
pub type Filters = BTreeMap<PrivateAddress, Arc<PacketFilter>>;

/// A connection between a Machine and another Machine or peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Connection {
    machine: PrivateAddress,
    protocol: Transport,
    own_port: u16,
    remote: Ipv6Addr,
    remote_port: u16,
}

#[derive(Debug)]
pub(crate) struct Policies {
    filters: ArcSwap<Filters>,
    /// The direction of each connection, which depends on the side that opened it.
    directions: Mutex<LruCache<Connection, Direction>>,
    /// The number of packets that each rule has denied. For a Machine without a network of its own, it counts
    /// connections.
    denied: ArcSwap<BTreeMap<(RuleRef, Direction), Arc<AtomicU64>>>,
}

impl Default for Policies {
    fn default() -> Self {
        Self {
            filters: ArcSwap::default(),
            directions: Mutex::new(LruCache::new(MAX_CONNECTIONS)),
            denied: ArcSwap::default(),
        }
    }
}

impl Policies {
    /// Replaces the filters. The counters of rules that still exist are kept.
    pub(crate) fn set(&self, filters: Filters) {
        let before = self.denied.load();
        let rules = filters.values().flat_map(|filter| filter.closing_rules());
        let counters = rules.map(|(direction, rule)| {
            let key = (rule, direction);
            (key, before.get(&key).map_or_else(Arc::default, Arc::clone))
        });
        self.denied.store(Arc::new(counters.collect()));
        self.filters.store(Arc::new(filters));
    }

    /// Whether the policies of a Machine allow connections to a port outside of the private network, or of
    /// the node's own servers. Counts nothing.
    pub(crate) fn permits_opening(&self, machine: PrivateAddress, port: Option<(Transport, u16)>) -> bool {
        let filters = self.filters.load();
        filters.get(&machine).is_none_or(|filter| filter.denies(Direction::Egress, port).is_none())
    }

    /// Whether a packet of a Machine may leave the private network, or go to the node's own servers.
    /// `is_exempt` tells whether policies do not apply to its destination, and is called only if a policy
    /// denies the port. Counts a denial.
    pub(crate) fn permits_outbound(
        &self,
        machine: PrivateAddress,
        port: Option<(Transport, u16)>,
        is_exempt: impl FnOnce() -> bool,
    ) -> bool {
        self.permits_opening(machine, port) || is_exempt() || self.permits(machine, Direction::Egress, port)
    }

    /// Whether a Machine of this node may accept a connection at a port. Counts a denial.
    pub(crate) fn permits_accepting(&self, machine: PrivateAddress, port: Option<(Transport, u16)>) -> bool {
        self.permits(machine, Direction::Ingress, port)
    }

    /// Whether a Machine may send this packet directly to another Machine or to a peer.
    pub(crate) fn permits_sent(&self, machine: PrivateAddress, to: PrivateAddress, bytes: &[u8]) -> bool {
        self.permits_packet(machine, to, bytes, true)
    }

    /// Whether a Machine may receive this packet directly from another Machine or from a peer.
    pub(crate) fn permits_received(
        &self,
        machine: PrivateAddress,
        from: PrivateAddress,
        bytes: &[u8],
    ) -> bool {
        self.permits_packet(machine, from, bytes, false)
    }

    /// The reset for the receiver of a TCP segment that the policies of `machine` have denied. Without it, a client
    /// would wait forever for a denied response. `direction` is that of the segment.
    ///
    /// A reset carries numbers that the sender chose, so there is one only where the sender may open a connection too.
    pub(crate) fn reset_for_receiver(
        &self,
        machine: PrivateAddress,
        direction: Direction,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        let PacketKind::Flow { protocol: Transport::Tcp, target, begins: false, .. } = classify(bytes) else {
            return None;
        };
        let denial = self.filters.load().get(&machine)?.denies(direction, Some((Transport::Tcp, target)));
        if denial.is_some() { None } else { reply::reset_instead(bytes) }
    }

    fn permits(&self, machine: PrivateAddress, direction: Direction, port: Option<(Transport, u16)>) -> bool {
        let filters = self.filters.load();
        let denied_by = filters.get(&machine).and_then(|filter| filter.denies(direction, port));
        if let Some(rule) = denied_by
            && let Some(count) = self.denied.load().get(&(rule, direction))
        {
            count.fetch_add(1, Ordering::Relaxed);
        }
        denied_by.is_none()
    }

    fn permits_packet(
        &self,
        machine: PrivateAddress,
        remote: PrivateAddress,
        bytes: &[u8],
        is_sent: bool,
    ) -> bool {
        if !self.filters.load().contains_key(&machine) {
            return true;
        }
        // The directions of connections that the sender and the receiver of this packet opened.
        let (by_sender, by_receiver) = match is_sent {
            true => (Direction::Egress, Direction::Ingress),
            false => (Direction::Ingress, Direction::Egress),
        };
        match classify(bytes) {
            // Fragments and ICMP errors belong to other packets, which are checked.
            PacketKind::Dependent => true,
            PacketKind::EchoRequest | PacketKind::Other => self.permits(machine, by_sender, None),
            PacketKind::EchoReply => self.permits(machine, by_receiver, None),
            PacketKind::Flow { protocol, source, target, begins, accepts } => {
                let (own_port, remote_port) = if is_sent { (source, target) } else { (target, source) };
                let connection =
                    Connection { machine, protocol, own_port, remote: remote.address(), remote_port };
                let known = self.directions().get(&connection).copied();
                let direction = match known {
                    _ if begins => by_sender,
                    _ if accepts => by_receiver,
                    Some(direction) => direction,
                    // The TCP connection was opened before the policy existed, so its direction is guessed. A
                    // wrong guess can't admit a new connection, because the first packet of a connection is
                    // recognized.
                    None if protocol == Transport::Tcp && !is_probably_client(source, target) => by_receiver,
                    None => by_sender,
                };
                let port = match direction {
                    Direction::Egress => remote_port,
                    Direction::Ingress => own_port,
                };
                let is_permitted = self.permits(machine, direction, Some((protocol, port)));
                // The direction of a denied packet is not remembered, because it can be wrong: the packet may
                // be a response in a UDP exchange that is older than the policy. The next request shows the
                // direction.
                if is_permitted && known != Some(direction) {
                    self.directions().put(connection, direction);
                }
                is_permitted
            }
        }
    }

    fn directions(&self) -> MutexGuard<'_, LruCache<Connection, Direction>> {
        self.directions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of packets that each rule has denied.
    pub(crate) fn denied(&self) -> Vec<((RuleRef, Direction), u64)> {
        let denied = self.denied.load();
        denied.iter().map(|(rule, count)| (*rule, count.load(Ordering::Relaxed))).collect()
    }
}

/// The destination of a packet.
pub(crate) fn target_ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.first()? >> 4 {
        4 => Some(IpAddr::from(<[u8; 4]>::try_from(bytes.get(16..20)?).ok()?)),
        _ => Some(IpAddr::from(<[u8; 16]>::try_from(bytes.get(24..40)?).ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use skein_model::policy::{NetworkPolicy, PortRange, Rule, Selector};
    use skein_model::{NetworkId, NodeNumber};

    use super::*;

    fn machine(number: u32) -> PrivateAddress {
        PrivateAddress { network: NetworkId(1), node: NodeNumber(1), number }
    }

    /// Policies by which Machine 1 allows only this UDP port in a direction.
    fn policies(direction: Direction, port: u16) -> Policies {
        let ports = vec![PortRange { protocol: Transport::Udp, first: port, last: port }];
        let policy = NetworkPolicy {
            id: "00000000000000000000000001".parse().unwrap(),
            app: "00000000000000000000000001".parse().unwrap(),
            name: String::new(),
            selector: Selector { all: true, ..Selector::default() },
            rules: vec![Rule { direction, ports }],
            created_ms: 0,
            updated_ms: 0,
        };
        let policies = Policies::default();
        policies.set(Filters::from([(machine(1), Arc::new(PacketFilter::new([&policy]).unwrap()))]));
        policies
    }

    fn datagram(from: (u32, u16), to: (u32, u16)) -> Vec<u8> {
        let at = |(number, port)| (machine(number).address(), port).into();
        reply::datagram(at(from), at(to), b"x").unwrap()
    }

    #[test]
    fn response_passes_in_a_closed_direction() {
        let policies = policies(Direction::Egress, 53);
        let sends =
            |own, remote| policies.permits_sent(machine(1), machine(2), &datagram((1, own), (2, remote)));
        let receives =
            |remote, own| policies.permits_received(machine(1), machine(2), &datagram((2, remote), (1, own)));
        assert!(sends(40_000, 53) && receives(53, 40_000));
        assert!(!sends(40_000, 9));
        assert!(!sends(9, 41_000), "a low source port does not make a response");
        assert!(receives(41_000, 9) && sends(9, 41_000), "the other side opened it");
        assert_eq!(policies.denied().iter().map(|(_, count)| count).sum::<u64>(), 2);
        let other = datagram((2, 1), (3, 9));
        assert!(policies.permits_sent(machine(2), machine(3), &other), "no policy selects Machine 2");
    }

    #[test]
    fn closed_ingress_keeps_outgoing_connections() {
        let policies = policies(Direction::Ingress, 53);
        let sends =
            |own, remote| policies.permits_sent(machine(1), machine(2), &datagram((1, own), (2, remote)));
        let receives =
            |remote, own| policies.permits_received(machine(1), machine(2), &datagram((2, remote), (1, own)));
        assert!(receives(40_000, 53) && !receives(40_000, 54));
        assert!(sends(40_000, 5_432) && receives(5_432, 40_000));
        assert!(policies.permits_opening(machine(1), Some((Transport::Tcp, 22))));
    }

    #[test]
    fn reset_replaces_a_denied_segment_only_in_a_direction_that_is_open() {
        let at = |number, port| (machine(number).address(), port).into();
        let sent = reply::stray_segment(at(1, 5_432), at(2, 40_000), 7).unwrap();
        let received = reply::stray_segment(at(2, 5_432), at(1, 40_000), 7).unwrap();
        let resets = |closed| {
            let policies = policies(closed, 53);
            [(Direction::Egress, &sent), (Direction::Ingress, &received)]
                .map(|(direction, bytes)| policies.reset_for_receiver(machine(1), direction, bytes).is_some())
        };

        assert_eq!(resets(Direction::Ingress), [true, false]);
        assert_eq!(resets(Direction::Egress), [false, true]);
    }

    #[test]
    fn packet_to_an_exempt_destination_is_not_counted_as_denied() {
        let policies = policies(Direction::Egress, 53);
        let sends = |port, is_exempt| {
            policies.permits_outbound(machine(1), Some((Transport::Udp, port)), || is_exempt)
        };
        let denied = || policies.denied().iter().map(|(_, count)| count).sum::<u64>();
        assert!(sends(53, false) && sends(443, true));
        assert_eq!(denied(), 0);
        assert!(!sends(443, false));
        assert_eq!(denied(), 1);
    }

    #[test]
    fn destination_is_read_from_both_families() {
        let address = |text: &str| text.parse().unwrap();
        let packet = reply::datagram(address("172.19.0.2:5"), address("192.0.2.1:53"), b"").unwrap();
        assert_eq!(target_ip(&packet), Some([192, 0, 2, 1].into()));
        assert_eq!(target_ip(&datagram((1, 1), (2, 2))), Some(machine(2).address().into()));
        assert_eq!(target_ip(&[]), None);
    }
}
