//! Decides which nodes of a large testbed give way to the cluster store's voters on a busy host, and how far.
//!
//! The cluster store's leader serves all other nodes. With the same share of the host as each of them, it would fall behind,
//! and their retries would keep the host busy.

use std::collections::BTreeSet;

use skein_model::NodeName;
use skein_model::facts::LARGE_CLUSTER;

use crate::spec::NodeSpec;

/// The most nodes that become voters of the cluster store. They start before the other nodes.
const VOTERS: usize = 5;
/// Each step of `nice` divides the share of a process by this factor.
const FACTOR_PER_STEP: f64 = 1.25;
/// The nodes with a low priority together get the share of at most so many voters.
const SHARES_OF_OTHERS: f64 = 3.0;

/// The nodes that run with a low priority.
#[derive(Debug)]
pub(crate) struct LowPriority {
    nodes: BTreeSet<NodeName>,
}

impl LowPriority {
    pub(crate) fn among(nodes: &[NodeSpec]) -> Self {
        if nodes.len() <= LARGE_CLUSTER {
            return Self { nodes: BTreeSet::new() };
        }
        let voters = likely_voters(nodes);
        let others = nodes.iter().map(|spec| &spec.name).filter(|name| !voters.contains(name));
        Self { nodes: others.cloned().collect() }
    }

    /// The steps of `nice` for a node. They grow with the testbed, so that the leader's share does not shrink.
    pub(crate) fn steps_of(&self, node: &NodeName) -> Option<i32> {
        let divisor = self.nodes.len() as f64 / SHARES_OF_OTHERS;
        self.nodes.contains(node).then(|| divisor.log(FACTOR_PER_STEP).ceil() as i32)
    }
}

/// The cluster store takes its voters from the regions in turn, and keeps those that have joined first.
pub(crate) fn likely_voters(nodes: &[NodeSpec]) -> BTreeSet<&NodeName> {
    let mut ranked = Vec::from_iter(nodes.iter().enumerate());
    ranked.sort_by_cached_key(|(index, spec)| {
        nodes[..*index].iter().filter(|earlier| earlier.region == spec.region).count()
    });
    ranked.into_iter().take(VOTERS).map(|(_, spec)| &spec.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps of each node of a testbed in one region.
    fn steps_among(count: usize) -> Vec<Option<i32>> {
        let spec = |index| NodeSpec {
            name: format!("iad-{index}").parse().unwrap(),
            region: "iad".parse().unwrap(),
        };
        let nodes = Vec::from_iter((1..=count).map(spec));
        let low_priority = LowPriority::among(&nodes);
        nodes.iter().map(|node| low_priority.steps_of(&node.name)).collect()
    }

    #[test]
    fn all_nodes_of_a_small_testbed_keep_their_priority() {
        assert_eq!(steps_among(25), [None; 25]);
    }

    #[test]
    fn nodes_that_do_not_vote_give_way_further_in_a_larger_testbed() {
        for (count, expected) in [(26, 9), (100, 16), (200, 19)] {
            let steps = steps_among(count);
            assert_eq!(steps[..5], [None; 5], "among {count}");
            assert!(steps[5..].iter().all(|steps| *steps == Some(expected)), "among {count}: {steps:?}");
        }
    }
}
