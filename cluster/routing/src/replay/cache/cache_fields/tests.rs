use std::time::Duration;

use http::{HeaderName, HeaderValue};
use proptest::prelude::*;
use skein_model::region::Regions;

use super::*;
use crate::replay::{Fallback, Transform, header, json};

fn headers(pairs: &[(&'static str, &[u8])]) -> CacheFields {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        map.append(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
    }
    CacheFields::of_headers(&map)
}

fn read(text: &str) -> Replay {
    header::parse(text.as_bytes(), &Regions::default()).unwrap()
}

fn of_json(text: &str) -> CacheFields {
    CacheFields::default().with(&json::parse(text.as_bytes(), &Regions::default()).unwrap())
}

fn cache_key(host: &str, path: &str) -> CacheKey {
    CacheKey { host: host.into(), path: path.as_bytes().into(), session: None }
}

fn fields(pattern: &str, ttl_secs: u64) -> CacheFields {
    CacheFields { pattern: Some(pattern.into()), ttl_secs: Some(ttl_secs), ..CacheFields::default() }
}

/// The examples of the documentation, in both forms.
#[test]
fn headers_and_json_have_the_same_meaning() {
    let expected = fields("/some/path/*", 60);
    let both = [("fly-replay-cache", &b"/some/path/*"[..]), ("fly-replay-cache-ttl-secs", b" 60 ")];
    assert_eq!(headers(&both), expected);
    assert_eq!(of_json(r#"{"app":"a","cache":{"prefix":"/some/path/*","ttl":60}}"#), expected);
    let with_bypass = CacheFields { allow_bypass: true, ..expected };
    let [first, second] = both;
    assert_eq!(headers(&[first, second, ("fly-replay-cache-allow-bypass", b"yes")]), with_bypass);
    for json in [
        r#"{"app":"a","cache":{"prefix":"/some/path/*","ttl":60},"allow_bypass":true}"#,
        r#"{"app":"a","cache":{"prefix":"/some/path/*","ttl":60,"allow_bypass":true}}"#,
    ] {
        assert_eq!(of_json(json), with_bypass, "{json}");
    }
    let invalidate = CacheFields { invalidate: true, ..CacheFields::default() };
    assert_eq!(headers(&[("fly-replay-cache", b"invalidate")]), invalidate);
    assert_eq!(of_json(r#"{"app":"origin-app","cache":{"invalidate":true}}"#), invalidate);
    assert_eq!(headers(&[("fly-replay-cache-allow-bypass", b"no")]), CacheFields::default());
}

#[test]
fn invalid_ttl_is_ignored_and_huge_ttl_saturates() {
    let ttl = |value| headers(&[("fly-replay-cache-ttl-secs", value)]).ttl_secs;
    for none in [&b""[..], b"-10", b"+10", b"10s", b"1.5", b"\xff"] {
        assert_eq!(ttl(none), None, "{none:?}");
    }
    assert_eq!(ttl(b"010"), Some(10));
    assert_eq!(ttl(&[b'9'; 40]), Some(u64::MAX));
}

/// "The pattern must also match the current request", "the TTL needs to be a minimum of 10 seconds".
#[test]
fn pattern_must_match_the_request_and_ttl_has_a_minimum() {
    let plan_entry =
        |fields: &CacheFields| plan_entry(&read("app=b"), fields, &cache_key("a.localhost", "/some/path/x"));
    let plan = plan_entry(&fields("/some/path/*", 10)).unwrap().unwrap();
    let scope = CacheScope::Path((*b"/some/path").into());
    assert_eq!(plan, CachePlan { scope, ttl_secs: 10, allow_bypass: false });
    assert!(plan_entry(&fields("A.localhost/some", 10)).unwrap().is_some());
    assert_eq!(plan_entry(&fields("/some/path/x/y", 10)), Err(NotCached::PatternMismatch));
    assert_eq!(plan_entry(&fields("b.localhost/some", 10)), Err(NotCached::PatternMismatch));
    assert_eq!(plan_entry(&fields("a.localhost:80/some", 10)), Err(NotCached::Pattern(BadPattern::Host)));
    assert_eq!(plan_entry(&fields("/some", 9)), Err(NotCached::ShortTtl(9)));
    assert_eq!(plan_entry(&CacheFields { ttl_secs: None, ..fields("/some", 0) }), Err(NotCached::NoTtl));
    assert_eq!(plan_entry(&CacheFields::default()), Ok(None));
}

/// The limitations in the documentation.
#[test]
fn instructions_with_fields_for_one_request_are_not_cached() {
    let plain = read("app=b;region=iad;elsewhere=true");
    let session = RequestSession {
        key: SessionKey([0; 32]),
        prefix: Box::default(),
        by: "cookie a".into(),
        ttl_secs: 10,
        allow_bypass: false,
    };
    let with_session = CacheKey { session: Some(session), ..cache_key("a", "/") };
    for (fields, cache_key, scope) in [
        (fields("/", 10), cache_key("a", "/"), CacheScope::Path(Box::default())),
        (CacheFields::default(), with_session.clone(), CacheScope::Session),
        // An instruction with a path pattern is stored for the paths, not for the session.
        (fields("/", 10), with_session, CacheScope::Path(Box::default())),
    ] {
        let plan_entry = |replay: Replay| plan_entry(&replay, &fields, &cache_key);
        assert_eq!(plan_entry(plain.clone()).unwrap().unwrap().scope, scope);
        let transform = Some(Box::new(Transform::default()));
        for (replay, field) in [
            (Replay { state: Some(String::new()), ..plain.clone() }, "state"),
            (Replay { transform, ..plain.clone() }, "transform"),
            (Replay { timeout: Some(Duration::from_secs(1)), ..plain.clone() }, "timeout"),
            (Replay { fallback: Some(Fallback::ForceSelf), ..plain.clone() }, "fallback"),
        ] {
            assert_eq!(plan_entry(replay), Err(NotCached::Field(field)));
        }
        let long = Replay { instance: Some("a".repeat(MAX_WEIGHT)), ..plain.clone() };
        assert_eq!(plan_entry(long), Err(NotCached::Long));
    }
}

proptest! {
    #[test]
    fn cached_scope_always_covers_the_request(
        pattern in proptest::collection::vec(any::<u8>(), 0..40),
        path in proptest::collection::vec(any::<u8>(), 0..40),
        ttl: u64,
    ) {
        let fields = CacheFields { pattern: Some(pattern), ttl_secs: Some(ttl), ..CacheFields::default() };
        let cache_key = CacheKey { host: "a".into(), path: path.clone().into(), session: None };
        if let Ok(Some(CachePlan { scope: CacheScope::Path(prefix), ttl_secs, .. })) = plan_entry(&read("app=b"), &fields, &cache_key) {
            prop_assert!(crate::replay::cache::pattern::covers(&prefix, &path));
            prop_assert!(ttl_secs >= MIN_TTL_SECS);
        }
    }
}
