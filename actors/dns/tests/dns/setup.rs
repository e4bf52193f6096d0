//! A cluster view of a cluster with one app, and queries for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::{Name, RecordType};
use ractor::ActorRef;
use skein_clock as clock;
use skein_cluster::published_view;
use skein_dns::answer::NameServer;
use skein_dns::{Dns, DnsClient, DnsConfig, DnsServer, Upstream};
use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::suspicion::Proximity;
use skein_model::{AppId, NetworkId, NodeNumber};
use skein_supervise::SupervisorMessage;
use skein_testing as testing;
use ulid::Ulid;

/// A client in the private network of the app `hello`.
pub(crate) const PRIVATE_CLIENT: DnsClient = DnsClient::Network(NetworkId(1));

pub(crate) struct NoLatency;
impl Proximity for NoLatency {
    fn rtt(&self, _node: NodeNumber) -> Duration {
        Duration::ZERO
    }
    fn suspect(&self, _node: NodeNumber) -> bool {
        false
    }
}

/// Returns a server for a cluster in which `hello` has this number of Machines.
pub(crate) fn server(machines: u32, upstream: Option<Upstream>, max_waiting_per_client: usize) -> Dns {
    let records = (1..=machines)
        .map(|number| skein_model::record::MachineRecord { number, ..testing::record(number.into()) });
    let changes = Changes {
        cluster_store: Some((1, Arc::new(testing::state([testing::create_app(AppId(Ulid(1)), "hello")])))),
        nodes: vec![testing::facts(testing::node(1, "iad"), 1, records)],
        ..Changes::default()
    };
    let servers = vec![NameServer { name: "ns1.localhost".into(), addresses: Vec::new() }];
    let (_, reader) = published_view::channel(fold(&ClusterView::default(), changes));
    Dns::new(
        DnsConfig {
            forward_zones: vec!["ec2.internal".to_owned()],
            upstream,
            max_waiting_per_client,
            servers,
            ..DnsConfig::default()
        },
        reader,
        Arc::new(NoLatency),
    )
}

/// Starts the actor of `dns` below a supervisor of its own.
pub(crate) async fn start_actor(dns: &Dns) -> (DnsServer, ActorRef<SupervisorMessage>) {
    let supervisor = skein_supervise::spawn(clock::now, None).await.unwrap();
    (DnsServer::start(&supervisor, dns.clone()).await.unwrap(), supervisor)
}

/// Returns a server that forwards queries to these addresses.
pub(crate) async fn forwarding_server(upstream: &[SocketAddr], max_waiting_per_client: usize) -> Dns {
    let dns = server(1, Some(Upstream::new(upstream).unwrap()), max_waiting_per_client);
    start_actor(&dns).await;
    dns
}

/// Returns the bytes of a query. `max_response` is the maximum length of the response in the EDNS record; without it,
/// the query has no such record.
pub(crate) fn query(name: &str, kind: RecordType, max_response: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.metadata.recursion_desired = true;
    message.edns = max_response.map(|size| {
        let mut edns = Edns::new();
        edns.set_max_payload(size);
        edns
    });
    message.to_vec().unwrap()
}
