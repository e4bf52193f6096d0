use serde_json::json;
use skein_model::domain::{CertificateProblem, Configured, Proof, Reason};
use skein_model::facts::Certificate;
use skein_model::facts::{Address, AddressKind, Fact, Issuance, Ownership, Settings};
use skein_model::{AppId, NetworkId, OrgId};
use ulid::Ulid;

use super::response::status;
use super::*;

const DAY: u64 = 24 * 3600 * 1000;
const APP: AppId = AppId(Ulid(7));

fn app() -> App {
    let name = "web".parse().unwrap();
    let org = OrgId(Ulid(1));
    let network = NetworkId(1);
    App { id: APP, name, org, network, created_ms: 0 }
}

fn hostname(name: &str) -> Fact {
    Fact::Hostname(HostnameEntry { name: name.parse().unwrap(), app: APP, acme: false, created_ms: 0 })
}

fn certificate(name: &str, source: Source, not_after_ms: u64) -> Certificate {
    let host = name.parse().unwrap();
    let chain = vec![vec![1]];
    let key = vec![];
    Certificate { host, source, chain, key, not_before_ms: 0, not_after_ms, created_ms: 1000 }
}

fn owned(name: &str, proof: Proof) -> Fact {
    Fact::Ownership(Ownership { host: name.parse().unwrap(), proof, proven_ms: 0 })
}

fn settings() -> Fact {
    Fact::Settings(Settings {
        cluster: Ulid(1),
        base_domain: "apps.example.net".into(),
        shared_v4: "203.0.113.1".parse().unwrap(),
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8::".parse().unwrap(),
        authority: vec![],
        authority_key: vec![],
    })
}

fn facts(more: impl IntoIterator<Item = Fact>) -> Facts {
    let address = |ip: &str, kind| Address { ip: ip.parse().unwrap(), app: APP, kind, created_ms: 0 };
    let addresses = [("203.0.113.1", AddressKind::SharedV4), ("2001:db8::1", AddressKind::V6)];
    let addresses = addresses.map(|(ip, kind)| Fact::Address(address(ip, kind)));
    Facts::from_facts(more.into_iter().chain([Fact::App(app()), settings()]).chain(addresses))
}

#[test]
fn host_name_json_has_the_members_that_clients_read() {
    let imported = Fact::Certificate(certificate("*.example.org", Source::Custom, 9 * DAY));
    let facts = facts([hostname("*.example.org"), imported, owned("*.example.org", Proof::Text)]);
    let target = format!("example.org.{APP}._acme.apps.example.net").to_ascii_lowercase();
    let response = detail(&facts, facts.hostname("*.example.org").unwrap(), Coverage::Any, DAY);
    assert_eq!(
        serde_json::to_value(response).unwrap(),
        json!({
            "hostname": "*.example.org", "status": "active", "configured": true, "acme_requested": false,
            "certificates": [{
                "source": "custom", "status": "active", "issuer": "", "created_at": "1970-01-01T00:00:01Z",
                "expires_at": "1970-01-10T00:00:00Z",
                "issued": [{"type": "", "certificate_authority": "", "expires_at": "1970-01-10T00:00:00Z"}],
            }],
            "dns_provider": "", "rate_limited_until": null, "validation_errors": [],
            "dns_requirements": {
                "a": ["203.0.113.1"], "aaaa": ["2001:db8::1"], "cname": "web.apps.example.net",
                "acme_challenge": {"name": "_acme-challenge.example.org", "target": target},
                "ownership": {
                    "name": "_fly-ownership.example.org", "app_value": format!("app-{APP}"),
                    "org_value": format!("org-{}", OrgId(Ulid(1))),
                },
            },
            "validation": {
                "alpn_configured": false, "dns_configured": false, "http_configured": false,
                "ownership_txt_configured": false,
            },
        })
    );
}

#[test]
fn status_is_that_of_the_best_certificate() {
    let custom = certificate("a.example.org", Source::Custom, DAY);
    let acme = certificate("a.example.org", Source::Acme, 2 * DAY);
    let name = "a.example.org";
    let unproven = facts([hostname(name)]);
    let owned = owned(name, Proof::Text);
    let proven = facts([hostname(name), owned.clone()]);
    assert_eq!(status(&unproven, &[], 0), "pending_validation");
    assert_eq!(status(&unproven, &[&custom], 0), "pending_ownership");
    for (now_ms, expected) in [(0, "active"), (DAY, "active"), (2 * DAY, "expired")] {
        assert_eq!(status(&proven, &[&custom, &acme], now_ms), expected, "{now_ms}");
    }
    let facts = facts([hostname("a.example.org"), Fact::Certificate(custom), owned]);
    let listed = summary(&facts, facts.hostname("a.example.org").unwrap(), Coverage::Any, DAY);
    assert!(listed.has_custom_certificate && !listed.has_fly_certificate && !listed.configured);
    assert_eq!((listed.status.as_str(), listed.updated_at.as_str()), ("expired", "1970-01-01T00:00:01Z"));
}

#[test]
fn missing_dns_records_are_named_in_the_response() {
    let name = "a.example.org";
    let configured = Configured { text: true, ..Configured::default() };
    let issuance = Issuance {
        host: name.parse().unwrap(),
        failures: 1,
        next_ms: DAY,
        trouble: Some(CertificateProblem::new(Reason::NoAddress, "")),
        limited_ms: Some(DAY),
        configured,
        at_ms: 1000,
    };
    let facts = facts([hostname(name), Fact::Issuance(issuance)]);
    let response = detail(&facts, facts.hostname(name).unwrap(), Coverage::Any, DAY - 1);
    assert_eq!(response.rate_limited_until.as_deref(), Some("1970-01-02T00:00:00Z"));
    assert!(response.validation.ownership_txt_configured && !response.validation.dns_configured);
    let [error] = &response.validation_errors[..] else { panic!("{response:?}") };
    assert_eq!((error.code.as_str(), error.timestamp.as_str()), ("no_address", "1970-01-01T00:00:01Z"));
    assert!(error.remediation.contains("a.example.org CNAME web.apps.example.net"), "{}", error.remediation);
    let later = detail(&facts, facts.hostname(name).unwrap(), Coverage::Any, DAY);
    assert_eq!(later.rate_limited_until, None);
}

#[test]
fn names_are_listed_in_pages_and_filtered() {
    let names: Vec<String> = (0..5).map(|n| format!("n{n}.example.org")).collect();
    let facts = facts(names.iter().map(|name| hostname(name)).chain([hostname("other.example.com")]));
    let mut listed_names = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = page(&facts, (&app(), Coverage::Any), "example.org", &cursor, 2, 0);
        assert_eq!(page.total_count, 5);
        listed_names.extend(page.certificates.into_iter().map(|entry| entry.hostname));
        cursor = page.next_cursor;
        if cursor.is_empty() {
            break;
        }
        assert!(listed_names.len() < 5 && listed_names.last() == Some(&cursor));
    }
    assert_eq!(listed_names, names);
    let all = page(&facts, (&app(), Coverage::Any), "", "", 500, 0);
    assert_eq!((all.certificates.len(), all.next_cursor.as_str()), (6, ""));
    let other = App { id: AppId(Ulid(8)), ..app() };
    assert_eq!(page(&facts, (&other, Coverage::Any), "", "", 500, 0).total_count, 0);
}

#[test]
fn host_name_lookup_ignores_case_and_finds_only_names_of_the_app() {
    assert_eq!(parse_host("WWW.Example.org.").unwrap().as_str(), "www.example.org");
    assert_eq!(parse_host("192.0.2.1").unwrap_err().status, StatusCode::UNPROCESSABLE_ENTITY);
    let facts = facts([hostname("www.example.org")]);
    assert!(find_hostname(&facts, &app(), "WWW.example.org").is_ok());
    let other = App { id: AppId(Ulid(8)), ..app() };
    for (app, name) in [(&other, "www.example.org"), (&app(), "example.org"), (&app(), "%")] {
        assert_eq!(find_hostname(&facts, app, name).unwrap_err().status, StatusCode::NOT_FOUND, "{name}");
    }
}

#[test]
fn certificate_that_expires_soon_is_accepted_with_a_warning() {
    let custom = certificate("a.example.org", Source::Custom, 20 * DAY);
    assert_eq!(warning(&custom, DAY), None);
    assert_eq!(warning(&custom, 7 * DAY).unwrap(), "it ends on 1970-01-21T00:00:00Z");
}
