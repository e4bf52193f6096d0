use std::collections::BTreeMap;

use skein_model::MachineId;
use skein_model::cluster_view::{Changes, fold};
use skein_model::facts::{Command, Facts, NEWEST_LEVEL};
use skein_model::machine::MachineConfig;
use skein_model::record::MachineRecord;
use skein_testing as testing;

use super::*;
use crate::published_view::{self, ClusterViewPublisher};

/// The versions of the other nodes. A node without a version is dead.
struct Nodes(BTreeMap<NodeNumber, Option<NodeVersions>>);

impl BarrierPeers for Nodes {
    fn version(&self, node: NodeNumber, _: Instant) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let answer = self.0[&node];
        Box::pin(async move {
            match answer {
                Some(node_versions) => Ok(node_versions),
                None => std::future::pending().await,
            }
        })
    }
    fn barrier(
        &self,
        _: NodeNumber,
        _: Vec<NodeVersions>,
        _: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        panic!("no node is asked to wait")
    }
}

impl StartupPeers for Nodes {
    fn until_suspect(&self, node: NodeNumber) -> BoxFuture<'static, ()> {
        let dead = self.0[&node].is_none();
        Box::pin(async move {
            time::sleep(SUSPECT_AFTER).await;
            if !dead {
                std::future::pending::<()>().await;
            }
        })
    }
}

/// The simulated time until a dead node is suspected. The tests use virtual time.
const SUSPECT_AFTER: Duration = Duration::from_millis(750);
const TIMEOUT: Duration = Duration::from_secs(10);
const OWN: NodeNumber = NodeNumber(1);

fn peers(nodes: &[(u32, Option<u64>)]) -> Arc<dyn StartupPeers> {
    let node_versions = |node, version| NodeVersions { node, generation: 1, version, applied: 1 };
    let nodes = nodes.iter().map(|(number, version)| (NodeNumber(*number), *version));
    Arc::new(Nodes(
        nodes.map(|(node, version)| (node, version.map(|version| node_versions(node, version)))).collect(),
    ))
}

fn cluster_store(nodes: u8) -> (u64, Arc<Facts>) {
    let token = create_join_token();
    let nodes = (1..=nodes).map(|key| testing::add_node([9; 32], "iad", [key; 32]));
    let newest = Command::RaiseLevel { level: NEWEST_LEVEL };
    (1, Arc::new(testing::state([newest, token].into_iter().chain(nodes))))
}

fn create_join_token() -> Command {
    Command::CreateJoinToken { token: testing::join_token([9; 32]) }
}

/// The cluster view of node 1 at its start.
fn initial_cluster_view(nodes: u8) -> ClusterView {
    let own = testing::facts(testing::node(1, "iad"), 1, Vec::<MachineRecord>::new());
    fold(
        &ClusterView::default(),
        Changes { cluster_store: Some(cluster_store(nodes)), nodes: vec![own], ..Changes::default() },
    )
}

/// Adds node 2 with one Machine, as received by gossip.
fn with_machine_of_node_2(cluster_view: &ClusterView, version: u64) -> ClusterView {
    let facts = testing::facts(testing::node(2, "iad"), version, [testing::record(5)]);
    fold(cluster_view, Changes { nodes: vec![facts], ..Changes::default() })
}

fn with_config(cluster_view: &ClusterView) -> ClusterView {
    let configs = vec![(testing::record(5).config, Arc::new(MachineConfig::default()))];
    fold(cluster_view, Changes { configs, ..Changes::default() })
}

/// Runs `until_complete` with `first` as the published cluster view, while `publish_more` publishes more.
/// Returns the result and the elapsed time.
async fn wait(
    first: ClusterView,
    peers: Arc<dyn StartupPeers>,
    publish_more: impl AsyncFnOnce(&ClusterViewPublisher, &ClusterViewReader),
) -> (Result<(), Incomplete>, Duration) {
    let (publisher, reader) = published_view::channel(first);
    let began = Instant::now();
    let result = async { (until_complete(OWN, &reader, &peers, began + TIMEOUT).await, began.elapsed()) };
    tokio::join!(result, publish_more(&publisher, &reader)).0
}

async fn publish_nothing(_: &ClusterViewPublisher, _: &ClusterViewReader) {}

#[tokio::test(start_paused = true)]
async fn single_node_does_not_wait() {
    assert_eq!(wait(initial_cluster_view(1), peers(&[]), publish_nothing).await, (Ok(()), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn node_waits_for_machines_and_configurations_of_live_nodes() {
    let nodes = peers(&[(2, Some(7)), (3, None)]);
    // One cluster view arrives per second of virtual time. The elapsed time shows for which of them the node waits.
    let (result, elapsed) = wait(initial_cluster_view(3), nodes, async |publisher, reader| {
        for next in [with_machine_of_node_2(&reader.load(), 6), with_machine_of_node_2(&reader.load(), 7)] {
            time::sleep(Duration::from_secs(1)).await;
            assert!(next.machine(MachineId::from_bits(5)).unwrap().config.is_none());
            publisher.publish(next);
        }
        time::sleep(Duration::from_secs(1)).await;
        publisher.publish(with_config(&reader.load()));
    })
    .await;
    assert_eq!((result, elapsed), (Ok(()), Duration::from_secs(3)));
}

#[tokio::test(start_paused = true)]
async fn missing_state_is_reported_at_the_deadline() {
    let live = || peers(&[(2, Some(7))]);
    let missing_state = async |first| {
        let (result, elapsed) = wait(first, live(), publish_nothing).await;
        assert_eq!(elapsed, TIMEOUT);
        result.unwrap_err().to_string()
    };
    assert_eq!(missing_state(ClusterView::default()).await, "the cluster store has not arrived");
    assert_eq!(missing_state(initial_cluster_view(2)).await, "this node has not seen iad-2's latest state");
    let unconfigured = with_machine_of_node_2(&initial_cluster_view(2), 7);
    assert_eq!(missing_state(unconfigured).await, "1 configurations of Machines have not arrived");
}

#[test]
fn node_of_a_large_cluster_asks_three_nodes_and_then_those_that_have_machines_or_are_unknown() {
    let next = |cluster_view: &ClusterView, queried: &[u32]| -> Vec<u32> {
        let queried = queried.iter().copied().map(NodeNumber).collect();
        next_to_ask(cluster_view, OWN, &queried).into_iter().map(|number| number.0).collect()
    };
    assert_eq!(next(&initial_cluster_view(25), &[1]).len(), 24);
    let first = initial_cluster_view(26);
    assert_eq!(next(&first, &[1]), [2, 3, 4]);
    assert_eq!(next(&first, &[1, 2, 3, 4]).len(), 22, "none of the three has answered");

    let facts =
        |number| testing::facts(testing::node(number, "iad"), 1, (number == 9).then(|| testing::record(5)));
    let known = fold(&first, Changes { nodes: (2..=25).map(facts).collect(), ..Changes::default() });
    assert_eq!(next(&known, &[1, 2, 3, 4]), [9, 26]);
}
