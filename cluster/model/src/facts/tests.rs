//! Tests of the cluster store's state machine: organizations, apps, addresses, nodes and stored outcomes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;
use ulid::Ulid;

use super::apply::MAX_OUTCOMES;
use super::*;
use crate::id::{AppId, HostName, NetworkId, NodeNumber, OrgId, TokenId};
use crate::testing::settings;
use crate::{codec, testing};

fn token(id: u128) -> Token {
    Token { id: TokenId(Ulid(id)), ..testing::operator() }
}

fn init() -> Command {
    testing::init(settings())
}

struct Fixture {
    state: Facts,
    next: u128,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self { state: Facts::default(), next: 0 };
        fixture.apply(init()).unwrap();
        fixture
    }
    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.apply_at(1_000, command)
    }
    fn apply_at(&mut self, now_ms: u64, command: Command) -> Result<Outcome, Refusal> {
        self.next += 1;
        let preview = self.state.preview(&command, now_ms);
        let outcome = self.state.apply(&Proposal { request: Ulid(self.next), now_ms, command }).0;
        assert_eq!(preview, outcome, "the preview equals the outcome");
        outcome
    }
    fn create_app(&mut self, id: u128, name: &str, network: &str) -> Result<App, Refusal> {
        let command = Command::CreateApp {
            id: AppId(Ulid(id)),
            name: name.parse().unwrap(),
            org: OrgId(Ulid(1)),
            network: network.parse().unwrap(),
        };
        let outcome = self.apply(command)?;
        let Outcome::App(app) = outcome else { panic!("{outcome:?}") };
        Ok(app)
    }
    fn join(&mut self, now_ms: u64, secret: u8, key: u8) -> Result<Outcome, Refusal> {
        self.apply_at(now_ms, join(secret, key, None, "iad", 1))
    }
    fn allow_joins(&mut self, uses_left: u32) {
        let token = JoinToken { id: TokenId(Ulid(5)), hash: [9; 32], expires_ms: 5_000, uses_left };
        self.apply(Command::CreateJoinToken { token }).unwrap();
    }
}

fn join(secret: u8, key: u8, name: Option<&str>, region: &str, port: u16) -> Command {
    Command::AddNode {
        token: TokenId(Ulid(5)),
        secret_hash: [secret; 32],
        name: name.map(|name| name.parse().unwrap()),
        region: region.parse().unwrap(),
        key: [key; 32],
        backhaul: (Ipv4Addr::LOCALHOST, port).into(),
    }
}

#[test]
fn base_domain_is_normalized_without_a_change_of_the_stored_fact() {
    let stored = Settings { base_domain: "Apps.Example.NET.".to_owned(), ..settings() };
    let mut state = Facts::default();
    let command = testing::init(stored.clone());
    state.apply(&Proposal { request: Ulid(1), now_ms: 1, command }).0.unwrap();
    let restored = Facts::from_facts(state.facts());
    for state in [state, restored] {
        assert_eq!(state.settings().unwrap().base_domain, "apps.example.net");
        assert_eq!(state.fact(&FactKey::Settings), Some(Fact::Settings(stored.clone())));
    }
}

#[test]
fn app_name_is_unique_and_free_again_after_destruction() {
    let mut f = Fixture::new();
    let app = f.create_app(10, "web", "default").unwrap();
    assert_eq!(f.create_app(11, "web", "default"), Err(Refusal::NameTaken("web".into())));
    f.apply(Command::DestroyApp { id: app.id }).unwrap();
    assert!(f.state.app_by_name("web").is_none());
    f.create_app(11, "web", "default").unwrap();
}

#[test]
fn network_numbers_start_at_one_and_are_never_reused() {
    let mut f = Fixture::new();
    assert_eq!(f.create_app(10, "a", "default").unwrap().network, NetworkId(1));
    let blue = f.create_app(11, "b", "blue").unwrap();
    assert_eq!(blue.network, NetworkId(2));
    f.apply(Command::DestroyApp { id: blue.id }).unwrap();
    assert_eq!(f.create_app(12, "c", "green").unwrap().network, NetworkId(3));
    assert_eq!(f.create_app(13, "d", "blue").unwrap().network, NetworkId(2));
}

#[test]
fn join_token_is_limited_in_uses_and_time() {
    let mut f = Fixture::new();
    f.allow_joins(2);
    assert_eq!(f.join(2_000, 8, 1), Err(Refusal::JoinTokenInvalid), "wrong secret");
    assert_eq!(f.join(5_000, 9, 1), Err(Refusal::JoinTokenExpired));
    assert_eq!(f.join(2_000, 9, 1), Ok(Outcome::Node(NodeNumber(1), "iad-1".parse().unwrap())));
    assert_eq!(f.join(2_000, 9, 2), Ok(Outcome::Node(NodeNumber(2), "iad-2".parse().unwrap())));
    assert_eq!(f.join(2_000, 9, 3), Err(Refusal::JoinTokenUsed));
}

#[test]
fn revoked_join_token_admits_no_node() {
    let mut f = Fixture::new();
    f.allow_joins(2);
    f.join(2_000, 9, 1).unwrap();
    let revoke = Command::RevokeJoinToken { id: TokenId(Ulid(5)) };
    assert_eq!((revoke.level(), f.apply(revoke.clone())), (3, Ok(Outcome::Done)));
    assert_eq!(f.join(2_000, 9, 2), Err(Refusal::JoinTokenInvalid));
    assert_eq!((f.state.join_tokens().count(), f.state.nodes().count()), (0, 1));
    assert_eq!(f.apply(revoke), Err(Refusal::NotFound("join token".into())));
}

/// A node that received no response joins again and remains the same node.
#[test]
fn repeated_join_keeps_the_node_and_uses_no_token() {
    let mut f = Fixture::new();
    f.allow_joins(2);
    let first = Ok(Outcome::Node(NodeNumber(1), "iad-1".parse().unwrap()));
    assert_eq!(f.join(2_000, 9, 1), first);
    let before = f.state.clone();
    let proposal =
        Proposal { request: Ulid(900), now_ms: 2_000, command: join(9, 1, Some("other"), "iad", 1) };
    let (outcome, changed) = f.state.apply(&proposal);
    assert_eq!(outcome, first, "the node keeps its name");
    assert_eq!(changed, BTreeSet::from([FactKey::Answered(Ulid(900))]));
    assert_eq!(f.state.node(NodeNumber(1)), before.node(NodeNumber(1)));

    assert_eq!(f.join(2_000, 9, 2), Ok(Outcome::Node(NodeNumber(2), "iad-2".parse().unwrap())));
    assert_eq!(f.join(2_000, 9, 3), Err(Refusal::JoinTokenUsed));
    assert_eq!(f.join(2_000, 9, 1), first, "a used-up token is valid for a node that joined with it");
    assert_eq!(f.join(9_000, 9, 1), first, "an expired token is valid for a node that joined with it");
    assert_eq!(f.join(2_000, 8, 1), Err(Refusal::JoinTokenInvalid), "the secret is always checked");
    assert_eq!(f.state.nodes().count(), 2);
}

#[test]
fn repeated_join_updates_region_and_address() {
    let mut f = Fixture::new();
    f.allow_joins(1);
    let first = f.join(2_000, 9, 1);
    let joined = f.state.node(NodeNumber(1)).unwrap().clone();
    assert_eq!(f.apply_at(3_000, join(9, 1, None, "lhr", 2)), first);
    let moved = Node {
        region: "lhr".parse().unwrap(),
        backhaul: "127.0.0.1:2".parse().unwrap(),
        ..Node::clone(&joined)
    };
    assert_eq!(**f.state.node(NodeNumber(1)).unwrap(), moved);
}

#[test]
fn node_numbers_are_never_reused() {
    let mut f = Fixture::new();
    f.allow_joins(9);
    f.join(1_000, 9, 1).unwrap();
    f.apply(Command::RemoveNode { number: NodeNumber(1) }).unwrap();
    assert_eq!(f.join(1_000, 9, 1), Ok(Outcome::Node(NodeNumber(2), "iad-1".parse().unwrap())));
}

/// The certificate of a removed node stays valid, so the node's key has to be rejected.
#[test]
fn key_of_a_removed_node_is_fenced_until_it_joins_again() {
    let mut f = Fixture::new();
    f.allow_joins(3);
    f.join(1_000, 9, 1).unwrap();
    f.join(1_000, 9, 2).unwrap();
    assert!(f.state.fenced().is_empty());
    f.apply(Command::RemoveNode { number: NodeNumber(1) }).unwrap();
    assert_eq!(f.state.fenced().iter().collect::<Vec<_>>(), [&[1; 32]]);
    let removed = |state: &Facts| [0, 1, 2, 3].map(|number| state.was_removed(NodeNumber(number)));
    assert_eq!(removed(&f.state), [false, true, false, false], "numbers 0 and 3 were never assigned");
    assert_eq!(f.apply(Command::RemoveNode { number: NodeNumber(1) }), Err(Refusal::NotFound("node".into())));
    assert_eq!(f.join(9_000, 9, 1), Err(Refusal::JoinTokenExpired), "a removed node joins as a new node");
    assert!(f.state.fenced().contains(&[1; 32]));
    f.join(1_000, 9, 1).unwrap();
    assert!(f.state.fenced().is_empty());
    assert_eq!(removed(&f.state), [false, true, false, false], "the node has a new number");
}

#[test]
fn dedicated_addresses_are_unique_and_the_shared_one_is_not() {
    let mut f = Fixture::new();
    let ids: Vec<AppId> =
        ["a", "b"].iter().zip(10..).map(|(n, i)| f.create_app(i, n, "default").unwrap().id).collect();
    let mut allocate = |app, kind| {
        let outcome = f.apply(Command::Allocate { app, kind }).unwrap();
        let Outcome::Address(address) = outcome else { panic!("{outcome:?}") };
        address.ip
    };
    assert_ne!(allocate(ids[0], AddressKind::V6), allocate(ids[1], AddressKind::V6));
    assert_ne!(allocate(ids[0], AddressKind::V4), allocate(ids[1], AddressKind::V4));
    assert_eq!(allocate(ids[0], AddressKind::SharedV4), allocate(ids[1], AddressKind::SharedV4));
    let shared = IpAddr::V4(settings().shared_v4);
    assert!(f.state.dedicated_address(shared).is_none(), "a shared address does not identify an app");
    let addresses = f.state.addresses_of(ids[0]);
    assert_eq!(
        addresses.iter().map(|a| a.kind).collect::<Vec<_>>(),
        [AddressKind::V4, AddressKind::SharedV4, AddressKind::V6]
    );
    assert_eq!(f.state.dedicated_address(addresses[0].ip).unwrap().app, ids[0]);
}

fn pools(v4: &[&str], v6: &str) -> Command {
    let v4 = v4.iter().map(|net| net.parse().unwrap()).collect();
    Command::SetPools { pools: Pools { v4, v6: v6.parse().unwrap() } }
}

#[test]
fn addresses_are_taken_from_the_pools_until_these_are_empty() {
    let mut f = Fixture::new();
    let app = f.create_app(10, "a", "default").unwrap().id;
    f.apply(pools(&["198.51.100.9/32", "203.0.113.0/30"], "2001:db8:2::/112")).unwrap();
    let allocate = |f: &mut Fixture, kind| match f.apply(Command::Allocate { app, kind }) {
        Ok(Outcome::Address(address)) => Ok(address.ip.to_string()),
        Ok(other) => panic!("{other:?}"),
        Err(refusal) => Err(refusal.to_string()),
    };
    // 203.0.113.1 is the shared address.
    let allocated: Vec<_> = (0..3).map(|_| allocate(&mut f, AddressKind::V4)).collect();
    let empty = Err("no dedicated IPv4 address is left in the pool".to_owned());
    assert_eq!(allocated, [Ok("198.51.100.9".into()), Ok("203.0.113.2".into()), empty.clone()]);
    f.apply(Command::Release { app, ip: "198.51.100.9".parse().unwrap() }).unwrap();
    assert_eq!(allocate(&mut f, AddressKind::V4), Ok("198.51.100.9".into()));
    // An IPv6 address is assigned only once, even after its release.
    assert_eq!(allocate(&mut f, AddressKind::V6), Ok("2001:db8:2::1".into()));
    f.apply(Command::Release { app, ip: "2001:db8:2::1".parse().unwrap() }).unwrap();
    assert_eq!(allocate(&mut f, AddressKind::V6), Ok("2001:db8:2::2".into()));
    // Apps keep their addresses when the pools change.
    f.apply(pools(&[], "2001:db8:3::/64")).unwrap();
    assert_eq!(allocate(&mut f, AddressKind::V4), empty);
    assert_eq!(allocate(&mut f, AddressKind::V6), Ok("2001:db8:3::3".into()));
    assert_eq!(f.state.dedicated_address("203.0.113.2".parse().unwrap()).unwrap().app, app);
}

#[test]
fn proposal_with_the_same_request_id_is_applied_once() {
    let mut f = Fixture::new();
    let command =
        Command::CreateOrg { id: OrgId(Ulid(7)), slug: "acme".parse().unwrap(), name: "Acme".into() };
    let proposal = Proposal { request: Ulid(999), now_ms: 0, command };
    let (first, changed) = f.state.apply(&proposal);
    assert!(first.is_ok() && !changed.is_empty());
    let before = f.state.clone();
    assert_eq!(f.state.apply(&proposal), (first, BTreeSet::new()));
    assert_eq!(f.state, before);
}

/// A node that restarted between two proposals must have the same state as one that did not.
#[test]
fn restarted_node_drops_the_same_stored_outcomes() {
    let mut running = Facts::default();
    let mut restarted = Facts::default();
    // Request ids are created with the clocks of several nodes, so their order differs from that of the log.
    for n in 0..MAX_OUTCOMES as u128 + 9 {
        let proposal = Proposal { request: Ulid(u128::MAX - n), now_ms: 0, command: init() };
        assert_eq!(running.apply(&proposal), restarted.apply(&proposal));
        if n % 500 == 0 {
            restarted = Facts::from_facts(restarted.facts());
        }
    }
    assert_eq!(restarted, running);
    assert!(running.fact(&FactKey::Answered(Ulid(u128::MAX))).is_none(), "the oldest outcome is dropped");
    assert!(running.fact(&FactKey::Answered(Ulid(u128::MAX - 9))).is_some());
}

fn create_authority(key: u8) -> Command {
    Command::CreateAppAuthority { authority: AppAuthority { certificate: vec![1], key: vec![key] } }
}

/// With two root certificates, clients that trust one of them would reject the certificates of the other.
#[test]
fn app_authority_is_created_once_and_never_replaced() {
    let early = Proposal { request: Ulid(1), now_ms: 0, command: create_authority(1) };
    assert_eq!(Facts::default().apply(&early).0, Err(Refusal::NotInitialized));
    let mut f = Fixture::new();
    f.apply(create_authority(1)).unwrap();
    assert_eq!(f.apply(create_authority(2)), Err(Refusal::AlreadyInitialized));
    assert_eq!(f.state.app_authority().unwrap().key, [1]);
}

fn host_name() -> impl Strategy<Value = HostName> {
    (0u8..3).prop_map(|n| format!("n{n}.example.org").parse().unwrap())
}

fn source() -> impl Strategy<Value = Source> {
    prop_oneof![Just(Source::Custom), Just(Source::Acme)]
}

fn commands() -> impl Strategy<Value = Command> {
    let app = || (0u128..4).prop_map(|id| AppId(Ulid(id)));
    prop_oneof![
        (0u128..4, 0u8..4, 0u8..3).prop_map(|(id, name, network)| Command::CreateApp {
            id: AppId(Ulid(id)),
            name: format!("app-{name}").parse().unwrap(),
            org: OrgId(Ulid(1)),
            network: format!("net-{network}").parse().unwrap(),
        }),
        app().prop_map(|id| Command::DestroyApp { id }),
        (app(), prop_oneof![Just(AddressKind::V4), Just(AddressKind::V6), Just(AddressKind::SharedV4)])
            .prop_map(|(app, kind)| Command::Allocate { app, kind }),
        (1u32..5).prop_map(|number| Command::RemoveNode { number: NodeNumber(number) }),
        (1u8..4, 1u16..3).prop_map(|(key, port)| join(9, key, None, "iad", port)),
        (1u32..9).prop_map(|uses_left| Command::CreateJoinToken {
            token: JoinToken { id: TokenId(Ulid(5)), hash: [9; 32], expires_ms: 5_000, uses_left }
        }),
        (1u128..4, any::<bool>())
            .prop_map(|(org, enabled)| Command::SetCrossNetworkReplays { org: OrgId(Ulid(org)), enabled }),
        (1u128..4).prop_map(|org| Command::CreateOrg {
            id: OrgId(Ulid(org)),
            slug: format!("org-{org}").parse().unwrap(),
            name: String::new(),
        }),
        (1u128..4, proptest::collection::btree_set((1u128..4).prop_map(|id| OrgId(Ulid(id))), 0..3))
            .prop_map(|(org, sources)| Command::AddReplaySources { org: OrgId(Ulid(org)), sources }),
        (1u128..4, proptest::collection::btree_set((1u128..4).prop_map(|id| OrgId(Ulid(id))), 0..3))
            .prop_map(|(org, sources)| Command::RemoveReplaySources { org: OrgId(Ulid(org)), sources }),
        (1u128..4).prop_map(|id| Command::RevokeToken { id: TokenId(Ulid(id)) }),
        (1u128..4).prop_map(|id| Command::CreateToken { token: token(id) }),
        (0u8..3).prop_map(create_authority),
        (28u8..33, 110u8..113).prop_map(|(v4, v6)| pools(
            &[&format!("203.0.113.0/{v4}"), "203.0.113.2/32"],
            &format!("2001:db8::/{v6}")
        )),
        (app(), host_name(), source(), any::<u64>()).prop_map(|(app, host, source, not_after_ms)| {
            let chain = vec![vec![1]];
            let key = vec![2];
            let certificate =
                Certificate { host, source, chain, key, not_before_ms: 0, not_after_ms, created_ms: 0 };
            Command::PutCertificate { app, certificate }
        }),
        (app(), host_name()).prop_map(|(app, name)| Command::RemoveHostname { app, name }),
        (app(), host_name(), source()).prop_map(|(app, name, source)| Command::RemoveCertificate {
            app,
            name,
            source
        }),
        Just(init()),
    ]
}

proptest! {
    /// A copy that only stores the changed facts is always equal to the state.
    #[test]
    fn storing_only_changed_facts_preserves_the_state(commands in proptest::collection::vec(commands(), 0..40)) {
        let mut state = Facts::default();
        let mut stored = std::collections::BTreeMap::new();
        for (request, command) in (1u128..).zip(std::iter::once(init()).chain(commands)) {
            let (_, changed) = state.apply(&Proposal { request: Ulid(request), now_ms: 1, command });
            for key in changed {
                match state.fact(&key) {
                    Some(fact) => stored.insert(codec::encode(&key), codec::encode(&fact)),
                    None => stored.remove(&codec::encode(&key)),
                };
            }
        }
        let facts: Vec<Fact> = stored.values().map(|bytes| codec::decode(bytes).unwrap()).collect();
        let keys: Vec<_> = facts.iter().map(|fact| codec::encode(&fact.key())).collect();
        prop_assert_eq!(keys, stored.into_keys().collect::<Vec<_>>());
        prop_assert_eq!(&Facts::from_facts(facts), &state);
        prop_assert_eq!(&Facts::from_facts(state.facts()), &state);
    }

    /// App names are unique, addresses belong to existing apps, and every node key is unique and not fenced.
    #[test]
    fn names_and_keys_stay_unique_and_addresses_have_an_app(commands in proptest::collection::vec(commands(), 0..60)) {
        let mut f = Fixture::new();
        for command in commands {
            // Refused commands are expected. The invariants hold after them as well.
            let _outcome = f.apply(command);
            let names: BTreeSet<_> = f.state.apps().map(|app| app.name.clone()).collect();
            prop_assert_eq!(names.len(), f.state.apps().count());
            let mut dedicated = BTreeSet::new();
            for address in f.state.addresses() {
                prop_assert!(f.state.app(address.app).is_some());
                let shared = address.kind == AddressKind::SharedV4;
                prop_assert_eq!(shared, address.ip == IpAddr::V4(settings().shared_v4));
                prop_assert!(shared || dedicated.insert(address.ip), "{} has two owners", address.ip);
            }
            for hostname in f.state.hostnames() {
                prop_assert!(f.state.app(hostname.app).is_some());
            }
            for certificate in f.state.certificates() {
                prop_assert!(f.state.hostname(certificate.host.as_str()).is_some());
            }
            let keys: BTreeSet<_> = f.state.nodes().map(|node| node.key).collect();
            prop_assert_eq!(keys.len(), f.state.nodes().count());
            prop_assert!(keys.iter().all(|key| !f.state.fenced().contains(key)), "the key of a current node is not fenced");
        }
    }
}
