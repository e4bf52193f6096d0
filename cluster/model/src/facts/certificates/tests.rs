//! Tests of the ownership of host names, and of the choice of certificates.

use ulid::Ulid;

use super::*;
use crate::domain::Proof;
use crate::facts::{Command, Proposal, Scope, Settings, Token};
use crate::id::{OrgId, TokenId};

const DAY: u64 = 24 * 3600 * 1000;

fn host(text: &str) -> HostName {
    text.parse().unwrap()
}

fn app(id: u128) -> AppId {
    AppId(Ulid(id))
}

fn certificate(name: &str, source: Source, not_after_ms: u64) -> Certificate {
    let chain = vec![vec![1]];
    let key = vec![source as u8];
    Certificate { host: host(name), source, chain, key, not_before_ms: 0, not_after_ms, created_ms: 5 }
}

struct Fixture {
    state: Facts,
    requests: u128,
}

impl Fixture {
    /// A cluster with the base domain `apps.example.com` and the apps `web` (1) and `api` (2).
    fn new() -> Self {
        let settings = Settings {
            cluster: Ulid(1),
            base_domain: "apps.example.com".into(),
            shared_v4: "203.0.113.1".parse().unwrap(),
            v4_pool: [203, 0, 113],
            v6_pool: "2001:db8::".parse().unwrap(),
            authority: vec![],
            authority_key: vec![],
        };
        let token = Token {
            id: TokenId(Ulid(1)),
            hash: [0; 32],
            scope: Scope::Cluster,
            read_only: false,
            name: String::new(),
            created_ms: 0,
        };
        let mut fixture = Self { state: Facts::default(), requests: 0 };
        let org = OrgId(Ulid(1));
        fixture.apply(Command::Init { settings, org, slug: "personal".parse().unwrap(), token }).unwrap();
        for (id, name) in [(1, "web"), (2, "api")] {
            let name = name.parse().unwrap();
            let network = "default".parse().unwrap();
            fixture.apply(Command::CreateApp { id: app(id), name, org, network }).unwrap();
        }
        fixture
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.requests += 1;
        self.state.apply(&Proposal { request: Ulid(self.requests), now_ms: 1, command }).0
    }

    fn put(&mut self, id: u128, name: &str, source: Source, not_after_ms: u64) -> Result<Outcome, Refusal> {
        let certificate = certificate(name, source, not_after_ms);
        if source == Source::Acme {
            self.claim(id, name, None)?;
        }
        let put = self.apply(Command::PutCertificate { app: app(id), certificate })?;
        self.apply(Command::ProveHostname { app: app(id), name: host(name), proof: Proof::Text })?;
        Ok(put)
    }

    fn claim(&mut self, id: u128, name: &str, proof: Option<Proof>) -> Result<Outcome, Refusal> {
        let from = self.state.hostname(name).map(|hostname| hostname.app);
        let name = host(name);
        self.apply(Command::ClaimHostname { app: app(id), name, acme: true, proof, from })
    }

    /// The host name and origin of the certificate that a client receives.
    fn served(&self, id: u128, name: &str, now_ms: u64) -> Option<(String, Source)> {
        let certificate = self.state.certificate_for(app(id), name, now_ms)?;
        Some((certificate.host.to_string(), certificate.source))
    }
}

#[test]
fn host_name_belongs_to_one_app_and_is_removed_with_it() {
    let mut fixture = Fixture::new();
    fixture.put(1, "www.example.org", Source::Custom, DAY).unwrap();
    let taken = Refusal::HostnameTaken("www.example.org".into());
    assert_eq!(fixture.put(2, "www.example.org", Source::Custom, DAY), Err(taken));
    assert_eq!(fixture.state.hostname_for("www.example.org").unwrap().app, app(1));
    assert!(fixture.state.hostname_for("example.org").is_none());
    let remove = |id| Command::RemoveHostname { app: app(id), name: host("www.example.org") };
    assert_eq!(fixture.apply(remove(2)), Err(Refusal::NotFound("certificate".into())));
    fixture.apply(remove(1)).unwrap();
    assert!(
        fixture.state.hostname_for("www.example.org").is_none() && fixture.state.certificates().count() == 0
    );
    fixture.put(2, "www.example.org", Source::Custom, DAY).unwrap();
    fixture.apply(Command::DestroyApp { id: app(2) }).unwrap();
    assert!(fixture.state.hostnames().count() == 0 && fixture.state.certificates().count() == 0);
    assert_eq!(fixture.put(2, "www.example.org", Source::Custom, DAY), Err(Refusal::NotFound("app".into())));
}

#[test]
fn app_has_only_its_own_name_below_the_base_domain() {
    let mut fixture = Fixture::new();
    fixture.put(1, "web.apps.example.com", Source::Custom, DAY).unwrap();
    for foreign in
        ["api.apps.example.com", "*.apps.example.com", "apps.example.com", "x.web.apps.example.com"]
    {
        let refused = Refusal::BelowBaseDomain(foreign.to_owned());
        assert_eq!(fixture.put(1, foreign, Source::Custom, DAY), Err(refused), "{foreign}");
    }
    for other in ["myapps.example.com", "example.com", "*.example.com"] {
        fixture.put(1, other, Source::Custom, DAY).unwrap();
    }
}

#[test]
fn exact_name_precedes_wildcard_and_imported_precedes_ordered() {
    let mut fixture = Fixture::new();
    fixture.put(1, "*.example.org", Source::Acme, 9 * DAY).unwrap();
    assert_eq!(fixture.served(1, "www.example.org", 0), Some(("*.example.org".into(), Source::Acme)));
    assert_eq!(fixture.served(1, "a.www.example.org", 0), None, "a wildcard matches one label");
    assert_eq!(fixture.served(1, "example.org", 0), None);
    assert_eq!(fixture.served(2, "www.example.org", 0), None, "the name belongs to another app");
    fixture.put(1, "www.example.org", Source::Acme, 3 * DAY).unwrap();
    assert_eq!(fixture.served(1, "www.example.org", 0), Some(("www.example.org".into(), Source::Acme)));
    fixture.put(1, "www.example.org", Source::Custom, 2 * DAY).unwrap();
    let served_on_day =
        |fixture: &Fixture, day: u64| fixture.served(1, "www.example.org", day * DAY).unwrap();
    assert_eq!(served_on_day(&fixture, 1), ("www.example.org".into(), Source::Custom));
    assert_eq!(
        served_on_day(&fixture, 2),
        ("www.example.org".into(), Source::Acme),
        "the imported certificate has expired"
    );
    assert_eq!(served_on_day(&fixture, 3), ("*.example.org".into(), Source::Acme));
    assert_eq!(
        served_on_day(&fixture, 9),
        ("www.example.org".into(), Source::Custom),
        "all certificates have expired"
    );
    let name = host("www.example.org");
    let remove = Command::RemoveCertificate { app: app(1), name, source: Source::Custom };
    fixture.apply(remove.clone()).unwrap();
    assert_eq!(
        served_on_day(&fixture, 1),
        ("www.example.org".into(), Source::Acme),
        "the certificate was removed"
    );
    assert_eq!(fixture.apply(remove), Err(Refusal::NotFound("certificate".into())));
    assert!(fixture.state.hostname("www.example.org").is_some(), "the host name stays with the app");
}

#[test]
fn number_of_host_names_per_app_is_limited() {
    let mut fixture = Fixture::new();
    for n in 0..MAX_HOSTNAMES {
        fixture.put(1, &format!("n{n}.example.org"), Source::Custom, DAY).unwrap();
    }
    assert_eq!(fixture.put(1, "more.example.org", Source::Custom, DAY), Err(Refusal::TooManyHostnames));
    fixture
        .put(1, "n0.example.org", Source::Custom, 2 * DAY)
        .expect("replacing a certificate adds no host name");
    fixture.put(2, "more.example.org", Source::Custom, DAY).unwrap();
}

/// The warning begins two weeks before the expiry and continues after it.
#[test]
fn certificate_is_reported_from_two_weeks_before_its_expiry() {
    let mut fixture = Fixture::new();
    fixture.put(1, "soon.example.org", Source::Custom, 20 * DAY).unwrap();
    fixture.put(2, "late.example.org", Source::Acme, 40 * DAY).unwrap();
    let expiring = |now_ms| -> Vec<String> {
        let expiring = fixture.state.expiring_certificates(now_ms, Default::default());
        expiring.map(|(app, certificate)| format!("{} {}", app.unwrap().name, certificate.host)).collect()
    };
    assert!(expiring(6 * DAY - 1).is_empty());
    assert_eq!(expiring(6 * DAY), ["web soon.example.org"]);
    assert_eq!(expiring(50 * DAY), ["web soon.example.org", "api late.example.org"]);
}

#[test]
fn unproven_host_name_is_not_routed_and_has_no_certificate() {
    let mut fixture = Fixture::new();
    let name = host("www.example.org");
    let imported = certificate("www.example.org", Source::Custom, 9 * DAY);
    fixture.apply(Command::PutCertificate { app: app(1), certificate: imported }).unwrap();
    assert_eq!(fixture.served(1, "www.example.org", 0), None);
    assert!(fixture.state.hostname_for("www.example.org").is_none());
    let prove = |id, proof| Command::ProveHostname { app: app(id), name: name.clone(), proof };
    assert_eq!(fixture.apply(prove(2, Proof::Text)), Err(Refusal::NotFound("certificate".into())));
    fixture.apply(prove(1, Proof::Delegation)).unwrap();
    assert_eq!(
        fixture.served(1, "www.example.org", 0),
        None,
        "a delegation does not prove imported certificates"
    );
    assert_eq!(fixture.state.hostname_for("www.example.org").unwrap().app, app(1));
    fixture.apply(prove(1, Proof::Address)).unwrap();
    assert!(fixture.served(1, "www.example.org", 0).is_some());

    let own = certificate("web.apps.example.com", Source::Custom, 9 * DAY);
    fixture.apply(Command::PutCertificate { app: app(1), certificate: own }).unwrap();
    assert!(fixture.served(1, "web.apps.example.com", 0).is_some(), "the app's own name needs no proof");
}

#[test]
fn host_name_moves_to_another_app_only_with_a_proof() {
    let mut fixture = Fixture::new();
    fixture.claim(1, "www.example.org", None).unwrap();
    let taken = Err(Refusal::HostnameTaken("www.example.org".into()));
    assert_eq!(fixture.claim(2, "www.example.org", None), taken);
    let name = host("www.example.org");
    let proof = Some(Proof::Text);
    let stale = Command::ClaimHostname { app: app(2), name, acme: true, proof, from: Some(app(3)) };
    assert_eq!(fixture.apply(stale), taken, "the proof was compared with another app's claim");
    fixture.put(1, "www.example.org", Source::Custom, DAY).unwrap();
    fixture.claim(2, "www.example.org", proof).unwrap();
    assert_eq!(fixture.state.hostname_for("www.example.org").unwrap().app, app(2));
    assert_eq!(fixture.state.certificates().count(), 0, "the previous app's certificate is removed");
    assert_eq!(fixture.claim(2, "api.apps.example.com", None), Ok(Outcome::Done));
    let foreign = Refusal::BelowBaseDomain("api.apps.example.com".into());
    assert_eq!(
        fixture.claim(1, "api.apps.example.com", proof),
        Err(foreign),
        "the operator's confirmation needs no DNS record"
    );
}
