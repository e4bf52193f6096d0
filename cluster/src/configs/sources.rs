//! Decides in which order a node asks other nodes for a configuration.
//!
//! All nodes learn of a new configuration at about the same time. In a large cluster few of them are connected to its
//! owner, and their handshakes together would overload it. So nodes outside the owner's region first ask their neighbour
//! in that region, which is the way that gossip takes too.

use std::collections::BTreeSet;

use skein_model::cluster_view::ClusterView;
use skein_model::{NodeNumber, RegionCode};

/// How many nodes of its own region a node asks before it dials an owner in another region. An owner that is only slow
/// makes all first requests fail, and must not get all handshakes then.
const FURTHER_INTERMEDIARIES: usize = 8;

/// A node that can be asked, and whether it is alive.
type Source = (NodeNumber, bool);

/// What a node knows about the nodes that it can ask.
pub(super) struct Sources<'a> {
    cluster_view: &'a ClusterView,
    own: NodeNumber,
    /// The live nodes to which this node has a connection. `None` in a small cluster, where all nodes connect.
    connected: Option<BTreeSet<NodeNumber>>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(
        cluster_view: &'a ClusterView,
        own: NodeNumber,
        is_connected: impl Fn(NodeNumber) -> bool,
    ) -> Self {
        let live = cluster_view.nodes.iter().filter(|(_, node)| node.alive).map(|(number, _)| *number);
        let is_large = cluster_view.cluster_store.is_large_cluster_for(own);
        let connected = is_large.then(|| live.filter(|number| is_connected(*number)).collect());
        Self { cluster_view, own, connected }
    }

    /// Returns the nodes to ask, best first: this node if it is an owner, connected nodes, and then the other owners.
    pub(super) fn in_order(&self, owners: &[Source]) -> Vec<Source> {
        let mut sources = owners.to_vec();
        let Some(connected) = &self.connected else {
            sources.sort_by_key(|(node, _)| *node != self.own);
            return sources;
        };

        // Nodes begin with different owners. Otherwise all that one owner has not answered would turn to the same next one.
        sources.rotate_left(self.own.0 as usize % owners.len().max(1));
        sources.sort_by_key(|(node, _)| self.region_of(*node) != self.region_of(self.own));
        let intermediaries = self.intermediaries(owners, connected).into_iter().map(|node| (node, true));
        sources.extend(intermediaries.filter(|source| !owners.contains(source)));
        sources.sort_by_key(|(node, _)| (*node != self.own, !connected.contains(node)));
        sources
    }

    /// Returns a connected node in the region of a live owner, and then some of the own region, which ask other nodes
    /// there. Returns none if the own region has a live owner, or if no connection leads to a region with one.
    fn intermediaries(&self, owners: &[Source], connected: &BTreeSet<NodeNumber>) -> Vec<NodeNumber> {
        let live_owners = owners.iter().filter(|(_, is_alive)| *is_alive);
        let regions = BTreeSet::from_iter(live_owners.map(|(node, _)| self.region_of(*node)));
        let own_region = self.region_of(self.own);
        if regions.contains(&own_region) {
            return Vec::new();
        }
        let Some(near_an_owner) = connected.iter().find(|node| regions.contains(&self.region_of(**node)))
        else {
            return Vec::new();
        };
        let in_own_region = connected.iter().filter(|node| self.region_of(**node) == own_region);
        [near_an_owner].into_iter().chain(in_own_region.take(FURTHER_INTERMEDIARIES)).copied().collect()
    }

    fn region_of(&self, node: NodeNumber) -> Option<RegionCode> {
        self.cluster_view.nodes.get(&node).map(|view| view.record.region)
    }
}
