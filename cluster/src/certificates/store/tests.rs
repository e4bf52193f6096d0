use rcgen::{CertificateParams, KeyPair};
use skein_model::OrgId;
use skein_model::domain::Proof;
use skein_model::facts::{Command, Proposal};
use ulid::Ulid;

use super::*;
use crate::certificates::tests::cluster_store;
use crate::certificates::{RootCa, import};

const APP: AppId = AppId(Ulid(7));

struct Fixture {
    facts: Facts,
    edge: ClusterCertificates,
    key: DataKey,
    request: u128,
}

impl Fixture {
    /// A cluster store with the app `web` and a local CA.
    fn new() -> Self {
        let key = DataKey::generate();
        let facts = cluster_store("localhost", Some(RootCa::generate("localhost").unwrap().seal(&key)));
        let edge = ClusterCertificates::new(key.clone());
        let mut fixture = Self { facts, edge, key, request: 100 };
        let name = "web".parse().unwrap();
        let network = "default".parse().unwrap();
        fixture.apply(Command::CreateApp { id: APP, name, org: OrgId(Ulid(1)), network });
        fixture
    }

    fn apply(&mut self, command: Command) {
        self.request += 1;
        let new_host = if let Command::PutCertificate { certificate, .. } = &command {
            Some(certificate.host.clone())
        } else {
            None
        };
        self.facts.apply(&Proposal { request: Ulid(self.request), now_ms: 0, command }).0.unwrap();
        if let Some(name) = new_host {
            self.apply(Command::ProveHostname { app: APP, name, proof: Proof::Text });
        }
    }

    fn import(&mut self, name: &str) -> Certificate {
        let key = KeyPair::generate().unwrap();
        let self_signed = CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
        let host = name.parse().unwrap();
        let certificate =
            import(&host, &self_signed.pem(), &key.serialize_pem(), &self.key, clock::unix_ms()).unwrap();
        self.apply(Command::PutCertificate { app: APP, certificate: certificate.clone() });
        certificate
    }

    fn served_certificate(&self, name: &str, is_default_name: bool) -> Option<Vec<u8>> {
        let key = self.edge.of(&self.facts, APP, name, is_default_name, Coverage::Any).unwrap()?;
        Some(key.end_entity_cert().unwrap().to_vec())
    }
}

#[test]
fn imported_certificate_is_served_replaced_and_removed_at_once() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.served_certificate("www.example.org", false), None);
    let first = fixture.import("www.example.org");
    assert_eq!(fixture.served_certificate("www.example.org", false).as_ref(), Some(&first.chain[0]));
    let before =
        fixture.edge.of(&fixture.facts, APP, "www.example.org", false, Coverage::Any).unwrap().unwrap();
    let again =
        fixture.edge.of(&fixture.facts, APP, "www.example.org", false, Coverage::Any).unwrap().unwrap();
    assert!(Arc::ptr_eq(&before, &again), "the key is decrypted only once");
    let second = fixture.import("www.example.org");
    assert_eq!(fixture.served_certificate("www.example.org", false).as_ref(), Some(&second.chain[0]));
    fixture.apply(Command::RemoveHostname { app: APP, name: "www.example.org".parse().unwrap() });
    assert_eq!(fixture.served_certificate("www.example.org", false), None);
    fixture.import("other.example.org");
    assert!(fixture.served_certificate("other.example.org", false).is_some());
    assert_eq!(fixture.edge.opened.load().len(), 1, "the key of a removed certificate is dropped");
}

/// For an app's own name, an imported certificate has precedence until it expires.
#[test]
fn local_authority_replaces_an_expired_imported_certificate() {
    let mut fixture = Fixture::new();
    let local = fixture.served_certificate("web.localhost", true).unwrap();
    let imported = fixture.import("web.localhost");
    assert_eq!(fixture.served_certificate("web.localhost", true).as_ref(), Some(&imported.chain[0]));
    let expired = Certificate { not_after_ms: 1, ..imported.clone() };
    fixture.apply(Command::PutCertificate { app: APP, certificate: expired.clone() });
    assert_eq!(fixture.served_certificate("web.localhost", true), Some(local));
    let host = "www.example.org".parse().unwrap();
    let key = fixture
        .key
        .seal(key_context(&host), &fixture.key.open(key_context(&expired.host), &expired.key).unwrap());
    fixture.apply(Command::PutCertificate { app: APP, certificate: Certificate { host, key, ..expired } });
    assert_eq!(
        fixture.served_certificate("www.example.org", false).as_ref(),
        Some(&imported.chain[0]),
        "an expired certificate is served if there is no other"
    );
}

#[test]
fn key_that_cannot_be_decrypted_is_an_error_with_the_host_name() {
    let mut fixture = Fixture::new();
    let imported = fixture.import("www.example.org");
    // The key was encrypted for another host name.
    let host: HostName = "other.example.org".parse().unwrap();
    fixture.apply(Command::PutCertificate { app: APP, certificate: Certificate { host, ..imported } });
    let error = fixture.edge.of(&fixture.facts, APP, "other.example.org", false, Coverage::Any).unwrap_err();
    assert!(error.to_string().starts_with("the certificate of other.example.org: "), "{error}");
}

#[test]
fn injected_expiry_replaces_only_the_certificate_of_its_host() {
    let mut fixture = Fixture::new();
    let imported = fixture.import("www.example.org");
    let expires_ms = |fixture: &Fixture, name: &str, is_default_name: bool| {
        let certificate = fixture.served_certificate(name, is_default_name).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).unwrap();
        parsed.validity().not_after.timestamp() as u64 * 1_000
    };
    fixture
        .edge
        .set_expired(["web.localhost", "www.example.org", "none.example.org"].map(String::from).into());
    assert!(expires_ms(&fixture, "web.localhost", true) < clock::unix_ms());
    assert!(expires_ms(&fixture, "www.example.org", false) < clock::unix_ms());
    assert_eq!(fixture.served_certificate("none.example.org", false), None);
    fixture.edge.set_expired(["web.localhost".to_owned()].into());
    assert_eq!(fixture.served_certificate("www.example.org", false).as_ref(), Some(&imported.chain[0]));
    fixture.edge.set_expired(BTreeSet::new());
    assert!(expires_ms(&fixture, "web.localhost", true) > clock::unix_ms());
}
