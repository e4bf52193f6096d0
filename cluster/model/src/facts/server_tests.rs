//! Tests of a cluster on servers: the table of addresses, claims, pools, and the certificates of apps' own names.

use ulid::Ulid;

use super::*;
use crate::domain::due::{after_failure, due};
use crate::domain::{CertificateProblem, Configured, ExpectedRecords, Proof, Reason, Records};
use crate::id::{AppId, HostName, NetworkName, OrgId};
use crate::service::{HandlerChain, PublicPort};
use crate::testing;

const WEB: AppId = AppId(Ulid(1));
const DB: AppId = AppId(Ulid(2));
const PORT: PublicPort = PublicPort::Tcp(5432);
const LIFETIME_MS: u64 = 1_000_000;

struct Servers {
    facts: Facts,
    now_ms: u64,
}

impl Servers {
    /// Two servers, and the apps `web` and `db`.
    fn at_level(level: u32) -> Self {
        let facts = testing::state([
            Command::RaiseLevel { level },
            testing::create_app(WEB, "web"),
            testing::create_app(DB, "db"),
        ]);
        let facts = testing::with_server(&facts, 1, &["192.0.2.1"]);
        Self { facts: testing::with_server(&facts, 2, &["192.0.2.2"]), now_ms: 1_000 }
    }

    /// Also checks that a node which stores the changed facts restarts with the same state.
    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.now_ms += 1;
        let stored = self.facts.facts();
        let (outcome, changed) =
            self.facts.apply(&Proposal { request: Ulid(self.now_ms.into()), now_ms: self.now_ms, command });
        let unchanged = stored.into_iter().filter(|fact| !changed.contains(&fact.key()));
        assert_eq!(
            Facts::from_facts(unchanged.chain(changed.iter().filter_map(|key| self.facts.fact(key)))),
            self.facts
        );
        outcome
    }

    fn allocate(&mut self, app: AppId, kind: AddressKind) {
        self.apply(Command::Allocate { app, kind }).unwrap();
    }

    fn in_dns(&self, app: AppId) -> Vec<String> {
        self.facts.dns_addresses(app).iter().map(|(ip, _)| ip.to_string()).collect()
    }

    fn publish(&mut self, app: AppId) {
        self.allocate(app, AddressKind::SharedV4);
        self.apply(self.facts.own_name_claim(app).unwrap()).unwrap();
    }

    fn certify(&mut self, app: AppId, name: &str) {
        let certificate = Certificate {
            host: host(name),
            source: Source::Acme,
            chain: Vec::new(),
            key: Vec::new(),
            not_before_ms: 0,
            not_after_ms: LIFETIME_MS,
            created_ms: 0,
        };
        self.apply(Command::PutCertificate { app, certificate }).unwrap();
    }

    fn fail(&mut self, name: &str, reason: Reason) {
        let last = self.facts.issuance(name).map(|last| &**last);
        let issuance = after_failure(
            last,
            &host(name),
            CertificateProblem::new(reason, ""),
            Configured::default(),
            None,
            (self.now_ms, 0),
        );
        self.apply(Command::PutIssuance { issuance }).unwrap();
    }

    fn due_now(&self) -> Vec<String> {
        due(&self.facts, true, &Default::default(), &|_| None)
            .iter()
            .filter(|due| due.at_ms <= self.now_ms)
            .map(|due| due.host.to_string())
            .collect()
    }
}

fn host(name: &str) -> HostName {
    name.parse().unwrap()
}

fn add_pool(network: &str) -> Command {
    Command::AddPool { network: network.parse().unwrap() }
}

#[test]
fn port_belongs_to_the_first_app_that_claims_it_until_that_is_destroyed() {
    let mut servers = Servers::at_level(4);
    let claim = |app| Command::ClaimPorts { app, ports: [PORT].into() };
    servers.apply(claim(DB)).unwrap();
    assert_eq!(servers.apply(claim(WEB)), Err(Refusal::PortTaken(PORT)));
    let app_at = |ip: &str, port| servers.facts.app_at(ip.parse().unwrap(), port);
    assert_eq!(app_at("192.0.2.2", PORT), Some(DB));
    assert_eq!([app_at("192.0.2.3", PORT), app_at("192.0.2.2", PublicPort::Udp(5432))], [None, None]);
    assert_eq!(servers.in_dns(DB), ["192.0.2.1", "192.0.2.2"]);
    servers.apply(Command::DestroyApp { id: DB }).unwrap();
    servers.apply(claim(WEB)).unwrap();
}

#[test]
fn upgrade_opens_no_port() {
    let mut servers = Servers::at_level(3);
    servers.allocate(DB, AddressKind::V4);
    assert!(servers.in_dns(DB).is_empty());
    servers.allocate(DB, AddressKind::SharedV4);
    servers.apply(Command::RaiseLevel { level: 4 }).unwrap();
    let check = |servers: &Servers| {
        [HandlerChain::Raw, HandlerChain::PgTls, HandlerChain::Tls]
            .map(|chain| servers.facts.check_shared_port(DB, PORT, chain))
    };
    assert_eq!(check(&servers), [Err(ClosedPort::NotClaimed), Err(ClosedPort::NotShared), Ok(())]);
    servers.allocate(DB, AddressKind::SharedV4);
    assert_eq!(check(&servers), [Err(ClosedPort::NotClaimed), Ok(()), Ok(())]);
}

#[test]
fn pool_overlaps_nothing_and_stays_while_it_is_used() {
    let mut servers = Servers::at_level(4);
    servers.apply(add_pool("198.51.100.7/32")).unwrap();
    assert!(matches!(servers.apply(add_pool("198.51.100.0/28")), Err(Refusal::PoolOverlaps(..))));
    assert!(matches!(servers.apply(add_pool("192.0.2.0/28")), Err(Refusal::PoolHasServer(_))));
    assert!(matches!(servers.apply(add_pool("2001:db8:8::/64")), Err(Refusal::SecondIpv6Pool(_))));
    servers.allocate(WEB, AddressKind::SharedV4);
    servers.allocate(WEB, AddressKind::V4);
    assert_eq!(servers.in_dns(WEB), ["198.51.100.7"]);
    let remove = Command::RemovePool { network: "198.51.100.7/32".parse().unwrap() };
    assert!(matches!(servers.apply(remove.clone()), Err(Refusal::PoolInUse(..))));
    servers.apply(Command::Release { app: WEB, ip: "198.51.100.7".parse().unwrap() }).unwrap();
    servers.apply(remove).unwrap();
    assert!(servers.facts.reachable_pools().iter().all(|pool| pool.addr().is_ipv6()));
}

#[test]
fn certificate_of_a_destroyed_app_serves_only_its_organization_and_only_while_it_is_valid() {
    for (org, later_ms, is_reused) in [(1, 0, true), (2, 0, false), (1, LIFETIME_MS, false)] {
        let mut servers = Servers::at_level(4);
        servers
            .apply(Command::CreateOrg {
                id: OrgId(Ulid(2)),
                slug: "zoo".parse().unwrap(),
                name: String::new(),
            })
            .unwrap();
        servers.publish(WEB);
        servers.certify(WEB, "web.localhost");
        servers.apply(Command::DestroyApp { id: WEB }).unwrap();
        servers.now_ms += later_ms;
        let id = AppId(Ulid(3));
        servers
            .apply(Command::CreateApp {
                id,
                name: "web".parse().unwrap(),
                org: OrgId(Ulid(org)),
                network: NetworkName::default_network(),
            })
            .unwrap();
        servers.publish(id);
        assert_eq!(servers.facts.certificate_for(id, "web.localhost", 0).is_some(), is_reused);
        assert_eq!(servers.due_now().is_empty(), is_reused);
    }
}

#[test]
fn private_app_and_app_that_has_removed_its_name_get_no_certificate() {
    let mut servers = Servers::at_level(4);
    servers.publish(WEB);
    servers.apply(Command::RemoveHostname { app: WEB, name: host("web.localhost") }).unwrap();
    assert_eq!([WEB, DB].map(|app| servers.facts.own_name_claim(app)), [None, None]);
}

/// A cluster that orders `*.apps.test`.
fn servers_with_wildcard() -> Servers {
    let mut servers = Servers::at_level(4);
    let refusal = servers.apply(Command::AddWildcard { acme: true }).unwrap_err();
    assert!(refusal.to_string().contains("two or more labels"), "`localhost` has one: {refusal}");
    servers.facts = Facts::from_facts(servers.facts.facts().into_iter().map(|mut fact| {
        if let Fact::Settings(settings) = &mut fact {
            settings.base_domain = "apps.test".into();
        }
        fact
    }));
    servers.apply(Command::AddWildcard { acme: true }).unwrap();
    servers
}

#[test]
fn outage_of_the_authority_does_not_make_apps_order_their_own_certificates() {
    let mut servers = servers_with_wildcard();
    servers.fail("*.apps.test", Reason::AuthorityUnreachable);
    assert!(servers.due_now().is_empty());
    servers.publish(WEB);
    assert_eq!(servers.due_now(), ["*.apps.test"], "the CA may be back");
    servers.fail("*.apps.test", Reason::AuthorityUnreachable);
    assert_eq!(servers.due_now(), ["web.apps.test"], "one attempt tells the app the cause");
    servers.fail("web.apps.test", Reason::AuthorityUnreachable);
    assert!(servers.due_now().is_empty());
    servers.now_ms += 60_000;
    assert_eq!(servers.due_now(), ["*.apps.test"]);
    servers.fail("*.apps.test", Reason::NotDelegated);
    assert_eq!(servers.due_now(), ["web.apps.test"]);
}

#[test]
fn apps_order_their_own_certificates_only_while_the_wildcard_fails() {
    let mut servers = servers_with_wildcard();
    servers.fail("*.apps.test", Reason::NotDelegated);
    assert!(servers.due_now().is_empty());
    servers.publish(WEB);
    assert_eq!(servers.due_now(), ["*.apps.test"], "the delegation may exist by now");
    servers.fail("*.apps.test", Reason::NotDelegated);
    assert_eq!(servers.due_now(), ["web.apps.test"]);
    servers.certify(WILDCARD_OWNER, "*.apps.test");
    assert!(servers.due_now().is_empty());
    assert!(servers.facts.certificate_for(WEB, "web.apps.test", 0).is_some());
    assert!(servers.facts.certificate_for(DB, "web.apps.test", 0).is_none());
    servers.now_ms = LIFETIME_MS - 1;
    assert_eq!(servers.due_now(), ["*.apps.test", "web.apps.test"]);
}

#[test]
fn app_that_cannot_use_the_wildcard_orders_and_renews_its_own_certificate() {
    let mut servers = servers_with_wildcard();
    servers.certify(WILDCARD_OWNER, "*.apps.test");
    servers.publish(WEB);
    servers.publish(DB);
    let due = due(&servers.facts, true, &[DB].into(), &|_| None);
    let due_now = due.iter().filter(|due| due.at_ms <= servers.now_ms);
    assert_eq!(Vec::from_iter(due_now.map(|due| due.host.as_str())), ["db.apps.test"]);

    servers.certify(WEB, "web.apps.test");
    servers.certify(DB, "db.apps.test");
    let soon_ms = servers.facts.wildcard_suffices_until_ms() - 1;
    let expiring = servers.facts.expiring_certificates(soon_ms, [DB].into());
    let expiring = Vec::from_iter(expiring.map(|(_, certificate)| certificate.host.as_str()));
    assert_eq!(expiring, ["*.apps.test", "db.apps.test"]);
}

#[test]
fn name_covers_another_app_if_it_leads_to_one() {
    let mut servers = servers_with_wildcard();
    for (app, name, proof) in [
        (DB, "db.example.org", Some(crate::domain::Proof::Text)),
        (DB, "*.example.net", Some(crate::domain::Proof::Text)),
        (WEB, "web.example.net", Some(crate::domain::Proof::Text)),
        (DB, "unproven.example.com", None),
    ] {
        servers
            .apply(Command::ClaimHostname { app, name: host(name), acme: false, proof, from: None })
            .unwrap();
    }
    for name in
        ["*.apps.test", "db.apps.test", "db.example.org", "*.example.org", "a.example.net", "*.example.net"]
    {
        assert!(servers.facts.covers_other_app(WEB, name), "{name}");
    }
    for name in
        ["web.apps.test", "none.apps.test", "web.example.net", "*.example.com", "*.db.example.org", ""]
    {
        assert!(!servers.facts.covers_other_app(WEB, name), "{name}");
    }
}

#[test]
fn wait_for_dns_does_not_lengthen_the_pause_after_a_failed_validation() {
    let mut servers = Servers::at_level(4);
    servers.publish(WEB);
    for reason in [Reason::NoRecords; 5].into_iter().chain([Reason::Unconnected]) {
        servers.fail("web.localhost", reason);
    }
    let issuance = servers.facts.issuance("web.localhost").unwrap();
    assert_eq!(issuance.next_ms - issuance.at_ms, 15 * 60_000);
}

#[test]
fn cluster_without_a_name_server_advises_no_delegation_and_no_address_that_it_lacks() {
    let mut servers = Servers::at_level(4);
    servers.allocate(WEB, AddressKind::SharedV4);
    let hostname = HostnameEntry { name: host("*.example.org"), app: WEB, acme: true, created_ms: 0 };
    let expected = ExpectedRecords::of(&servers.facts, &hostname).unwrap();
    for reason in [Reason::NoRecords, Reason::NotOwned, Reason::NotDelegated, Reason::WrongAnswer] {
        let remedy = CertificateProblem::new(reason, "").remedy(&expected);
        assert!(
            ["_acme-challenge", "AAAA", "203.0.113"].iter().all(|word| !remedy.contains(word)),
            "{remedy}"
        );
    }
}

impl Servers {
    fn add_second_organization(&mut self) {
        let slug = "other".parse().unwrap();
        self.apply(Command::CreateOrg { id: crate::OrgId(Ulid(9)), slug, name: String::new() }).unwrap();
    }

    fn make_tenant(&mut self) {
        let token = Token {
            id: crate::TokenId(Ulid(6)),
            hash: [0; 32],
            scope: Scope::Org(testing::ORG),
            read_only: false,
            name: String::new(),
            created_ms: 0,
        };
        self.apply(Command::CreateToken { token }).unwrap();
    }

    fn claim_proven(&mut self, app: AppId, name: &str, proof: Proof) {
        let name = host(name);
        self.apply(Command::ClaimHostname { app, name, acme: true, proof: Some(proof), from: None }).unwrap();
    }

    /// Whether the records prove a name for `web`: for anyone, and for the operator.
    fn proves(&self, name: &str, records: &Records) -> [bool; 2] {
        let hostname = HostnameEntry { name: host(name), app: WEB, acme: true, created_ms: 0 };
        [ExpectedRecords::of, ExpectedRecords::for_operator]
            .map(|expected| expected(&self.facts, &hostname).unwrap().proof(records).is_some())
    }
}

fn address_of_a_server() -> Records {
    Records { addresses: vec![[192, 0, 2, 2].into()], ..Records::default() }
}

#[test]
fn shared_address_proves_a_name_except_for_one_tenant_among_several_organizations() {
    let records = address_of_a_server();
    let mut servers = Servers::at_level(4);
    servers.allocate(WEB, AddressKind::SharedV4);
    let mut of_operator = Servers { facts: servers.facts.clone(), ..servers };
    of_operator.add_second_organization();
    assert_eq!(of_operator.proves("example.org", &records), [true, true]);

    servers.make_tenant();
    assert_eq!(servers.proves("example.org", &records), [true, true]);
    servers.claim_proven(WEB, "example.org", Proof::Address);
    servers.add_second_organization();
    assert_eq!(servers.proves("example.com", &records), [false, true]);
    assert_eq!(servers.proves("example.org", &records), [true, true], "its certificate is renewed");
}

#[test]
fn shared_address_proves_no_name_that_may_be_of_another_app() {
    let mut servers = Servers::at_level(4);
    servers.allocate(WEB, AddressKind::SharedV4);
    servers.claim_proven(DB, "*.example.com", Proof::Text);
    servers.claim_proven(DB, "example.com", Proof::Address);
    for name in ["example.com", "www.example.com", "*.example.org"] {
        assert_eq!(servers.proves(name, &address_of_a_server()), [false, false], "{name}");
    }
    for records in [
        Records { cname: vec!["DB.localhost.".into()], ..address_of_a_server() },
        Records { ownership: vec![format!("app-{DB}")], ..address_of_a_server() },
        Records {
            acme_challenge: Some(format!("example.org.{DB}._acme.localhost")),
            ..address_of_a_server()
        },
        Records { unanswered: Some("TXT: timed out".into()), ..address_of_a_server() },
        Records { addresses: vec![[192, 0, 2, 2].into(), [198, 51, 100, 1].into()], ..Records::default() },
    ] {
        assert_eq!(servers.proves("example.org", &records), [false, false], "{records:?}");
    }
}
