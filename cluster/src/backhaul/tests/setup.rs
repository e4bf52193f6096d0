//! Shared setup: several nodes in one process, with real sockets on loopback.

use std::time::Duration;

pub(super) use skein_model::wire::Query;
use skein_model::wire::{JoinRefusal, JoinReply, JoinRequest};
use tokio::sync::mpsc;

use super::super::*;
use crate::BoxFuture;
use crate::identity::{Authority, DataKey};

pub(super) const DEADLINE: Duration = Duration::from_secs(30);

pub(super) fn number(number: u32) -> NodeNumber {
    NodeNumber(number)
}

pub(super) fn label(node: u32) -> NodeLabel {
    NodeLabel::new(number(node), Some(&format!("iad-{node}").parse().unwrap()))
}

/// Waits until the condition is fulfilled. Panics with the last state after the deadline.
pub(super) async fn eventually<T: std::fmt::Debug>(mut state: impl FnMut() -> T, holds: impl Fn(&T) -> bool) {
    let deadline = clock::now() + DEADLINE;
    loop {
        let current = state();
        if holds(&current) {
            return;
        }
        assert!(
            clock::now() < deadline,
            "the condition did not hold within {DEADLINE:?}; last state: {current:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(super) struct ReceivedCalls {
    pub(super) requests: mpsc::UnboundedReceiver<(NodeNumber, Preamble, FrameStream)>,
    pub(super) gossip: mpsc::UnboundedReceiver<(NodeNumber, Bytes)>,
    /// For each call, its kind and the name of the thread that it ran on.
    pub(super) threads: mpsc::UnboundedReceiver<(&'static str, Option<String>)>,
}

/// Records the calls. A failed send is ignored, because the test may have ended and dropped the
/// receivers.
struct Handler {
    requests: mpsc::UnboundedSender<(NodeNumber, Preamble, FrameStream)>,
    gossip: mpsc::UnboundedSender<(NodeNumber, Bytes)>,
    threads: mpsc::UnboundedSender<(&'static str, Option<String>)>,
}

impl Handler {
    fn note_thread(&self, kind: &'static str) {
        let _ = self.threads.send((kind, std::thread::current().name().map(str::to_owned)));
    }
}

impl Inbound for Handler {
    fn request(&self, peer: NodeNumber, preamble: Preamble, stream: FrameStream) -> BoxFuture<'static, ()> {
        self.note_thread("request");
        let _ = self.requests.send((peer, preamble, stream));
        Box::pin(std::future::ready(()))
    }

    fn answer(&self, peer: NodeNumber, query: Query) -> BoxFuture<'static, Result<Bytes, String>> {
        self.note_thread("query");
        Box::pin(async move {
            if let Query::ClusterStore(bytes) = query {
                return Ok(Bytes::from([&[peer.0 as u8], &bytes[..]].concat()));
            }
            if let Query::Explain(text) = query {
                return Ok(format!("{text} for {peer}").into());
            }
            if query == Query::Version {
                return std::future::pending().await;
            }
            Err("no such thing".into())
        })
    }

    fn gossip(&self, peer: NodeNumber, message: Bytes) {
        let _ = self.gossip.send((peer, message));
    }
}

struct RefuseJoins;

impl JoinPolicy for RefuseJoins {
    fn level(&self) -> u32 {
        1
    }

    fn join(&self, _: JoinRequest, _: SocketAddr) -> BoxFuture<'static, Result<JoinReply, JoinRefusal>> {
        Box::pin(std::future::ready(Err(JoinRefusal::Final("no node may join".into()))))
    }
}

pub(super) struct Node {
    pub(super) identity: Arc<Identity>,
    pub(super) backhaul: Backhaul,
    pub(super) links: LinkTable,
    pub(super) received: ReceivedCalls,
}

/// The cluster's keys and the addresses of its nodes.
pub(super) struct Cluster {
    pub(super) authority: Authority,
    data_key: DataKey,
    pub(super) peers: OrdMap<NodeNumber, PeerRecord>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let authority = Authority::generate().unwrap();
        let data_key = DataKey::generate();
        Self { authority, data_key, peers: OrdMap::new() }
    }

    pub(super) fn identity(&self, node: u32) -> Arc<Identity> {
        let name = format!("iad-{node}").parse().unwrap();
        Arc::new(Identity::issue(&self.authority, &self.data_key, number(node), name).unwrap())
    }

    /// Starts a node without peers.
    pub(super) fn start(
        &mut self,
        identity: Arc<Identity>,
        change: impl FnOnce(&mut BackhaulConfig),
    ) -> Node {
        let mut config = BackhaulConfig::new("127.0.0.1:0".parse().unwrap(), "iad".parse().unwrap());
        config.seed = Some(u64::from(identity.number().0));
        change(&mut config);
        let region = config.region;
        let links = LinkTable::default();
        let backhaul = Backhaul::bind(config, Arc::clone(&identity), links.clone(), Arc::default()).unwrap();
        let (requests, received_requests) = mpsc::unbounded_channel();
        let (gossip, received_gossip) = mpsc::unbounded_channel();
        let (threads, received_threads) = mpsc::unbounded_channel();
        backhaul.serve(Arc::new(Handler { requests, gossip, threads }), Arc::new(RefuseJoins));
        let addr = backhaul.local_addr();
        let key_hash = identity.key_hash();
        self.peers
            .insert(identity.number(), PeerRecord { name: identity.name().clone(), addr, region, key_hash });
        let received =
            ReceivedCalls { requests: received_requests, gossip: received_gossip, threads: received_threads };
        Node { identity, backhaul, links, received }
    }

    /// Starts nodes 1 to `N`, which know each other.
    pub(super) fn start_nodes<const N: usize>() -> (Self, [Node; N]) {
        Self::start_nodes_with(|_| {})
    }

    /// Like [`Self::start_nodes`], with a changed configuration.
    pub(super) fn start_nodes_with<const N: usize>(
        change: impl Fn(&mut BackhaulConfig),
    ) -> (Self, [Node; N]) {
        let mut cluster = Self::new();
        let nodes = std::array::from_fn(|index| {
            let identity = cluster.identity(index as u32 + 1);
            cluster.start(identity, &change)
        });
        nodes.iter().for_each(|node: &Node| node.backhaul.set_peers(&cluster.peers));
        (cluster, nodes)
    }
}

impl Node {
    pub(super) fn report(&self, peer: u32) -> PeerReport {
        let reports = self.backhaul.proximity().report();
        reports.into_iter().find(|report| report.node == number(peer)).expect("the peer is known")
    }

    pub(super) async fn until_connected(&self, to: u32) {
        eventually(|| self.report(to), |report| report.connected && !report.suspect).await;
    }

    pub(super) fn conns(&self, to: u32) -> Vec<Arc<conn::Conn>> {
        self.backhaul.0.peers.load().get(&number(to)).map_or_else(Vec::new, |peer| peer.conns())
    }

    pub(super) async fn echo(&self, to: u32, text: &str) -> Result<Bytes, AskError> {
        self.backhaul.ask(number(to), Query::ClusterStore(text.into()), DEADLINE).await
    }
}

pub(super) fn preamble() -> Preamble {
    Preamble {
        app: skein_model::AppId(ulid::Ulid(9)),
        port: 443,
        protocol: skein_model::wire::Protocol::Http,
        target: skein_model::wire::Target::Any,
        deadline_ms: DEADLINE.as_millis() as u32,
        relay_to: None,
        hops: 0,
        edge: number(1),
        edge_region: "iad".parse().unwrap(),
        client: "203.0.113.9:5000".parse().unwrap(),
        public: "198.51.100.1:443".parse().unwrap(),
        request_id: "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into(),
        traceparent: None,
    }
}
