//! Chooses the edge for a client in a region, as the routing of an anycast address would.

use crate::id::NodeNumber;
use crate::region::{RegionCode, Regions};

/// An edge that accepts clients: its node is alive and not draining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edge {
    pub node: NodeNumber,
    pub region: RegionCode,
    /// Whether the node is suspect: it does not respond to other nodes.
    pub suspect: bool,
}

/// The edges for a client in the region `from`, in order of preference: edges that are not suspect before
/// suspect ones, then by round trip, then by node number.
pub fn order(regions: &Regions, from: RegionCode, edges: impl IntoIterator<Item = Edge>) -> Vec<Edge> {
    let mut edges: Vec<Edge> = edges.into_iter().collect();
    edges.sort_by_key(|edge| (edge.suspect, regions.simulated_rtt(from, edge.region), edge.node));
    edges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_edge_comes_first_and_suspect_ones_last() {
        let edge = |node, region: &str, suspect| Edge {
            node: NodeNumber(node),
            region: region.parse().unwrap(),
            suspect,
        };
        let regions = Regions::default();
        let order = |from: &str, edges: &[Edge]| {
            let ordered = order(&regions, from.parse().unwrap(), edges.iter().copied());
            ordered.iter().map(|edge| edge.node.0).collect::<Vec<_>>()
        };
        let all =
            [edge(4, "lhr", false), edge(1, "iad", false), edge(2, "lhr", false), edge(3, "nrt", false)];
        assert_eq!(order("cdg", &all), [2, 4, 1, 3]);
        assert_eq!(order("syd", &all)[0], 3);
        let one = [edge(1, "iad", false), edge(2, "lhr", true), edge(3, "nrt", true)];
        assert_eq!(order("cdg", &one), [1, 2, 3]);
        assert!(order("cdg", &[]).is_empty());
    }
}
