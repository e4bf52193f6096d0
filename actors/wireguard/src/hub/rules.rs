//! Derives the routing rules of a hub from the facts by which the router decides.
//!
//! A packet that no rule takes finds no route, and is dropped. So a hub passes only what its entries allow, and each
//! removal of an entry makes it stricter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use skein_model::sixpn::{MACHINE_BITS, PrivateAddress};
use skein_netlink::{PeerRoute, SourceRule};

/// The table with the routes to Machines.
const DIRECT_TABLE: u8 = 1;
/// The table whose only route leads to the node.
const NODE_TABLE: u8 = 2;

/// The hub's end of a Machine's link, by the index of that interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Port(pub(super) u32);

impl Port {
    pub(super) fn name(self) -> String {
        format!("m{}", self.0)
    }
}

/// The packets that the router has to see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Diversions {
    /// Whether faults act on packets, or record them.
    pub(super) all: bool,
    /// The Machines with network policies.
    pub(super) machines: BTreeSet<PrivateAddress>,
}

impl Diversions {
    pub(super) fn includes(&self, machine: PrivateAddress) -> bool {
        self.all || self.machines.contains(&machine)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    Route(PeerRoute),
    Rule(SourceRule),
}

/// The entries of the hub that joins these Machines, which are of one network and one node. `node` is the index of the
/// interface that the node reads.
pub(super) fn entries(
    ports: &BTreeMap<PrivateAddress, Port>,
    node: u32,
    diversions: &Diversions,
) -> BTreeSet<Entry> {
    let route = |table, network, prefix_bits, interface| {
        Entry::Route(PeerRoute { table, network, prefix_bits, interface, source: None })
    };
    let mut entries = BTreeSet::from([route(NODE_TABLE, Ipv6Addr::UNSPECIFIED, 0, node)]);
    for (machine, port) in ports {
        let network = machine.range().network();
        let rule = |table: u8| {
            let priority = table.into();
            Entry::Rule(SourceRule {
                priority,
                interface: port.name(),
                network,
                prefix_bits: MACHINE_BITS,
                table,
            })
        };
        entries.insert(rule(NODE_TABLE));
        if !diversions.includes(*machine) {
            entries.extend([rule(DIRECT_TABLE), route(DIRECT_TABLE, network, MACHINE_BITS, port.0)]);
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use ipnet::Ipv6Net;
    use proptest::prelude::*;
    use skein_model::sixpn::{FIRST_PEER, GLOBAL_SERVICES_V6, NAMESERVER};
    use skein_model::{NetworkId, NodeNumber};

    use super::*;
    use crate::packets::packet::{self, Origin, PacketAction};
    use crate::packets::reply;

    const HERE: NodeNumber = NodeNumber(1);
    const NODE: u32 = 2;

    /// The interface to which Linux forwards a packet, by `ip-rule(8)`.
    fn forward(entries: &BTreeSet<Entry>, port: Port, source: Ipv6Addr, target: Ipv6Addr) -> Option<u32> {
        let contains = |network, bits, ip| Ipv6Net::new_assert(network, bits).contains(&ip);
        let mut rules = Vec::new();
        let mut routes = Vec::new();
        for entry in entries {
            match entry {
                Entry::Rule(rule) => rules.push(rule),
                Entry::Route(route) => routes.push(route),
            }
        }

        rules
            .retain(|rule| rule.interface == port.name() && contains(rule.network, rule.prefix_bits, source));
        rules.sort_by_key(|rule| rule.priority);
        routes.retain(|route| contains(route.network, route.prefix_bits, target));
        routes.sort_by_key(|route| std::cmp::Reverse(route.prefix_bits));
        let route = rules.iter().find_map(|rule| routes.iter().find(|route| route.table == rule.table));
        route.map(|route| route.interface)
    }

    fn machine(number: u32) -> PrivateAddress {
        PrivateAddress { network: NetworkId(1), node: HERE, number }
    }

    /// Mostly addresses of the hub's Machines, or ones that differ from those in a single part.
    fn any_address() -> impl Strategy<Value = Ipv6Addr> {
        let network = prop_oneof![4 => Just(1), 1 => 0..3u32];
        let node = prop_oneof![4 => Just(1), 1 => 0..3u32];
        let number = prop_oneof![8 => 0..5u32, 1 => FIRST_PEER..FIRST_PEER + 3];
        let private = (network, node, number, any::<u16>()).prop_map(|(network, node, number, last)| {
            let location = PrivateAddress { network: NetworkId(network), node: NodeNumber(node), number };
            Ipv6Addr::from_bits(location.range().network().to_bits() | u128::from(last))
        });
        let special = [NAMESERVER, GLOBAL_SERVICES_V6, Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1)];
        prop_oneof![12 => private, 1 => prop::sample::select(special.to_vec()), 1 => any::<Ipv6Addr>()]
    }

    fn any_diversions() -> impl Strategy<Value = Diversions> {
        let machines = prop::collection::btree_set((1..5u32).prop_map(machine), 0..2);
        (prop::bool::weighted(0.2), machines).prop_map(|(all, machines)| Diversions { all, machines })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_000))]

        #[test]
        fn hub_passes_exactly_what_the_router_would_deliver_unseen(
            diversions in any_diversions(), sender in 1..4u32, source in any_address(), target in any_address(),
        ) {
            let ports = BTreeMap::from_iter((1..4).map(|number| (machine(number), Port(100 + number))));
            let sender = machine(sender);
            let bytes = reply::datagram((source, 9).into(), (target, 9).into(), b"x").unwrap();

            let out = forward(&entries(&ports, NODE, &diversions), ports[&sender], source, target);

            let is_unseen = |machine| !diversions.all && !diversions.machines.contains(&machine);
            let action = packet::route(&bytes, Origin::Own(sender.address()), HERE);
            let is_delivered = |to| action == PacketAction::Here { from: sender, to };
            let delivered = ports.iter().find(|(to, _)| is_delivered(**to) && is_unseen(sender) && is_unseen(**to));
            prop_assert_eq!(out.filter(|out| *out != NODE), delivered.map(|(_, port)| port.0));
            // The node knows the sender of a diverted packet only by its source.
            prop_assert_eq!(out.is_some(), PrivateAddress::of(source) == Some(sender));
        }
    }
}
