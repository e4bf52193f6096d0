use rustls::RootCertStore;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use skein_model::facts::{Command, Facts, Proposal, Scope, Settings, Token};
use skein_model::{OrgId, TokenId};
use ulid::Ulid;

use super::*;

pub(super) fn cluster_store(base: &str, authority: Option<AppAuthority>) -> Facts {
    let settings = Settings {
        cluster: Ulid(1),
        base_domain: base.into(),
        shared_v4: "203.0.113.1".parse().unwrap(),
        v4_pool: [198, 51, 100],
        v6_pool: "2001:db8::".parse().unwrap(),
        authority: Vec::new(),
        authority_key: Vec::new(),
    };
    let token = Token {
        id: TokenId(Ulid(1)),
        hash: [0; 32],
        scope: Scope::Cluster,
        read_only: false,
        name: "test".into(),
        created_ms: 0,
    };
    let init = Command::Init { settings, org: OrgId(Ulid(1)), slug: "personal".parse().unwrap(), token };
    let add_authority = authority.map(|authority| Command::CreateAppAuthority { authority });
    let mut state = Facts::default();
    for (request, command) in (1..).zip(std::iter::once(init).chain(add_authority)) {
        state.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
    }
    state
}

struct Edge(LocalCertificates, Facts);

impl Edge {
    fn certificate(&self, name: &str) -> Result<Option<Arc<CertifiedKey>>, RootError> {
        self.0.of(&self.1, name)
    }
}

fn edge(cluster_store: Facts, key: &DataKey) -> Edge {
    Edge(LocalCertificates::new(key.clone()), cluster_store)
}

/// Returns the reason why a client that trusts the root rejects the certificate for this name.
fn rejection(root: &RootCa, key: &CertifiedKey, name: &str) -> Option<String> {
    let mut roots = RootCertStore::empty();
    roots.add(root.certificate().to_vec().into()).unwrap();
    let parsed = ParsedCertificate::try_from(key.end_entity_cert().unwrap()).unwrap();
    let algorithms = provider().signature_verification_algorithms.all;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(clock::unix_ms()));
    let name = ServerName::try_from(name.to_owned()).unwrap();
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms)
        .and_then(|()| verify_server_name(&parsed, &name))
        .err()
        .map(|error| error.to_string())
}

fn is_trusted(root: &RootCa, key: &CertifiedKey, name: &str) -> bool {
    rejection(root, key, name).is_none()
}

#[test]
fn every_edge_issues_certificates_for_exact_names_under_the_same_root() {
    let root = RootCa::generate("localhost").unwrap();
    let key = DataKey::generate();
    let state = cluster_store("localhost", Some(root.seal(&key)));
    // The second edge has loaded the cluster store from a snapshot, like a node that joined later.
    let first_edge = edge(state.clone(), &key);
    let second_edge = edge(Facts::from_facts(state.facts()), &key);
    let first = first_edge.certificate("hello.localhost").unwrap().unwrap();
    assert!(
        Arc::ptr_eq(&first, &first_edge.certificate("hello.localhost").unwrap().unwrap()),
        "the certificate is cached"
    );
    for cached in [&first, &second_edge.certificate("hello.localhost").unwrap().unwrap()] {
        assert!(is_trusted(&root, cached, "hello.localhost"));
        assert!(!is_trusted(&root, cached, "other.localhost"), "the certificate is valid for one name only");
        assert!(!is_trusted(&RootCa::generate("localhost").unwrap(), cached, "hello.localhost"));
    }
    let second = first_edge.certificate("other.localhost").unwrap().unwrap();
    assert!(is_trusted(&root, &second, "other.localhost") && !Arc::ptr_eq(&first, &second));
}

#[test]
fn root_is_limited_to_names_below_the_base_domain() {
    for base in ["localhost", "apps.example.com"] {
        let root = RootCa::generate(base).unwrap();
        let reopened =
            RootCa::decrypt(&root.seal(&DataKey::from_bytes([1; 32])), &DataKey::from_bytes([1; 32]));
        let edge = edge(cluster_store(base, None), &DataKey::generate());
        // The root opened from the cluster store must behave in the same way.
        for root in [root, reopened.unwrap()] {
            let certify = |name: &str| edge.0.load_key(root.certify(name).unwrap()).unwrap().key;
            let own_name = format!("hello.{base}");
            assert_eq!(rejection(&root, &certify(&own_name), &own_name), None, "{own_name}");
            for foreign in ["www.example.org", &format!("hello.{base}.org"), &format!("not{base}")] {
                let rejection = rejection(&root, &certify(foreign), foreign).unwrap();
                assert!(rejection.contains("NameConstraintViolation"), "{foreign}: {rejection}");
            }
        }
    }
}

#[test]
fn no_local_certificate_for_public_domains_or_without_a_usable_root() {
    let root = RootCa::generate("localhost").unwrap();
    let key = DataKey::generate();
    let sealed = root.seal(&key);
    let public = edge(cluster_store("example.com", Some(sealed.clone())), &key);
    assert!(public.certificate("hello.example.com").unwrap().is_none());
    assert!(edge(cluster_store("localhost", None), &key).certificate("hello.localhost").unwrap().is_none());
    let wrong_key = edge(cluster_store("localhost", Some(sealed.clone())), &DataKey::generate());
    assert!(matches!(wrong_key.certificate("hello.localhost"), Err(RootError::Sealed(_))));
    // The key of another root, encrypted with the same data key.
    let other = RootCa::generate("localhost").unwrap().seal(&key);
    let swapped = AppAuthority { key: other.key, ..sealed };
    let mixed = edge(cluster_store("localhost", Some(swapped)), &key);
    assert!(matches!(mixed.certificate("hello.localhost"), Err(RootError::Unusable(_))));
}

#[test]
fn facts_contain_no_plain_text_key_of_the_root() {
    let root = RootCa::generate("localhost").unwrap();
    let key = DataKey::generate();
    let secret = root.secret();
    let facts = cluster_store("localhost", Some(root.seal(&key))).facts();
    let bytes: Vec<u8> = facts.iter().flat_map(skein_model::codec::encode).collect();
    assert!(bytes.windows(root.certificate().len()).any(|window| window == root.certificate()));
    assert!(!bytes.windows(secret.len()).any(|window| *window == secret));
}

#[test]
fn self_signed_certificate_is_cached_and_not_trusted() {
    let root = RootCa::generate("localhost").unwrap();
    let key = DataKey::generate();
    let edge = edge(cluster_store("localhost", Some(root.seal(&key))), &key);
    let issued = edge.0.self_signed().unwrap();
    assert!(Arc::ptr_eq(&issued, &edge.0.self_signed().unwrap()));
    assert!(!is_trusted(&root, &issued, "hello.localhost"));
}

#[test]
fn certificate_is_renewed_in_the_last_third_of_its_lifetime() {
    let root = RootCa::generate("localhost").unwrap();
    let key = DataKey::generate();
    let edge = edge(cluster_store("localhost", None), &key);
    let mut cached = edge.0.load_key(root.certify("hello.localhost").unwrap()).unwrap();
    assert!(cached.is_fresh());
    cached.not_after_ms -= 20 * 24 * 3600 * 1000;
    assert!(!cached.is_fresh());
}

#[test]
fn certificate_from_a_clock_that_was_ahead_is_issued_again() {
    let certificates = LocalCertificates::new(DataKey::generate());
    let mut issued = certificates.load_key(ServerCertificate::self_signed().unwrap()).unwrap();
    assert!(issued.is_fresh());
    issued.issued_ms += 30 * 24 * 3_600_000;
    assert!(!issued.is_fresh());
}
