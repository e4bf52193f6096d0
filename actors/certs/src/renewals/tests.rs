use skein_model::AppId;
use skein_model::facts::{Fact, HostnameEntry};

use super::*;

const HOUR: u64 = 3_600_000;

fn certificate(name: &str, created_ms: u64) -> Certificate {
    Certificate {
        host: name.parse().unwrap(),
        source: Source::Acme,
        chain: vec![],
        key: vec![],
        not_before_ms: 0,
        not_after_ms: 2_160 * HOUR,
        created_ms,
    }
}

fn facts(certificates: &[Certificate]) -> Facts {
    let facts = certificates.iter().flat_map(|certificate| {
        let hostname = HostnameEntry {
            name: certificate.host.clone(),
            app: AppId(ulid::Ulid(1)),
            acme: true,
            created_ms: 0,
        };
        [Fact::Hostname(hostname), Fact::Certificate(certificate.clone())]
    });
    Facts::from_facts(facts)
}

#[test]
fn each_certificate_is_polled_again_after_its_interval_and_after_renewal() {
    let a = certificate("a.example.org", 1);
    let b = certificate("b.example.org", 1);
    let both = facts(&[a.clone(), b.clone()]);
    let mut renewals = Renewals::default();
    let ask = |facts: &Facts, renewals: &mut Renewals, now_ms| {
        renewals.next(facts, now_ms).0.map(|certificate| certificate.host.to_string())
    };
    assert_eq!(ask(&both, &mut renewals, 0).as_deref(), Some("a.example.org"));
    let suggested = |first| SuggestedWindow {
        window: (first, first + 10 * HOUR),
        retry_after: Duration::from_secs(3600),
    };
    renewals.record_response(&a, Some(suggested(50 * HOUR)), 0);
    assert!((50 * HOUR..=60 * HOUR).contains(&renewals.renewal_time_ms(&a).unwrap()));
    assert_eq!(ask(&both, &mut renewals, 0).as_deref(), Some("b.example.org"));
    renewals.record_response(&b, None, 0);
    assert_eq!(renewals.renewal_time_ms(&b), None, "the CA suggested no window");
    assert_eq!(renewals.next(&both, 1), (None, HOUR));
    assert_eq!(ask(&both, &mut renewals, HOUR).as_deref(), Some("a.example.org"));
    renewals.record_response(&a, Some(suggested(20 * HOUR)), HOUR);
    assert!(renewals.renewal_time_ms(&a).unwrap() <= 30 * HOUR, "the CA is about to revoke it");

    let renewed = certificate("a.example.org", 2);
    assert_eq!(renewals.renewal_time_ms(&renewed), None);
    assert_eq!(ask(&facts(&[renewed, b]), &mut renewals, HOUR + 1).as_deref(), Some("a.example.org"));
    assert_eq!(renewals.next(&facts(&[]), HOUR), (None, u64::MAX));
    assert!(renewals.0.is_empty(), "answers for removed certificates are forgotten");
}
