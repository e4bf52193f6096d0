use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{DNSClass, RecordType};
use proptest::prelude::*;
use proptest::sample::select;
use skein_cluster::published_view;
use skein_model::cluster_view::{Changes, fold};
use skein_model::record::MachineRecord;
use skein_model::{AppId, NetworkId, NodeNumber};
use skein_testing as testing;

use super::*;

struct NoLatency;

impl Proximity for NoLatency {
    fn rtt(&self, _: NodeNumber) -> Duration {
        Duration::ZERO
    }

    fn suspect(&self, _: NodeNumber) -> bool {
        false
    }
}

/// A server whose app `hello` has some Machines, and whose name server has some addresses of both families.
fn servers() -> impl Strategy<Value = Dns> {
    let addresses = prop::collection::vec(any::<IpAddr>(), 0..40);
    (0..25u32, addresses, any::<bool>()).prop_map(|(machines, addresses, forwards)| {
        let records = (1..=machines).map(|number| MachineRecord { number, ..testing::record(number.into()) });
        let facts = testing::state([testing::create_app(AppId(ulid::Ulid(1)), "hello")]);
        let changes = Changes {
            cluster_store: Some((1, Arc::new(facts))),
            nodes: vec![testing::facts(testing::node(1, "iad"), 1, records)],
            ..Changes::default()
        };
        let (_, reader) = published_view::channel(fold(&ClusterView::default(), changes));
        let config = DnsConfig {
            // No actor runs, so this server is never asked.
            upstream: forwards.then(|| Upstream::new(&["127.0.0.1:9".parse().unwrap()]).unwrap()),
            servers: vec![NameServer { name: "ns1.localhost".into(), addresses }],
            ..DnsConfig::default()
        };
        Dns::new(config, reader, Arc::new(NoLatency))
    })
}

fn mostly<T: Clone + std::fmt::Debug + 'static>(usual: T, rare: T) -> impl Strategy<Value = T> {
    prop_oneof![9 => Just(usual), 1 => Just(rare)]
}

prop_compose! {
    fn edns()(size in 0..2_000u16, version in mostly(0, 1), dnssec_ok: bool, has_subnet in mostly(false, true)) -> Edns {
        let mut edns = Edns::new();
        edns.set_max_payload(size).set_version(version).set_dnssec_ok(dnssec_ok);
        if has_subnet {
            edns.options_mut().insert(EdnsOption::Subnet("192.0.2.0/24".parse().unwrap()));
        }
        edns
    }
}

prop_compose! {
    fn queries()(
        name in r"(iad\.|top2\.nearest\.of\.|none\.)?[hH]ell[oO]\.[iI]nternal\.|[nN]s1\.local[hH]ost\.",
        kind in select(&[RecordType::A, RecordType::AAAA, RecordType::AAAA, RecordType::ANY][..]),
        class in mostly(DNSClass::IN, DNSClass::CH),
        op_code in mostly(OpCode::Query, OpCode::Status),
        id: u16,
        flags: [bool; 3],
        edns in prop::option::of(edns()),
    ) -> Message {
        let mut question = Query::query(Name::from_ascii(name).unwrap(), kind);
        question.set_query_class(class);
        let mut query = Message::query();
        query.add_query(question);
        query.metadata.id = id;
        query.metadata.op_code = op_code;
        query.metadata.recursion_desired = flags[0];
        query.metadata.checking_disabled = flags[1];
        query.metadata.authentic_data = flags[2];
        query.edns = edns;
        query
    }
}

proptest! {
    // The test also fails if fewer than a tenth of the queries take the short way.
    #![proptest_config(ProptestConfig { cases: 500, max_global_rejects: 4_500, ..ProptestConfig::default() })]

    #[test]
    fn short_way_gives_the_answer_of_hickory(
        dns in servers(),
        query in queries(),
        client in select(&[DnsClient::Network(NetworkId(1)), DnsClient::PUBLIC][..]),
        transport in select(&[Transport::Udp, Transport::Tcp][..]),
    ) {
        let request = ClientRequest::read(&query.to_vec().unwrap(), client, transport).unwrap();
        let short = dns.short_way(&request);
        prop_assume!(short.is_some());

        let of_hickory = zones::respond(dns, request).now_or_never().unwrap();

        // The two may compress names differently.
        let rewritten = |bytes: Option<Vec<u8>>| Message::from_vec(&bytes.unwrap()).unwrap().to_vec().unwrap();
        prop_assert_eq!(rewritten(short), rewritten(of_hickory));
    }
}
