//! Fuzzes the DNS server.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use skein_cluster::published_view;
use skein_dns::answer::NameServer;
use skein_dns::{Dns, DnsClient, DnsConfig, Transport};
use skein_model::AppId;
use skein_model::NetworkId;
use skein_model::NodeNumber;
use skein_model::cluster_view::Changes;
use skein_model::cluster_view::ClusterView;
use skein_model::cluster_view::fold;
use skein_model::facts::Command;
use skein_model::record::MachineRecord;
use skein_model::suspicion::Proximity;
use skein_testing as testing;
use ulid::Ulid;

struct NoLatency;
impl Proximity for NoLatency {
    fn rtt(&self, _node: NodeNumber) -> Duration {
        Duration::ZERO
    }
    fn suspect(&self, _node: NodeNumber) -> bool {
        false
    }
}

/// Returns a server with two networks, each with an app and many Machines.
fn server() -> Dns {
    let app = |id: u128, name: &str, network: &str| Command::CreateApp {
        id: AppId(Ulid(id)),
        name: name.parse().expect("a name"),
        org: testing::ORG,
        network: network.parse().expect("a name"),
    };
    let machine = |id: u64, app| Arc::new(MachineRecord { app, number: id as u32, ..testing::record(id) });
    let machines = (1..=200).map(|id| machine(id, AppId(Ulid(u128::from(id % 2 + 1)))));
    let changes = Changes {
        cluster_store: Some((
            1,
            Arc::new(testing::state([app(1, "one", "default"), app(2, "two", "other")])),
        )),
        nodes: vec![testing::facts(testing::node(1, "iad"), 1, machines)],
        ..Changes::default()
    };
    let servers = vec![NameServer { name: "ns1.localhost".into(), addresses: Vec::new() }];
    let (_, reader) = published_view::channel(fold(&ClusterView::default(), changes));
    Dns::new(DnsConfig { servers, ..DnsConfig::default() }, reader, Arc::new(NoLatency))
}

thread_local! {
    static SERVER: Dns = server();
}

/// Sends `bytes` to the server as a query. If the server answers, the answer must fit the size limit of the transport,
/// repeat the id of the query, and contain no address of a private network that the client does not belong to.
///
/// # Panics
/// If an answer breaks one of these rules.
pub fn dns(bytes: &[u8]) {
    let server = SERVER.with(Dns::clone);
    // Each client is paired with an IPv6 prefix that its answers must not contain. The prefix of a private network is
    // `fdaa` followed by the network's id.
    for (client, hidden_prefix) in [
        (DnsClient::Network(NetworkId(1)), &[0xfd, 0xaa, 0, 0, 0, 2][..]),
        (DnsClient::Network(NetworkId(2)), &[0xfd, 0xaa, 0, 0, 0, 1]),
        (DnsClient::PUBLIC, &[0xfd, 0xaa]),
    ] {
        for (transport, longest) in [(Transport::Udp, 1_232), (Transport::Tcp, 65_535)] {
            let answer = pin!(server.answer(bytes, client, transport));
            // Without upstream servers, the answer is ready at once.
            let Poll::Ready(answer) = answer.poll(&mut Context::from_waker(Waker::noop())) else {
                panic!("the answer is not ready")
            };
            let Some(answer) = answer else { continue };
            // The header begins with the id, followed by the QR bit that marks a response (RFC 1035 section 4.1.1).
            assert!(answer.len() <= longest && answer[..2] == bytes[..2] && answer[2] & 0x80 != 0);
            let has_hidden_address = answer.windows(hidden_prefix.len()).any(|part| part == hidden_prefix);
            // The answer repeats the question, so a match is no leak if the query itself contains `fdaa`.
            assert!(!has_hidden_address || bytes.windows(2).any(|part| part == [0xfd, 0xaa]), "{answer:?}");
        }
    }
}
