//! Tells "it does not exist" from "this node has not heard of it".
//!
//! Only its own node stores a Machine, and gossip is kept in memory. A node that starts while another is unreachable
//! therefore knows nothing of that node's Machines, and a node that is cut off misses the new ones.

use skein_model::{NodeLabel, NodeNumber};

use crate::control::Control;
use crate::error::{ControlError, SilenceError};

/// The other nodes of the cluster store, by what gossip says of them.
#[derive(Debug, Default)]
pub(super) struct OtherNodes {
    pub(super) alive: Vec<NodeNumber>,
    /// The cluster view has the Machines that these nodes had when they were last heard.
    pub(super) dead: Vec<NodeNumber>,
    /// The cluster view has nothing of these nodes. They may be alive.
    pub(super) unheard: Vec<NodeNumber>,
}

impl OtherNodes {
    pub(super) fn of(control: &Control) -> Self {
        let mut nodes = Self::default();
        let cluster_view = control.node().reader.load();
        let facts = control.facts();
        // Gossip may be ahead of the cluster store.
        let mut numbers: Vec<_> =
            facts.nodes().map(|node| node.number).chain(cluster_view.nodes.keys().copied()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        for number in numbers.into_iter().filter(|number| *number != control.node().number) {
            match cluster_view.nodes.get(&number) {
                Some(node) if node.alive => nodes.alive.push(number),
                Some(_) => nodes.dead.push(number),
                None => nodes.unheard.push(number),
            }
        }
        nodes
    }
}

impl Control {
    pub(crate) fn labels(&self, nodes: &[NodeNumber]) -> Vec<NodeLabel> {
        let facts = self.facts();
        nodes.iter().map(|node| facts.node_label(*node)).collect()
    }

    /// The error for a Machine that may be on one of the `silent` nodes. It is not found only if there are none.
    pub(crate) fn unknown_machine(&self, silent: &[NodeNumber]) -> ControlError {
        if silent.is_empty() {
            return ControlError::NotFound("machine");
        }
        SilenceError::MachineUnknown(self.labels(silent)).into()
    }

    pub fn machine_not_in_cluster_view(&self) -> ControlError {
        let OtherNodes { dead, unheard, .. } = OtherNodes::of(self);
        self.unknown_machine(&[dead, unheard].concat())
    }
}
