//! Finds the nodes that others consider dead.

use std::collections::{BTreeMap, BTreeSet};

use skein_faults::observation::Observation;
use skein_model::NodeName;

/// The other nodes that each node process has reported as alive, by the node's name and process id. A node that starts
/// lists all others as dead until it hears from them, so such reports do not count.
#[derive(Debug, Default)]
pub(super) struct LostNodes(BTreeMap<(NodeName, u32), BTreeSet<NodeName>>);

impl LostNodes {
    /// Returns the nodes that another node has seen alive, and now considers dead.
    pub(super) fn on_observation(&mut self, observation: &Observation) -> BTreeSet<NodeName> {
        let mut lost = BTreeSet::new();
        for (viewer, report) in &observation.nodes {
            let Some(report) = report else { continue };
            let seen_alive = self.0.entry((viewer.clone(), report.pid)).or_default();
            for peer in report.peers.iter().filter(|peer| peer.name != *viewer) {
                if peer.alive {
                    seen_alive.insert(peer.name.clone());
                } else if seen_alive.contains(&peer.name) {
                    lost.insert(peer.name.clone());
                }
            }
        }
        lost
    }
}
