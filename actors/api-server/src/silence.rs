//! Tells "it does not exist" from "this node has not heard of it".
//!
//! Only its own node stores a Machine, and gossip is kept in memory. A node that starts while another is unreachable
//! therefore knows nothing of that node's Machines, and a node that is cut off misses the new ones.

use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use skein_model::{NodeName, NodeNumber};

use super::error::ApiError;
use super::{ApiState, forward};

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
    pub(super) fn of(state: &ApiState) -> Self {
        let mut nodes = Self::default();
        let cluster_view = state.node().reader.load();
        let facts = state.facts();
        // Gossip may be ahead of the cluster store.
        let mut numbers: Vec<_> =
            facts.nodes().map(|node| node.number).chain(cluster_view.nodes.keys().copied()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        for number in numbers.into_iter().filter(|number| *number != state.node().number) {
            match cluster_view.nodes.get(&number) {
                Some(node) if node.alive => nodes.alive.push(number),
                Some(_) => nodes.dead.push(number),
                None => nodes.unheard.push(number),
            }
        }
        nodes
    }
}

/// Whether a node answers a call, whatever gossip says of it and whatever the answer is.
pub(super) async fn answers(state: &ApiState, node: NodeNumber) -> bool {
    let call = forward::call(state, &HeaderMap::new(), "GET", "/ready", Bytes::new());
    forward::ask(state, node, call, forward::READ_TIMEOUT).await.is_ok()
}

/// The names of nodes, separated by commas.
pub(super) fn names(state: &ApiState, nodes: &[NodeNumber]) -> String {
    let facts = state.facts();
    let name = |number: &NodeNumber| facts.node_label(*number).to_string();
    nodes.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// The error for a Machine that may be on one of the `silent` nodes: 404 only if there are none.
pub(super) fn unknown_machine(state: &ApiState, silent: &[NodeNumber]) -> ApiError {
    if silent.is_empty() {
        return ApiError::not_found("machine");
    }
    ApiError::unavailable(format!(
        "the machine is on no node that answers, but there is no answer from {}; see `skein status`",
        names(state, silent)
    ))
}

pub(super) fn machine_not_in_cluster_view(state: &ApiState) -> ApiError {
    let OtherNodes { dead, unheard, .. } = OtherNodes::of(state);
    unknown_machine(state, &[dead, unheard].concat())
}

/// 404 for an unknown node. The message lists the known nodes.
pub(super) fn no_node<'a>(name: &str, names: impl Iterator<Item = &'a NodeName>) -> ApiError {
    let names: Vec<&str> = names.map(NodeName::as_str).collect();
    let name: String = name.chars().take(80).collect();
    ApiError::new(
        StatusCode::NOT_FOUND,
        format!("there is no node {name:?}; the nodes are {}", names.join(", ")),
    )
}
