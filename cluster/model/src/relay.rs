//! Selects an intermediate node when the direct link between two nodes is down.
//!
//! If a node does not respond to this node but gossip considers it alive, another node that both can reach
//! forwards what is sent to it: requests, queries, and packets of the private network. Each is forwarded at
//! most once.

use std::time::Duration;

use crate::cluster_view::ClusterView;
use crate::id::NodeNumber;
use crate::region::{RegionCode, Regions};
use crate::suspicion::Proximity;

/// The intermediate node for requests and packets to `to`: the best node by [`rank`] among those that
/// respond. Returns `None` if `to` is dead, no other node responds, or an intermediate node recently failed
/// to reach `to`.
pub fn via(
    cluster_view: &ClusterView,
    proximity: &dyn Proximity,
    regions: &Regions,
    own: NodeNumber,
    to: NodeNumber,
) -> Option<NodeNumber> {
    let target = cluster_view.nodes.get(&to).filter(|node| node.alive && proximity.has_relay(to))?;
    let candidates = cluster_view.nodes.iter().filter(|(number, node)| {
        **number != own && **number != to && node.alive && !proximity.suspect(**number)
    });
    let own_region = cluster_view.nodes.get(&own).map_or(target.record.region, |node| node.record.region);
    let ends = [own_region, target.record.region];
    let ranks =
        candidates.map(|(number, node)| rank((*number, node.record.region), ends, proximity, regions));
    ranks.min().map(|(_, _, number)| number)
}

/// Whether both this node and an intermediate node recently failed to reach `to`, although gossip considers
/// it alive. New requests can then skip the node without trying it.
pub fn is_out_of_reach(cluster_view: &ClusterView, proximity: &dyn Proximity, to: NodeNumber) -> bool {
    let is_alive = || cluster_view.nodes.get(&to).is_some_and(|node| node.alive);
    proximity.suspect(to) && !proximity.has_relay(to) && is_alive()
}

/// The sort key of an intermediate node; the smallest is the best. If the two `ends` are in different
/// regions, nodes in these regions come last, since a failure between regions usually affects all nodes of a
/// region. So do nodes that are about to restart. Otherwise the shortest path wins. The second half of the path
/// is estimated from the distance between the regions.
pub fn rank(
    (number, region): (NodeNumber, RegionCode),
    ends: [RegionCode; 2],
    proximity: &dyn Proximity,
    regions: &Regions,
) -> (bool, Duration, NodeNumber) {
    let path_rtt = proximity.rtt(number) + regions.simulated_rtt(region, ends[1]);
    let shares_region = ends[0] != ends[1] && ends.contains(&region);
    (shares_region || proximity.is_leaving(number), path_rtt, number)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cluster_view::{Changes, fold};
    use crate::testing;

    /// Node 1 is the edge, in iad. The listed nodes are suspect.
    struct TestProximity(Vec<u32>);

    impl Proximity for TestProximity {
        fn rtt(&self, node: NodeNumber) -> Duration {
            Duration::from_millis(u64::from(node.0) * 10)
        }
        fn suspect(&self, node: NodeNumber) -> bool {
            self.0.contains(&node.0)
        }
    }

    fn cluster_view(dead: &[u32]) -> ClusterView {
        let regions = ["iad", "nrt", "lhr", "fra"];
        let nodes = (1..).zip(regions).map(|(number, region)| crate::cluster_view::NodeFacts {
            trouble: None,
            disk: None,
            room: None,
            edge: None,
            record: testing::node(number, region),
            generation: 1,
            version: 1,
            alive: !dead.contains(&number),
            confirmed: Arc::default(),
            machines: imbl::OrdMap::new(),
        });
        fold(&ClusterView::default(), Changes { nodes: nodes.collect(), ..Changes::default() })
    }

    fn via_to_4(dead: &[u32], suspect: &[u32]) -> Option<u32> {
        let proximity = TestProximity(suspect.to_vec());
        via(&cluster_view(dead), &proximity, &Regions::default(), NodeNumber(1), NodeNumber(4))
            .map(|node| node.0)
    }

    #[test]
    fn shortest_path_through_a_responding_node_is_selected() {
        assert_eq!(via_to_4(&[], &[4]), Some(3), "lhr is next to fra, nrt is not");
        assert_eq!(via_to_4(&[], &[3, 4]), Some(2), "node 3 is suspect");
        assert_eq!(via_to_4(&[3], &[4]), Some(2), "node 3 is dead");
    }

    #[test]
    fn nodes_in_the_regions_of_the_ends_come_last() {
        let iad: RegionCode = "iad".parse().unwrap();
        let nrt: RegionCode = "nrt".parse().unwrap();
        let order = |ends: [RegionCode; 2]| {
            let rank = |(number, region): (u32, &str)| {
                let candidate = (NodeNumber(number), region.parse().unwrap());
                rank(candidate, ends, &TestProximity(vec![]), &Regions::default())
            };
            let mut all = [(1, "iad"), (2, "nrt"), (3, "lhr"), (4, "lax")].map(rank);
            all.sort_unstable();
            all.map(|(_, _, number)| number.0)
        };
        assert_eq!(order([iad, nrt]), [4, 3, 2, 1]);
        assert_eq!(order([iad, iad])[0], 1, "a node in the same region has the shortest path");
    }

    #[test]
    fn dead_nodes_and_missing_intermediate_nodes_give_none() {
        assert_eq!(via_to_4(&[4], &[4]), None);
        assert_eq!(via_to_4(&[2, 3], &[4]), None);
        assert_eq!(via_to_4(&[], &[2, 3, 4]), None);
    }
}
