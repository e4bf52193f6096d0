//! Chooses the node that decides on starts and stops for an app in a region, by rendezvous hashing.
//!
//! Every node computes the result from its own cluster view, so nodes with equal cluster views agree. When a node
//! joins or leaves, only the apps that this node decides for move. Two nodes that both decide for an app do
//! no harm, because the nodes of the Machines check every decision again.

use std::collections::BTreeSet;

use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::id::{AppId, NodeNumber};
use skein_model::random::{Random as _, Seed};
use skein_model::region::RegionCode;

/// The nodes that can decide for an app in a region, in order of priority: live nodes of that region that
/// host Machines of the app. The next node is asked when the first one does not answer.
pub fn deciders(app: &AppView, region: RegionCode, cluster_view: &ClusterView) -> Vec<NodeNumber> {
    let hosts: BTreeSet<NodeNumber> = app
        .machines
        .values()
        .filter(|machine| machine.region == region && !machine.record.state.is_final())
        .map(|machine| machine.node)
        .filter(|node| cluster_view.nodes.get(node).is_some_and(|node| node.alive))
        .collect();
    ranked(app.app.id, region, hosts)
}

pub fn decides(own: NodeNumber, app: &AppView, region: RegionCode, cluster_view: &ClusterView) -> bool {
    deciders(app, region, cluster_view).first() == Some(&own)
}

fn ranked(app: AppId, region: RegionCode, nodes: impl IntoIterator<Item = NodeNumber>) -> Vec<NodeNumber> {
    let mut ranked: Vec<_> = nodes.into_iter().map(|node| (weight(app, region, node), node)).collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    ranked.into_iter().map(|(_, node)| node).collect()
}

/// The weight of a node for an app in a region. It must be the same on every platform and in every version,
/// because nodes of different builds have to agree.
fn weight(app: AppId, region: RegionCode, node: NodeNumber) -> u64 {
    let bits = app.0.0;
    let mut app_rng = Seed::new((bits >> 64) as u64 ^ bits as u64).child(region.as_str());
    let app_hash = app_rng.next_u64();
    Seed::new(app_hash ^ u64::from(node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)).next_u64()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ulid::Ulid;

    use super::*;

    fn app(id: u128) -> AppId {
        AppId(Ulid(id))
    }

    fn first(id: u128, nodes: &BTreeSet<u32>) -> Option<NodeNumber> {
        let nodes = nodes.iter().map(|node| NodeNumber(*node));
        ranked(app(id), "iad".parse().unwrap(), nodes).first().copied()
    }

    #[test]
    fn apps_are_spread_over_the_nodes_of_a_region() {
        let nodes: BTreeSet<u32> = (1..=10).collect();
        let mut apps_per_node = [0; 10];
        for id in 0..10_000 {
            apps_per_node[first(id, &nodes).unwrap().0 as usize - 1] += 1;
        }
        assert!(apps_per_node.iter().all(|count| (800..1200).contains(count)), "{apps_per_node:?}");
        let nrt_order = ranked(app(1), "nrt".parse().unwrap(), [1, 2, 3, 4, 5, 6, 7, 8].map(NodeNumber));
        let iad_order = ranked(app(1), "iad".parse().unwrap(), [1, 2, 3, 4, 5, 6, 7, 8].map(NodeNumber));
        assert_ne!(nrt_order, iad_order, "regions have different orders");
    }

    #[test]
    fn ranking_is_the_same_in_every_build() {
        let order = ranked(app(7), "iad".parse().unwrap(), [1, 2, 3, 4, 5].map(NodeNumber));
        let order: Vec<u32> = order.iter().map(|node| node.0).collect();
        assert_eq!(order, [4, 2, 3, 1, 5], "nodes of different builds must agree");
    }

    proptest! {
        #[test]
        fn removing_a_node_moves_only_the_apps_it_decided_for(
            id: u128,
            nodes in proptest::collection::btree_set(1u32..200, 2..12),
            removed in any::<prop::sample::Index>(),
        ) {
            let removed = *removed.get(&nodes.iter().copied().collect::<Vec<_>>());
            let before = first(id, &nodes).unwrap();
            let mut remaining = nodes.clone();
            remaining.remove(&removed);
            let after = first(id, &remaining).unwrap();
            if before.0 != removed {
                prop_assert_eq!(after, before);
            } else {
                let order = ranked(app(id), "iad".parse().unwrap(), nodes.iter().map(|n| NodeNumber(*n)));
                prop_assert_eq!(after, order[1], "the next node in the order decides");
            }
        }
    }
}
