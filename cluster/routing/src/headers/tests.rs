use proptest::prelude::*;

use super::*;

const ID: HeaderValue = HeaderValue::from_static("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad");

fn forwarded(headers: &mut HeaderMap) -> Result<(), RequestLoop> {
    let client = "198.51.100.7:5000".parse().unwrap();
    let shared = SharedHeaders::new(client, "203.0.113.1:80".parse().unwrap(), "iad".parse().unwrap());
    let forward =
        Forward { shared: &shared, request_id: ID, tls: false, version: Version::HTTP_11, start_us: 7 };
    to_machine(headers, &forward)
}

fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        map.append(*name, HeaderValue::from_static(value));
    }
    map
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap())
}

#[test]
fn proxy_headers_are_added_for_the_machine() {
    let mut headers =
        map(&[("host", "a.localhost"), ("x-forwarded-for", "192.0.2.1"), ("x-forwarded-port", "8443")]);
    forwarded(&mut headers).unwrap();
    for (name, value) in [
        ("fly-client-ip", "198.51.100.7"),
        ("fly-forwarded-port", "80"),
        ("fly-region", "iad"),
        ("fly-request-id", "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad"),
        ("x-forwarded-for", "192.0.2.1, 198.51.100.7, 203.0.113.1"),
        ("x-forwarded-proto", "http"),
        ("x-forwarded-ssl", "off"),
        ("x-forwarded-port", "8443"),
        ("via", "1.1 skein"),
        ("x-request-start", "t=7"),
        ("host", "a.localhost"),
    ] {
        assert_eq!(text(&headers, name), Some(value), "{name}");
    }
}

#[test]
fn forged_headers_are_removed_and_routing_preferences_are_kept() {
    let mut headers = map(&[
        ("fly-client-ip", "6.6.6.6"),
        ("fly-replay-src", "instance=x"),
        ("fly-replay-failed", "x"),
        ("fly-replay-cache-status", "hit"),
        ("fly-preferred-instance-unavailable", "x"),
        ("x-forwarded-ssl", "on"),
        ("fly-prefer-region", "nrt"),
        ("fly-force-instance-id", "abc"),
        ("fly-replay-cache-control", "skip"),
    ]);
    forwarded(&mut headers).unwrap();
    assert_eq!(text(&headers, "fly-client-ip"), Some("198.51.100.7"));
    assert_eq!(text(&headers, "x-forwarded-ssl"), Some("off"));
    for removed in [
        "fly-replay-src",
        "fly-replay-failed",
        "fly-replay-cache-status",
        "fly-preferred-instance-unavailable",
    ] {
        assert_eq!(text(&headers, removed), None, "{removed}");
    }
    for kept in ["fly-prefer-region", "fly-force-instance-id", "fly-replay-cache-control"] {
        assert!(headers.contains_key(kept), "{kept}");
    }
}

#[test]
fn underscore_variants_of_proxy_headers_are_removed() {
    let forged = ["fly_replay_src", "fly-replay_src", "fly_client_ip", "x_forwarded_for", "x_request_start"];
    let allowed = ["fly_prefer_region", "x_tenant", "user_agent"];
    let mut headers: HeaderMap = forged
        .iter()
        .chain(&allowed)
        .map(|name| (name.parse().unwrap(), HeaderValue::from_static("x")))
        .collect();
    let mut trailers = headers.clone();
    forwarded(&mut headers).unwrap();
    clean_trailers(&mut trailers);
    for headers in [headers, trailers] {
        assert_eq!(forged.iter().find(|name| headers.contains_key(**name)), None);
        assert_eq!(
            allowed.iter().find(|name| !headers.contains_key(**name)),
            None,
            "other headers of the client are kept"
        );
    }
}

#[test]
fn hop_by_hop_headers_are_removed_and_host_is_kept() {
    let mut headers = map(&[
        ("connection", "close, x-secret, host, fly-client-ip"),
        ("x-secret", "1"),
        ("host", "a.localhost"),
        ("te", "gzip"),
        ("transfer-encoding", "chunked"),
        ("keep-alive", "timeout=5"),
    ]);
    forwarded(&mut headers).unwrap();
    for removed in ["connection", "x-secret", "te", "transfer-encoding", "keep-alive"] {
        assert_eq!(text(&headers, removed), None, "{removed}");
    }
    assert_eq!(text(&headers, "host"), Some("a.localhost"));
    assert_eq!(text(&headers, "fly-client-ip"), Some("198.51.100.7"));
}

#[test]
fn split_cookie_headers_are_joined_in_order() {
    let mut headers = map(&[("cookie", "a=1"), ("x", "y"), ("cookie", "b=2"), ("cookie", "c=\"3\"")]);
    join_cookies(&mut headers);
    assert_eq!(headers.get_all(COOKIE).iter().collect::<Vec<_>>(), ["a=1; b=2; c=\"3\""]);
    let mut one = map(&[("cookie", "a=1")]);
    join_cookies(&mut one);
    assert_eq!(one, map(&[("cookie", "a=1")]));
}

#[test]
fn te_trailers_is_forwarded_and_forbidden_trailers_are_removed() {
    let mut headers = map(&[("te", "gzip;q=1, Trailers"), ("connection", "te"), ("trailer", "x-sum")]);
    forwarded(&mut headers).unwrap();
    assert_eq!((text(&headers, "te"), text(&headers, "connection")), (Some("trailers"), Some("te")));
    assert_eq!(text(&headers, "trailer"), Some("x-sum"));
    let mut trailers = map(&[
        ("grpc-status", "0"),
        ("x-sum", "1"),
        ("content-length", "5"),
        ("transfer-encoding", "chunked"),
        ("host", "b"),
        ("authorization", "x"),
        ("fly-client-ip", "6.6.6.6"),
        ("fly-replay", "region=iad"),
        ("x-forwarded-for", "6.6.6.6"),
    ]);
    clean_trailers(&mut trailers);
    assert_eq!(trailers, map(&[("grpc-status", "0"), ("x-sum", "1")]));
}

#[test]
fn upgrade_needs_both_headers_and_a_protocol_other_than_http() {
    let accepted_upgrade = |pairs: &[(&'static str, &'static str)]| {
        allowed_upgrade(&map(pairs)).map(|value| value.to_str().unwrap().to_owned())
    };
    assert_eq!(
        accepted_upgrade(&[("connection", "Upgrade"), ("upgrade", "websocket")]).unwrap(),
        "websocket"
    );
    let mixed = [("connection", "keep-alive"), ("connection", "x, upgrade"), ("upgrade", "TCP")];
    assert_eq!(accepted_upgrade(&mixed).unwrap(), "TCP");
    for none in [
        &[("upgrade", "websocket")][..],
        &[("connection", "upgrade")],
        &[("connection", "upgrade"), ("upgrade", "h2c")],
        &[("connection", "upgrade"), ("upgrade", "websocket, h2c")],
        &[("connection", "upgrade"), ("upgrade", "HTTP/2.0")],
        &[("connection", "upgrade"), ("upgrade", "a"), ("upgrade", "b")],
        &[("connection", "upgrade"), ("upgrade", "")],
    ] {
        assert_eq!(accepted_upgrade(none), None, "{none:?}");
    }
}

#[test]
fn request_that_passed_four_times_is_a_loop() {
    let mut headers = HeaderMap::new();
    for _ in 0..4 {
        forwarded(&mut headers).unwrap();
    }
    let error = forwarded(&mut headers).unwrap_err();
    assert_eq!(error.to_string(), "the request has passed this cluster 4 times; at most 4 are allowed");
    let mut foreign = map(&[("via", "1.1 other, 1.1 other, 1.1 other, 1.1 other, 1.1 other")]);
    assert_eq!(forwarded(&mut foreign), Ok(()), "only this cluster's own passes count");
}

#[test]
fn client_response_has_proxy_headers_and_no_replay_headers() {
    let server = HeaderValue::from_static("Skein/0.1.0");
    let mut headers = map(&[("server", "express"), ("fly-replay", "region=iad"), ("fly-replay-cache", "/x")]);
    to_client(&mut headers, Version::HTTP_11, &server, &ID, None);
    assert_eq!(text(&headers, "server"), Some("Skein/0.1.0"));
    assert_eq!(text(&headers, "via"), Some("1.1 skein"));
    assert_eq!(text(&headers, "fly-request-id"), Some("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad"));
    assert!(!headers.contains_key("fly-replay") && !headers.contains_key("fly-replay-cache"));
}

#[test]
fn response_options_cannot_change_body_framing() {
    let options: HttpResponseOptions = serde_json::from_str(
        r#"{"headers":{"content-length":"1","Transfer-Encoding":"gzip","connection":["close"],"x-a":"1"}}"#,
    )
    .unwrap();
    let mut headers = map(&[("content-length", "5")]);
    to_client(&mut headers, Version::HTTP_11, &HeaderValue::from_static("s"), &ID, Some(&options));
    assert_eq!((text(&headers, "content-length"), text(&headers, "x-a")), (Some("5"), Some("1")));
    assert!(!headers.contains_key("transfer-encoding") && !headers.contains_key("connection"));
    let options: HttpResponseOptions =
        serde_json::from_str(r#"{"headers":{"content-length":false}}"#).unwrap();
    to_client(&mut headers, Version::HTTP_11, &HeaderValue::from_static("s"), &ID, Some(&options));
    assert_eq!(text(&headers, "content-length"), Some("5"));
}

#[test]
fn response_options_change_headers_and_pristine_adds_none() {
    let options: HttpResponseOptions =
        serde_json::from_str(r#"{"headers":{"x-a":["1","2"],"x-b":"3","server":false}}"#).unwrap();
    let server = HeaderValue::from_static("Skein/0.1.0");
    let mut headers = map(&[("server", "express")]);
    to_client(&mut headers, Version::HTTP_11, &server, &ID, Some(&options));
    assert_eq!(headers.get_all("x-a").iter().count(), 2);
    assert_eq!((text(&headers, "x-b"), text(&headers, "server")), (Some("3"), None));
    let pristine = HttpResponseOptions { pristine: true, ..HttpResponseOptions::default() };
    let mut headers = map(&[("server", "express"), ("fly-replay", "region=iad")]);
    to_client(&mut headers, Version::HTTP_11, &server, &ID, Some(&pristine));
    assert_eq!(text(&headers, "server"), Some("express"));
    assert!(!headers.contains_key("via") && !headers.contains_key("fly-replay"));
}

proptest! {
    #[test]
    fn clients_cannot_set_headers_that_the_app_trusts(
        pairs in proptest::collection::vec(("[a-zA-Z-]{1,30}|connection|fly-client-ip|fly-region", "[ -~]{0,40}"), 0..12),
    ) {
        let mut headers = HeaderMap::new();
        for (name, value) in &pairs {
            if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(value)) {
                headers.append(name, value);
            }
        }
        if forwarded(&mut headers).is_ok() {
            prop_assert_eq!(text(&headers, "fly-client-ip"), Some("198.51.100.7"));
            prop_assert_eq!(text(&headers, "fly-region"), Some("iad"));
            prop_assert_eq!(headers.get_all("fly-client-ip").iter().count(), 1);
            prop_assert!(!headers.contains_key("connection") && !headers.contains_key("transfer-encoding"));
        }
    }
}
