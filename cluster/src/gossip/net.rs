//! An in-memory network for tests. Messages are transferred as bytes; links can be cut and can lose
//! messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use skein_model::key::NodeRecord;
use skein_model::random::Seed;
use skein_model::{NodeNumber, Random};
use skein_testing as testing;
pub(crate) use skein_testing::record;
use tokio::time;
use ulid::Ulid;

use super::{Gossip, GossipConfig, GossipTransport, Members, Membership as _};
use crate::supervision::Tasks;

const REGIONS: [&str; 5] = ["iad", "ams", "nrt", "syd", "gru"];
/// The first bytes of the message that begins an exchange: chitchat's magic number, its version and the tag of `Syn`.
const SYN_HEADER: [u8; 4] = [0x53, 0xb0, 0, 0];

pub(crate) fn node(number: u32) -> NodeRecord {
    testing::node(number, REGIONS[number as usize % REGIONS.len()])
}

pub(crate) struct Net {
    state: Mutex<Topology>,
}

struct Topology {
    nodes: BTreeMap<NodeNumber, Gossip>,
    /// The cut links, as pairs of sender and receiver.
    cut: BTreeSet<(NodeNumber, NodeNumber)>,
    loss: f64,
    rng: Seed,
    exchanges: u64,
}

struct NetTransport {
    net: Weak<Net>,
    from: NodeNumber,
}

impl GossipTransport for NetTransport {
    fn send(&self, peer: NodeNumber, message: Bytes) {
        let Some(net) = self.net.upgrade() else { return };
        let receiver = {
            let mut state = net.state.lock().unwrap();
            state.exchanges += u64::from(message.starts_with(&SYN_HEADER));
            let lost = state.loss > 0.0 && state.rng.fraction() < state.loss;
            let lost = lost || state.cut.contains(&(self.from, peer));
            if lost { None } else { state.nodes.get(&peer).cloned() }
        };
        if let Some(receiver) = receiver {
            receiver.queue_message(self.from, message);
        }
    }
}

impl Net {
    pub(crate) fn new() -> Arc<Self> {
        let state = Topology {
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            loss: 0.0,
            rng: Seed::new(1),
            exchanges: 0,
        };
        Arc::new(Self { state: Mutex::new(state) })
    }

    /// Starts a node without seeds.
    pub(crate) fn start(self: &Arc<Self>, config: GossipConfig) -> Gossip {
        let from = config.number;
        let supervisor = Tasks::current();
        let gossip =
            Gossip::start(config, Arc::new(NetTransport { net: Arc::downgrade(self), from }), &supervisor);
        self.state.lock().unwrap().nodes.insert(from, gossip.clone());
        gossip
    }

    /// Starts nodes 1 to `count`. Each has the others as seeds and has published its own record.
    pub(crate) fn cluster(self: &Arc<Self>, count: u32, tick: Duration) -> Vec<Gossip> {
        let start = |number| {
            let gossip = self.start(GossipConfig { tick, ..config(number, 1) });
            gossip.set_seeds((1..=count).map(NodeNumber).collect());
            gossip.set_node(&node(number)).unwrap();
            gossip
        };
        (1..=count).map(start).collect()
    }

    /// Stops a node without notifying the others, as a crash does.
    pub(crate) async fn kill(&self, number: u32) {
        let gossip = self.state.lock().unwrap().nodes.remove(&NodeNumber(number));
        gossip.unwrap().shutdown().await;
    }

    /// Cuts the link between two nodes, in both directions.
    pub(crate) fn cut_link(&self, a: u32, b: u32) {
        let a = NodeNumber(a);
        let b = NodeNumber(b);
        self.state.lock().unwrap().cut.extend([(a, b), (b, a)]);
    }

    /// Restores the link between two nodes, in both directions.
    pub(crate) fn restore_link(&self, a: u32, b: u32) {
        let a = NodeNumber(a);
        let b = NodeNumber(b);
        self.state.lock().unwrap().cut.retain(|pair| ![(a, b), (b, a)].contains(pair));
    }

    /// The number of exchanges that all nodes have begun.
    pub(crate) fn exchanges(&self) -> u64 {
        self.state.lock().unwrap().exchanges
    }

    /// Sets the fraction of messages that are lost.
    pub(crate) fn set_loss(&self, fraction: f64) {
        self.state.lock().unwrap().loss = fraction;
    }
}

pub(crate) fn config(number: u32, generation: u64) -> GossipConfig {
    GossipConfig::new(NodeNumber(number), generation, Ulid(7))
}

/// Waits until a node's members fulfil the condition.
pub(crate) async fn until(
    gossip: &Gossip,
    description: &str,
    condition: impl Fn(&Members) -> bool,
) -> Members {
    let mut members = gossip.members();
    let reached =
        time::timeout(Duration::from_secs(3_600), members.wait_for(|members| condition(members))).await;
    match reached {
        Ok(members) => members.expect("gossip runs").clone(),
        Err(_) => panic!(
            "the condition did not hold in time: {description}; members: {:#?}",
            gossip.members().borrow().values().collect::<Vec<_>>()
        ),
    }
}

/// Asserts that a node's members fulfil the condition for the given (virtual) time.
pub(crate) async fn assert_holds(
    gossip: &Gossip,
    time: Duration,
    description: &str,
    condition: impl Fn(&Members) -> bool,
) {
    let mut members = gossip.members();
    let violated = members.wait_for(|members| !condition(members));
    if let Ok(members) = time::timeout(time, violated).await {
        panic!(
            "did not hold: {description}; members: {:#?}",
            members.expect("gossip runs").values().collect::<Vec<_>>()
        );
    }
}
