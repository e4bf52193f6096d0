//! Tests of pending ACME challenges and of the DNS names for delegated ones.

use proptest::prelude::*;
use ulid::Ulid;

use super::*;
use crate::codec;
use crate::facts::{App, Fact, Settings, Source};
use crate::id::{NetworkId, OrgId};

const APP: &str = "01jnrq9vvkj7hzfmjwjb3m3ryn";

fn app(id: &str) -> AppId {
    id.to_ascii_uppercase().parse().unwrap()
}

fn hostname(name: &str, app: AppId) -> HostnameEntry {
    HostnameEntry { name: name.parse().unwrap(), app, acme: true, created_ms: 0 }
}

fn challenge(host: &str, kind: ChallengeKind, answer: &str) -> Challenge {
    let host = host.parse().unwrap();
    let token = "token".to_owned();
    Challenge { host, kind, token, answer: answer.to_owned(), created_ms: 0 }
}

/// A cluster store in which one app has the host names `example.org`, `*.example.org` and `www.example.org`.
fn state(challenges: Vec<Challenge>) -> Facts {
    let settings = Settings {
        cluster: Ulid(1),
        base_domain: "apps.example.net".into(),
        shared_v4: "203.0.113.1".parse().unwrap(),
        v4_pool: [203, 0, 113],
        v6_pool: "2001:db8::".parse().unwrap(),
        authority: vec![],
        authority_key: vec![],
    };
    let owner = app(APP);
    let name = "web".parse().unwrap();
    let web = App { id: owner, name, org: OrgId(Ulid(1)), network: NetworkId(1), created_ms: 0 };
    let names = ["example.org", "*.example.org", "www.example.org"];
    let names = names.map(|name| Fact::Hostname(hostname(name, owner)));
    let facts = [Fact::Settings(settings), Fact::App(web)].into_iter().chain(names);
    Facts::from_facts(facts.chain(challenges.into_iter().map(Fact::Challenge)))
}

#[test]
fn name_and_wildcard_share_the_txt_records_of_their_delegation() {
    let state = state(vec![
        challenge("example.org", ChallengeKind::Dns01, "one"),
        challenge("*.example.org", ChallengeKind::Dns01, "two"),
        challenge("www.example.org", ChallengeKind::Http01, "not of DNS"),
    ]);
    let target = state.acme_target(state.hostname("*.example.org").unwrap()).unwrap();
    assert_eq!(target, format!("example.org.{APP}._acme.apps.example.net"));
    assert_eq!(state.acme_txt(&target), Some(vec!["one", "two"]));
    assert_eq!(state.acme_txt(&target.to_ascii_uppercase()), Some(vec!["one", "two"]));
    let www = state.acme_target(state.hostname("www.example.org").unwrap()).unwrap();
    assert_eq!(state.acme_txt(&www), Some(vec![]), "its challenge has another kind");
}

#[test]
fn delegation_is_not_valid_for_another_app() {
    let state = state(vec![challenge("example.org", ChallengeKind::Dns01, "one")]);
    let other = format!("example.org.{}._acme.apps.example.net", APP.replace('n', "m"));
    assert_eq!(state.acme_txt(&other), None);
}

#[test]
fn names_between_zone_and_challenge_exist_without_records() {
    let state = state(vec![]);
    let zone = state.acme_zone().unwrap();
    for existing in [zone.clone(), format!("{APP}.{zone}"), format!("org.{APP}.{zone}")] {
        assert_eq!(state.acme_txt(&existing), Some(vec![]), "{existing}");
    }
    for missing in ["apps.example.net", "x_acme.apps.example.net", "a._acme.apps.example.net", "", "."] {
        assert_eq!(state.acme_txt(missing), None, "{missing}");
    }
}

#[test]
fn host_name_that_is_too_long_has_no_delegation_target() {
    let state = state(vec![]);
    let label = "a".repeat(63);
    let long = format!("{label}.{label}.{label}.{}.org", "b".repeat(40));
    assert_eq!(state.acme_target(&hostname(&long, app(APP))), None);
}

#[test]
fn challenge_is_removed_with_its_certificate_or_host_name() {
    let mut state = state(vec![]);
    let host: HostName = "example.org".parse().unwrap();
    let mut apply = |command| {
        let request = Ulid(state.facts().len() as u128 + 100);
        let applied = state.apply(&crate::facts::Proposal { request, now_ms: 1, command });
        assert_eq!(Facts::from_facts(state.facts()), state);
        (applied.0, state.challenges().count())
    };
    use crate::facts::{Certificate, Command};
    let put = |host: &str| Command::PutChallenge { challenge: challenge(host, ChallengeKind::Http01, "a") };
    assert_eq!(apply(put("unknown.example.net")).0, Err(Refusal::NotFound("host name".into())));
    assert_eq!(apply(put("example.org")), (Ok(Outcome::Done), 1));
    let certificate = |source| Certificate {
        host: host.clone(),
        source,
        chain: vec![],
        key: vec![],
        not_before_ms: 0,
        not_after_ms: 9,
        created_ms: 0,
    };
    let put_certificate =
        |source| Command::PutCertificate { app: app(APP), certificate: certificate(source) };
    assert_eq!(apply(put_certificate(Source::Custom)).1, 1, "an imported certificate does not end the order");
    assert_eq!(apply(put_certificate(Source::Acme)).1, 0);
    assert_eq!(apply(put("example.org")).1, 1);
    assert_eq!(apply(Command::RemoveHostname { app: app(APP), name: host.clone() }).1, 0);
}

proptest! {
    #[test]
    fn any_dns_name_is_looked_up_without_panic(name in ".{0,80}", below in "[a-z0-9._*]{0,40}") {
        let state = state(vec![challenge("example.org", ChallengeKind::Dns01, "one")]);
        prop_assert_eq!(state.acme_txt(&name), None);
        let below = state.acme_txt(&format!("{below}.{APP}._acme.apps.example.net"));
        prop_assert!(below.is_some());
    }

    #[test]
    fn challenge_survives_encoding_and_decoding(token in ".{0,40}", answer in ".{0,90}") {
        let challenge = Challenge { token, ..challenge("a.example.org", ChallengeKind::TlsAlpn01, &answer) };
        prop_assert_eq!(codec::decode::<Challenge>(&codec::encode(&challenge)).unwrap(), challenge);
    }
}
