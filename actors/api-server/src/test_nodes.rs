//! Cluster views of small clusters, for tests.

use std::sync::Arc;

use imbl::OrdMap;
use skein_model::NodeNumber;
use skein_model::cluster_view::{Changes, ClusterView, NodeFacts, fold};
use skein_model::key::NodeRecord;

/// A live node without Machines. Its name consists of the region and the number.
pub(super) fn node(number: u32, region: &str) -> NodeFacts {
    let record = NodeRecord {
        number: NodeNumber(number),
        name: format!("{region}-{number}").parse().unwrap(),
        region: region.parse().unwrap(),
        backhaul: "127.0.0.1:1".parse().unwrap(),
        api: "127.0.0.1:2".parse().unwrap(),
        draining: false,
        build: String::new(),
        wireguard: None,
    };
    NodeFacts {
        record,
        generation: 1,
        version: 1,
        alive: true,
        confirmed: Arc::default(),
        machines: OrdMap::new(),
        trouble: None,
        disk: None,
        room: None,
        edge: None,
    }
}

pub(super) fn cluster_view(nodes: impl Iterator<Item = NodeFacts>) -> ClusterView {
    fold(&ClusterView::default(), Changes { nodes: nodes.collect(), ..Changes::default() })
}
