//! Decides in which order a node asks other nodes for a configuration.
//!
//! All nodes learn of a new configuration at about the same time. In a large cluster few of them are connected to its
//! owner, and their handshakes together would overload it. So only the owner's region asks the owner, and the other nodes
//! ask their neighbour in that region, which is the way that gossip takes too.

use std::collections::BTreeSet;

use skein_model::cluster_view::ClusterView;
use skein_model::{NodeNumber, RegionCode};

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
        sources.extend(self.intermediary(owners, connected).map(|node| (node, true)));
        let own_region = self.region_of(self.own);
        sources.sort_by_key(|(node, _)| {
            (*node != self.own, !connected.contains(node), self.region_of(*node) != own_region)
        });
        sources
    }

    /// Returns a connected node in the region of a live owner, unless this node is in such a region itself.
    fn intermediary(&self, owners: &[Source], connected: &BTreeSet<NodeNumber>) -> Option<NodeNumber> {
        let live_owners = owners.iter().filter(|(_, is_alive)| *is_alive);
        let regions = BTreeSet::from_iter(live_owners.map(|(node, _)| self.region_of(*node)));
        if regions.contains(&self.region_of(self.own)) {
            return None;
        }
        let near_an_owner = connected.iter().copied().find(|node| regions.contains(&self.region_of(*node)));
        near_an_owner.filter(|node| !owners.contains(&(*node, true)))
    }

    fn region_of(&self, node: NodeNumber) -> Option<RegionCode> {
        self.cluster_view.nodes.get(&node).map(|view| view.record.region)
    }
}
