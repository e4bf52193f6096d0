//! The rules of this node's links: simulated latency, and the faults that `skein chaos` injects.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use skein_cluster::link::{LinkCounts, LinkTable};
use skein_cluster::metrics::Families;
use skein_model::facts::{Facts, LARGE_CLUSTER};
use skein_model::fault::LinkRule;
use skein_model::region::Regions;
use skein_model::{NodeName, NodeNumber, RegionCode};

use super::config::Latency;

/// The jitter of a simulated latency, as a divisor: 1/50 of the latency.
const JITTER_DIVISOR: u64 = 50;

/// Combines both sources of rules into the table that the backhaul's packet path reads.
#[derive(Debug)]
pub struct LinkRules {
    table: LinkTable,
    regions: Arc<Regions>,
    region: RegionCode,
    latency: Latency,
    // Locked only for changes by the API and the cluster store; the packet path reads `table`.
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    peers: BTreeMap<NodeNumber, (NodeName, RegionCode)>,
    chaos: BTreeMap<NodeName, LinkRule>,
    are_distances_held: bool,
}

impl LinkRules {
    /// Rules for a node in `region`, written into `table`.
    pub fn new(table: LinkTable, regions: Arc<Regions>, region: RegionCode, latency: Latency) -> Self {
        Self { table, regions, region, latency, inner: Mutex::default() }
    }

    pub fn update_peers(&self, state: &Facts, own: NodeNumber) {
        self.change(|inner| {
            let others = state.nodes().filter(|node| node.number != own);
            inner.peers = others.map(|node| (node.number, (node.name.clone(), node.region))).collect();
        });
    }

    /// Suspends the simulated latency, or lets it apply.
    pub fn hold_distances(&self, are_held: bool) {
        self.change(|inner| inner.are_distances_held = are_held);
    }

    /// Replaces the injected faults. Rules for unknown node names apply as soon as a node with that name joins.
    pub fn set_chaos(&self, rules: BTreeMap<NodeName, LinkRule>) {
        self.change(|inner| inner.chaos = rules);
    }

    /// The injected faults.
    pub fn chaos(&self) -> BTreeMap<NodeName, LinkRule> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).chaos.clone()
    }

    /// What the rules did to the packets for each peer. Empty without rules.
    pub fn metrics(&self) -> Families {
        let counts = self.table.counts();
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        // The samples of unused links would be most of the page in a large cluster.
        let is_listed =
            |counts: &LinkCounts| inner.peers.len() < LARGE_CLUSTER || *counts != LinkCounts::default();
        let named = counts
            .into_iter()
            .filter(|(_, counts)| is_listed(counts))
            .filter_map(|(peer, counts)| Some((inner.peers.get(&peer)?.0.clone(), counts)));
        let samples = named.flat_map(|(peer, counts)| {
            let LinkCounts { dropped, delayed, duplicated, reordered, throttled } = counts;
            let results = [
                ("dropped", dropped),
                ("delayed", delayed),
                ("duplicated", duplicated),
                ("reordered", reordered),
                ("throttled", throttled),
            ];
            results.map(|(result, count)| {
                (vec![("peer", peer.to_string()), ("result", result.to_owned())], count)
            })
        });
        let mut families = Families::default();
        let help = "Packets to other nodes that simulated latency or an injected fault affected.";
        families.counters("skein_link_packets", help, samples);
        families
    }

    fn change(&self, change: impl FnOnce(&mut Inner)) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut inner);
        self.apply(&inner);
    }

    fn apply(&self, inner: &Inner) {
        let distances = inner.peers.iter().map(|(number, (_, region))| (*number, self.distance(*region)));
        self.table.set_distances(
            distances.filter(|(_, rule)| !rule.is_noop() && !inner.are_distances_held).collect(),
        );
        let faults =
            inner.peers.iter().filter_map(|(number, (name, _))| Some((*number, *inner.chaos.get(name)?)));
        self.table.set_faults(faults.collect());
    }

    fn distance(&self, to: RegionCode) -> LinkRule {
        match self.latency {
            Latency::None => LinkRule::default(),
            Latency::Real => {
                let one_way = self.regions.simulated_rtt(self.region, to) / 2;
                let delay_us = one_way.as_micros() as u64;
                LinkRule { delay_us, jitter_us: delay_us / JITTER_DIVISOR, ..LinkRule::default() }
            }
        }
    }
}
