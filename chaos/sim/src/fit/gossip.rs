//! Measures gossip: the time and the traffic of a change, and the time until a dead node is detected.

use skein_cluster::Members;
use skein_cluster::gossip::Membership;
use skein_model::fault::LinkRule;
use skein_model::random::Seed;
use skein_model::{MachineId, NodeNumber, Random};

use super::stats::{Row, Samples};
use crate::chitchat_cluster::ChitchatCluster;
use crate::gossip::Params;
use crate::gossip_cluster::{GossipCluster, record};
use crate::net::Traffic;
use crate::schedule::{MS, Micros, SECOND};

/// The operations that both the model and the real implementation support.
#[expect(async_fn_in_trait, reason = "both are used on one thread")]
pub trait MeasuredCluster {
    fn now(&self) -> Micros;
    fn traffic(&self) -> Traffic;
    async fn run(&mut self, time: Micros);
    /// Waits until `condition` is true for the members of all running nodes. Returns whether that happened
    /// within `limit`.
    async fn until(&mut self, limit: Micros, condition: impl Fn(&Members) -> bool) -> bool;
    fn change(&mut self, node: NodeNumber, number: u32);
    async fn kill(&mut self, node: NodeNumber);
    /// Starts a killed node again.
    fn restart(&mut self, node: NodeNumber);
    /// Whether `condition` is true for the members of any running node.
    fn is_met_anywhere(&self, condition: impl Fn(&Members) -> bool) -> bool;
    /// Returns the number of pairs of running nodes in which one considers the other dead.
    fn false_deaths(&self) -> usize;
}

fn machine(node: NodeNumber) -> MachineId {
    MachineId::from_bits(u64::from(node.0))
}

fn false_deaths<'a>(members: impl Iterator<Item = &'a Members>, running: &[NodeNumber]) -> usize {
    let dead = |members: &Members| {
        let calls_dead = |number: &&NodeNumber| members.get(*number).is_some_and(|facts| !facts.alive);
        running.iter().filter(calls_dead).count()
    };
    members.map(dead).sum()
}

impl MeasuredCluster for GossipCluster {
    fn now(&self) -> Micros {
        Self::now(self)
    }
    fn traffic(&self) -> Traffic {
        Self::traffic(self)
    }
    async fn run(&mut self, time: Micros) {
        Self::run(self, time);
    }
    async fn until(&mut self, limit: Micros, condition: impl Fn(&Members) -> bool) -> bool {
        Self::until(self, limit, condition)
    }
    fn change(&mut self, node: NodeNumber, number: u32) {
        let record = skein_model::record::MachineRecord { number, ..record(u64::from(node.0)) };
        self.set_machines(node, [record]);
    }
    async fn kill(&mut self, node: NodeNumber) {
        Self::kill(self, node);
    }
    fn restart(&mut self, node: NodeNumber) {
        Self::restart(self, node);
    }
    fn is_met_anywhere(&self, condition: impl Fn(&Members) -> bool) -> bool {
        self.gossipers().running().filter_map(|number| self.members(number)).any(condition)
    }
    fn false_deaths(&self) -> usize {
        let running: Vec<_> = self.gossipers().running().collect();
        false_deaths(running.iter().filter_map(|number| self.members(*number)), &running)
    }
}

impl MeasuredCluster for ChitchatCluster {
    fn now(&self) -> Micros {
        Self::now(self)
    }
    fn traffic(&self) -> Traffic {
        Self::traffic(self)
    }
    async fn run(&mut self, time: Micros) {
        tokio::time::sleep(std::time::Duration::from_micros(time)).await;
    }
    async fn until(&mut self, limit: Micros, condition: impl Fn(&Members) -> bool) -> bool {
        Self::until(self, limit, condition).await
    }
    fn change(&mut self, node: NodeNumber, number: u32) {
        let record = skein_model::record::MachineRecord { number, ..record(u64::from(node.0)) };
        let result = self.gossip(node).map(|gossip| gossip.set_machine(&record));
        debug_assert!(result.is_none_or(|result| result.is_ok()), "a record is short");
    }
    async fn kill(&mut self, node: NodeNumber) {
        Self::kill(self, node).await;
    }
    fn restart(&mut self, node: NodeNumber) {
        Self::restart(self, node);
    }
    fn is_met_anywhere(&self, condition: impl Fn(&Members) -> bool) -> bool {
        let is_met = |gossip: skein_cluster::Gossip| condition(&gossip.members().borrow());
        self.running().iter().filter_map(|number| self.gossip(*number)).any(is_met)
    }
    fn false_deaths(&self) -> usize {
        let running = self.running();
        let members: Vec<Members> = running
            .iter()
            .filter_map(|number| self.gossip(*number))
            .map(|gossip| gossip.members().borrow().clone())
            .collect();
        false_deaths(members.iter(), &running)
    }
}

/// The measurements of one implementation.
#[derive(Debug, Clone, Default)]
pub struct Measured {
    /// The time until the last node had a change, in milliseconds.
    pub change: Samples,
    /// The number of messages caused by one change, in addition to the traffic without changes.
    pub messages: f64,
    /// The size of these messages in kilobytes.
    pub kilobytes: f64,
    /// The number of messages per node and second without changes.
    pub quiet: f64,
    /// The traffic per node and second without changes, in kilobytes.
    pub quiet_kilobytes: f64,
    /// The time until the first node considered a dead node dead, in milliseconds.
    pub detected: Samples,
    /// The time until the last node did, in milliseconds.
    pub detected_by_all: Samples,
    /// The largest number of pairs of running nodes in which one considered the other dead. Counted once
    /// per change.
    pub false_deaths: usize,
    /// How often some node did not learn of a start, a change or a death within the time limit.
    pub missed: usize,
}

/// Measures a cluster of `count` nodes that have just started.
pub async fn measure(
    cluster: &mut impl MeasuredCluster,
    count: u32,
    changes: u32,
    deaths: u32,
    seed: &Seed,
) -> Measured {
    let mut rng = seed.child("measure");
    let mut measured = Measured::default();
    let alive =
        |members: &Members, node: u32| members.get(&NodeNumber(node)).is_some_and(|facts| facts.alive);
    let formed = cluster.until(60 * SECOND, |members| (1..=count).all(|node| alive(members, node))).await;
    measured.missed += usize::from(!formed);
    cluster.run(5 * SECOND).await;

    let before = cluster.traffic();
    let start = cluster.now();
    cluster.run(10 * SECOND).await;
    let seconds = (cluster.now() - start) as f64 / SECOND as f64;
    let difference = |after: Traffic, before: Traffic| {
        ((after.messages - before.messages) as f64, (after.bytes - before.bytes) as f64)
    };
    let (messages, bytes) = difference(cluster.traffic(), before);
    let per_second = messages / seconds;
    let bytes_per_second = bytes / seconds;
    measured.quiet = per_second / f64::from(count);
    measured.quiet_kilobytes = bytes_per_second / f64::from(count) / 1_000.0;

    let before = cluster.traffic();
    let start = cluster.now();
    for round in 0..changes {
        let node = NodeNumber(1 + rng.below(count as usize) as u32);
        let at = cluster.now();
        cluster.change(node, 2 + round);
        let has = |members: &Members| {
            let facts = members.get(&node);
            let record = facts.and_then(|facts| facts.machines.get(&machine(node)));
            record.is_some_and(|record| record.number == 2 + round)
        };
        measured.missed += usize::from(!cluster.until(30 * SECOND, has).await);
        measured.change.add((cluster.now() - at) as f64 / MS as f64);
        measured.false_deaths = measured.false_deaths.max(cluster.false_deaths());
        cluster.run(SECOND + rng.below(500_000) as Micros).await;
    }
    let seconds = (cluster.now() - start) as f64 / SECOND as f64;
    let (messages, bytes) = difference(cluster.traffic(), before);
    measured.messages = (messages - per_second * seconds) / f64::from(changes);
    measured.kilobytes = (bytes - bytes_per_second * seconds) / f64::from(changes) / 1_000.0;

    for _ in 0..deaths {
        let node = NodeNumber(1 + rng.below(count as usize) as u32);
        let at = cluster.now();
        cluster.kill(node).await;
        let mut first = None;
        let dead = |members: &Members| !alive(members, node.0);
        // Checked every 50 ms, until any node has noticed the death.
        while first.is_none() && cluster.now() - at < 60 * SECOND {
            cluster.run(50 * MS).await;
            first = cluster.is_met_anywhere(dead).then(|| cluster.now());
        }
        measured.missed += usize::from(!cluster.until(60 * SECOND, dead).await);
        measured.detected.add((first.unwrap_or(cluster.now()) - at) as f64 / MS as f64);
        measured.detected_by_all.add((cluster.now() - at) as f64 / MS as f64);
        cluster.restart(node);
        measured.missed += usize::from(!cluster.until(60 * SECOND, |members| alive(members, node.0)).await);
        cluster.run(5 * SECOND).await;
    }
    measured
}

/// Measures the model and the real implementation with `count` nodes and the loss rate `loss`.
pub fn rows(count: u32, loss: f64, changes: u32, deaths: u32, seed: &Seed) -> anyhow::Result<Vec<Row>> {
    let global_rule = LinkRule { loss, ..LinkRule::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let real = runtime.block_on(async {
        let mut real = ChitchatCluster::new(count, seed).await;
        real.set_global_rule(global_rule);
        measure(&mut real, count, changes, deaths, seed).await
    });
    let model = runtime.block_on(async {
        let mut model = GossipCluster::new(count, Params::default(), seed);
        model.set_global_rule(global_rule);
        measure(&mut model, count, changes, deaths, seed).await
    });
    let case = format!("{count} nodes, {:.0} % loss", loss * 100.0);
    let row = |metric, of: &dyn Fn(&Measured) -> f64| Row {
        case: case.clone(),
        metric,
        real: of(&real),
        model: of(&model),
    };
    Ok(vec![
        row("change on all nodes p50, ms", &|m| m.change.percentile(0.5)),
        row("change on all nodes p99, ms", &|m| m.change.percentile(0.99)),
        row("messages per change", &|m| m.messages),
        row("kB per change", &|m| m.kilobytes),
        row("messages/s per node, quiet", &|m| m.quiet),
        row("kB/s per node, quiet", &|m| m.quiet_kilobytes),
        row("death detected by first p50, ms", &|m| m.detected.percentile(0.5)),
        row("death detected by all p50, ms", &|m| m.detected_by_all.percentile(0.5)),
        row("death detected by all p99, ms", &|m| m.detected_by_all.percentile(0.99)),
        row("running nodes considered dead, pairs", &|m| m.false_deaths as f64),
        row("missed", &|m| m.missed as f64),
    ])
}
