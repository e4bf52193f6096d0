//! Tests of several cluster stores in one process. They exchange messages by function calls over links
//! that can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use skein_model::AppId;
use skein_model::facts::{Command, Outcome, Proposal, Refusal};
use skein_testing as testing;
use tempfile::TempDir;
use ulid::Ulid;

use super::*;
use crate::cluster_store::disk::Disk;
use skein_cluster::supervision::Tasks;

mod cluster;
mod file;
mod restored;
mod slow_links;
mod snapshots;
mod trust;

/// Longer than any operation takes on a busy host.
const DEADLINE: Duration = Duration::from_secs(60);

/// The size of the largest message that a [`TestNetwork`] carries. A frame of the backhaul has such a limit, too.
const MAX_MESSAGE: usize = 512 << 10;

/// Carries messages between the cluster stores of a test.
#[derive(Default)]
struct TestNetwork {
    cluster_stores: Mutex<BTreeMap<NodeNumber, ClusterStore>>,
    /// The cut links, as pairs of sender and receiver.
    cut: Mutex<BTreeSet<(NodeNumber, NodeNumber)>>,
    /// The one-way delay of a message.
    one_way: Mutex<Duration>,
    /// The further time that each node takes to read a message.
    slow: Mutex<BTreeMap<NodeNumber, Duration>>,
    /// The rate of each message in bytes per second; `None` for no limit.
    rate: Mutex<Option<u32>>,
    /// The number of snapshot parts that were sent to each node.
    parts: Mutex<BTreeMap<NodeNumber, usize>>,
    /// The number of appends that were sent to each node.
    appends: Mutex<BTreeMap<NodeNumber, usize>>,
}

impl TestNetwork {
    /// Returns the cluster store of node `to`, unless it has stopped or the link from `from` is cut.
    fn cluster_store_at(&self, from: NodeNumber, to: NodeNumber) -> Option<ClusterStore> {
        if self.cut.lock().unwrap().contains(&(from, to)) {
            return None;
        }
        self.cluster_stores.lock().unwrap().get(&to).cloned()
    }
}

struct TestTransport {
    network: Arc<TestNetwork>,
    from: NodeNumber,
}

impl RaftTransport for TestTransport {
    fn call(
        &self,
        to: NodeNumber,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let network = Arc::clone(&self.network);
        let from = self.from;
        Box::pin(async move {
            if let Ok(Request::Snapshot(_)) = codec::decode(&message) {
                *network.parts.lock().unwrap().entry(to).or_default() += 1;
            }
            if let Ok(Request::Append(_)) = codec::decode(&message) {
                *network.appends.lock().unwrap().entry(to).or_default() += 1;
            }
            if message.len() > MAX_MESSAGE {
                return Err("the message does not fit into a frame".to_owned());
            }
            let exchange = async {
                let rate = *network.rate.lock().unwrap();
                if let Some(rate) = rate {
                    tokio::time::sleep(Duration::from_secs(message.len() as u64) / rate).await;
                }
                // The pauses simulate the delay of the link.
                let one_way = *network.one_way.lock().unwrap();
                let slow = network.slow.lock().unwrap().get(&to).copied().unwrap_or_default();
                tokio::time::sleep(one_way + slow).await;
                let receiver = network.cluster_store_at(from, to);
                let answer = match &receiver {
                    Some(cluster_store) => cluster_store.handle(from, message).await,
                    // As on the backhaul, a large message fails with its connection, long before its own timeout.
                    None => {
                        tokio::time::sleep(Duration::from_secs(3)).await;
                        return Err("the connection was lost".to_owned());
                    }
                };
                tokio::time::sleep(one_way).await;
                // If the link was cut in the meantime, the answer is lost.
                if network.cluster_store_at(to, from).is_none() {
                    std::future::pending::<()>().await;
                }
                answer
            };
            tokio::time::timeout(timeout, exchange).await.map_err(|_| "no answer".to_owned())?
        })
    }

    fn reachable(&self, to: NodeNumber) -> bool {
        self.network.cluster_store_at(self.from, to).is_some()
            && self.network.cluster_store_at(to, self.from).is_some()
    }
}

struct Cluster {
    network: Arc<TestNetwork>,
    dir: TempDir,
    tune: fn(&mut ClusterStoreConfig),
}

fn number(n: u32) -> NodeNumber {
    NodeNumber(n)
}

fn config(dir: &Path, node: u32) -> ClusterStoreConfig {
    ClusterStoreConfig {
        heartbeat: Duration::from_millis(150),
        election: (Duration::from_millis(450), Duration::from_millis(900)),
        write_timeout: DEADLINE,
        ..ClusterStoreConfig::new(number(node), dir.join(format!("node-{node}.redb")))
    }
}

impl Cluster {
    /// Starts a cluster of `nodes` nodes. All are added through the first node.
    async fn start(nodes: u32) -> (Self, Vec<ClusterStore>) {
        Self::start_tuned(nodes, |_| {}).await
    }

    /// Like [`Self::start`], with a changed configuration.
    async fn start_tuned(nodes: u32, tune: fn(&mut ClusterStoreConfig)) -> (Self, Vec<ClusterStore>) {
        let cluster = Self { network: Arc::default(), dir: tempfile::tempdir().unwrap(), tune };
        let first = cluster.open(1).await;
        first.bootstrap(bootstrap_commands()).await.unwrap();
        let mut cluster_stores = vec![first];
        for n in 2..=nodes {
            cluster_stores.push(cluster.add(&cluster_stores[0], n).await);
        }
        let voters = if nodes < 3 { 1 } else { 3 };
        for cluster_store in &cluster_stores {
            let settled = |s: &ClusterStoreStatus| {
                !s.changing && s.voters.len() == voters && s.voters.len() + s.learners.len() == nodes as usize
            };
            until(cluster_store, settled).await;
        }
        (cluster, cluster_stores)
    }

    async fn open(&self, n: u32) -> ClusterStore {
        let mut config = config(self.dir.path(), n);
        (self.tune)(&mut config);
        let transport = Arc::new(TestTransport { network: Arc::clone(&self.network), from: number(n) });
        let cluster_store = ClusterStore::open(config, transport, &Tasks::current()).await.unwrap();
        self.network.cluster_stores.lock().unwrap().insert(number(n), cluster_store.clone());
        cluster_store
    }

    async fn add(&self, through: &ClusterStore, n: u32) -> ClusterStore {
        let (outcome, _) = through.propose(add_node(n)).await.unwrap();
        assert!(matches!(outcome, Outcome::Node(given, _) if given == number(n)), "{outcome:?}");
        self.open(n).await
    }

    /// Stops a node. The other nodes lose it at once, and its file is closed when this returns.
    async fn stop(&self, n: u32) {
        let cluster_store = self.network.cluster_stores.lock().unwrap().remove(&number(n)).unwrap();
        cluster_store.shutdown().await;
    }

    fn node(&self, n: u32) -> ClusterStore {
        self.network.cluster_stores.lock().unwrap()[&number(n)].clone()
    }

    /// Cuts all links between `n` and the other nodes.
    fn isolate(&self, n: u32) {
        let others: Vec<_> = self.network.cluster_stores.lock().unwrap().keys().copied().collect();
        let mut cut = self.network.cut.lock().unwrap();
        for other in others {
            cut.extend([(number(n), other), (other, number(n))]);
        }
    }

    fn heal(&self) {
        self.network.cut.lock().unwrap().clear();
    }
}

fn bootstrap_commands() -> Vec<Command> {
    vec![
        testing::init(testing::settings()),
        Command::AddFirstNode {
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [1; 32],
            backhaul: "127.0.0.1:1".parse().unwrap(),
        },
        Command::CreateJoinToken { token: testing::join_token([7; 32]) },
    ]
}

fn add_node(n: u32) -> Command {
    testing::add_node([7; 32], "iad", [n as u8; 32])
}

fn app(id: u128, name: &str) -> Command {
    testing::create_app(AppId(Ulid(id)), name)
}

/// Waits until the cluster store's status fulfils the condition. Panics with the last status after the
/// deadline.
async fn until(
    cluster_store: &ClusterStore,
    condition: impl Fn(&ClusterStoreStatus) -> bool,
) -> ClusterStoreStatus {
    let mut metrics = cluster_store.0.raft.metrics();
    let waiting = async {
        loop {
            metrics.mark_unchanged();
            let status = cluster_store.status();
            if condition(&status) {
                return status;
            }
            metrics.changed().await.unwrap();
        }
    };
    match tokio::time::timeout(DEADLINE, waiting).await {
        Ok(status) => status,
        Err(_) => {
            panic!("the condition did not hold in time; {cluster_store:?} is at {:?}", cluster_store.status())
        }
    }
}

/// Waits until the cluster store's facts fulfil the condition.
async fn until_facts(cluster_store: &ClusterStore, condition: impl Fn(&Facts) -> bool) {
    let mut facts = cluster_store.watch();
    let waiting = facts.wait_for(|(_, state)| condition(state));
    if tokio::time::timeout(DEADLINE, waiting).await.is_err() {
        panic!("the condition did not hold in time; {cluster_store:?} is at {:?}", cluster_store.status());
    }
}

/// Waits until the cluster store is trusted, or until it is not, for this reason.
async fn until_outdated(cluster_store: &ClusterStore, condition: impl Fn(&Option<Outdated>) -> bool) {
    let mut checks = tokio::time::interval(Duration::from_millis(20));
    let waiting = async {
        while !condition(&cluster_store.outdated()) {
            checks.tick().await;
        }
    };
    if tokio::time::timeout(DEADLINE, waiting).await.is_err() {
        panic!("{cluster_store:?} is {:?} at {:?}", cluster_store.outdated(), cluster_store.status());
    }
}

/// Returns the number of the leader, and then those of the other nodes.
async fn leader_first(cluster_stores: &[ClusterStore]) -> Vec<u32> {
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap().0;
    [leader].into_iter().chain((1..=cluster_stores.len() as u32).filter(|n| *n != leader)).collect()
}

fn has_app(name: &'static str) -> impl Fn(&Facts) -> bool {
    move |state| state.app_by_name(name).is_some()
}
