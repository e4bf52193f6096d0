//! Tests of the answers to questions of Machines, WireGuard peers and public clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::facts::{Address, AddressKind, Challenge, ChallengeKind, Command, Facts};
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::record::{MachineRecord, Standing};
use skein_model::suspicion::Proximity;
use skein_model::{AppId, ConfigHash, MachineId, NetworkId, NodeNumber, OrgId};
use skein_testing as testing;
use skein_testing::{facts, node};
use ulid::Ulid;

use super::*;

/// The round trip to node n is (n - 1) × 10 ms.
struct TestProximity;
impl Proximity for TestProximity {
    fn rtt(&self, node: NodeNumber) -> Duration {
        Duration::from_millis(u64::from(node.0 - 1) * 10)
    }
    fn suspect(&self, _node: NodeNumber) -> bool {
        false
    }
}

const DEFAULT: NetworkId = NetworkId(1);

fn cluster_store() -> Facts {
    let app = |id: u128, name: &str, org, network: &str| Command::CreateApp {
        id: AppId(Ulid(id)),
        name: name.parse().unwrap(),
        org,
        network: network.parse().unwrap(),
    };
    let other = OrgId(Ulid(2));
    testing::state([
        Command::CreateOrg { id: other, slug: "other".parse().unwrap(), name: String::new() },
        app(1, "shop", testing::ORG, "default"),
        app(2, "empty", testing::ORG, "default"),
        app(3, "tenant", testing::ORG, "tenants"),
        app(4, "foreign", other, "default"),
    ])
}

fn machine(id: u64, app: u128, number: u32) -> MachineRecord {
    MachineRecord { app: AppId(Ulid(app)), number, ..testing::record(id) }
}

/// `shop` has Machines in iad (1, and a stopped worker 2), in lhr (3) and on a dead node in nrt (4). Machine 5
/// belongs to `tenant`, and Machine 6 to `foreign`.
fn cluster_view() -> ClusterView {
    let mut stopped = machine(2, 1, 2);
    stopped.state = MachineState::Stopped;
    stopped.group = "worker".parse().unwrap();
    let mut labelled = machine(3, 1, 7);
    labelled.config = ConfigHash([3; 16]);
    let mut dead = facts(node(3, "nrt"), 1, [machine(4, 1, 1)]);
    dead.alive = false;
    let nodes = vec![
        facts(node(1, "iad"), 1, [machine(1, 1, 1), stopped, machine(5, 3, 3), machine(6, 4, 4)]),
        facts(node(2, "lhr"), 1, [labelled]),
        dead,
    ];
    let metadata = [("Role", "primary"), ("version", "1.2.3")];
    let metadata: BTreeMap<_, _> = metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let config = Arc::new(MachineConfig { metadata, ..MachineConfig::default() });
    let changes = Changes {
        cluster_store: Some((1, Arc::new(cluster_store()))),
        nodes,
        configs: vec![(ConfigHash([3; 16]), config)],
        ..Changes::default()
    };
    fold(&ClusterView::default(), changes)
}

fn ask(cluster_view: &ClusterView, network: NetworkId, name: &str, kind: Kind) -> Answer {
    let context = QueryContext { network, cluster_view, proximity: &TestProximity };
    answer_private(&Question { name: &labels(name), kind, rotation: 0 }, &context)
}

/// The records in one line, or the kind of answer if there are none.
fn answer_text(answer: Answer) -> String {
    match answer {
        Answer::Records { records, .. } => {
            let texts = records.iter().map(|record| match record {
                Data::A(ip) => ip.to_string(),
                Data::Aaaa(ip) => ip.to_string(),
                Data::Txt(text) | Data::Ns(text) | Data::Caa(text) => text.clone(),
                Data::Soa => "SOA".to_owned(),
            });
            texts.collect::<Vec<_>>().join(" ")
        }
        Answer::NoData(_) => "NODATA".to_owned(),
        Answer::NxDomain(_) => "NXDOMAIN".to_owned(),
        Answer::NotInZone => "not in zone".to_owned(),
    }
}

/// The address of Machine 1.
const ONE: &str = "fdaa:0:1:0:1:0:1:2";
/// The address of Machine 3.
const THREE: &str = "fdaa:0:1:0:2:0:7:2";

#[test]
fn names_resolve_to_started_machines_on_live_nodes() {
    let cluster_view = cluster_view();
    let both = format!("{ONE} {THREE}");
    for (name, expected) in [
        ("shop.internal", &*both),
        ("global.shop.internal", &both),
        ("iad.shop.internal", ONE),
        ("lhr.shop.internal", THREE),
        ("nrt.shop.internal", "NODATA"),
        ("syd.shop.internal", "NXDOMAIN"),
        ("app.process.shop.internal", &both),
        ("worker.process.shop.internal", "NODATA"),
        ("web.process.shop.internal", "NXDOMAIN"),
        ("00000000000003.vm.shop.internal", THREE),
        ("00000000000002.vm.shop.internal", "NODATA"),
        ("00000000000004.vm.shop.internal", "NODATA"),
        ("00000000000009.vm.shop.internal", "NXDOMAIN"),
        ("3.vm.shop.internal", "NXDOMAIN"),
        ("top1.nearest.of.shop.internal", ONE),
        ("top9.nearest.of.shop.internal", &both),
        ("top0.nearest.of.shop.internal", "NXDOMAIN"),
        ("top01.nearest.of.shop.internal", "NXDOMAIN"),
        ("top.nearest.of.shop.internal", "NXDOMAIN"),
        ("top99999999999999999999.nearest.of.shop.internal", "NXDOMAIN"),
        ("top2.nearest.of.empty.internal", "NODATA"),
        ("primary.role.kv._metadata.shop.internal", THREE),
        ("1.2.3.version.kv._metadata.shop.internal", THREE),
        ("1.2.version.kv._metadata.shop.internal", "NXDOMAIN"),
        ("replica.role.kv._metadata.shop.internal", "NXDOMAIN"),
        ("empty.internal", "NODATA"),
        ("unknown.internal", "NXDOMAIN"),
        ("a.b.c.shop.internal", "NXDOMAIN"),
        ("internal", "NODATA"),
    ] {
        assert_eq!(answer_text(ask(&cluster_view, DEFAULT, name, Kind::Aaaa)), expected, "{name}");
    }
}

#[test]
fn txt_lists_have_started_machines_or_with_all_every_deployed_one() {
    let cluster_view = cluster_view();
    let id1 = "00000000000001 iad";
    let id2 = "00000000000002 iad";
    let id3 = "00000000000003 lhr";
    let entry = |id: &str, ip: &str, region: &str| format!("instance={id},app=shop,ip={ip},region={region}");
    let first = entry("00000000000001", ONE, "iad");
    let second = entry("00000000000002", "fdaa:0:1:0:1:0:2:2", "iad");
    let third = entry("00000000000003", THREE, "lhr");
    for (name, expected) in [
        ("vms.shop.internal", format!("{id1},{id3}")),
        ("all.vms.shop.internal", format!("{id1},{id2},{id3}")),
        ("regions.shop.internal", "iad,lhr".into()),
        ("all.regions.shop.internal", "iad,lhr".into()),
        ("_apps.internal", "empty,shop".into()),
        ("_instances.internal", format!("{first};{third}")),
        ("all._instances.internal", format!("{first};{second};{third}")),
        ("vms.empty.internal", "NODATA".into()),
        ("shop.internal", "NODATA".into()),
        ("vms.unknown.internal", "NXDOMAIN".into()),
    ] {
        assert_eq!(answer_text(ask(&cluster_view, DEFAULT, name, Kind::Txt)), expected, "{name}");
    }
}

#[test]
fn names_of_other_networks_are_nxdomain_and_missing_types_nodata() {
    let cluster_view = cluster_view();
    let tenants = cluster_view.cluster_store.app_by_name("tenant").unwrap().network;
    let foreign = cluster_view.cluster_store.app_by_name("foreign").unwrap().network;
    for (network, name) in [(DEFAULT, "shop"), (tenants, "tenant"), (foreign, "foreign")] {
        for (client, is_visible) in [DEFAULT, tenants, foreign].map(|client| (client, client == network)) {
            for form in ["", "vms.", "iad.", "top1.nearest.of.", "app.process."] {
                let answer = ask(&cluster_view, client, &format!("{form}{name}.internal"), Kind::Any);
                assert_eq!(
                    matches!(answer, Answer::Records { .. }),
                    is_visible,
                    "{form}{name} from {client}"
                );
                assert_eq!(matches!(answer, Answer::NxDomain(_)), !is_visible, "{form}{name} from {client}");
            }
        }
    }
    assert_eq!(answer_text(ask(&cluster_view, tenants, "_apps.internal", Kind::Txt)), "tenant");
    for kind in [Kind::A, Kind::Txt, Kind::Ns, Kind::Soa, Kind::Other] {
        assert_eq!(answer_text(ask(&cluster_view, DEFAULT, "shop.internal", kind)), "NODATA", "{kind:?}");
        assert_eq!(
            answer_text(ask(&cluster_view, DEFAULT, "unknown.internal", kind)),
            "NXDOMAIN",
            "{kind:?}"
        );
    }
    let Answer::Records { ttl, zone, .. } = ask(&cluster_view, DEFAULT, "shop.internal", Kind::Aaaa) else {
        panic!()
    };
    assert_eq!((ttl, zone.ttl, zone.label_count), (5, 5, 1));
    assert_eq!(answer_text(ask(&cluster_view, DEFAULT, "internal", Kind::Soa)), "SOA");
}

#[test]
fn names_of_private_zones_are_never_forwarded() {
    let cluster_view = cluster_view();
    for name in ["x.internal", "internal", "shop.flycast", "2.0.a.a.d.f.ip6.arpa"] {
        assert_ne!(ask(&cluster_view, DEFAULT, name, Kind::Other), Answer::NotInZone, "{name}");
    }
    for name in ["", "example.com", "internal.example.com", "xinternal", "b.a.d.f.ip6.arpa"] {
        assert_eq!(ask(&cluster_view, DEFAULT, name, Kind::Aaaa), Answer::NotInZone, "{name}");
    }
}

#[test]
fn address_order_rotates_except_for_nearest_machines() {
    let cluster_view = cluster_view();
    let context = QueryContext { network: DEFAULT, cluster_view: &cluster_view, proximity: &TestProximity };
    let answer = |name: &str, rotation| {
        answer_text(answer_private(&Question { name: &labels(name), kind: Kind::Aaaa, rotation }, &context))
    };
    assert_eq!(answer("shop.internal", 3), format!("{THREE} {ONE}"));
    assert_eq!(answer("top2.nearest.of.shop.internal", 3), format!("{ONE} {THREE}"));
}

#[test]
fn own_machine_is_nearer_than_one_that_is_a_fraction_of_a_millisecond_away() {
    struct FromLhr;
    impl Proximity for FromLhr {
        fn rtt(&self, node: NodeNumber) -> Duration {
            Duration::from_micros(if node.0 == 2 { 0 } else { 200 })
        }
        fn suspect(&self, _node: NodeNumber) -> bool {
            false
        }
    }
    let context = QueryContext { network: DEFAULT, cluster_view: &cluster_view(), proximity: &FromLhr };
    let question = Question { name: &labels("top1.nearest.of.shop.internal"), kind: Kind::Aaaa, rotation: 0 };
    assert_eq!(answer_text(answer_private(&question, &context)), THREE);
}

#[test]
fn long_list_is_truncated_after_a_complete_entry() {
    let machines = (1..=5_000).map(|id| machine(id, 1, id as u32));
    let changes = Changes {
        cluster_store: Some((1, Arc::new(cluster_store()))),
        nodes: vec![facts(node(1, "iad"), 1, machines)],
        ..Changes::default()
    };
    let cluster_view = fold(&ClusterView::default(), changes);
    let answer = ask(&cluster_view, DEFAULT, "vms.shop.internal", Kind::Txt);
    assert!(matches!(answer, Answer::Records { truncated: true, .. }));
    let text = answer_text(answer);
    assert!(text.len() <= MAX_TEXT && text.split(',').all(|entry| entry.len() == 18), "{}", text.len());
}

fn cluster_store_with_addresses() -> Facts {
    let mut facts = cluster_store();
    for (request, kind) in (100u128..).zip([AddressKind::V4, AddressKind::SharedV4, AddressKind::V6]) {
        let command = Command::Allocate { app: AppId(Ulid(1)), kind };
        facts.apply(&skein_model::facts::Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
    }
    facts
}

#[test]
fn base_domain_serves_app_addresses_soa_and_name_servers() {
    let facts = cluster_store_with_addresses();
    let servers = [
        NameServer { name: "ns1.localhost".into(), addresses: vec!["192.0.2.1".parse().unwrap()] },
        NameServer { name: "ns2.example.net".into(), addresses: Vec::new() },
    ];
    let ask = |name: &str, kind| {
        answer_text(answer_public(
            &Question { name: &labels(name), kind, rotation: 0 },
            &facts,
            PublicZone { serial: 7, servers: &servers, ..PublicZone::default() },
        ))
    };
    let app_addresses = |v4: bool| {
        let list = facts.addresses_of(AppId(Ulid(1)));
        let list =
            list.iter().map(|address: &&Arc<Address>| address.ip).filter(|ip: &IpAddr| ip.is_ipv4() == v4);
        list.map(|ip| ip.to_string()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(app_addresses(true).split(' ').count(), 2);
    for (name, kind, expected) in [
        ("shop.localhost", Kind::A, &*app_addresses(true)),
        ("shop.localhost", Kind::Aaaa, &app_addresses(false)),
        ("shop.localhost", Kind::Txt, "NODATA"),
        ("empty.localhost", Kind::A, "NODATA"),
        ("unknown.localhost", Kind::A, "NXDOMAIN"),
        ("www.shop.localhost", Kind::A, "NXDOMAIN"),
        ("localhost", Kind::Soa, "SOA"),
        ("localhost", Kind::Ns, "ns1.localhost ns2.example.net"),
        ("localhost", Kind::A, "NODATA"),
        ("ns1.localhost", Kind::A, "192.0.2.1"),
        ("ns1.localhost", Kind::Aaaa, "NODATA"),
        ("shop.internal", Kind::Aaaa, "not in zone"),
        ("example.com", Kind::A, "not in zone"),
    ] {
        assert_eq!(ask(name, kind), expected, "{name} {kind:?}");
    }
}

#[test]
fn edges_take_the_place_of_placeholders() {
    let facts = skein_testing::with_server(
        &cluster_store_with_addresses(),
        1,
        &["192.0.2.7", "192.0.2.8", "2001:db8::7"],
    );
    let servers = [NameServer { name: "iad-1.ns.localhost".into(), addresses: Vec::new() }];
    let edges = |is_ipv4| vec![if is_ipv4 { "192.0.2.7" } else { "2001:db8::7" }.parse().unwrap()];
    let authorities = ["ca.example".to_owned()];
    let zone = PublicZone { serial: 7, servers: &servers, authorities: &authorities, edges: Some(&edges) };
    let ask =
        |name: &str, kind| answer_public(&Question { name: &labels(name), kind, rotation: 0 }, &facts, zone);
    assert!(matches!(ask("shop.localhost", Kind::A), Answer::Records { ttl: 10, .. }));
    for (name, kind, expected) in [
        ("shop.localhost", Kind::A, "192.0.2.7"),
        // The cluster has its own addresses of IPv6.
        ("shop.localhost", Kind::Aaaa, "2001:db8:1::1"),
        ("shop.localhost", Kind::Caa, "NODATA"),
        ("empty.localhost", Kind::A, "NODATA"),
        ("localhost", Kind::Caa, "ca.example"),
        ("ns.localhost", Kind::A, "NODATA"),
        ("lhr-1.ns.localhost", Kind::A, "NXDOMAIN"),
    ] {
        assert_eq!(answer_text(ask(name, kind)), expected, "{name} {kind:?}");
    }
}

#[test]
fn delegated_challenge_is_answered_with_a_short_ttl() {
    let mut facts = cluster_store_with_addresses();
    let host: skein_model::HostName = "*.example.org".parse().unwrap();
    let kind = ChallengeKind::Dns01;
    let token = "t".to_owned();
    let answer = "digest".to_owned();
    let challenge = Challenge { host: host.clone(), kind, token, answer, created_ms: 0 };
    let app = AppId(Ulid(1));
    for (request, command) in (200u128..).zip([
        Command::ClaimHostname { app, name: host.clone(), acme: true, proof: None, from: None },
        Command::PutChallenge { challenge },
    ]) {
        facts.apply(&skein_model::facts::Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
    }
    let target = facts.acme_target(facts.hostname(host.as_str()).unwrap()).unwrap();
    let ask = |name: &str, kind| {
        answer_public(&Question { name: &labels(name), kind, rotation: 0 }, &facts, PublicZone::default())
    };
    let Answer::Records { records, ttl, .. } = ask(&target, Kind::Txt) else { panic!("{target}") };
    assert_eq!((records, ttl), (vec![Data::Txt("digest".into())], 1));
    let below = target.split_once('.').unwrap().1;
    for (name, kind, expected) in [
        (&*target, Kind::A, "NODATA"),
        (below, Kind::Txt, "NODATA"),
        ("_acme.localhost", Kind::Txt, "NODATA"),
        ("example.org.unknown._acme.localhost", Kind::Txt, "NXDOMAIN"),
    ] {
        assert_eq!(answer_text(ask(name, kind)), expected, "{name} {kind:?}");
    }
    let Answer::NoData(zone) = ask(below, Kind::Txt) else { panic!("{below}") };
    assert_eq!(zone.ttl, 1, "a negative answer has a short TTL");
}

/// Generates a label of an existing name six times as often as a random label.
fn label() -> impl Strategy<Value = Vec<u8>> {
    const KNOWN: &[&str] = &[
        "internal",
        "shop",
        "tenant",
        "foreign",
        "vm",
        "vms",
        "all",
        "iad",
        "top1",
        "nearest",
        "of",
        "process",
        "kv",
        "_metadata",
        "_instances",
        "regions",
        "00000000000005",
        "app",
    ];
    prop_oneof![
        6 => proptest::sample::select(KNOWN).prop_map(|label| label.as_bytes().to_vec()),
        1 => proptest::collection::vec(any::<u8>(), 0..64),
    ]
}

proptest! {
    #[test]
    fn answers_never_reveal_another_network(
        below in proptest::collection::vec(label(), 0..6),
        rotation: u16
    ) {
        let cluster_view = cluster_view();
        let mut name: Vec<&[u8]> = below.iter().map(Vec::as_slice).collect();
        name.push(b"internal");
        let context = QueryContext { network: DEFAULT, cluster_view: &cluster_view, proximity: &TestProximity };
        let question = Question { name: &name, kind: Kind::Any, rotation };
        let text = answer_text(answer_private(&question, &context));
        let others = [MachineId::from_bits(5).to_string(), MachineId::from_bits(6).to_string()];
        prop_assert!(others.iter().all(|id| !text.contains(id)), "{text}");
        prop_assert!(!text.contains("tenant") && !text.contains("foreign"), "{text}");
        prop_assert!(text.matches("fdaa:").count() == text.matches("fdaa:0:1:").count(), "{text}");
    }

    #[test]
    fn txt_strings_join_to_the_original_text(text in "[a-z0-9,; ]{0,2000}") {
        let split: Vec<&[u8]> = strings(&text).collect();
        prop_assert!(split.iter().all(|string| (1..=255).contains(&string.len())));
        prop_assert_eq!(split.concat(), text.as_bytes());
    }
}

#[test]
fn flycast_name_resolves_only_in_the_network_of_the_address() {
    let mut cluster_store = cluster_store();
    let tenants = cluster_store.app_by_name("tenant").unwrap().network;
    let other = cluster_store.app_by_name("foreign").unwrap().network;
    for (request, network) in (100u128..).zip([tenants, other]) {
        let command = Command::AllocateFlycast { app: AppId(Ulid(1)), network, region: None };
        cluster_store
            .apply(&skein_model::facts::Proposal { request: Ulid(request), now_ms: 0, command })
            .0
            .unwrap();
    }
    let changes = Changes { cluster_store: Some((1, Arc::new(cluster_store))), ..Changes::default() };
    let cluster_view = fold(&ClusterView::default(), changes);
    for (network, expected) in [(DEFAULT, "NXDOMAIN"), (tenants, "fdaa:0:3::1:2"), (other, "fdaa:0:2::2:2")] {
        assert_eq!(answer_text(ask(&cluster_view, network, "shop.flycast", Kind::Aaaa)), expected);
        assert_eq!(answer_text(ask(&cluster_view, network, "empty.flycast", Kind::Aaaa)), "NXDOMAIN");
    }
    assert_eq!(answer_text(ask(&cluster_view, tenants, "shop.flycast", Kind::A)), "NODATA");
    assert_eq!(answer_text(ask(&cluster_view, tenants, "iad.shop.flycast", Kind::Aaaa)), "NXDOMAIN");
    assert_eq!(answer_text(ask(&cluster_view, tenants, "flycast", Kind::Soa)), "SOA");
}

#[test]
fn machine_that_autostop_drains_keeps_its_names_until_it_really_stops() {
    for (standing, expected) in [(Standing::Withdrawn, THREE), (Standing::Normal, "NODATA")] {
        let record = MachineRecord { state: MachineState::Stopping, standing, ..machine(3, 1, 7) };
        let nodes = vec![facts(node(2, "lhr"), 2, [record])];
        let cluster_view = fold(&cluster_view(), Changes { nodes, ..Changes::default() });
        for name in ["lhr.shop.internal", "00000000000003.vm.shop.internal"] {
            assert_eq!(answer_text(ask(&cluster_view, NetworkId(1), name, Kind::Aaaa)), expected);
        }
    }
}
