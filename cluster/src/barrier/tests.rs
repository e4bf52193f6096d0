use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use skein_model::cluster_view::{Changes, NodeFacts, fold};
use skein_model::facts::{Facts, LARGE_CLUSTER};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::gossip::net::{Net, config as gossip_config, node, record};
use crate::gossip::{Gossip, Membership as _};
use crate::publish::{self, Inputs};
use crate::published_view::{self, ClusterViewPublisher};

fn versions_of(node: u32, version: u64, applied: u64) -> NodeVersions {
    NodeVersions { node: NodeNumber(node), generation: 1, version, applied }
}

fn cluster_view(applied: u64, nodes: &[(u32, u64, bool)]) -> ClusterView {
    let facts = |(number, version, alive): &(u32, u64, bool)| NodeFacts {
        trouble: None,
        disk: None,
        room: None,
        edge: None,
        record: node(*number),
        generation: 1,
        version: *version,
        alive: *alive,
        confirmed: Arc::default(),
        machines: imbl::OrdMap::new(),
    };
    let changes = Changes {
        nodes: nodes.iter().map(facts).collect(),
        cluster_store: Some((applied, Arc::new(Facts::default()))),
        ..Changes::default()
    };
    fold(&ClusterView::default(), changes)
}

fn in_five_seconds() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

/// The other nodes, each with its cluster view. A node that is missing here cannot be reached.
#[derive(Default)]
struct Peers {
    nodes: BTreeMap<NodeNumber, (NodeVersions, ClusterViewReader)>,
    /// How many of the next calls of `version` fail.
    failures: Mutex<u32>,
}

impl BarrierPeers for Peers {
    fn version(&self, node: NodeNumber, _: Instant) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let mut failures = self.failures.lock().unwrap();
        let failing = *failures > 0;
        *failures = failures.saturating_sub(1);
        let answer = self.nodes.get(&node).filter(|_| !failing).map(|(versions, _)| *versions);
        Box::pin(async move { answer.ok_or_else(|| "is not reachable".to_owned()) })
    }

    fn barrier(
        &self,
        node: NodeNumber,
        required: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        let reader = self.nodes.get(&node).map(|(_, reader)| reader.clone());
        Box::pin(async move {
            let reader = reader.ok_or_else(|| "is not reachable".to_owned())?;
            wait_until_seen(&reader, &required, deadline).await.map_err(|missing| missing.to_string())
        })
    }
}

#[test]
fn removed_node_is_skipped() {
    // The numbers up to 3 were assigned, but the cluster store has no node, so node 3 was removed.
    let counters = skein_model::facts::Counters { node: 3, ..Default::default() };
    let removed = Facts::from_facts([skein_model::facts::Fact::Counters(counters)]);
    let changes = Changes { cluster_store: Some((4, Arc::new(removed))), ..Changes::default() };
    let cluster_view = fold(&cluster_view(3, &[(3, 1, true)]), changes);
    assert_eq!(check_seen(&cluster_view, &[versions_of(3, 9, 4)]), Ok(()));
    assert_eq!(
        check_seen(&cluster_view, &[versions_of(4, 1, 4)]).unwrap_err().nodes,
        [NodeNumber(4)].map(|number| NodeLabel::new(number, None)),
        "not admitted yet"
    );
}

#[test]
fn missing_node_states_and_cluster_store_entries_are_reported() {
    let cluster_view = cluster_view(4, &[(1, 5, true), (2, 5, true)]);
    assert_eq!(check_seen(&cluster_view, &[versions_of(1, 5, 4), versions_of(2, 4, 0)]), Ok(()));
    let missing = check_seen(
        &cluster_view,
        &[versions_of(1, 6, 9), NodeVersions { generation: 2, ..versions_of(2, 1, 0) }, versions_of(3, 1, 0)],
    )
    .unwrap_err();
    assert_eq!(
        missing.nodes,
        [NodeNumber(1), NodeNumber(2), NodeNumber(3)].map(|number| NodeLabel::new(number, None))
    );
    assert_eq!(
        missing.to_string(),
        "has not seen node 1's latest state, node 2's latest state, node 3's latest state nor cluster store entry 9 (it is at 4)"
    );
    assert_eq!(
        check_seen(&cluster_view, &[versions_of(1, 1, 5)]).unwrap_err().to_string(),
        "has not seen cluster store entry 5 (it is at 4)"
    );
}

#[tokio::test(start_paused = true)]
async fn wait_ends_with_the_first_complete_cluster_view() {
    let (publisher, reader) = published_view::channel(cluster_view(0, &[]));
    let deadline = in_five_seconds();
    let required = [versions_of(1, 3, 2)];
    let wait = wait_until_seen(&reader, &required, deadline);
    tokio::pin!(wait);
    let mut publish_and_poll = async |publisher: &ClusterViewPublisher, next: ClusterView| {
        publisher.publish(next);
        time::timeout(Duration::from_millis(1), &mut wait).await
    };
    assert!(publish_and_poll(&publisher, cluster_view(2, &[(1, 2, true)])).await.is_err());
    assert!(publish_and_poll(&publisher, cluster_view(1, &[(1, 3, true)])).await.is_err());
    assert_eq!(publish_and_poll(&publisher, cluster_view(2, &[(1, 4, true)])).await, Ok(Ok(())));

    let missing = wait_until_seen(&reader, &[versions_of(1, 9, 0)], in_five_seconds()).await.unwrap_err();
    assert_eq!(missing.nodes, [NodeNumber(1)].map(|number| NodeLabel::new(number, None)));
}

#[tokio::test(start_paused = true)]
async fn barrier_waits_for_live_nodes_only() {
    let with_node_2_at = |version| cluster_view(3, &[(1, 5, true), (2, version, true), (3, 9, false)]);
    let (publisher, reader) = published_view::channel(with_node_2_at(1));
    let (remote_publisher, remote_reader) =
        published_view::channel(cluster_view(2, &[(1, 4, true), (2, 7, true)]));
    let peers = Peers {
        nodes: BTreeMap::from([(NodeNumber(2), (versions_of(2, 7, 2), remote_reader))]),
        failures: Mutex::new(3),
    };
    let deadline = in_five_seconds();
    let run = run(&reader, versions_of(1, 5, 3), &peers, deadline);
    tokio::pin!(run);
    assert!(time::timeout(Duration::from_secs(1), &mut run).await.is_err(), "no node has the complete state");
    publisher.publish(with_node_2_at(7));
    assert!(
        time::timeout(Duration::from_secs(1), &mut run).await.is_err(),
        "node 2 lacks the state of node 1"
    );
    remote_publisher.publish(cluster_view(3, &[(1, 5, true), (2, 7, true)]));
    assert_eq!(run.await, Ok(vec![versions_of(1, 5, 3), versions_of(2, 7, 2)]));
}

#[tokio::test(start_paused = true)]
async fn nodes_that_are_behind_at_the_deadline_are_named() {
    let (_publisher, reader) =
        published_view::channel(cluster_view(3, &[(1, 5, true), (2, 7, true), (3, 1, true)]));
    let (_remote_publisher, remote_reader) =
        published_view::channel(cluster_view(3, &[(2, 7, true), (3, 1, true)]));
    let up_to_date = |node, version| (NodeNumber(node), (versions_of(node, version, 2), reader.clone()));
    let nodes = BTreeMap::from([up_to_date(3, 1), (NodeNumber(2), (versions_of(2, 7, 2), remote_reader))]);
    let peers = Peers { nodes, ..Peers::default() };
    let start = Instant::now();
    let deadline = in_five_seconds();
    let error = run(&reader, versions_of(1, 5, 3), &peers, deadline).await.unwrap_err();
    assert!(start.elapsed() >= Duration::from_secs(5));
    assert_eq!(error.behind.iter().map(|behind| behind.node.number).collect::<Vec<_>>(), [NodeNumber(2)]);
    assert!(error.to_string().starts_with("not every node has seen everything: node 2: "), "{error}");

    let error = run(&reader, versions_of(1, 5, 3), &Peers::default(), in_five_seconds()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "not every node has seen everything: node 2: is not reachable; node 3: is not reachable"
    );
}

#[tokio::test(start_paused = true)]
async fn node_that_dies_during_the_barrier_is_left_out() {
    let (publisher, reader) = published_view::channel(cluster_view(3, &[(1, 5, true), (2, 7, true)]));
    let peers = Peers::default();
    let deadline = in_five_seconds();
    let run = run(&reader, versions_of(1, 5, 3), &peers, deadline);
    tokio::pin!(run);
    assert!(time::timeout(Duration::from_secs(1), &mut run).await.is_err());
    publisher.publish(cluster_view(3, &[(1, 5, true), (2, 7, false)]));
    assert_eq!(run.await, Ok(vec![versions_of(1, 5, 3)]));
}

#[tokio::test(start_paused = true)]
async fn version_of_a_node_that_dies_before_it_gossips_is_not_awaited() {
    let (publisher, reader) = published_view::channel(cluster_view(3, &[(1, 5, true), (2, 7, true)]));
    let nodes = BTreeMap::from([(NodeNumber(2), (versions_of(2, 8, 4), reader.clone()))]);
    let peers = Peers { nodes, ..Peers::default() };
    let run = run(&reader, versions_of(1, 5, 3), &peers, in_five_seconds());
    tokio::pin!(run);
    for applied in [3, 4] {
        assert!(time::timeout(Duration::from_millis(1_500), &mut run).await.is_err());
        publisher.publish(cluster_view(applied, &[(1, 5, true), (2, 7, false)]));
    }
    run.await.unwrap();
}

/// A node with gossip and a publisher.
struct TestNode {
    gossip: Gossip,
    reader: ClusterViewReader,
    cluster_store: watch::Sender<(u64, Arc<Facts>)>,
}

/// Queries nodes in the same process, for node 1.
struct Direct(Arc<Vec<TestNode>>);

impl BarrierPeers for Direct {
    fn version(&self, node: NodeNumber, _: Instant) -> BoxFuture<'static, Result<NodeVersions, String>> {
        let nodes = Arc::clone(&self.0);
        Box::pin(async move { Ok(nodes[node.0 as usize - 1].versions(node).await) })
    }

    fn barrier(
        &self,
        node: NodeNumber,
        required: Vec<NodeVersions>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(), String>> {
        let nodes = Arc::clone(&self.0);
        Box::pin(async move {
            let answer = nodes[node.0 as usize - 1].fetcher().answer(NodeNumber(1), &required, deadline);
            answer.await.map_err(|missing| missing.to_string())
        })
    }
}

impl TestNode {
    /// Starts a cluster, and returns when each node's cluster view has all nodes alive.
    async fn cluster(net: &Arc<Net>, count: u32, tasks: &mut JoinSet<()>) -> Arc<Vec<Self>> {
        let test_node = |gossip: Gossip| {
            gossip.set_large(count as usize > LARGE_CLUSTER);
            let cluster_store = watch::Sender::new((1, Arc::new(Facts::default())));
            let (publisher, reader) = published_view::channel(ClusterView::default());
            let inputs = Inputs {
                members: gossip.members(),
                cluster_store: cluster_store.subscribe(),
                cached_configs: Vec::new(),
                configs: mpsc::channel(1).1,
            };
            tasks.spawn(publish::run(inputs, publisher, Arc::default(), CancellationToken::new()));
            Self { gossip, reader, cluster_store }
        };
        let nodes = Vec::from_iter(net.cluster(count, gossip_config(1, 1).tick).into_iter().map(test_node));

        for node in &nodes {
            let mut versions = node.reader.watch();
            while node.reader.load().nodes.values().filter(|node| node.alive).count() < nodes.len() {
                versions.changed().await.unwrap();
            }
        }
        Arc::new(nodes)
    }

    fn fetcher(&self) -> Fetcher<'_> {
        Fetcher { gossip: &self.gossip, reader: &self.reader }
    }

    async fn versions(&self, node: NodeNumber) -> NodeVersions {
        let (generation, version) = self.gossip.own_version().await.unwrap();
        let applied = self.cluster_store.borrow().0;
        NodeVersions { node, generation, version, applied }
    }
}

/// This test uses real gossip and real cluster views.
#[tokio::test(start_paused = true)]
async fn all_nodes_have_a_change_after_the_barrier() {
    let net = Net::new();
    let mut tasks = JoinSet::new();
    let nodes = TestNode::cluster(&net, 4, &mut tasks).await;
    let peers = Direct(Arc::clone(&nodes));
    for id in 0..20u64 {
        let node = &nodes[id as usize % 4];
        node.gossip.set_machine(&record(id)).unwrap();
        node.cluster_store.send_modify(|(applied, _)| *applied += 1);
        for node in nodes.iter() {
            let applied = nodes.iter().map(|node| node.cluster_store.borrow().0).max().unwrap();
            node.cluster_store.send_modify(|(own_applied, _)| *own_applied = applied);
        }
        let own = nodes[0].versions(NodeNumber(1)).await;
        run(&nodes[0].reader, own, &peers, in_five_seconds()).await.unwrap();
        for node in nodes.iter() {
            assert!(node.reader.load().machine(record(id).id).is_some(), "Machine {id}");
        }
    }

    for other in 2..=4 {
        net.cut_link(1, other);
    }
    nodes[0].gossip.set_machine(&record(99)).unwrap();
    let own = nodes[0].versions(NodeNumber(1)).await;
    let error =
        run(&nodes[0].reader, own, &peers, Instant::now() + Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.behind.iter().map(|behind| behind.node.number.0).collect::<Vec<_>>(), [2, 3, 4]);
    assert!(error.to_string().contains("node 2: has not seen node 1's latest state"), "{error}");
    for other in 2..=4 {
        net.restore_link(1, other);
    }
    run(&nodes[0].reader, own, &peers, in_five_seconds()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn barrier_of_a_large_cluster_fetches_changes_that_no_relay_brings() {
    const NODES: u32 = 26;
    /// This node is no neighbour of node 1.
    const FAR: u32 = 12;
    let net = Net::new();
    let mut tasks = JoinSet::new();
    let nodes = TestNode::cluster(&net, NODES, &mut tasks).await;
    for other in (2..=NODES).filter(|other| *other != FAR) {
        net.cut_link(1, other);
    }
    let [first, far] = [1, FAR].map(|number| &nodes[number as usize - 1]);
    let direct = Direct(Arc::clone(&nodes));
    let barrier = async |peers: &dyn BarrierPeers| {
        let own = first.versions(NodeNumber(1)).await;
        run_among(&first.reader, own, &[NodeNumber(FAR)], peers, Instant::now() + Duration::from_secs(1))
            .await
    };

    far.gossip.set_machine(&record(5)).unwrap();
    barrier(&direct).await.unwrap_err();
    barrier(&first.fetcher().among(&direct)).await.unwrap();
    assert!(first.reader.load().machine(record(5).id).is_some());

    first.gossip.set_machine(&record(6)).unwrap();
    barrier(&direct).await.unwrap();
    assert!(far.reader.load().machine(record(6).id).is_some());
}
