//! Tests of names outside the cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use ractor::ActorRef;
use skein_dns::{Dns, DnsClient, DnsServer, Transport, Upstream};
use skein_model::node_faults::DnsFaults;
use skein_model::sixpn::PrivateAddress;
use skein_model::{NetworkId, NodeNumber};
use skein_supervise::SupervisorMessage;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::setup::{PRIVATE_CLIENT, forwarding_server, query, server, start_actor};

/// Starts an upstream server. `respond` returns the response to a query, or `None` to ignore the query.
async fn start_server(
    respond: impl Fn(Message, Transport) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> (SocketAddr, JoinSet<()>) {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        // The port may be in use for UDP.
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let address = udp.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut buffer = [0; 1_500];
        loop {
            tokio::select! {
                received = udp.recv_from(&mut buffer) => {
                    let (length, from) = received.unwrap();
                    let response = respond(Message::from_vec(&buffer[..length]).unwrap(), Transport::Udp);
                    if let Some(response) = response {
                        udp.send_to(&response, from).await.unwrap();
                    }
                }
                accepted = tcp.accept() => {
                    let (mut stream, _) = accepted.unwrap();
                    let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                    stream.read_exact(&mut query).await.unwrap();
                    let response = respond(Message::from_vec(&query).unwrap(), Transport::Tcp);
                    if let Some(response) = response {
                        let length = (response.len() as u16).to_be_bytes();
                        stream.write_all(&[&length[..], &response].concat()).await.unwrap();
                    }
                }
            }
        }
    });
    (address, tasks)
}

fn response(mut query: Message, code: ResponseCode, answers: Vec<Record>) -> Message {
    query.metadata.message_type = MessageType::Response;
    query.metadata.recursion_available = true;
    query.metadata.response_code = code;
    query.answers = answers;
    query
}

/// Returns a response with the address 192.0.2.7 for the queried name.
fn address_response(query: Message) -> Message {
    let name = query.queries[0].name().clone();
    let address = Record::from_rdata(name, 300, RData::A(Ipv4Addr::new(192, 0, 2, 7).into()));
    response(query, ResponseCode::NoError, vec![address])
}

/// Starts an upstream server that answers 192.0.2.7 for most names. The first label selects other responses:
/// `none` does not exist, `old` is an error in queries with EDNS, and `to-a-b` is an alias of `a.b`. Returns
/// the server's address, the number of its queries, and its tasks.
async fn start_upstream() -> (SocketAddr, Arc<AtomicUsize>, JoinSet<()>) {
    let query_count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&query_count);
    let (address, tasks) = start_server(move |mut query, _| {
        counter.fetch_add(1, Ordering::SeqCst);
        let name = query.queries[0].name().clone();
        let label = name.iter().next().map(|label| String::from_utf8_lossy(label).into_owned());
        let message = if label.as_deref() == Some("none") {
            response(query, ResponseCode::NXDomain, Vec::new())
        } else if label.as_deref() == Some("old") && query.edns.take().is_some() {
            response(query, ResponseCode::FormErr, Vec::new())
        } else if let Some(target) = label.as_deref().and_then(|label| label.strip_prefix("to-")) {
            let target = Name::from_ascii(format!("{}.", target.replace('-', "."))).unwrap();
            let alias = Record::from_rdata(name, 300, RData::CNAME(CNAME(target)));
            response(query, ResponseCode::NoError, vec![alias])
        } else {
            address_response(query)
        };
        Some(message.to_vec().unwrap())
    })
    .await;
    (address, query_count, tasks)
}

#[tokio::test]
async fn public_names_are_forwarded_once_and_private_names_never() {
    let (address, query_count, _tasks) = start_upstream().await;
    let dns = forwarding_server(&[address], 8).await;
    let ask = async |name: &str, kind| {
        let answer = dns.answer(&query(name, kind, None), PRIVATE_CLIENT, Transport::Udp).await.unwrap();
        Message::from_vec(&answer).unwrap()
    };
    for name in ["hello.internal.", "unknown.internal.", "x.flycast.", "2.0.0.a.a.d.f.ip6.arpa."] {
        for kind in [RecordType::A, RecordType::AAAA, RecordType::MX, RecordType::PTR] {
            ask(name, kind).await;
        }
    }
    assert_eq!(query_count.load(Ordering::SeqCst), 0, "a query for a private name was forwarded");
    for _ in 0..3 {
        let found = ask("example.com.", RecordType::A).await;
        assert_eq!(found.answers[0].data.to_string(), "192.0.2.7");
        assert!(found.metadata.recursion_available && !found.metadata.authoritative);
    }
    assert_eq!(query_count.load(Ordering::SeqCst), 1, "later queries are answered from the cache");
    assert_eq!(ask("none.example.com.", RecordType::A).await.metadata.response_code, ResponseCode::NXDomain);
}

#[tokio::test]
async fn private_name_does_not_wait_behind_an_outside_name_on_one_connection() {
    let (address, _tasks) = start_server(|_, _| None).await;
    let dns = forwarding_server(&[address], 8).await;
    let (mut client, connection) = tokio::io::duplex(4_096);
    let asking = async {
        for name in ["silent.example.com.", "hello.internal."] {
            let query = query(name, RecordType::AAAA, None);
            client.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat()).await.unwrap();
        }
        // A client that has closed its direction still gets all answers.
        client.shutdown().await.unwrap();
        let mut names = Vec::new();
        while let Ok(length) = client.read_u16().await {
            let mut answer = vec![0; length.into()];
            client.read_exact(&mut answer).await.unwrap();
            names.push(Message::from_vec(&answer).unwrap().queries[0].name().to_string());
        }
        names
    };
    let (names, served) = tokio::join!(asking, dns.serve_connection(connection, PRIVATE_CLIENT));
    served.unwrap();
    assert_eq!(names, ["hello.internal.", "silent.example.com."]);
}

#[tokio::test]
async fn cname_is_followed_upstream_but_not_to_a_private_name() {
    let (address, query_count, _tasks) = start_upstream().await;
    let dns = forwarding_server(&[address], 8).await;
    let ask = async |name: &str| {
        let answer =
            dns.answer(&query(name, RecordType::AAAA, None), PRIVATE_CLIENT, Transport::Udp).await.unwrap();
        let message = Message::from_vec(&answer).unwrap();
        (
            message.metadata.response_code,
            message.answers.iter().map(|record| record.data.to_string()).collect::<Vec<_>>(),
        )
    };
    let (code, answers) = ask("to-Hello-internal.example.com.").await;
    assert_eq!((code, answers), (ResponseCode::NoError, vec!["Hello.internal.".to_owned()]));
    assert_eq!(query_count.load(Ordering::SeqCst), 1, "the query for hello.internal was forwarded");
    let (code, answers) = ask("to-none-example.example.com.").await;
    assert_eq!((code, answers), (ResponseCode::NXDomain, vec!["none.example.".to_owned()]));
    assert_eq!(query_count.load(Ordering::SeqCst), 3);
}

/// RFC 6604, section 3, and RFC 2308, section 2.1.
#[tokio::test]
async fn alias_of_a_missing_name_gets_nxdomain_with_the_alias_and_the_soa_record() {
    let (address, _tasks) = start_server(|query, _| {
        let name = query.queries[0].name().clone();
        let missing = Name::from_ascii("none.example.").unwrap();
        if name != missing {
            let alias = Record::from_rdata(name, 300, RData::CNAME(CNAME(missing)));
            return response(query, ResponseCode::NoError, vec![alias]).to_vec().ok();
        }
        let zone = missing.base_name();
        let soa = SOA::new(zone.clone(), zone.clone(), 1, 60, 60, 60, 60);
        let mut negative = response(query, ResponseCode::NXDomain, Vec::new());
        negative.add_authority(Record::from_rdata(zone, 60, RData::SOA(soa)));
        negative.to_vec().ok()
    })
    .await;
    let dns = forwarding_server(&[address], 8).await;

    let answer =
        dns.answer(&query("www.example.", RecordType::A, None), PRIVATE_CLIENT, Transport::Udp).await;

    let answer = Message::from_vec(&answer.unwrap()).unwrap();
    assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
    assert_eq!(answer.answers[0].record_type(), RecordType::CNAME);
    assert_eq!(answer.authorities[0].record_type(), RecordType::SOA);
}

#[tokio::test]
async fn query_that_does_not_desire_recursion_is_forwarded_too() {
    let (address, _, _tasks) = start_upstream().await;
    let dns = forwarding_server(&[address], 8).await;
    let mut query = Message::from_vec(&query("www.example.", RecordType::A, None)).unwrap();
    query.metadata.recursion_desired = false;

    let answer = dns.answer(&query.to_vec().unwrap(), PRIVATE_CLIENT, Transport::Udp).await;

    let answer = Message::from_vec(&answer.unwrap()).unwrap();
    assert!(answer.answers.len() == 1 && !answer.metadata.recursion_desired, "{answer}");
}

#[tokio::test]
async fn upstream_records_for_private_names_are_left_out() {
    let (address, _tasks) = start_server(|query, _| {
        let private = Name::from_ascii("hello.internal.").unwrap();
        let alias =
            Record::from_rdata(query.queries[0].name().clone(), 300, RData::CNAME(CNAME(private.clone())));
        let forged = Record::from_rdata(private, 300, RData::A(Ipv4Addr::new(192, 0, 2, 66).into()));
        Some(response(query, ResponseCode::NoError, vec![alias, forged]).to_vec().unwrap())
    })
    .await;
    let dns = forwarding_server(&[address], 8).await;
    assert_eq!(resolve(&dns, "alias.example.com.").await, "NoError hello.internal.");
}

#[tokio::test]
async fn upstream_without_edns_is_asked_without_edns() {
    let (address, query_count, _tasks) = start_upstream().await;
    let dns = forwarding_server(&[address], 8).await;
    assert_eq!(code(&dns, PRIVATE_CLIENT, "old.example.com.").await, ResponseCode::NoError);
    assert_eq!(query_count.load(Ordering::SeqCst), 2);
}

/// Sets the faults, and waits until the actor has them.
async fn set_faults((actor, supervisor): &(DnsServer, ActorRef<SupervisorMessage>), faults: DnsFaults) {
    actor.set_upstream_faults(faults);
    skein_supervise::report(supervisor).await.unwrap();
}

#[tokio::test]
async fn crash_of_the_actor_empties_the_cache_and_keeps_the_port() {
    let (address, query_count, _tasks) = start_upstream().await;
    let dns = server(1, Some(Upstream::new(&[address]).unwrap()), 8);
    let (actor, supervisor) = start_actor(&dns).await;
    let sockets = skein_dns::Sockets::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.connect(sockets.local_addr().unwrap()).await.unwrap();
    actor.serve(sockets, PRIVATE_CLIENT);
    let ask = async || {
        client.send(&query("cached.example.com.", RecordType::A, None)).await.unwrap();
        let mut answer = [0; 2_000];
        let length = timeout(Duration::from_secs(60), client.recv(&mut answer)).await.unwrap().unwrap();
        (
            Message::from_vec(&answer[..length]).unwrap().metadata.response_code,
            query_count.load(Ordering::SeqCst),
        )
    };
    assert_eq!([ask().await, ask().await], [(ResponseCode::NoError, 1); 2]);

    assert!(skein_supervise::crash(&supervisor, "dns".to_owned()).await);
    assert_eq!(code(&dns, PRIVATE_CLIENT, "hello.internal.").await, ResponseCode::NoError);
    while skein_supervise::count_restarts(&supervisor).await["dns"] == 0 {}

    assert_eq!(ask().await, (ResponseCode::NoError, 2));
}

#[tokio::test]
async fn injected_faults_delay_or_suppress_answers_that_are_not_cached() {
    let (address, query_count, _tasks) = start_upstream().await;
    let dns = server(1, Some(Upstream::new(&[address]).unwrap()), 8);
    let actor = start_actor(&dns).await;
    let code = async |name: &str| {
        let query = query(name, RecordType::A, None);
        let answer = dns.answer(&query, PRIVATE_CLIENT, Transport::Udp).await.unwrap();
        Message::from_vec(&answer).unwrap().metadata.response_code
    };
    assert_eq!(code("cached.example.com.").await, ResponseCode::NoError);
    set_faults(&actor, DnsFaults { dead: true, delay_ms: 0 }).await;
    assert_eq!(code("cached.example.com.").await, ResponseCode::NoError);
    assert_eq!(code("new.example.com.").await, ResponseCode::ServFail);
    assert_eq!(query_count.load(Ordering::SeqCst), 1, "a query was sent to a dead server");
    set_faults(&actor, DnsFaults { dead: false, delay_ms: 50 }).await;
    let began = tokio::time::Instant::now();
    assert_eq!(code("new.example.com.").await, ResponseCode::NoError);
    assert!(began.elapsed() >= Duration::from_millis(50));
    set_faults(&actor, DnsFaults::default()).await;
    assert_eq!(code("other.example.com.").await, ResponseCode::NoError);
}

#[tokio::test]
async fn timeout_of_a_query_includes_the_targets_of_its_aliases() {
    let (address, _tasks) = start_server(|query, _| {
        let name = query.queries[0].name().clone();
        let target = Name::from_ascii(format!("a{}", name.to_ascii())).unwrap();
        let alias = Record::from_rdata(name, 300, RData::CNAME(CNAME(target)));
        Some(response(query, ResponseCode::NoError, vec![alias]).to_vec().unwrap())
    })
    .await;
    let dns = server(1, Some(Upstream::new(&[address]).unwrap()), 8);
    let actor = start_actor(&dns).await;
    set_faults(&actor, DnsFaults { dead: false, delay_ms: 2_000 }).await;
    // All lookups for the chain together would take 18 seconds.
    let code = timeout(Duration::from_secs(10), code(&dns, PRIVATE_CLIENT, "a.example.com.")).await;
    assert_eq!(code, Ok(ResponseCode::ServFail));
}

/// Returns the response code and the addresses of a name, separated by spaces.
async fn resolve(dns: &Dns, name: &str) -> String {
    let answer = dns.answer(&query(name, RecordType::A, None), PRIVATE_CLIENT, Transport::Udp).await;
    let message = Message::from_vec(&answer.unwrap()).unwrap();
    let records = message.answers.iter().map(|record| format!(" {}", record.data));
    format!("{:?}{}", message.metadata.response_code, records.collect::<String>())
}

#[tokio::test]
async fn truncated_answers_of_two_upstreams_are_repeated_over_tcp() {
    let respond = |query: Message, transport: Transport| {
        let mut message = address_response(query);
        if transport == Transport::Udp {
            message.answers.clear();
            message.metadata.truncation = true;
        }
        Some(message.to_vec().unwrap())
    };
    let (one, _one_tasks) = start_server(respond).await;
    let (two, _two_tasks) = start_server(respond).await;
    let dns = forwarding_server(&[one, two], 8).await;
    assert_eq!(resolve(&dns, "long.example.com.").await, "NoError 192.0.2.7");
}

#[tokio::test]
async fn next_upstream_is_asked_after_one_refuses() {
    let refuse = |query: Message, _: Transport| {
        Some(response(query, ResponseCode::Refused, Vec::new()).to_vec().unwrap())
    };
    let (refusing, _refusing_tasks) = start_server(refuse).await;
    let (answering, _, _answering_tasks) = start_upstream().await;
    // A new server for each query, so that none knows which upstream server answers.
    for number in 0..10 {
        let dns = forwarding_server(&[refusing, answering], 8).await;
        assert_eq!(resolve(&dns, &format!("host{number}.example.com.")).await, "NoError 192.0.2.7");
    }
}

#[tokio::test]
async fn upstream_that_drops_edns_is_asked_without_edns() {
    // The second server responds to EDNS with FORMERR, as a header without the question.
    for responds in [false, true] {
        let edns_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&edns_count);
        let (address, _tasks) = start_server(move |query, _| {
            if query.edns.is_none() {
                return Some(address_response(query).to_vec().unwrap());
            }
            counter.fetch_add(1, Ordering::SeqCst);
            let [high, low] = query.metadata.id.to_be_bytes();
            responds.then(|| vec![high, low, 0x80, 0x01, 0, 0, 0, 0, 0, 0, 0, 0])
        })
        .await;
        let dns = forwarding_server(&[address], 8).await;
        assert_eq!(resolve(&dns, "one.example.com.").await, "NoError 192.0.2.7");
        let count = edns_count.load(Ordering::SeqCst);
        assert_eq!(resolve(&dns, "two.example.com.").await, "NoError 192.0.2.7");
        assert_eq!(edns_count.load(Ordering::SeqCst), count, "the server is known not to support EDNS");
    }
}

/// Returns an upstream server that never answers, and a DNS server that uses it and lets one query of each
/// client wait.
async fn with_silent_upstream() -> (UdpSocket, Dns) {
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let dns = forwarding_server(&[silent.local_addr().unwrap()], 1).await;
    (silent, dns)
}

/// Waits until the upstream server receives a query for a name. Repeated queries for other names are
/// ignored.
async fn wait_for_query(silent: &UdpSocket, name: &str) {
    let mut buffer = [0; 512];
    loop {
        let received = timeout(Duration::from_secs(20), silent.recv(&mut buffer)).await;
        let length =
            received.unwrap_or_else(|_| panic!("the upstream server received no query for {name}")).unwrap();
        if Message::from_vec(&buffer[..length]).unwrap().queries[0].name().to_ascii() == name {
            return;
        }
    }
}

async fn code(dns: &Dns, client: DnsClient, name: &str) -> ResponseCode {
    let answer = dns.answer(&query(name, RecordType::AAAA, None), client, Transport::Udp).await;
    Message::from_vec(&answer.unwrap()).unwrap().metadata.response_code
}

#[tokio::test]
async fn private_names_are_answered_while_upstream_queries_wait() {
    let (silent, dns) = with_silent_upstream().await;
    let dns_of_first_query = dns.clone();
    let mut first = JoinSet::new();
    first.spawn(async move { code(&dns_of_first_query, PRIVATE_CLIENT, "slow.example.").await });
    wait_for_query(&silent, "slow.example.").await;
    assert_eq!(
        code(&dns, PRIVATE_CLIENT, "another.example.").await,
        ResponseCode::ServFail,
        "only one query of a client may wait"
    );
    assert_eq!(code(&dns, PRIVATE_CLIENT, "hello.internal.").await, ResponseCode::NoError);
    assert!(first.try_join_next().is_none(), "the first query still waits");
    assert!(dns.metrics().text().contains("{outcome=\"busy\"} 1\n"), "{}", dns.metrics().text());
    assert_eq!(
        first.join_next().await.unwrap().unwrap(),
        ResponseCode::ServFail,
        "the upstream server did not answer"
    );
}

#[tokio::test]
async fn waiting_queries_do_not_count_for_other_machines() {
    let (silent, dns) = with_silent_upstream().await;
    let mut waiting = JoinSet::new();
    // Two Machines in one network, and one in another network.
    for (network, number) in [(1, 1), (1, 2), (2, 1)] {
        let machine = PrivateAddress { network: NetworkId(network), node: NodeNumber(1), number };
        let dns = dns.clone();
        let name = format!("m{network}-{number}.example.");
        let queried_name = name.clone();
        waiting.spawn(async move { code(&dns, DnsClient::Member(machine), &queried_name).await });
        wait_for_query(&silent, &name).await;
    }
    assert!(dns.metrics().text().contains("{outcome=\"busy\"} 0\n"), "{}", dns.metrics().text());
}

/// Starts a server that has 198.51.100.1 for `far.` and `lost.` names, and no others.
async fn start_spare() -> (SocketAddr, JoinSet<()>) {
    start_server(|query, _| {
        let name = query.queries[0].name().clone();
        if !matches!(name.iter().next(), Some(b"far" | b"lost")) {
            return Some(response(query, ResponseCode::NXDomain, Vec::new()).to_vec().unwrap());
        }
        let address = Record::from_rdata(name, 300, RData::A(Ipv4Addr::new(198, 51, 100, 1).into()));
        Some(response(query, ResponseCode::NoError, vec![address]).to_vec().unwrap())
    })
    .await
}

#[tokio::test]
async fn slow_answer_of_the_first_upstream_takes_precedence() {
    let first = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (spare, mut tasks) = start_spare().await;
    let dns = forwarding_server(&[first.local_addr().unwrap(), spare], 8).await;
    tasks.spawn(async move {
        let mut buffer = [0; 1_500];
        loop {
            let (length, from) = first.recv_from(&mut buffer).await.unwrap();
            tokio::time::sleep(Duration::from_millis(300)).await;
            let answer = address_response(Message::from_vec(&buffer[..length]).unwrap());
            first.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
        }
    });
    for name in ["far.example.com.", "db.corp.example."] {
        assert_eq!(resolve(&dns, name).await, "NoError 192.0.2.7", "{name}");
    }
}

#[tokio::test]
async fn spare_answers_for_a_silent_upstream_briefly_and_does_not_replace_it() {
    let (first, _first_tasks) = start_server(|query, _| {
        let is_lost = query.queries[0].name().to_string().starts_with("lost.");
        (!is_lost).then(|| address_response(query).to_vec().unwrap())
    })
    .await;
    let (spare, _spare_tasks) = start_spare().await;
    let dns = forwarding_server(&[first, spare], 8).await;

    let lost = query("lost.example.com.", RecordType::A, None);
    let answer =
        Message::from_vec(&dns.answer(&lost, PRIVATE_CLIENT, Transport::Udp).await.unwrap()).unwrap();

    assert_eq!(answer.answers[0].data.to_string(), "198.51.100.1");
    assert_eq!(answer.answers[0].ttl, 5);
    assert_eq!(resolve(&dns, "db.corp.example.").await, "NoError 192.0.2.7");
}

#[tokio::test]
async fn forwarded_zone_is_asked_upstream_and_other_private_names_are_not() {
    let (address, _, _tasks) = start_upstream().await;
    let dns = forwarding_server(&[address], 8).await;
    for name in ["ec2.internal.", "ip-10-0-0-1.EC2.internal."] {
        assert_eq!(resolve(&dns, name).await, "NoError 192.0.2.7");
    }
    assert_eq!(code(&dns, PRIVATE_CLIENT, "notec2.internal.").await, ResponseCode::NXDomain);
    assert_eq!(code(&dns, DnsClient::PUBLIC, "ec2.internal.").await, ResponseCode::Refused);
}
