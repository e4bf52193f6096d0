//! Runs the real gossip (chitchat and `skein_cluster::gossip`) over the virtual network, on tokio's paused
//! clock. This is for tests and for comparing the model with it.
//!
//! chitchat chooses its peers with its own random source, which cannot be seeded. Runs therefore differ,
//! and only their measurements can be compared.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::gossip::Membership;
use skein_cluster::{Gossip, GossipConfig, GossipTransport, Members, Tasks};
use skein_model::NodeNumber;
use skein_model::facts::LARGE_CLUSTER;
use skein_model::fault::LinkRule;
use skein_model::random::Seed;
use skein_model::region::Regions;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use ulid::Ulid;

use crate::async_bridge::lock;
use crate::gossip_cluster::{node_record, region_of};
use crate::net::{Class, MAX_DATAGRAM, Network, Traffic};
use crate::schedule::{Micros, SECOND, Schedule, micros};

/// A message in flight: its arrival time, sender, receiver and content.
type InFlight = (Micros, NodeNumber, NodeNumber, Bytes);

struct GossipNetwork {
    epoch: Instant,
    network: Mutex<Network>,
    nodes: Mutex<BTreeMap<NodeNumber, Gossip>>,
    messages: mpsc::UnboundedSender<InFlight>,
}

struct Transport {
    shared: Weak<GossipNetwork>,
    from: NodeNumber,
}

impl GossipTransport for Transport {
    fn send(&self, to: NodeNumber, message: Bytes) {
        let Some(shared) = self.shared.upgrade() else { return };
        let class = if message.len() <= MAX_DATAGRAM { Class::Datagram } else { Class::Stream };
        let now = micros(shared.epoch.elapsed());
        let arrivals = lock(&shared.network).send(now, self.from, to, class, message.len());
        for at in arrivals {
            // Sending fails only when the whole network has been dropped.
            let _ = shared.messages.send((at, self.from, to, message.clone()));
        }
    }
}

async fn deliver(
    shared: Weak<GossipNetwork>,
    epoch: Instant,
    mut messages: mpsc::UnboundedReceiver<InFlight>,
) {
    let mut schedule = Schedule::default();
    loop {
        let now = micros(epoch.elapsed());
        while let Some((from, to, message)) = schedule.next(now) {
            let Some(shared) = shared.upgrade() else { return };
            let gossip = lock(&shared.nodes).get(&to).cloned();
            if let Some(gossip) = gossip {
                gossip.queue_message(from, message);
            }
        }
        // Without a message in flight, the wait ends with the next message. An hour is longer than any wait.
        let due = schedule.due().unwrap_or(now + 3_600 * SECOND);
        tokio::select! {
            received = messages.recv() => match received {
                Some((at, from, to, message)) => schedule.at(at, (from, to, message)),
                None => return,
            },
            () = tokio::time::sleep_until(epoch + Duration::from_micros(due)) => {}
        }
    }
}

/// A cluster of nodes that run only the real gossip.
pub struct ChitchatCluster {
    shared: Arc<GossipNetwork>,
    regions: Arc<Regions>,
    count: u32,
    generation: u64,
    _delivery: JoinSet<()>,
}

impl ChitchatCluster {
    /// Starts the nodes 1 to `count` within one tick. Requires a runtime with a paused clock.
    pub async fn new(count: u32, seed: &Seed) -> Self {
        use skein_model::Random;
        let regions: Arc<Regions> = Arc::default();
        let mut network = Network::new(Arc::clone(&regions), seed.child("network"));
        network.add((1..=count).map(NodeNumber).map(|number| (number, region_of(&regions, number))));
        let (sender, messages) = mpsc::unbounded_channel();
        let epoch = Instant::now();
        let shared =
            GossipNetwork { epoch, network: Mutex::new(network), nodes: Mutex::default(), messages: sender };
        let shared = Arc::new(shared);
        let mut delivery = JoinSet::new();
        delivery.spawn(deliver(Arc::downgrade(&shared), epoch, messages));
        let mut real = Self { shared, regions, count, generation: 0, _delivery: delivery };
        let mut phase = seed.child("phases");
        let mut starts: Vec<(usize, u32)> = (1..=count).map(|number| (phase.below(500), number)).collect();
        starts.sort_unstable();
        for (at, number) in starts {
            tokio::time::sleep_until(epoch + Duration::from_millis(at as u64)).await;
            real.restart(NodeNumber(number));
        }
        real
    }

    pub fn now(&self) -> Micros {
        micros(self.shared.epoch.elapsed())
    }

    /// Returns the traffic totals of the network.
    pub fn traffic(&self) -> Traffic {
        lock(&self.shared.network).traffic()
    }

    /// Sets a rule that applies to every packet on every link.
    pub fn set_global_rule(&self, rule: LinkRule) {
        lock(&self.shared.network).set_global_rule(rule);
    }

    /// Sets the link rules. `rule` takes the numbers of the sender and the receiver.
    pub fn set_link_rules(&self, rule: impl Fn(u32, u32) -> LinkRule) {
        let network = lock(&self.shared.network);
        for from in 1..=self.count {
            let rules = (1..=self.count).filter(|to| *to != from).map(|to| (NodeNumber(to), rule(from, to)));
            if let Some(table) = network.table(NodeNumber(from)) {
                table.set_faults(rules.filter(|(_, rule)| !rule.is_noop()).collect());
            }
        }
    }

    /// Waits for the given virtual time.
    pub async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Returns a node's gossip, if the node runs.
    pub fn gossip(&self, number: NodeNumber) -> Option<Gossip> {
        lock(&self.shared.nodes).get(&number).cloned()
    }

    pub fn running(&self) -> Vec<NodeNumber> {
        lock(&self.shared.nodes).keys().copied().collect()
    }

    /// Kills a node without notice to the others.
    pub async fn kill(&self, number: NodeNumber) {
        let gossip = lock(&self.shared.nodes).remove(&number);
        if let Some(gossip) = gossip {
            gossip.shutdown().await;
        }
    }

    /// Starts a node that does not run, with a higher generation than any before.
    pub fn restart(&mut self, number: NodeNumber) {
        self.generation += 1;
        let config = GossipConfig::new(number, self.generation, Ulid(7));
        let transport = Transport { shared: Arc::downgrade(&self.shared), from: number };
        let gossip = Gossip::start(config, Arc::new(transport), &Tasks::current());
        gossip.set_large(self.count as usize > LARGE_CLUSTER);
        gossip.set_seeds((1..=self.count).map(NodeNumber).collect());
        let result = gossip.set_node(&node_record(number, region_of(&self.regions, number)));
        debug_assert!(result.is_ok(), "a node's record is short");
        lock(&self.shared.nodes).insert(number, gossip);
    }

    /// Waits until `condition` is true for the members of all running nodes. Returns whether that happened
    /// within `limit`.
    pub async fn until(&self, limit: Micros, condition: impl Fn(&Members) -> bool) -> bool {
        let all = async {
            for number in self.running() {
                let Some(gossip) = self.gossip(number) else { continue };
                if gossip.members().wait_for(|members| condition(members)).await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(Duration::from_micros(limit), all).await.unwrap_or(false)
    }
}
