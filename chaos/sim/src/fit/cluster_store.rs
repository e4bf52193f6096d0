//! Measures the registry: the duration of a write, the time until all nodes have it, and the time without a
//! leader after a failure.
//!
//! The real registry writes to real disks and runs in real time, because its threads do not use the virtual
//! clock. Other load on the computer therefore affects its measurements.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::{BoxFuture, Tasks};
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::{NodeNumber, Random};
use skein_storage::cluster_store::{ClusterStore as _, ClusterStoreConfig, RaftStore, RaftTransport};
use tokio::time::Instant;

use super::stats::{Row, Samples};
use crate::async_bridge::lock;
use crate::cluster_store::{ClusterStoreCluster, Params};
use crate::facts;
use crate::gossip_cluster::region_of;
use crate::net::{Class, Network};
use crate::schedule::{MS, Micros, SECOND, micros};

/// The number of voters in both implementations.
const VOTERS: usize = 3;
/// The longest time to wait for any result.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The measurements of one implementation, in milliseconds.
#[derive(Debug, Clone, Default)]
pub struct Measured {
    /// The time until a write was done at the node through which it was submitted.
    pub done: Samples,
    /// The time until all nodes had the write.
    pub everywhere: Samples,
    /// The time from a leader's death until a write through another node was done.
    pub failover: Samples,
    /// The number of writes that failed or did not reach a node in time, and of runs without a leader.
    pub missed: usize,
}

fn network(count: u32, seed: &Seed) -> Network {
    let regions: Arc<Regions> = Arc::default();
    let mut network = Network::new(Arc::clone(&regions), seed.child("network"));
    network.add((1..=count).map(NodeNumber).map(|number| (number, region_of(&regions, number))));
    network
}

/// Measures the model and the real registry with `count` nodes.
///
/// # Errors
/// If the real registry does not start.
pub fn rows(count: u32, writes: u32, deaths: u32, seed: &Seed) -> anyhow::Result<Vec<Row>> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_time().worker_threads(2).build()?;
    let real = runtime.block_on(measure_real(count, writes, deaths, seed))?;
    let mut model = Measured::default();
    // The model runs quickly, so it can measure enough elections for a stable result.
    for round in 0..u64::from(deaths.max(1)) * 4 {
        measure_model(count, writes.div_ceil(4), &seed.child(&format!("model {round}")), &mut model);
    }
    let case = format!("{count} registries");
    let row = |metric, of: &dyn Fn(&Measured) -> f64| Row {
        case: case.clone(),
        metric,
        real: of(&real),
        model: of(&model),
    };
    Ok(vec![
        row("write done p50, ms", &|m| m.done.percentile(0.5)),
        row("write done p99, ms", &|m| m.done.percentile(0.99)),
        row("write everywhere p50, ms", &|m| m.everywhere.percentile(0.5)),
        row("write everywhere p99, ms", &|m| m.everywhere.percentile(0.99)),
        row("failover p50, ms", &|m| m.failover.percentile(0.5)),
        row("failover p99, ms", &|m| m.failover.percentile(0.99)),
        row("missed", &|m| m.missed as f64),
    ])
}

// The real registry.

struct ClusterStoreNetwork {
    epoch: Instant,
    network: Mutex<Network>,
    /// Whether messages arrive at once. This is set while the cluster is being created.
    instant_delivery: std::sync::atomic::AtomicBool,
    cluster_stores: Mutex<BTreeMap<NodeNumber, RaftStore>>,
}

impl ClusterStoreNetwork {
    fn arrival(&self, from: NodeNumber, to: NodeNumber, bytes: usize) -> Option<Instant> {
        if self.instant_delivery.load(std::sync::atomic::Ordering::Relaxed) {
            return Some(Instant::now());
        }
        let now = micros(self.epoch.elapsed());
        let arrivals = lock(&self.network).send(now, from, to, Class::Stream, bytes);
        arrivals.first().map(|at| self.epoch + Duration::from_micros(*at))
    }

    fn cluster_store(&self, number: NodeNumber) -> Option<RaftStore> {
        lock(&self.cluster_stores).get(&number).cloned()
    }
}

struct Transport {
    shared: Arc<ClusterStoreNetwork>,
    from: NodeNumber,
}

impl RaftTransport for Transport {
    fn call(
        &self,
        to: NodeNumber,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let (shared, from) = (Arc::clone(&self.shared), self.from);
        let exchange = async move {
            // A dead node sends nothing.
            let arrival = shared.cluster_store(from).and_then(|_| shared.arrival(from, to, message.len()));
            let Some(arrival) = arrival else { return std::future::pending().await };
            tokio::time::sleep_until(arrival).await;
            let Some(cluster_store) = shared.cluster_store(to) else { return std::future::pending().await };
            let answer = cluster_store.handle(from, message).await;
            let length = answer.as_ref().map_or(0, Bytes::len);
            let Some(answer_arrival) = shared.arrival(to, from, length) else {
                return std::future::pending().await;
            };
            tokio::time::sleep_until(answer_arrival).await;
            answer
        };
        Box::pin(
            async move { tokio::time::timeout(timeout, exchange).await.map_err(|_| "no answer".to_owned())? },
        )
    }

    fn reachable(&self, to: NodeNumber) -> bool {
        lock(&self.shared.cluster_stores).contains_key(&to)
    }
}

struct RealCluster {
    shared: Arc<ClusterStoreNetwork>,
    dir: tempfile::TempDir,
    last_app: u128,
}

async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::time::timeout(MAX_WAIT, future).await.map_err(|_| anyhow::anyhow!("{what} takes too long"))
}

impl RealCluster {
    async fn open(&self, number: NodeNumber) -> anyhow::Result<RaftStore> {
        let path = self.dir.path().join(format!("{number}.redb"));
        let transport = Transport { shared: Arc::clone(&self.shared), from: number };
        let cluster_store =
            RaftStore::open(ClusterStoreConfig::new(number, path), Arc::new(transport), &Tasks::current())
                .await?;
        lock(&self.shared.cluster_stores).insert(number, cluster_store.clone());
        Ok(cluster_store)
    }

    fn all(&self) -> Vec<RaftStore> {
        lock(&self.shared.cluster_stores).values().cloned().collect()
    }

    async fn write(&mut self, through: &RaftStore) -> Option<u64> {
        self.last_app += 1;
        let command = facts::create_app(self.last_app, &format!("app-{}", self.last_app));
        through.propose(command).await.ok().map(|(_, index)| index)
    }
}

fn ms_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1_000.0
}

async fn measure_real(count: u32, writes: u32, deaths: u32, seed: &Seed) -> anyhow::Result<Measured> {
    let shared = ClusterStoreNetwork {
        epoch: Instant::now(),
        network: Mutex::new(network(count, seed)),
        instant_delivery: true.into(),
        cluster_stores: Mutex::default(),
    };
    let mut cluster = RealCluster { shared: Arc::new(shared), dir: tempfile::tempdir()?, last_app: 1_000 };
    let regions = Regions::default();
    let nodes: Vec<_> = (1..=count).map(NodeNumber).map(|n| (n, region_of(&regions, n))).collect();
    let first = cluster.open(NodeNumber(1)).await?;
    // Node numbers are assigned in the order of these commands.
    let (add_nodes, initial_commands): (Vec<_>, Vec<_>) = facts::initial_commands(&nodes)
        .into_iter()
        .partition(|command| matches!(command, skein_model::facts::Command::AddNode { .. }));
    first.bootstrap(initial_commands).await?;
    for (command, number) in add_nodes.into_iter().zip(1u32..) {
        first.propose(command).await?;
        if number > 1 {
            cluster.open(NodeNumber(number)).await?;
        }
    }
    let settled = async {
        loop {
            let status = first.status();
            if status.voters.len() == VOTERS
                && !status.changing
                && status.learners.len() + VOTERS == count as usize
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    in_time("the cluster", settled).await?;
    cluster.shared.instant_delivery.store(false, std::sync::atomic::Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(3)).await;

    let mut rng = seed.child("measure");
    let mut measured = Measured::default();
    for _ in 0..writes {
        let all = cluster.all();
        let through = all[rng.below(all.len())].clone();
        let start = Instant::now();
        let Some(index) = cluster.write(&through).await else {
            measured.missed += 1;
            continue;
        };
        measured.done.add(ms_since(start));
        for cluster_store in all {
            let mut watch = cluster_store.watch();
            let reached = watch.wait_for(|(applied, _)| *applied >= index);
            measured.missed += usize::from(tokio::time::timeout(MAX_WAIT, reached).await.is_err());
        }
        measured.everywhere.add(ms_since(start));
        tokio::time::sleep(Duration::from_millis(100 + rng.below(300) as u64)).await;
    }
    for _ in 0..deaths {
        let leader = cluster.all().iter().find_map(|cluster_store| cluster_store.status().leader);
        let Some(leader) = leader else { continue };
        tokio::time::sleep(Duration::from_millis(rng.below(600) as u64)).await;
        let killed = lock(&cluster.shared.cluster_stores).remove(&leader);
        let start = Instant::now();
        let alive = cluster.all();
        let through = alive[rng.below(alive.len())].clone();
        let mut tries = 0;
        while cluster.write(&through).await.is_none() && tries < 10 {
            tries += 1;
        }
        measured.missed += usize::from(tries == 10);
        measured.failover.add(ms_since(start));
        if let Some(killed) = killed {
            killed.shutdown().await;
        }
        cluster.open(leader).await?;
        tokio::time::sleep(Duration::from_secs(4)).await;
    }
    for cluster_store in cluster.all() {
        cluster_store.shutdown().await;
    }
    Ok(measured)
}

// The model.

fn measure_model(count: u32, writes: u32, seed: &Seed, measured: &mut Measured) {
    let mut model = ClusterStoreCluster::new(count, VOTERS, Params::default(), seed);
    // In the real registry the first node is the first leader. In the model, two nodes elect a leader
    // before the others start.
    model.start(NodeNumber(1));
    model.start(NodeNumber(2));
    model.until(20 * SECOND, |model| model.cluster_stores().leader().is_some());
    for number in 3..=count {
        model.start(NodeNumber(number));
    }
    model.run(5 * SECOND);
    let mut rng = seed.child("measure");
    let Some(leader) = model.cluster_stores().leader() else {
        measured.missed += 1;
        return;
    };
    // The real registry is measured with node 1 as the leader, so only such runs are comparable.
    let first_node_leads = leader == NodeNumber(1);
    for write in 0..if first_node_leads { writes } else { 0 } {
        let (start, name) = (model.now(), format!("app-{write}"));
        if model.write(NodeNumber(1 + rng.below(count as usize) as u32), &name).is_err() {
            measured.missed += 1;
            continue;
        }
        measured.done.add((model.now() - start) as f64 / MS as f64);
        let all =
            |model: &ClusterStoreCluster| (1..=count).all(|number| model.has_app(NodeNumber(number), &name));
        measured.missed += usize::from(!model.until(60 * SECOND, all));
        measured.everywhere.add((model.now() - start) as f64 / MS as f64);
        model.run((100 + rng.below(300) as Micros) * MS);
    }
    model.run(rng.below(600) as Micros * MS);
    model.kill(leader);
    let start = model.now();
    let through = loop {
        let through = NodeNumber(1 + rng.below(count as usize) as u32);
        if through != leader {
            break through;
        }
    };
    let tries = (0..10).take_while(|_| model.write(through, "after").is_err()).count();
    measured.missed += usize::from(tries == 10);
    measured.failover.add((model.now() - start) as f64 / MS as f64);
}
