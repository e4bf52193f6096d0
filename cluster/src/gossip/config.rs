//! What gossip needs from the node: its settings and a transport.

use std::time::Duration;

use bytes::Bytes;
use skein_model::NodeNumber;
use skein_model::facts::LARGE_CLUSTER;
use ulid::Ulid;

/// Sends gossip messages to peers. A node sends them over its backhaul.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends `message` (at most [`MAX_MESSAGE`] bytes) without blocking. A message that cannot be
    /// sent is dropped, because gossip repeats its messages.
    fn send(&self, peer: NodeNumber, message: Bytes);
}

/// The longest message that chitchat makes, in bytes: 65,507 of content and a header of three.
/// Longer messages from peers are dropped and counted.
pub const MAX_MESSAGE: usize = 65_510;

/// The number of intervals between a peer's heartbeats from which the failure detector takes its mean. They cover some
/// minutes and fit one page of memory. Further pages would become resident only as they fill, so that the memory of an idle
/// cluster would grow with the square of its nodes.
pub const HEARTBEAT_WINDOW: usize = 512;

/// The configuration of gossip. Make it with [`GossipConfig::new`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipConfig {
    pub number: NodeNumber,
    /// The generation must grow at each start of the node; the wall clock in microseconds does. If
    /// other nodes know a greater generation, gossip restarts with one above it.
    pub generation: u64,
    /// The cluster's id; messages of other clusters are refused.
    pub cluster: Ulid,
    /// The interval at which this node gossips with three other nodes. Default 500 ms. A shorter
    /// interval costs CPU time and detects dead nodes sooner. A large cluster has the rounds of
    /// [`push`](super::push) instead.
    pub tick: Duration,
    /// How long new changes wait after chitchat's state was read; they are then published together.
    /// Default 10 ms. It delays a change only under load.
    pub coalesce: Duration,
    /// A node is considered alive for this long after a message from it or a new heartbeat, even if
    /// the failure detector reports it dead. The detector counts pushes as heartbeats, so after a
    /// burst of pushes it reports a node dead too early. Default 2 s.
    pub alive_floor: Duration,
    /// How long chitchat keeps the state of a dead generation. Default 10 minutes. Each dead
    /// generation is in every digest for half of this time, and a digest over 65 KB (about 1,000
    /// generations) ends chitchat's task. [`Members`](super::Members) keeps the node longer.
    pub dead_grace: Duration,
    /// Up to this number of nodes, a change is pushed to all of them. In larger clusters it is
    /// pushed to some nodes of each region, which relay it. Default 25.
    pub push_to_all: usize,
    /// The queue length for messages to chitchat. Further messages are dropped and counted. Default
    /// 256.
    pub queue: usize,
}

impl GossipConfig {
    /// Returns the default configuration of a node.
    pub fn new(number: NodeNumber, generation: u64, cluster: Ulid) -> Self {
        Self {
            number,
            generation,
            cluster,
            tick: Duration::from_millis(500),
            coalesce: Duration::from_millis(10),
            alive_floor: Duration::from_secs(2),
            dead_grace: Duration::from_secs(600),
            push_to_all: LARGE_CLUSTER,
            queue: 256,
        }
    }
}
