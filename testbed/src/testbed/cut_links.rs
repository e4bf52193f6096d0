//! Tells which nodes can hear of each other while faults cut the links between some of them.

use std::collections::BTreeSet;

use skein_model::NodeName;

/// The links that pass no packets in at least one direction.
#[derive(Debug, Default)]
pub struct CutLinks(BTreeSet<(NodeName, NodeName)>);

impl CutLinks {
    /// Adds the link between two nodes.
    pub fn insert(&mut self, one: &NodeName, other: &NodeName) {
        self.0.insert(Self::key(one, other));
    }

    /// Returns `start`, and the `running` nodes that it reaches directly or through other running nodes, as gossip does.
    pub(super) fn reachable(&self, start: &NodeName, mut running: BTreeSet<NodeName>) -> BTreeSet<NodeName> {
        running.remove(start);
        let mut reached = BTreeSet::new();
        let mut pending = vec![start.clone()];
        while let Some(node) = pending.pop() {
            pending.extend(running.extract_if(.., |other| !self.0.contains(&Self::key(&node, other))));
            reached.insert(node);
        }
        reached
    }

    fn key(one: &NodeName, other: &NodeName) -> (NodeName, NodeName) {
        (one.min(other).clone(), one.max(other).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &str) -> BTreeSet<NodeName> {
        names.split(' ').map(|name| name.parse().unwrap()).collect()
    }

    fn reachable(cut: &[(&str, &str)], start: &str, running: &str) -> BTreeSet<NodeName> {
        let mut links = CutLinks::default();
        for (one, other) in cut {
            links.insert(&one.parse().unwrap(), &other.parse().unwrap());
        }
        links.reachable(&start.parse().unwrap(), names(running))
    }

    #[test]
    fn all_running_nodes_are_reachable_without_a_cut() {
        assert_eq!(reachable(&[], "lhr", "iad lhr nrt"), names("iad lhr nrt"));
    }

    #[test]
    fn each_side_of_a_partition_reaches_only_itself() {
        let cut = [("nrt", "iad"), ("lhr", "nrt")];
        assert_eq!(reachable(&cut, "lhr", "iad lhr nrt"), names("iad lhr"));
        assert_eq!(reachable(&cut, "nrt", "iad lhr nrt"), names("nrt"));
    }

    #[test]
    fn node_behind_one_cut_link_is_reachable_only_while_a_third_node_runs() {
        let cut = [("lhr", "nrt")];
        assert_eq!(reachable(&cut, "lhr", "iad lhr nrt"), names("iad lhr nrt"));
        assert_eq!(reachable(&cut, "lhr", "lhr nrt"), names("lhr"));
    }
}
