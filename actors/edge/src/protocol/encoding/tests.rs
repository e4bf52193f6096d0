//! Tests of the negotiation of content codings.

use proptest::prelude::*;

use super::*;

/// Gives `negotiate` only the headers that it asks for.
fn only(request: &HeaderMap) -> impl FnOnce(&[HeaderName]) -> HeaderMap {
    |names| {
        request
            .iter()
            .filter(|(name, _)| names.contains(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        map.append(*name, HeaderValue::from_static(value));
    }
    map
}

fn chosen(values: &[&str]) -> Option<&'static str> {
    choose(values.iter().map(|value| value.as_bytes())).map(Coding::as_str)
}

/// RFC 9110 section 12.5.3.
#[test]
fn highest_weight_wins_then_the_order_of_the_proxy() {
    for (accept, expected) in [
        (&["gzip, deflate, br, zstd"][..], Some("zstd")),
        (&["gzip, deflate, br"], Some("br")),
        (&["deflate, gzip"], Some("gzip")),
        (&["deflate"], Some("deflate")),
        (&["x-gzip"], Some("gzip")),
        (&["GZIP"], Some("gzip")),
        (&["gzip;q=0.8, br;q=0.7, zstd;q=0.6"], Some("gzip")),
        (&["gzip;q=0.801, br;q=0.8"], Some("gzip")),
        (&["gzip; q=0.5 , br ;q=1.000"], Some("br")),
        (&["gzip", "br"], Some("br")),
        (&["*"], Some("zstd")),
        (&["*, zstd;q=0"], Some("br")),
        (&["gzip;q=0.5, *;q=0.4"], Some("gzip")),
        (&["gzip, identity"], Some("gzip")),
        (&["identity;q=0, gzip;q=0.1"], Some("gzip")),
        (&["gzip;level=9;q=0.5"], Some("gzip")),
        // The client names no coding, or prefers an uncompressed body.
        (&[], None),
        (&[""], None),
        (&["identity"], None),
        (&["identity, gzip;q=0.9"], None),
        (&["gzip;q=0"], None),
        (&["*;q=0"], None),
        // No coding is acceptable. The body is sent uncompressed rather than not at all.
        (&["identity;q=0"], None),
        (&["compress"], None),
        // An element with a malformed weight is ignored.
        (&["gzip;q=2"], None),
        (&["gzip;q="], None),
        (&["gzip;q=1.001"], None),
        (&["gzip;q=0.1234"], None),
        (&["gzip;q=.5"], None),
        (&["gzip;q=0,5"], None),
        (&["gzip;q=x, br;q=0.3"], Some("br")),
    ] {
        assert_eq!(chosen(accept), expected, "{accept:?}");
    }
}

/// Negotiates for a response with the headers `head` and a client that accepts the three preferred codings.
fn negotiated(method: &Method, status: u16, head: &mut HeaderMap, length: Option<u64>) -> Option<Coding> {
    let request = map(&[("accept-encoding", "gzip, br, zstd")]);
    negotiate(method, only(&request), StatusCode::from_u16(status).unwrap(), head, length, true)
}

#[test]
fn long_text_response_is_compressed_with_vary_header() {
    for kind in [
        "text/html; charset=utf-8",
        "TEXT/css",
        "application/json",
        "application/ld+json",
        "application/problem+json;charset=utf-8",
        "application/xml",
        "image/svg+xml",
        "application/javascript",
        "text/javascript",
        "application/wasm",
    ] {
        for length in [None, Some(1024), Some(u64::MAX)] {
            let mut head = map(&[("content-type", kind)]);
            assert_eq!(negotiated(&Method::GET, 200, &mut head, length), Some(Coding::Zstd), "{kind}");
            assert_eq!(head["vary"], "Accept-Encoding");
        }
    }
    let mut head = map(&[("content-type", "text/plain")]);
    assert_eq!(
        negotiated(&Method::POST, 404, &mut head, None),
        Some(Coding::Zstd),
        "the responses to errors are compressed, too"
    );
}

#[test]
fn response_that_cannot_be_compressed_is_unchanged() {
    let text = ("content-type", "text/plain");
    for (method, status, head, length) in [
        (Method::HEAD, 200, vec![text, ("content-length", "1023")], Some(0)),
        (Method::GET, 200, vec![text], Some(1023)),
        (Method::GET, 204, vec![text], None),
        (Method::POST, 205, vec![text], None),
        (Method::GET, 304, vec![("content-type", "image/png"), ("etag", "\"1\"")], Some(0)),
        (Method::GET, 304, vec![("cache-control", "no-transform"), ("etag", "\"1\"")], Some(0)),
        (Method::GET, 206, vec![text, ("content-range", "bytes 0-9/20")], Some(10)),
        (Method::GET, 200, vec![text, ("content-encoding", "gzip")], None),
        (Method::GET, 200, vec![text, ("content-encoding", "identity")], None),
        (Method::GET, 200, vec![text, ("cache-control", "private, No-Transform")], None),
        (Method::GET, 200, vec![text, ("content-digest", "sha-256=:AA==:")], None),
        (Method::GET, 200, vec![], None),
        (Method::GET, 200, vec![("content-type", "image/png")], None),
        (Method::GET, 200, vec![("content-type", "application/octet-stream")], None),
        (Method::GET, 200, vec![("content-type", "text")], None),
        (Method::GET, 200, vec![("content-type", "Text/Event-Stream; charset=utf-8")], None),
        (Method::GET, 200, vec![("content-type", "application/grpc")], None),
        (Method::GET, 200, vec![("content-type", "application/grpc+json")], None),
        (Method::GET, 200, vec![("content-type", "application/grpc-web-text")], None),
    ] {
        let mut edited = map(&head);
        assert_eq!(negotiated(&method, status, &mut edited, length), None, "{method} {status} {head:?}");
        assert_eq!(edited, map(&head));
    }
}

#[test]
fn head_and_range_responses_vary_like_the_whole_response_but_are_not_compressed() {
    for (method, status, length) in [
        (Method::HEAD, 200, ("content-length", "2000")),
        (Method::GET, 206, ("content-range", "bytes 0-9/2000")),
        (Method::GET, 416, ("content-range", "bytes */2000")),
    ] {
        let mut head = map(&[("content-type", "text/plain"), length]);
        assert_eq!(negotiated(&method, status, &mut head, None), None, "{method} {status}");
        assert_eq!(head["vary"], "Accept-Encoding", "{method} {status}");
    }
}

#[test]
fn not_modified_has_the_tag_and_vary_of_the_stored_response() {
    let strong = "\"1\"";
    let weak = "W/\"1\"";
    let gzip = ("accept-encoding", "gzip");
    for (request, tag, varies) in [
        (vec![gzip, ("if-none-match", weak)], weak, true),
        (vec![gzip, ("if-none-match", "\"1\", W/\"1\"")], weak, true),
        (vec![gzip, ("if-modified-since", "Sat, 01 Jan 2000 00:00:00 GMT")], weak, true),
        (vec![("if-none-match", strong)], strong, true),
        // The client accepts gzip and has the strong tag, so this body is not compressed.
        (vec![gzip, ("if-none-match", strong)], strong, false),
    ] {
        let mut head = map(&[("etag", strong)]);
        let request = map(&request);
        assert_eq!(
            negotiate(&Method::GET, only(&request), StatusCode::NOT_MODIFIED, &mut head, Some(0), true),
            None
        );
        assert_eq!((head["etag"].to_str().unwrap(), head.contains_key("vary")), (tag, varies), "{request:?}");
    }
}

#[test]
fn content_encoding_none_disables_compression_and_is_removed() {
    for none in ["none", "None"] {
        let mut head = map(&[("content-type", "text/html"), ("content-encoding", none)]);
        assert_eq!(negotiated(&Method::GET, 200, &mut head, None), None);
        assert_eq!(head, map(&[("content-type", "text/html")]));
    }
    let mut head = map(&[("content-type", "image/png"), ("content-encoding", "none")]);
    assert_eq!(negotiated(&Method::HEAD, 200, &mut head, Some(3)), None);
    assert!(!head.contains_key("content-encoding"), "the header is removed for every media type");
}

#[test]
fn compressible_response_has_vary_header_for_every_client() {
    let negotiate_with = |request: &[(&'static str, &'static str)], vary: &[(&'static str, &'static str)]| {
        let mut head = map(&[("content-type", "text/html")]);
        head.extend(map(vary));
        let request = map(request);
        let coding = negotiate(&Method::GET, only(&request), StatusCode::OK, &mut head, None, true);
        let vary = head.get_all(VARY).iter().map(|value| value.to_str().unwrap().to_owned());
        (coding, vary.collect::<Vec<_>>().join("|"))
    };
    assert_eq!(negotiate_with(&[], &[]), (None, "Accept-Encoding".into()));
    assert_eq!(negotiate_with(&[("accept-encoding", "identity")], &[]), (None, "Accept-Encoding".into()));
    let no_transform_request = [("accept-encoding", "gzip"), ("cache-control", "no-transform")];
    assert_eq!(
        negotiate_with(&no_transform_request, &[]),
        (None, "Accept-Encoding".into()),
        "the client can also forbid compression"
    );
    let gzip = [("accept-encoding", "gzip")];
    assert_eq!(
        negotiate_with(&gzip, &[("vary", "Origin")]),
        (Some(Coding::Gzip), "Origin|Accept-Encoding".into())
    );
    for existing in ["Origin, accept-encoding", "*"] {
        assert_eq!(negotiate_with(&gzip, &[("vary", existing)]), (Some(Coding::Gzip), existing.into()));
    }
    let mut head = map(&[("content-type", "text/html")]);
    let request = map(&gzip);
    assert_eq!(negotiate(&Method::GET, only(&request), StatusCode::OK, &mut head, None, false), None);
    assert!(!head.contains_key("vary"), "the app turned compression off");
}

#[test]
fn headers_describe_the_compressed_body() {
    for (tag, expected) in [("\"a\"", "W/\"a\""), ("W/\"a\"", "W/\"a\""), ("odd", "odd")] {
        let mut head = map(&[("etag", tag), ("content-length", "2000"), ("accept-ranges", "bytes")]);
        apply(&mut head, Coding::Brotli);
        assert_eq!(head, map(&[("etag", expected), ("content-encoding", "br")]));
    }
}

proptest! {
    #[test]
    fn refused_coding_is_never_chosen(
        items in proptest::collection::vec(
            ("zstd|br|gzip|deflate|identity|\\*|x|", "|;q=0|;q=0.0|;q=0.5|;q=1|; q=0.25|;q=9|;q"), 0..6),
    ) {
        let text = items.iter().map(|(token, weight)| format!("{token}{weight}")).collect::<Vec<_>>().join(",");
        if let Some(coding) = choose(std::iter::once(text.as_bytes())) {
            // The first valid element for a coding counts.
            let element = items.iter().find(|(token, weight)| token == coding.as_str() && weight != ";q=9");
            if let Some((_, weight)) = element {
                prop_assert!(![";q=0", ";q=0.0"].contains(&&**weight), "{text}");
            } else {
                prop_assert!(items.iter().any(|(token, _)| token == "*"), "{text}");
            }
        }
    }

    #[test]
    fn any_header_value_is_parsed_without_panic(bytes: Vec<u8>) {
        choose(std::iter::once(&bytes[..]));
        is_compressible_type(&bytes);
    }
}
