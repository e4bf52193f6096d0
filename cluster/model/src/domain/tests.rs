//! Tests of the required DNS records, and of the times at which certificates are ordered.

use proptest::prelude::*;
use ulid::Ulid;

use super::*;
use crate::domain::due::{self, CertificateAction, DueHost, due, renewal_ms, wait_ms};
use crate::facts::{Certificate, Fact, Issuance, Ownership, Source};
use crate::id::{AppId, HostName};

const V4: &str = "203.0.113.1";
const V6: &str = "2001:db8::7";
const TARGET: &str = "www.example.org.01a._acme.apps.example.net";

fn expected_records() -> ExpectedRecords {
    ExpectedRecords {
        bare: "www.example.org".into(),
        wildcard: false,
        addresses: vec![(V4.parse().unwrap(), AddressKind::SharedV4), (V6.parse().unwrap(), AddressKind::V6)],
        cname: "web.apps.example.net".into(),
        acme_challenge: Some(TARGET.into()),
        ownership: ["app-01A".into(), "org-01B".into()],
        needs_no_proof: false,
        local: false,
        has_name_server: true,
        is_of_cluster: false,
        accepts_shared_addresses: false,
    }
}

fn records(addresses: &[&str], acme_challenge: Option<&str>, ownership: &[&str]) -> Records {
    Records {
        addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
        acme_challenge: acme_challenge.map(str::to_owned),
        ownership: ownership.iter().map(|text| (*text).to_owned()).collect(),
        ..Records::default()
    }
}

use ChallengeKind::{Dns01, Http01, TlsAlpn01};

#[test]
fn dns_records_determine_the_proof_and_the_possible_challenges() {
    const CDN: &str = "198.51.100.9";
    const DOT: &str = "WWW.example.org.01A._acme.apps.example.net.";
    let by_text = Some(Proof::Text);
    for (addresses, delegated, ownership, proof, challenges) in [
        (&[V4, V6][..], None, &[][..], Some(Proof::Address), &[TlsAlpn01, Http01][..]),
        (&[V4], None, &[], None, &[TlsAlpn01, Http01]),
        (&[V4], None, &["app-01a"], by_text, &[TlsAlpn01, Http01]),
        (&[V4, CDN], None, &["other; org-01B"], by_text, &[Http01]),
        (&[CDN], None, &["org-01B"], by_text, &[Http01]),
        (&[CDN], None, &["app-01Abc"], None, &[]),
        (&[CDN], None, &[], None, &[]),
        (&[], Some(DOT), &[], Some(Proof::Delegation), &[Dns01]),
        (&[V6], Some(TARGET), &[], Some(Proof::Address), &[TlsAlpn01, Http01, Dns01]),
        (&[CDN], Some(TARGET), &["app-01A"], by_text, &[Dns01, Http01]),
        (&[], Some("elsewhere.example"), &["app-01A"], by_text, &[]),
        (&["127.0.0.1", "::1"], None, &[], None, &[]),
    ] {
        let found = records(addresses, delegated, ownership);
        assert_eq!(expected_records().proof(&found), proof, "{found:?}");
        assert_eq!(expected_records().possible_challenges(&found), challenges, "{found:?}");
    }
    let testbed = ExpectedRecords { local: true, ..expected_records() };
    let found = records(&["127.0.0.1"], None, &[]);
    assert_eq!(
        testbed.proof(&found),
        Some(Proof::Address),
        "a testbed maps its public addresses to loopback"
    );
    assert_eq!(testbed.possible_challenges(&found), [TlsAlpn01, Http01]);
    let wildcard = ExpectedRecords { wildcard: true, ..expected_records() };
    assert_eq!(wildcard.possible_challenges(&records(&[V6], Some(TARGET), &[])), [Dns01]);
    assert_eq!(wildcard.possible_challenges(&records(&[V6], None, &["app-01A"])), []);
}

#[test]
fn app_name_and_operator_confirmation_need_no_dns_record() {
    let exempt = ExpectedRecords { needs_no_proof: true, ..expected_records() };
    assert_eq!(exempt.trouble(&records(&["198.51.100.9"], None, &[])), None);
    assert_eq!(exempt.possible_challenges(&records(&["198.51.100.9"], None, &[])), [Http01]);
    assert_eq!(exempt.trouble(&records(&[], None, &[])).unwrap().reason, Reason::NoAddress);
}

/// Each entry has the expected code, and a part of the message and of the remedy.
#[test]
fn failure_is_described_by_a_code_a_message_and_a_remedy() {
    let wildcard = ExpectedRecords { wildcard: true, bare: "example.org".into(), ..expected_records() };
    let unanswered = Records { unanswered: Some("AAAA: timed out".into()), ..Records::default() };
    for (expected, found, code, message, remedy) in [
        (expected_records(), unanswered, "dns_unanswered", "AAAA: timed out", "`resolvers`"),
        (
            expected_records(),
            records(&[], None, &[]),
            "no_dns_records",
            "no addresses",
            "CNAME web.apps.example.net",
        ),
        (
            expected_records(),
            records(&["192.0.2.9"], None, &[]),
            "ownership_missing",
            "192.0.2.9",
            "_fly-ownership.www.example.org TXT \"app-01A\"",
        ),
        // The IPv6 address is a proof, so there is no problem.
        (expected_records(), records(&[V6], None, &["app-X"]), "", "", ""),
        (
            expected_records(),
            records(&[V4], None, &["app-X"]),
            "ownership_mismatch",
            "\"app-X\"",
            "\"app-01A\", or \"org-01B\"",
        ),
        (
            wildcard.clone(),
            records(&[V6], None, &[]),
            "acme_challenge_missing",
            "_acme-challenge.example.org",
            TARGET,
        ),
        (
            wildcard,
            records(&[V6], Some("old.example"), &[]),
            "acme_challenge_mismatch",
            "points to old.example",
            TARGET,
        ),
        (
            expected_records(),
            records(&[], None, &["app-01A"]),
            "no_address",
            "no addresses",
            "or A and AAAA records",
        ),
        (
            expected_records(),
            records(&["192.0.2.9", V6], None, &[]),
            "no_address",
            "also points to 192.0.2.9,",
            "remove the records with 192.0.2.9,",
        ),
    ] {
        let trouble = expected.trouble(&found);
        let Some(trouble) = trouble else {
            assert_eq!(code, "", "{found:?}");
            continue;
        };
        assert_eq!(trouble.reason.code(), code, "{found:?}");
        assert!(trouble.message(&expected).contains(message), "{}", trouble.message(&expected));
        assert!(trouble.remedy(&expected).contains(remedy), "{}", trouble.remedy(&expected));
    }
    for (problem, code, remedy) in [
        ("externalAccountRequired", "account_refused", "`contact`"),
        ("rateLimited", "rate_limited", "when the CA permits it"),
        ("rejectedIdentifier", "name_refused", "`skein certs import www.example.org -a web --fullchain FILE"),
        ("caa", "caa_forbids", "CAA records of www.example.org"),
        ("dns", "authority_dns", "DNSSEC"),
        ("connection", "connection_failed", "ports 80 and 443"),
        ("unauthorized", "wrong_answer", "/.well-known/acme-challenge/"),
        ("tls", "tls_failed", TARGET),
        ("serverInternal", "authority_failed", "retried"),
    ] {
        let trouble =
            CertificateProblem::of_problem(&format!("urn:ietf:params:acme:error:{problem}"), "its words");
        assert_eq!(trouble.reason.code(), code);
        assert!(
            trouble.message(&expected_records()).ends_with(": its words"),
            "{}",
            trouble.message(&expected_records())
        );
        assert!(
            trouble.remedy(&expected_records()).contains(remedy),
            "{}",
            trouble.remedy(&expected_records())
        );
    }
}

#[test]
fn challenge_that_a_cdn_redirects_is_answered_with_the_advice_to_import() {
    for has_name_server in [false, true] {
        let expected = ExpectedRecords { has_name_server, ..expected_records() };
        for reason in [Reason::WrongAnswer, Reason::TlsFailed] {
            let remedy = CertificateProblem::new(reason, "").remedy(&expected);
            let advice = "if it redirects that path to HTTPS, import a certificate with \
                          `skein certs import www.example.org -a web --fullchain FILE --private-key FILE`";
            assert!(remedy.ends_with(advice), "{remedy}");
            assert_eq!(remedy.contains(TARGET), has_name_server, "{remedy}");
        }
    }
}

#[test]
fn error_text_of_an_authority_is_one_bounded_line() {
    let trouble = CertificateProblem::of_problem("about:blank", &"a\nb\u{1b}".repeat(999));
    assert_eq!(trouble.reason, Reason::AuthorityFailed);
    assert!(trouble.detail.chars().count() == 400 && !trouble.detail.contains(char::is_control));
}

const DAY: u64 = 24 * 3_600_000;

fn host(name: &str) -> HostName {
    name.parse().unwrap()
}

fn certificate(name: &str, source: Source) -> Certificate {
    let chain = vec![];
    let key = vec![];
    Certificate {
        host: host(name),
        source,
        chain,
        key,
        not_before_ms: 0,
        not_after_ms: 90 * DAY,
        created_ms: 0,
    }
}

fn hostname(name: &str, acme: bool) -> Fact {
    Fact::Hostname(HostnameEntry { name: host(name), app: AppId(Ulid(1)), acme, created_ms: 0 })
}

#[test]
fn actions_for_host_names_are_due_in_order() {
    let failed = |name: &str, reason, next_ms| {
        let host = host(name);
        let trouble = CertificateProblem::new(reason, "");
        let last = due::after_failure(None, &host, trouble, Configured::default(), None, (0, 0));
        Fact::Issuance(Issuance { next_ms, ..last })
    };
    let owned = |name: &str, proof| Fact::Ownership(Ownership { host: host(name), proof, proven_ms: 0 });
    let facts = Facts::from_facts([
        hostname("fresh.example.org", true),
        hostname("failed.example.org", true),
        failed("failed.example.org", Reason::Unconnected, 77),
        hostname("no-authority.example.org", true),
        failed("no-authority.example.org", Reason::NotConfigured, 99),
        hostname("held.example.org", true),
        Fact::Certificate(certificate("held.example.org", Source::Acme)),
        hostname("own.example.org", false),
        Fact::Certificate(certificate("own.example.org", Source::Custom)),
        hostname("half.example.org", false),
        Fact::Certificate(certificate("half.example.org", Source::Custom)),
        owned("half.example.org", Proof::Delegation),
        hostname("done.example.org", false),
        owned("done.example.org", Proof::Text),
    ]);
    let due_host = |name: &str, need, at_ms| DueHost { host: host(name), need, at_ms };
    let renewed = renewal_ms(&certificate("held.example.org", Source::Acme));
    assert!((54 * DAY..=60 * DAY).contains(&renewed), "{renewed}");
    let expected = [
        due_host("fresh.example.org", CertificateAction::Order, 0),
        due_host("half.example.org", CertificateAction::Proof, 0),
        due_host("no-authority.example.org", CertificateAction::Order, 0),
        due_host("own.example.org", CertificateAction::Proof, 0),
        due_host("failed.example.org", CertificateAction::Order, 77),
        due_host("held.example.org", CertificateAction::Order, renewed),
    ];
    assert_eq!(due(&facts, true, &Default::default(), &|_| None), expected);
    let without_authority = due(&facts, false, &Default::default(), &|_| None);
    assert!(
        without_authority.iter().all(|due| due.need == CertificateAction::Proof),
        "{without_authority:?}"
    );
    assert_eq!(without_authority.len(), 6);

    let last_due =
        |suggested: u64| due(&facts, true, &Default::default(), &|_| Some(suggested)).last().unwrap().clone();
    assert_eq!(
        last_due(DAY),
        due_host("held.example.org", CertificateAction::Order, DAY),
        "the CA suggests an earlier renewal"
    );
    assert_eq!(last_due(renewed + DAY).at_ms, renewed + DAY, "it suggests a later one");
    assert_eq!(
        last_due(1_000 * DAY),
        due_host("held.example.org", CertificateAction::Order, renewed),
        "it suggests one after the end"
    );
}

#[test]
fn certificates_ordered_together_are_renewed_at_different_times() {
    let times = (0..100).map(|n| renewal_ms(&certificate(&format!("n{n}.example.org"), Source::Acme)));
    let days: std::collections::BTreeSet<u64> = times.map(|ms| ms / DAY).collect();
    assert!(days.len() >= 5, "{days:?}");
}

#[test]
fn rate_limit_of_an_authority_is_respected() {
    let trouble = CertificateProblem::new(Reason::RateLimited, "");
    let host = host("a.example.org");
    let first =
        due::after_failure(None, &host, trouble.clone(), Configured::default(), Some(9 * DAY), (DAY, 3));
    assert_eq!((first.failures, first.next_ms), (1, 9 * DAY));
    let soon =
        due::after_failure(None, &host, trouble.clone(), Configured::default(), Some(DAY + 45_000), (DAY, 3));
    assert_eq!(soon.next_ms, DAY + 45_000, "the time that the CA allows");
    let next = due::after_failure(Some(&first), &host, trouble, Configured::default(), None, (DAY, 3));
    assert!(next.failures == 2 && next.next_ms > DAY + wait_ms(Reason::RateLimited, 1, 0));
}

#[test]
fn check_by_a_user_advances_the_next_attempt_within_rate_limits() {
    let host = host("a.example.org");
    let now = 100 * DAY;
    let none = Configured::default();
    let failed = |reason, limited| {
        due::after_failure(None, &host, CertificateProblem::new(reason, ""), none, limited, (now, 0))
    };
    let checked = |last: &Issuance, found| due::after_check(Some(last), &host, found, none, now + 1_000);
    let dns_failure = failed(Reason::NoRecords, None);
    assert_eq!(checked(&dns_failure, None).next_ms, now + 1_000);
    assert_eq!(checked(&dns_failure, None).trouble, None, "the missing DNS records exist now");
    let validation_failure = failed(Reason::Unconnected, None);
    assert_eq!(checked(&validation_failure, None).next_ms, now + 12 * 60_000);
    assert_eq!(
        checked(&validation_failure, None).trouble,
        validation_failure.trouble,
        "a DNS lookup cannot clear this failure"
    );
    assert_eq!(
        checked(&checked(&validation_failure, None), None),
        checked(&validation_failure, None),
        "repeated checks change nothing"
    );
    let limited = failed(Reason::RateLimited, Some(now + DAY));
    assert_eq!(checked(&limited, None).next_ms, now + DAY);
    let found = Some(CertificateProblem::new(Reason::NotOwned, "192.0.2.1"));
    assert_eq!(checked(&validation_failure, found.clone()).trouble, found);
    assert_eq!(due::after_check(None, &host, None, none, now).next_ms, 0);
}

proptest! {
    #[test]
    fn retry_delays_stay_within_their_bounds(failures: u32, random: u64) {
        let dns_failure = wait_ms(Reason::NoRecords, failures, random);
        let validation_failure = wait_ms(Reason::Unconnected, failures, random);
        prop_assert!((15_000..=75 * 60_000).contains(&dns_failure));
        prop_assert!((15 * 60_000..=15 * 3_600_000).contains(&validation_failure));
        prop_assert!(wait_ms(Reason::NoRecords, failures, 0) <= wait_ms(Reason::NoRecords, failures.saturating_add(1), 0));
    }

    #[test]
    fn any_dns_record_is_judged_without_panic(texts in proptest::collection::vec(".{0,60}", 0..4), cname in ".{0,60}") {
        let found = Records { ownership: texts, acme_challenge: Some(cname), ..Records::default() };
        let trouble = expected_records().trouble(&found);
        if let Some(trouble) = trouble {
            prop_assert!(!trouble.message(&expected_records()).is_empty());
            prop_assert!(!trouble.remedy(&expected_records()).is_empty());
        }
    }
}
