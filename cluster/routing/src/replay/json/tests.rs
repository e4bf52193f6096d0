use std::time::Duration;

use proptest::prelude::*;

use super::super::{Fallback, header};
use super::*;

fn read(text: &str) -> Result<Replay, ReplayError> {
    parse(text.as_bytes(), &Regions::default())
}

/// The name of the invalid field.
fn wrong_field(text: &str) -> &'static str {
    match read(text) {
        Err(ReplayError::Value { field, .. } | ReplayError::Reserved { field, .. }) => field,
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn documented_examples_are_parsed() {
    let replay = read(
        r#"{"app": "target-app", "region": "iad,us", "transform": {
            "path": "/new/path?param=value",
            "delete_headers": ["x-unwanted-header", "cookie"],
            "set_headers": [{"name": "x-custom-header", "value": "new-value"},
                            {"name": "authorization", "value": "Bearer token123"}]}}"#,
    )
    .unwrap();
    assert_eq!(
        (replay.app.as_deref(), &*replay.regions),
        (Some("target-app"), &["iad".into(), "us".into()][..])
    );
    let transform = replay.transform.unwrap();
    assert_eq!(transform.path.as_ref().unwrap().as_str(), "/new/path?param=value");
    assert_eq!(transform.delete_headers, ["x-unwanted-header", "cookie"]);
    let set: Vec<(&str, &str)> =
        transform.set_headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
    assert_eq!(set, [("x-custom-header", "new-value"), ("authorization", "Bearer token123")]);
    assert!(!format!("{transform:?}").contains("token123"), "header values are secret");

    let replay = read(r#"{"app": "my-worker", "timeout": "10s", "fallback": "force_self"}"#).unwrap();
    assert_eq!((replay.timeout, replay.fallback), (Some(Duration::from_secs(10)), Some(Fallback::ForceSelf)));

    let cached = read(r#"{"app": "target-app", "cache": {"prefix": "/some/path/*", "ttl": 60}}"#).unwrap();
    let cache_fields =
        JsonCacheFields { prefix: Some("/some/path/*".into()), ttl: Some(60), invalidate: false };
    assert_eq!((cached.cache, cached.allow_bypass), (Some(cache_fields), false));
    let invalidation = read(r#"{"app": "origin-app", "cache": {"invalidate": true}}"#).unwrap();
    assert_eq!(invalidation.cache, Some(JsonCacheFields { invalidate: true, ..JsonCacheFields::default() }));
}

#[test]
fn allow_bypass_is_read_in_both_places() {
    let allowed = |text| read(text).unwrap().allow_bypass;
    assert!(allowed(r#"{"app": "a", "allow_bypass": true}"#));
    assert!(allowed(r#"{"app": "a", "cache": {"ttl": 60, "allow_bypass": true}}"#));
    assert!(!allowed(r#"{"app": "a", "allow_bypass": false, "cache": {}}"#));
}

#[test]
fn last_value_counts_and_null_and_unknown_fields_are_ignored() {
    let replay =
        read(r#"{"region": "iad", "region": "lhr", "state": null, "shape": {"a": [1]}, "transform": null}"#);
    let replay = replay.unwrap();
    assert_eq!((&*replay.regions, replay.state, replay.transform), (&["lhr".to_owned()][..], None, None));
    assert_eq!(read(r#"{"Region": "iad"}"#), Err(ReplayError::Empty), "names are case-sensitive");
}

#[test]
fn error_names_the_invalid_field() {
    for (text, field) in [
        (r#"{"region": ["iad"]}"#, "region"),
        (r#"{"instance": 7}"#, "instance"),
        (r#"{"instance": ""}"#, "instance"),
        (r#"{"prefer_instance": {}}"#, "prefer_instance"),
        (r#"{"app": "Not Valid"}"#, "app"),
        (r#"{"region": "iad", "state": 1}"#, "state"),
        (r#"{"region": "iad", "state": "a\r\nx-evil: 1"}"#, "state"),
        (r#"{"region": "iad", "state": "é"}"#, "state"),
        (r#"{"elsewhere": "true"}"#, "elsewhere"),
        (r#"{"region": "iad", "timeout": 10}"#, "timeout"),
        (r#"{"region": "iad", "timeout": "0s"}"#, "timeout"),
        (r#"{"region": "iad", "fallback": "always"}"#, "fallback"),
        (r#"{"region": "iad", "transform": []}"#, "transform"),
        (r#"{"region": "iad", "cache": "/a"}"#, "cache"),
        (r#"{"region": "iad", "cache": {"prefix": 1}}"#, "cache.prefix"),
        (r#"{"region": "iad", "cache": {"ttl": "60"}}"#, "cache.ttl"),
        (r#"{"region": "iad", "cache": {"ttl": -1}}"#, "cache.ttl"),
        (r#"{"region": "iad", "cache": {"ttl": 1.5}}"#, "cache.ttl"),
        (r#"{"region": "iad", "cache": {"invalidate": 1}}"#, "cache.invalidate"),
        (r#"{"region": "iad", "cache": {"allow_bypass": "yes"}}"#, "cache.allow_bypass"),
        (r#"{"region": "iad", "allow_bypass": "yes"}"#, "allow_bypass"),
    ] {
        assert_eq!(wrong_field(text), field, "{text}");
    }
    assert_eq!(read(r#"{"region": "zzz"}"#), Err(ReplayError::Region("zzz".into())));
    for text in ["", "7", "[]", "{", "\"region\"", "{\"region\": \"iad\"} x"] {
        assert!(matches!(read(text), Err(ReplayError::NotJson(_))), "{text}");
    }
    assert!(parse(b"{\"state\": \"\xff\"}", &Regions::default()).is_err());
    let deep = "[".repeat(60_000);
    assert!(matches!(read(&deep), Err(ReplayError::NotJson(_))));
}

#[test]
fn path_must_be_valid_in_a_request_line() {
    let path = |path: &str| format!(r#"{{"region": "iad", "transform": {{"path": {path:?}}}}}"#);
    for good in ["/", "/a?b=c", "//a", "/a/../b", "/%00?x=/y"] {
        assert!(read(&path(good)).is_ok(), "{good}");
    }
    for bad in ["", "a", "*", "?q", "http://a/b", "/a b", "/a#b", "/\u{e9}", "/a\r\nx: 1"] {
        assert_eq!(wrong_field(&path(bad)), "transform.path", "{bad}");
    }
}

#[test]
fn transform_cannot_change_framing_or_proxy_headers() {
    let set = |name: &str, value: &str| {
        format!(
            r#"{{"region": "iad", "transform": {{"set_headers": [{{"name": {name:?}, "value": {value:?}}}]}}}}"#
        )
    };
    let delete =
        |name: &str| format!(r#"{{"region": "iad", "transform": {{"delete_headers": [{name:?}]}}}}"#);
    for framing in
        ["Host", "content-length", "Transfer-Encoding", "connection", "upgrade", "TE", "expect", "trailer"]
    {
        assert_eq!(wrong_field(&set(framing, "1")), "transform.set_headers", "{framing}");
        assert_eq!(wrong_field(&delete(framing)), "transform.delete_headers", "{framing}");
    }
    for owned in [
        "Fly-Client-IP",
        "fly-forwarded-port",
        "fly-region",
        "fly-request-id",
        "fly-replay-src",
        "fly-replay-failed",
        "fly-replay-cache-status",
        "fly-preferred-instance-unavailable",
        "x-forwarded-for",
        "x-forwarded-proto",
        "x-forwarded-ssl",
        "via",
        "traceparent",
    ] {
        assert_eq!(wrong_field(&set(owned, "1")), "transform.set_headers", "{owned}");
        assert!(read(&delete(owned)).is_ok(), "{owned}: a replay may delete the header");
    }
    for (name, value) in [("x y", "1"), ("", "1"), ("x", "a\r\nb: c"), ("x\r\n", "1")] {
        assert_eq!(wrong_field(&set(name, value)), "transform.set_headers", "{name:?}: {value:?}");
    }
    assert!(read(&set("fly-prefer-region", "lhr")).is_ok(), "clients may send this header, too");
    let secret = read(&set("authorization", "s3cret\n")).unwrap_err().to_string();
    assert!(secret.contains("authorization") && !secret.contains("s3cret"), "{secret}");
    for shape in [r#"["a"]"#, r#"[{"name": "a"}]"#, r#"{"a": "b"}"#] {
        let text = format!(r#"{{"region": "iad", "transform": {{"set_headers": {shape}}}}}"#);
        assert_eq!(wrong_field(&text), "transform.set_headers", "{shape}");
    }
}

#[test]
fn instructions_above_64_kib_are_rejected() {
    let text = |length: usize| format!(r#"{{"region":"iad","state":"{}"}}"#, "x".repeat(length));
    let longest = MAX_INSTRUCTION - text(0).len();
    assert_eq!(read(&text(longest)).unwrap().state.unwrap().len(), longest);
    assert_eq!(read(&text(longest + 1)), Err(ReplayError::TooLong(MAX_INSTRUCTION + 1)));
}

proptest! {
    #[test]
    fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(replay) = parse(&bytes, &Regions::default()) {
            prop_assert!(!replay.kind().is_empty());
        }
    }

    /// Both forms have the same meaning.
    #[test]
    fn both_forms_parse_to_the_same_instruction(
        region in proptest::option::of(proptest::sample::select(vec!["iad", "iad,lhr", "eu, any", "zzz", ""])),
        instance in proptest::option::of("[a-z0-9 ]{0,20}"),
        app in proptest::option::of("[a-z-]{0,10}"),
        state in proptest::option::of("[!#-+--:<-~]{0,40}"),
        timeout in proptest::option::of(proptest::sample::select(vec!["1s", "500ms", "x", "0"])),
        fallback in proptest::option::of(proptest::sample::select(vec!["force_self", "prefer_self", "x"])),
    ) {
        let fields = [
            ("region", region.map(str::to_owned)),
            ("prefer_instance", instance.map(|text| text.trim().to_owned())),
            ("app", app),
            ("state", state),
            ("timeout", timeout.map(str::to_owned)),
            ("fallback", fallback.map(str::to_owned)),
        ];
        let fields: Vec<(&str, String)> =
            fields.into_iter().filter_map(|(name, text)| Some((name, text?))).collect();
        let header: Vec<String> = fields.iter().map(|(name, text)| format!("{name}=\"{text}\"")).collect();
        let object: Map<String, Value> =
            fields.iter().map(|(name, text)| ((*name).to_owned(), Value::from(text.clone()))).collect();
        let header = header::parse(header.join(";").as_bytes(), &Regions::default());
        let json = read(&Value::Object(object).to_string());
        // If there are several errors, the two forms may report different ones.
        prop_assert_eq!(header.ok(), json.ok());
    }
}
