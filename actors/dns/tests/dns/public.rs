//! Public clients: their places, the scope of answers, and a database that changes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use skein_cluster::published_view;
use skein_dns::{Dns, DnsClient, DnsConfig, Transport};
use skein_model::cluster_view::ClusterView;
use skein_model::edges::{Edge, Edges, KnownEdge};
use skein_model::facts::{AddressKind, Command};
use skein_model::{AppId, NodeNumber};
use skein_testing::{self as testing, geo_database};
use ulid::Ulid;

use crate::setup::{NoLatency, query, start_actor};

/// A name server in iad. The edges 192.0.2.1 to 3 are in iad, lhr and syd.
async fn server(database: Option<&Path>) -> Dns {
    let app = AppId(Ulid(1));
    let facts = testing::state([
        testing::create_app(app, "shop"),
        Command::Allocate { app, kind: AddressKind::SharedV4 },
    ]);
    let facts = testing::with_server(&facts, 1, &["192.0.2.1"]);
    let (_, reader) =
        published_view::channel(ClusterView { cluster_store: Arc::new(facts), ..ClusterView::default() });
    let config = DnsConfig {
        region: "iad".parse().ok(),
        geo_database: database.map(Path::to_owned),
        ..DnsConfig::default()
    };
    let dns = Dns::new(config, reader, Arc::new(NoLatency));
    let all = (1..).zip(["iad", "lhr", "syd"]).map(|(number, region): (u8, _)| KnownEdge {
        edge: Edge { node: NodeNumber(number.into()), region: region.parse().unwrap(), unready: None },
        name: region.parse().unwrap(),
        addresses: vec![[192, 0, 2, number].into()],
        route: None,
    });
    dns.set_edges(Arc::new(Edges { is_cut_off: false, all: all.collect(), name_servers: Vec::new() }));
    start_actor(&dns).await;
    dns
}

/// The addresses or else the code, and the scope. `subnet` is the content of the option.
async fn ask(dns: &Dns, name: &str, resolver: &str, subnet: &[u8]) -> String {
    let mut query = Message::from_vec(&query(name, RecordType::A, Some(1_232))).unwrap();
    if !subnet.is_empty() {
        query.edns.as_mut().unwrap().options_mut().insert(EdnsOption::Unknown(8, subnet.to_vec()));
    }
    let client = DnsClient::Public(resolver.parse().unwrap());
    let answer = dns.answer(&query.to_vec().unwrap(), client, Transport::Udp).await.unwrap();
    let answer = Message::from_vec(&answer).unwrap();
    let mut words: Vec<String> = answer.answers.iter().map(|record| record.data.to_string()).collect();
    if words.is_empty() {
        words.push(format!("{:?}", answer.metadata.response_code));
    }
    if let Some(EdnsOption::Subnet(subnet)) =
        answer.edns.as_ref().and_then(|edns| edns.option(EdnsCode::Subnet))
    {
        words.push(format!("/{}", subnet.scope_prefix()));
    }
    words.join(" ")
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap();
}

#[tokio::test]
async fn place_is_that_of_the_subnet_or_of_the_resolver_or_of_the_name_server() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("places.mmdb");
    std::fs::write(&file, geo_database(&[("81.2.0.0/16", "cdg"), ("1.0.0.0/25", "sin")])).unwrap();
    let dns = server(Some(&file)).await;
    until(async || ask(&dns, "shop.localhost.", "81.2.0.1", &[]).await == "192.0.2.2").await;
    for (resolver, subnet, expected) in [
        ("9.9.9.9", &[][..], "192.0.2.1"),
        ("2001:db8::1", &[], "192.0.2.1"),
        ("9.9.9.9", &[0, 1, 24, 0, 81, 2, 69], "192.0.2.2 /16"),
        ("81.2.0.1", &[0, 1, 24, 0, 1, 0, 0], "192.0.2.3 /24"),
        ("81.2.0.1", &[0, 1, 0, 0], "192.0.2.2 /0"),
        ("81.2.0.1", &[0, 1, 24, 0, 10, 1, 2], "192.0.2.2 /24"),
        ("81.2.0.1", &[0, 2, 32, 0, 0x20, 1, 0xd, 0xb8], "192.0.2.2 /32"),
        ("81.2.0.1", &[0, 1, 20, 0, 81, 2, 69], "FormErr"),
        ("81.2.0.1", &[0, 1, 33, 0, 81, 2, 69, 0, 0], "FormErr"),
        ("81.2.0.1", &[0, 1, 24, 0, 81], "FormErr"),
        ("81.2.0.1", &[0, 9, 8, 0, 81], "FormErr"),
    ] {
        assert_eq!(ask(&dns, "SHOP.localhost.", resolver, subnet).await, expected, "{resolver} {subnet:?}");
    }
    assert_eq!(ask(&dns, "none.localhost.", "9.9.9.9", &[0, 1, 8, 0, 81]).await, "NXDomain /0");
    assert_eq!(
        ask(&server(None).await, "shop.localhost.", "9.9.9.9", &[0, 1, 8, 0, 81]).await,
        "192.0.2.1 /0"
    );
}

#[tokio::test]
async fn database_can_be_missing_damaged_and_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("places.mmdb");
    let dns = server(Some(&file)).await;
    let expect = async |address: &str, unusable: u8| {
        let metric = format!("skein_dns_geo_database_unusable {unusable}");
        until(async || {
            ask(&dns, "shop.localhost.", "81.2.0.1", &[]).await == address
                && dns.metrics().text().contains(&metric)
        })
        .await;
    };
    expect("192.0.2.1", 1).await;
    let database = geo_database(&[("81.2.0.0/16", "cdg")]);
    std::fs::write(&file, &database).unwrap();
    expect("192.0.2.2", 0).await;
    std::fs::write(&file, &database[..database.len() / 2]).unwrap();
    expect("192.0.2.2", 1).await;
    std::fs::write(&file, geo_database(&[("81.2.0.0/16", "syd")])).unwrap();
    expect("192.0.2.3", 0).await;
}
