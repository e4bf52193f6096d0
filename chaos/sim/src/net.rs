//! The virtual network, which decides whether and when each message between two nodes arrives. The link
//! rules are the production's [`LinkRule`].

use std::collections::BTreeMap;
use std::sync::Arc;

use skein_cluster::LinkTable;
use skein_model::fault::{LinkRule, PacketVerdict};
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::{NodeNumber, RegionCode};

use crate::schedule::{MS, Micros, micros};

/// The longest message that fits into a datagram of the backhaul, in bytes. Longer messages use a stream.
pub const MAX_DATAGRAM: usize = 1_200;
/// The one-way latency between two nodes of the same region.
pub const MIN_LATENCY: Micros = 50;
/// The jitter of a link is its latency divided by this number, as in the testbed.
const JITTER_DIVISOR: u64 = 50;
/// A connection that receives nothing for this time is closed with all its streams. This is the backhaul's
/// `answer_timeout`, since no simulated stream outlasts its response head.
pub const IDLE_TIMEOUT: Micros = 4_000 * MS;
/// The shortest time before QUIC retransmits a packet. A probe timeout is about one and a half round trips
/// and the peer's acknowledgement delay of 25 ms (RFC 9002, section 6.2).
const MIN_PROBE_TIMEOUT: Micros = 30 * MS;
/// The longest time before a retransmission, because other traffic of the connection reveals the loss.
const MAX_PROBE_TIMEOUT: Micros = 1_000 * MS;

/// The way in which a message is transported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// As a datagram, which is lost with its packet.
    Datagram,
    /// On a stream of its own, which is retransmitted until it arrives or the connection is closed.
    Stream,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    pub messages: u64,
    /// Bytes sent.
    pub bytes: u64,
    pub lost: u64,
}

#[derive(Debug)]
struct Node {
    region: RegionCode,
    table: LinkTable,
}

/// The links between all nodes. Each sending node has a [`LinkTable`] with the latency to its peers and
/// with injected faults, and each packet gets a [`LinkRule::verdict`].
#[derive(Debug)]
pub struct Network {
    regions: Arc<Regions>,
    nodes: BTreeMap<NodeNumber, Node>,
    /// A rule for every packet on every link, in addition to the nodes' own rules.
    global_rule: LinkRule,
    /// For each link, the arrival time of the last datagram that kept its order. Jitter alone does not
    /// reorder datagrams.
    last: BTreeMap<(NodeNumber, NodeNumber), Micros>,
    rng: Seed,
    traffic: Traffic,
}

impl Network {
    /// Returns a network without nodes.
    pub fn new(regions: Arc<Regions>, rng: Seed) -> Self {
        Self {
            regions,
            nodes: BTreeMap::new(),
            global_rule: LinkRule::default(),
            last: BTreeMap::new(),
            rng,
            traffic: Traffic::default(),
        }
    }

    /// Adds nodes, and the latency between all nodes.
    pub fn add(&mut self, nodes: impl IntoIterator<Item = (NodeNumber, RegionCode)>) {
        for (number, region) in nodes {
            self.nodes.insert(number, Node { region, table: LinkTable::default() });
        }
        for (number, node) in &self.nodes {
            let others = self.nodes.iter().filter(|(other, _)| *other != number);
            let rules = others.map(|(other, peer)| (*other, self.distance(node.region, peer.region)));
            node.table.set_distances(rules.collect());
        }
    }

    fn distance(&self, a: RegionCode, b: RegionCode) -> LinkRule {
        let delay_us = micros(self.regions.simulated_rtt(a, b) / 2);
        let jitter_us = delay_us / JITTER_DIVISOR;
        LinkRule { delay_us: delay_us.max(MIN_LATENCY), jitter_us, ..LinkRule::default() }
    }

    /// Sets a rule that applies to every packet on every link.
    pub fn set_global_rule(&mut self, rule: LinkRule) {
        self.global_rule = rule;
    }

    /// Returns the link rules of a sending node, or `None` if the node does not exist.
    pub fn table(&self, node: NodeNumber) -> Option<&LinkTable> {
        self.nodes.get(&node).map(|node| &node.table)
    }

    /// Returns the rule that applies to packets from one node to another.
    pub fn rule(&self, from: NodeNumber, to: NodeNumber) -> LinkRule {
        let own = self.nodes.get(&from).map_or_else(LinkRule::default, |node| node.table.effective_rule(to));
        own.plus(&self.global_rule)
    }

    /// Returns the traffic totals since the start.
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Sends a message of `bytes` bytes. Returns the arrival time of each copy. The result is empty if the
    /// message is lost.
    pub fn send(
        &mut self,
        now: Micros,
        from: NodeNumber,
        to: NodeNumber,
        class: Class,
        bytes: usize,
    ) -> Vec<Micros> {
        let rule = self.rule(from, to);
        self.traffic.messages += 1;
        self.traffic.bytes += bytes as u64;
        let arrivals = match class {
            Class::Datagram => self.datagram(now, from, to, &rule),
            Class::Stream => self.stream(now, &rule, bytes),
        };
        self.traffic.lost += u64::from(arrivals.is_empty());
        arrivals
    }

    fn datagram(&mut self, now: Micros, from: NodeNumber, to: NodeNumber, rule: &LinkRule) -> Vec<Micros> {
        let PacketVerdict::Send { delay, copies } = rule.verdict(&mut self.rng) else { return Vec::new() };
        let mut due = now.saturating_add(micros(delay));
        let jumps_ahead = rule.reorder > 0.0 && delay.is_zero() && rule.delay_us + rule.jitter_us > 0;
        if !jumps_ahead {
            let last = self.last.entry((from, to)).or_default();
            due = due.max(*last);
            *last = due;
        }
        vec![due; copies.into()]
    }

    /// Returns the arrival time of a message on a stream. Each lost packet is sent again after a probe
    /// timeout, which doubles each time. The message is lost only if the link is cut, or if a packet was
    /// retransmitted for ten idle timeouts.
    fn stream(&mut self, now: Micros, rule: &LinkRule, bytes: usize) -> Vec<Micros> {
        let mut due = now;
        for _ in 0..bytes.div_ceil(MAX_DATAGRAM).max(1) {
            let mut wait = (3 * rule.delay_us).max(MIN_PROBE_TIMEOUT);
            let mut sent = now;
            loop {
                match rule.verdict(&mut self.rng) {
                    PacketVerdict::Send { delay, .. } => {
                        due = due.max(sent.saturating_add(micros(delay)));
                        break;
                    }
                    PacketVerdict::Drop if rule.cut || sent - now >= 10 * IDLE_TIMEOUT => return Vec::new(),
                    PacketVerdict::Drop => {
                        sent = sent.saturating_add(wait);
                        wait = wait.saturating_mul(2).min(MAX_PROBE_TIMEOUT);
                    }
                }
            }
        }
        vec![due]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network() -> Network {
        let mut network = Network::new(Arc::default(), Seed::new(1));
        let nodes = [(1, "iad"), (2, "nrt"), (3, "iad")];
        network.add(nodes.map(|(number, region)| (NodeNumber(number), region.parse().unwrap())));
        network
    }

    const A: NodeNumber = NodeNumber(1);
    const B: NodeNumber = NodeNumber(2);

    #[test]
    fn message_takes_half_the_round_trip_plus_jitter() {
        let mut network = network();
        let one_way =
            micros(Regions::default().simulated_rtt("iad".parse().unwrap(), "nrt".parse().unwrap())) / 2;
        for class in [Class::Datagram, Class::Stream] {
            let due = network.send(7, A, B, class, 100)[0];
            assert!((one_way..=one_way + one_way / JITTER_DIVISOR + 7).contains(&due), "{due} {one_way}");
        }
        assert_eq!(network.send(7, A, NodeNumber(3), Class::Datagram, 100), [7 + MIN_LATENCY]);
    }

    #[test]
    fn lost_packet_drops_a_datagram_but_only_delays_a_stream() {
        let mut network = network();
        network.set_global_rule(LinkRule { loss: 0.5, ..LinkRule::default() });
        let lost = (0..200).filter(|_| network.send(0, A, B, Class::Datagram, 100).is_empty()).count();
        assert!((60..140).contains(&lost), "{lost}");
        network.set_global_rule(LinkRule { loss: 0.1, ..LinkRule::default() });
        let arrivals: Vec<_> = (0..50).map(|_| network.send(0, A, B, Class::Stream, 100)[0]).collect();
        let first = *arrivals.iter().min().unwrap();
        let last = *arrivals.iter().max().unwrap();
        assert!(first < 100 * MS && last > 250 * MS, "{arrivals:?}");
    }

    #[test]
    fn link_rules_cut_one_direction_until_they_are_removed() {
        let mut network = network();
        let cut = LinkRule { cut: true, ..LinkRule::default() };
        network.table(A).unwrap().set_faults(BTreeMap::from([(B, cut)]));
        for class in [Class::Datagram, Class::Stream] {
            assert!(network.send(0, A, B, class, 100).is_empty());
            assert_eq!(network.send(0, B, A, class, 100).len(), 1);
        }
        network.table(A).unwrap().set_faults(BTreeMap::new());
        assert_eq!(network.send(0, A, B, Class::Datagram, 100).len(), 1);
    }
}
