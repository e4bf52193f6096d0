//! Tests the ways from this node to the others: whether their ports can be reached, the path MTU, the tunnels,
//! their clocks, and the round trip, loss and rate of each link.

use std::sync::Arc;
use std::time::Duration;

use skein_api_types::servers::{LinkCheckJson, LinkQualityJson};
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::{echo, join};
use skein_model::NodeNumber;
use skein_model::facts::Node;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use skein_wireguard::TunnelTest;
use tokio::task::JoinSet;

use crate::handle::NodeHandle;

const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The clock is read this often, and the quickest answer counts.
const CLOCK_READINGS: usize = 3;
/// How long the traffic of a link is watched for its rate, and how long it is then probed.
const PERIOD: Duration = Duration::from_secs(1);
/// The probes that give an idle link enough packets to count losses.
const PROBES_OF_LINK: usize = 300;
/// All nodes check at once, so the links of a large cluster get fewer.
const PROBES_OF_CLUSTER: usize = 6_000;

/// The results for all other nodes, by name.
pub fn check_all(node: &NodeHandle) -> BoxFuture<'_, Vec<LinkCheckJson>> {
    Box::pin(async move {
        let facts = node.cluster_store.state();
        let others = facts.nodes().filter(|other| other.number != node.number);
        let mut checks = others
            .map(|other| check(node.clone(), Arc::clone(other)))
            .collect::<JoinSet<_>>()
            .join_all()
            .await;
        checks.sort_by(|a, b| a.to.cmp(&b.to));
        checks
    })
}

async fn check(node: NodeHandle, other: Arc<Node>) -> LinkCheckJson {
    let wireguard =
        node.reader.load().nodes.get(&other.number).and_then(|view| Some(view.record.wireguard?.at));
    // A probe that can't be sent does not arrive either.
    let mtu = async { echo::path_mtu(wireguard?).await.ok()? };
    let reached = join::reach(other.backhaul, node.identity.authority_sha256());
    let tunnel = node.packet_router.test_tunnel(other.number);
    let (reached, mtu, tunnel, clock_ahead_ms, quality) =
        tokio::join!(reached, mtu, tunnel, clock_ahead_ms(&node, other.number), quality(&node, other.number));
    let (tunnel_mtu, tunnel_error) = match tunnel {
        TunnelTest::Passed { mtu } => (Some(mtu), None),
        TunnelTest::Unanswered => (None, None),
        TunnelTest::NoHandshake => (None, Some("its handshake gets no answer".to_owned())),
        TunnelTest::LargePacketsLost => (None, Some("packets of the full size do not arrive".to_owned())),
    };
    let from = node.name.clone();
    let to = other.name.clone();
    LinkCheckJson {
        from,
        to,
        backhaul: other.backhaul,
        backhaul_error: reached.err(),
        wireguard,
        mtu,
        tunnel_mtu,
        tunnel_error,
        clock_ahead_ms,
        quality,
    }
}

/// `None` if the other node does not answer, or the connection was replaced meanwhile.
async fn quality(node: &NodeHandle, other: NodeNumber) -> Option<LinkQualityJson> {
    if node.backhaul.traffic(other).is_none() {
        // A large cluster connects on demand.
        node.backhaul.ask(other, Query::Ping, CLOCK_TIMEOUT).await.ok()?;
    }
    let before = node.backhaul.traffic(other)?;
    tokio::time::sleep(PERIOD).await;
    let sent_bytes = node.backhaul.traffic(other)?.sent_bytes.checked_sub(before.sent_bytes)?;

    let links = node.cluster_store.state().nodes().count().pow(2).max(1);
    let count = (PROBES_OF_CLUSTER / links).clamp(1, PROBES_OF_LINK) as u32;
    let probes = (0..count).map(|number| {
        let backhaul = node.backhaul.clone();
        async move {
            tokio::time::sleep(PERIOD * number / count).await;
            backhaul.ask(other, Query::Ping, PERIOD).await.is_ok()
        }
    });
    if !probes.collect::<JoinSet<_>>().join_all().await.contains(&true) {
        return None;
    }
    let after = node.backhaul.traffic(other)?;
    let sent = after.sent_packets.checked_sub(before.sent_packets)?;
    let lost = after.lost_packets.checked_sub(before.lost_packets)?;
    Some(LinkQualityJson {
        rtt_ms: node.peers.rtt(other).as_secs_f64() * 1e3,
        loss: lost as f64 / sent.max(lost).max(1) as f64,
        mbit: sent_bytes as f64 * 8e-6 / PERIOD.as_secs_f64(),
    })
}

async fn clock_ahead_ms(node: &NodeHandle, other: NodeNumber) -> Option<f64> {
    let mut readings = Vec::new();
    for _ in 0..CLOCK_READINGS {
        let sent_us = clock::unix_us();
        let answer = node.backhaul.ask(other, Query::Clock, CLOCK_TIMEOUT).await.ok()?;
        let read_us = u64::from_be_bytes(*answer.first_chunk()?);
        let received_us = clock::unix_us();
        readings.push((received_us.abs_diff(sent_us), read_us as i64 - sent_us.midpoint(received_us) as i64));
    }
    readings.into_iter().min().map(|(_, ahead_us)| ahead_us as f64 / 1e3)
}
