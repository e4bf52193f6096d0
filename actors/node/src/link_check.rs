//! Tests the ways from this node to the others: whether their ports can be reached, the path MTU, and their clocks.

use std::sync::Arc;
use std::time::Duration;

use skein_api_types::servers::LinkCheckJson;
use skein_cluster::{clock, echo, join};
use skein_model::NodeNumber;
use skein_model::facts::Node;
use skein_model::wire::Query;
use tokio::task::JoinSet;

use crate::handle::NodeHandle;

const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The clock is read this often, and the quickest answer counts.
const CLOCK_READINGS: usize = 3;

/// The results for all other nodes, by name.
pub async fn check_all(node: &NodeHandle) -> Vec<LinkCheckJson> {
    let facts = node.registry.state();
    let others = facts.nodes().filter(|other| other.number != node.number);
    let mut checks =
        others.map(|other| check(node.clone(), Arc::clone(other))).collect::<JoinSet<_>>().join_all().await;
    checks.sort_by(|a, b| a.to.cmp(&b.to));
    checks
}

async fn check(node: NodeHandle, other: Arc<Node>) -> LinkCheckJson {
    let wireguard =
        node.reader.load().nodes.get(&other.number).and_then(|view| Some(view.record.wireguard?.at));
    // A probe that can't be sent does not arrive either.
    let mtu = async { echo::path_mtu(wireguard?).await.ok()? };
    let reached = join::reach(other.backhaul, node.identity.authority_sha256());
    let (reached, mtu, clock_ahead_ms) = tokio::join!(reached, mtu, clock_ahead_ms(&node, other.number));
    let (from, to) = (node.name.clone(), other.name.clone());
    LinkCheckJson {
        from,
        to,
        backhaul: other.backhaul,
        backhaul_error: reached.err(),
        wireguard,
        mtu,
        clock_ahead_ms,
    }
}

async fn clock_ahead_ms(node: &NodeHandle, other: NodeNumber) -> Option<f64> {
    let mut readings = Vec::new();
    for _ in 0..CLOCK_READINGS {
        let sent_us = clock::unix_us();
        let answer = node.backhaul.ask(other, Query::Clock, CLOCK_TIMEOUT).await.ok()?;
        let (read_us, received_us) = (u64::from_be_bytes(*answer.first_chunk()?), clock::unix_us());
        readings.push((received_us.abs_diff(sent_us), read_us as i64 - sent_us.midpoint(received_us) as i64));
    }
    readings.into_iter().min().map(|(_, ahead_us)| ahead_us as f64 / 1e3)
}
