//! Gives [`place`] the nodes as this one knows them.

use std::collections::BTreeSet;

use skein_model::{NodeName, NodeNumber, RegionCode};
use skein_releases::placement::{KnownNode, Needs, place};

use crate::control::Control;
use crate::error::{ControlError, RequestError};

impl Control {
    /// All nodes, the nearest to a region first.
    pub(crate) fn nodes_from(&self, origin: RegionCode) -> Vec<KnownNode> {
        let cluster_view = self.node().reader.load();
        let facts = self.facts();
        let mut nodes: Vec<_> = facts.nodes().collect();
        nodes.sort_by_cached_key(|node| self.node().regions.distance_km(origin, node.region) as u32);
        nodes.into_iter().map(|node| KnownNode::of(node, &cluster_view)).collect()
    }

    pub(crate) fn number_of(&self, node: &NodeName) -> Result<NodeNumber, ControlError> {
        Ok(self.facts().node_named(node).ok_or(ControlError::NotFound("node"))?.number)
    }

    /// The region in `needs` is as a client has written it.
    pub(crate) fn choose_node(
        &self,
        nodes: &[KnownNode],
        needs: Needs<'_>,
    ) -> Result<NodeNumber, ControlError> {
        let region = needs
            .region
            .map(|text| self.node().regions.find(text))
            .transpose()
            .map_err(RequestError::Region)?;
        let needs = Needs { region: region.map(|region| region.code.as_str()), ..needs };
        self.number_of(&place(nodes, &needs)?.name)
    }

    /// The node for a WireGuard peer, which takes no room there.
    pub fn choose_gateway(&self, region: Option<&str>) -> Result<NodeNumber, ControlError> {
        let mut nodes = self.nodes_from(self.node().region);
        nodes.iter_mut().for_each(|node| node.room = None);
        self.choose_node(&nodes, Needs { region, ..Needs::default() })
    }

    /// The regions in which a Machine can be created now.
    pub fn open_regions(&self) -> BTreeSet<RegionCode> {
        let nodes = self.nodes_from(self.node().region);
        let mut regions: BTreeSet<_> =
            self.node().reader.load().nodes.values().map(|node| node.record.region).collect();
        regions.retain(|region| {
            place(&nodes, &Needs { region: Some(region.as_str()), ..Needs::default() }).is_ok()
        });
        regions
    }
}
