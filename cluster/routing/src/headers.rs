//! Edits of header maps as messages pass through the proxy. The functions do no I/O. Hop-by-hop headers are
//! not forwarded (RFC 9110 section 7.6.1). For trailers and permitted upgrades, the proxy sets its own.

use std::net::SocketAddr;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, SERVER, TE, UPGRADE, VIA};
use http::{HeaderMap, HeaderValue, Version};
use serde_json::Value;
use skein_model::machine::HttpResponseOptions;
use skein_model::region::RegionCode;

use crate::replay;

/// How often a request may pass this cluster. Each pass adds a `Via` entry with the name `skein`. A request that
/// arrives with this many such entries is in a loop and gets status 508. Other Skein clusters use the same name,
/// so their entries count as well.
pub const MAX_PASSES: usize = 4;

macro_rules! names {
    ($($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        $($(#[$doc])* pub const $name: HeaderName = HeaderName::from_static($text);)*
    };
}

names! {
    /// The client's address, as seen by the edge.
    FLY_CLIENT_IP = "fly-client-ip";
    /// The public port that the client dialled.
    FLY_FORWARDED_PORT = "fly-forwarded-port";
    FLY_REGION = "fly-region";
    FLY_REQUEST_ID = "fly-request-id";
    FLY_REPLAY_SRC = "fly-replay-src";
    FLY_REPLAY_CACHE_STATUS = "fly-replay-cache-status";
    /// The replay that failed, and the reason.
    FLY_REPLAY_FAILED = "fly-replay-failed";
    FLY_PREFERRED_INSTANCE_UNAVAILABLE = "fly-preferred-instance-unavailable";
    /// Regions to try first, sent by the client.
    FLY_PREFER_REGION = "fly-prefer-region";
    /// The only regions to try, sent by the client.
    FLY_FORCE_REGION = "fly-force-region";
    /// The Machine to try first, sent by the client.
    FLY_PREFER_INSTANCE_ID = "fly-prefer-instance-id";
    /// The only Machine to try, sent by the client.
    FLY_FORCE_INSTANCE_ID = "fly-force-instance-id";
    /// The client and the proxies that forwarded the request.
    X_FORWARDED_FOR = "x-forwarded-for";
    /// `http` or `https`.
    X_FORWARDED_PROTO = "x-forwarded-proto";
    /// The public port, or the client's own value if the client sent this header.
    X_FORWARDED_PORT = "x-forwarded-port";
    /// `on` or `off`.
    X_FORWARDED_SSL = "x-forwarded-ssl";
    /// When the edge received the request: `t=` and microseconds since the Unix epoch.
    X_REQUEST_START = "x-request-start";
    /// W3C trace context.
    TRACEPARENT = "traceparent";
    /// Data that tracing systems add to `traceparent` (W3C Trace Context).
    TRACESTATE = "tracestate";
    /// The code of an error that the proxy generated.
    SKEIN_ERROR = "skein-error";
}

/// Headers that are removed from client requests, so that the app can trust them.
fn is_reserved(name: &str) -> bool {
    matches!(
        name,
        "fly-client-ip"
            | "fly-forwarded-port"
            | "fly-region"
            | "fly-request-id"
            | "fly-replay-src"
            | "fly-replay-failed"
            | "fly-replay-cache-status"
            | "fly-preferred-instance-unavailable"
            | "x-forwarded-ssl"
    )
}

/// Hop-by-hop headers. `Trailer` is not among them, since it names fields that are forwarded.
fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authenticate"
            | "proxy-authorization"
    )
}

/// Whether a replay instruction must not change this header, since it frames the message, is hop-by-hop or
/// names the host.
pub(crate) fn is_fixed_in_replay(name: &str) -> bool {
    is_hop_by_hop(name) || matches!(name, "host" | "content-length" | "expect" | "trailer")
}

/// Whether a replay instruction must not set this request header. The proxy sets or extends it, so that it
/// describes the client and the path of the request.
pub(crate) fn is_set_by_proxy(name: &str) -> bool {
    is_reserved(name)
        || matches!(name, "via" | "traceparent" | "x-request-start")
        || name.starts_with("x-forwarded-")
        || is_underscore_variant(name)
}

/// Whether an app may confuse the header with a header that the proxy sets. CGI servers map both
/// `fly_replay_src` and `fly-replay-src` to `HTTP_FLY_REPLAY_SRC` (RFC 3875 section 4.1.18).
fn is_underscore_variant(name: &str) -> bool {
    // Check the first character first: this runs for every header of every request, and few headers match.
    name.starts_with(['f', 'x']) && name.contains('_') && is_set_by_proxy(&name.replace('_', "-"))
}

/// Whether the header is removed from client requests before they reach a Machine.
fn is_removed_from_requests(name: &str) -> bool {
    is_hop_by_hop(name) || is_reserved(name) || is_underscore_variant(name)
}

/// The maximum number of headers that [`to_machine`] adds to a request without `TE: trailers`.
const MAX_ADDED: usize = 10;

/// Header values that all requests of a connection share. They are formatted once for each connection.
#[derive(Debug, Clone)]
pub struct SharedHeaders {
    client: HeaderValue,
    /// The last entries of `X-Forwarded-For`: the client and the address that the client dialled.
    chain: HeaderValue,
    port: HeaderValue,
    region: HeaderValue,
}

impl SharedHeaders {
    /// `client` is the client's address as seen by the edge, `public` the address and port that the client
    /// dialled, and `region` the edge's region.
    pub fn new(client: SocketAddr, public: SocketAddr, region: RegionCode) -> Self {
        let client = client.ip();
        let port = public.port();
        let public = public.ip();
        Self {
            client: header_value(client.to_string()),
            chain: header_value(format!("{client}, {public}")),
            port: HeaderValue::from(port),
            region: header_value(region.to_string()),
        }
    }
}

/// Converts ASCII text to a header value.
fn header_value(text: String) -> HeaderValue {
    HeaderValue::from_maybe_shared(Bytes::from(text)).unwrap_or(HeaderValue::from_static(""))
}

/// Formats `t=` and the number. The `std::fmt` machinery is several times slower, and every request needs
/// this value.
fn request_start(mut us: u64) -> HeaderValue {
    let mut text = [b'0'; 2 + 20];
    let mut begin = text.len();
    while us > 0 || begin == text.len() {
        begin -= 1;
        text[begin] = b'0' + (us % 10) as u8;
        us /= 10;
    }
    begin -= 2;
    text[begin..begin + 2].copy_from_slice(b"t=");
    HeaderValue::from_bytes(&text[begin..]).unwrap_or(HeaderValue::from_static(""))
}

/// The data about a request that the edge adds when it forwards the request.
#[derive(Debug, Clone)]
pub struct Forward<'a> {
    /// Values shared by all requests of the connection.
    pub shared: &'a SharedHeaders,
    pub request_id: HeaderValue,
    /// Whether the client came over TLS.
    pub tls: bool,
    /// The client's HTTP version.
    pub version: Version,
    /// When the edge received the request, in microseconds since the Unix epoch.
    pub start_us: u64,
}

/// A request that passed this cluster too many times. It gets status 508.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request has passed this cluster {0} times; at most {MAX_PASSES} are allowed")]
pub struct RequestLoop(pub usize);

/// Turns a client's request headers into the headers for the Machine. `traceparent` and the headers about replays
/// and preferred Machines are set later, for each attempt.
///
/// # Errors
/// [`RequestLoop`] if the request has already passed this cluster [`MAX_PASSES`] times.
pub fn to_machine(headers: &mut HeaderMap, forward: &Forward<'_>) -> Result<(), RequestLoop> {
    // One pass over the existing headers is cheaper than a lookup for each name that could occur.
    let mut has_via = false;
    let mut has_forwarded_for = false;
    let mut unwanted = false;
    for name in headers.keys() {
        match name.as_str() {
            "via" => has_via = true,
            "x-forwarded-for" => has_forwarded_for = true,
            name => unwanted |= is_removed_from_requests(name),
        }
    }
    let passes = if has_via { own_passes(headers) } else { 0 };
    if passes >= MAX_PASSES {
        return Err(RequestLoop(passes));
    }
    let trailers = unwanted && accepts_trailers(headers);
    if unwanted {
        remove_connection_headers(headers);
        remove(headers, is_removed_from_requests);
    }
    headers.reserve(MAX_ADDED);
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONNECTION, HeaderValue::from_static("te"));
    }
    let SharedHeaders { client, chain, port, region } = forward.shared;
    headers.insert(FLY_CLIENT_IP, client.clone());
    headers.insert(FLY_FORWARDED_PORT, port.clone());
    headers.insert(FLY_REGION, region.clone());
    headers.insert(FLY_REQUEST_ID, forward.request_id.clone());
    // `None` if `Connection` named the header, since `remove_connection_headers` has removed it then.
    let client_chain = if has_forwarded_for { joined_values(headers, &X_FORWARDED_FOR) } else { None };
    let chain = match client_chain {
        Some(client_chain) => header_value(format!("{client_chain}, {}", chain.to_str().unwrap_or_default())),
        None => chain.clone(),
    };
    headers.insert(X_FORWARDED_FOR, chain);
    let (proto, ssl) = if forward.tls { ("https", "on") } else { ("http", "off") };
    headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(proto));
    headers.insert(X_FORWARDED_SSL, HeaderValue::from_static(ssl));
    headers.entry(X_FORWARDED_PORT).or_insert_with(|| port.clone());
    append_via(headers, forward.version);
    headers.insert(X_REQUEST_START, request_start(forward.start_us));
    Ok(())
}

/// Removes the headers of a Machine's response that are meant for the proxy.
pub fn remove_proxy_headers(headers: &mut HeaderMap) {
    remove_connection_headers(headers);
    remove(headers, |name| is_hop_by_hop(name) || replay::RESPONSE_HEADERS.contains(&name));
}

/// Turns a Machine's response headers into the headers for the client.
pub fn to_client(
    headers: &mut HeaderMap,
    version: Version,
    server: &HeaderValue,
    request_id: &HeaderValue,
    options: Option<&HttpResponseOptions>,
) {
    remove_proxy_headers(headers);
    if !options.is_some_and(|options| options.pristine) {
        headers.insert(SERVER, server.clone());
        append_via(headers, version);
        let mut request_id = request_id.clone();
        // No id is sent twice, so it would only push other fields out of the HPACK table (RFC 7541 section 6.2.3).
        request_id.set_sensitive(version == Version::HTTP_2);
        headers.insert(FLY_REQUEST_ID, request_id);
    }
    let Some(options) = options else { return };
    // The API refuses invalid names and values. Machines of early versions can still have them.
    for (name, change) in &options.headers {
        let Ok(name) = HeaderName::from_bytes(name.as_bytes()) else { continue };
        if is_hop_by_hop(name.as_str()) || name == CONTENT_LENGTH {
            // App settings must not change the framing of the body.
            continue;
        }
        match change {
            Value::Bool(false) => drop(headers.remove(&name)),
            Value::String(text) => append_text(headers, &name, text),
            Value::Array(list) => {
                list.iter().filter_map(Value::as_str).for_each(|text| append_text(headers, &name, text));
            }
            Value::Null | Value::Bool(true) | Value::Number(_) | Value::Object(_) => {}
        }
    }
}

fn append_text(headers: &mut HeaderMap, name: &HeaderName, text: &str) {
    if let Ok(value) = HeaderValue::from_str(text) {
        headers.append(name, value);
    }
}

/// The protocol that the request asks to upgrade to, if the proxy allows it. Otherwise the request is forwarded
/// without the upgrade (RFC 9110 section 7.8). Upgrades to a version of HTTP are not allowed, since the proxy would
/// not see the requests inside.
pub fn allowed_upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut upgrades = headers.get_all(UPGRADE).iter();
    let (Some(protocol), None) = (upgrades.next(), upgrades.next()) else { return None };
    let lower_case = |value: &HeaderValue| value.to_str().unwrap_or_default().to_ascii_lowercase();
    let is_requested = headers
        .get_all(CONNECTION)
        .iter()
        .map(lower_case)
        .any(|value| value.split(',').any(|token| token.trim() == "upgrade"));
    let names = lower_case(protocol);
    let mut names = names.split(',').map(|name| name.trim());
    let is_allowed =
        names.all(|name| !name.is_empty() && !name.starts_with("h2") && !name.starts_with("http"));
    (is_requested && is_allowed).then(|| protocol.clone())
}

/// Sets the headers that request or confirm an upgrade to `protocol`.
pub fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Whether the sender of the request accepts trailers (RFC 9110 section 10.1.4).
fn accepts_trailers(headers: &HeaderMap) -> bool {
    headers.contains_key(TE)
        && headers
            .get_all(TE)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .any(|coding| coding.trim().eq_ignore_ascii_case("trailers"))
}

/// Removes fields that are not allowed in trailers (RFC 9110 section 6.5.1), in either direction: fields for
/// framing, routing, authorization or content format, and fields that only the proxy may set.
pub fn clean_trailers(trailers: &mut HeaderMap) {
    remove(trailers, |name| {
        is_hop_by_hop(name)
            || is_reserved(name)
            || is_underscore_variant(name)
            || replay::RESPONSE_HEADERS.contains(&name)
            || matches!(
                name,
                "trailer"
                    | "host"
                    | "content-length"
                    | "content-encoding"
                    | "content-type"
                    | "content-range"
                    | "authorization"
                    | "cookie"
                    | "set-cookie"
                    | "cache-control"
                    | "expect"
                    | "max-forwards"
                    | "range"
            )
            || name.starts_with("x-forwarded-")
    });
}

/// Removes the headers that `Connection` names.
fn remove_connection_headers(headers: &mut HeaderMap) {
    let mut values = headers.get_all(CONNECTION).iter();
    let names_headers = match (values.next(), values.next()) {
        (None, _) => false,
        (Some(one), None) => !matches!(one.as_bytes(), b"keep-alive" | b"close"),
        (Some(_), Some(_)) => true,
    };
    if names_headers {
        let named: Vec<HeaderName> = headers
            .get_all(CONNECTION)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .map(str::trim)
            // These common tokens name no header, or a header that is removed anyway.
            .filter(|name| !matches!(*name, "close" | "keep-alive" | "upgrade" | "Upgrade"))
            .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
            // `Connection: host` must not strip a header that the app relies on.
            .filter(|name| *name != HOST && *name != CONTENT_LENGTH)
            .collect();
        for name in named {
            headers.remove(name);
        }
    }
}

/// Removes the headers for which `unwanted` holds. One pass over the existing headers is cheaper than a
/// lookup for each name, since usually there is nothing to remove.
fn remove(headers: &mut HeaderMap, unwanted: impl Fn(&str) -> bool) {
    while let Some(name) = headers.keys().find(|name| unwanted(name.as_str())).cloned() {
        headers.remove(name);
    }
}

/// Joins `cookie` headers into one. HTTP/2 allows a client to split the header (RFC 9113 section 8.2.3),
/// HTTP/1 does not.
pub fn join_cookies(headers: &mut HeaderMap) {
    let mut cookies = headers.get_all(COOKIE).iter();
    if let (Some(first), Some(_)) = (cookies.next(), cookies.next()) {
        let mut joined = first.as_bytes().to_vec();
        for cookie in headers.get_all(COOKIE).iter().skip(1) {
            joined.extend_from_slice(b"; ");
            joined.extend_from_slice(cookie.as_bytes());
        }
        if let Ok(joined) = HeaderValue::from_maybe_shared(Bytes::from(joined)) {
            headers.insert(COOKIE, joined);
        }
    }
}

fn append_via(headers: &mut HeaderMap, version: Version) {
    let own = match version {
        Version::HTTP_09 | Version::HTTP_10 => HeaderValue::from_static("1.0 skein"),
        Version::HTTP_2 => HeaderValue::from_static("2 skein"),
        Version::HTTP_3 => HeaderValue::from_static("3 skein"),
        _ => HeaderValue::from_static("1.1 skein"),
    };
    headers.append(VIA, own);
}

fn own_passes(headers: &HeaderMap) -> usize {
    let entries = headers.get_all(VIA).iter().filter_map(|value| value.to_str().ok());
    entries
        .flat_map(|value| value.split(','))
        .filter(|entry| entry.split_ascii_whitespace().nth(1) == Some("skein"))
        .count()
}

fn joined_values(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let values: Vec<&str> = headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).collect();
    (!values.is_empty()).then(|| values.join(", "))
}

#[cfg(test)]
mod tests;
