use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skein_cluster::backhaul::{AskError, BackhaulConfig, FrameStream, Inbound, JoinPolicy};
use skein_cluster::gossip::GossipConfig;
use skein_cluster::identity::{Authority, DataKey, Identity};
use skein_cluster::link::LinkTable;
use skein_cluster::{BoxFuture, Tasks};
use skein_model::facts::{Fact, Node};
use skein_model::region::Regions;
use skein_model::wire::{JoinRefusal, JoinReply, JoinRequest, Preamble, Query};

use super::super::config::Latency;
use super::super::transport::BackhaulTransport;
use super::*;

struct NoopHandler;

impl Inbound for NoopHandler {
    fn request(&self, _: NodeNumber, _: Preamble, _: FrameStream) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    fn answer(&self, _: NodeNumber, _: Query) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(std::future::ready(Ok(Bytes::new())))
    }
    fn gossip(&self, _: NodeNumber, _: Bytes) {}
}

impl JoinPolicy for NoopHandler {
    fn level(&self) -> u32 {
        1
    }

    fn join(&self, _: JoinRequest, _: SocketAddr) -> BoxFuture<'static, Result<JoinReply, JoinRefusal>> {
        Box::pin(std::future::ready(Err(JoinRefusal::Final("this test accepts no joins".into()))))
    }
}

struct TestNode {
    number: NodeNumber,
    backhaul: Backhaul,
    links: LinkRules,
    gossip: Gossip,
    fact: Fact,
}

impl TestNode {
    fn start(number: u32, authority: &Authority, data_key: &DataKey) -> Self {
        let number = NodeNumber(number);
        let name: skein_model::NodeName = format!("iad-{number}").parse().unwrap();
        let identity = Identity::issue(authority, data_key, number, name.clone()).unwrap();
        let key = identity.key_hash();
        let region = "iad".parse().unwrap();
        let table = LinkTable::default();
        let regions = Arc::new(Regions::default());
        let config = BackhaulConfig::new("127.0.0.1:0".parse().unwrap(), region);
        let backhaul =
            Backhaul::bind(config, Arc::new(identity), table.clone(), Arc::clone(&regions)).unwrap();
        backhaul.serve(Arc::new(NoopHandler), Arc::new(NoopHandler));
        let links = LinkRules::new(table, regions, region, Latency::None);
        let transport = Arc::new(BackhaulTransport(backhaul.clone()));
        let supervisor = Tasks::current();
        let gossip = Gossip::start(GossipConfig::new(number, 1, ulid::Ulid(1)), transport, &supervisor);
        let node = Node { number, name, region, key, backhaul: backhaul.local_addr(), joined_ms: 0 };
        Self { number, backhaul, links, gossip, fact: Fact::Node(node) }
    }

    fn apply(&self, state: &Facts) {
        apply_nodes(state, self.number, &self.backhaul, &self.links, &self.gossip);
    }

    async fn ping(&self, to: NodeNumber) -> Result<Bytes, AskError> {
        self.backhaul.ask(to, Query::Ping, Duration::from_secs(10)).await
    }

    async fn end(self) {
        self.gossip.shutdown().await;
        self.backhaul.close(Duration::from_secs(1)).await;
    }
}

/// The node's certificate stays valid after the node is removed, so the backhaul has to refuse it by its key.
#[tokio::test]
async fn removed_node_is_refused_although_its_certificate_is_valid() {
    let authority = Authority::generate().unwrap();
    let data_key = DataKey::generate();
    let [a, b, c] = [1, 2, 3].map(|number| TestNode::start(number, &authority, &data_key));
    let nodes = [&a, &b, &c];
    let all = Facts::from_facts(nodes.map(|node| node.fact.clone()));
    for node in nodes {
        node.apply(&all);
    }
    for node in [&b, &c] {
        node.ping(a.number).await.unwrap();
    }

    let Fact::Node(removed) = &b.fact else { panic!("{:?}", b.fact) };
    let remaining = [a.fact.clone(), c.fact.clone(), Fact::Fenced(removed.key)];
    a.apply(&Facts::from_facts(remaining));
    // The removed node does not know of its removal yet, and reconnects.
    let reconnecting = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        while a.backhaul.counts().refused_connections == 0 {
            ticks.tick().await;
            let refused = b.ping(a.number).await;
            assert!(refused.is_err(), "{refused:?}");
        }
    };
    tokio::time::timeout(Duration::from_secs(60), reconnecting).await.expect("the removed node is refused");
    c.ping(a.number).await.unwrap();
    for node in [a, b, c] {
        node.end().await;
    }
}
