//! The routes of the sample app.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT,
    UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use serde::Serialize;

use super::body::HelloBody;
use super::{Hello, call, websocket};

const FLY_REPLAY: HeaderName = HeaderName::from_static("fly-replay");
const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The greatest delay of `/slow`, in milliseconds.
const MAX_SLOW_MS: u64 = 600_000;
/// The greatest size of a `/bytes` response, in bytes.
const MAX_BYTES: u64 = 1 << 40;

/// The result of a request.
pub(super) enum Answer {
    Response(Response<HelloBody>),
    /// The connection becomes a WebSocket after this response.
    WebSocket(Response<HelloBody>, OnUpgrade),
    /// The process exits without a response.
    Crash,
}

/// The response of `GET /`.
#[derive(Serialize)]
struct RequestInfo<'a> {
    app: Option<&'a str>,
    machine: Option<&'a str>,
    region: Option<&'a str>,
    edge_region: Option<String>,
    request_id: Option<String>,
    headers: BTreeMap<&'a str, String>,
}

pub(super) async fn handle(hello: &Hello, mut request: Request<Incoming>) -> Answer {
    let on_upgrade = hyper::upgrade::on(&mut request);
    let (parts, body) = request.into_parts();
    let path = parts.uri.path();
    if path == "/crash" {
        return Answer::Crash;
    }
    if path == "/echo" {
        return Answer::Response(echo(&parts, body));
    }
    if path == "/ws" {
        return web_socket(&parts, on_upgrade);
    }
    if drain(body).await.is_err() {
        return Answer::Response(text(StatusCode::BAD_REQUEST, "the body broke off\n"));
    }
    Answer::Response(match path.split('/').skip(1).collect::<Vec<_>>().as_slice() {
        [""] => root(hello, &parts),
        ["replay"] => replay(hello, &parts),
        ["status", code] => status(code),
        ["bytes", count] => bytes(count),
        ["slow"] => slow(hello, &parts).await,
        ["call"] => call(hello, &parts).await,
        ["sse"] => sse(&parts),
        ["health"] => health(hello, &parts),
        ["writes"] => writes(hello),
        _ => text(StatusCode::NOT_FOUND, "there is nothing here; try / or /health\n"),
    })
}

/// Reads a body to its end. A server that responds before it has read everything must close the connection, and the
/// client may then lose the response.
async fn drain(mut body: Incoming) -> Result<(), hyper::Error> {
    while let Some(frame) = body.frame().await {
        frame?;
    }
    Ok(())
}

fn root(hello: &Hello, parts: &Parts) -> Response<HelloBody> {
    let is_read = parts.method == Method::GET || parts.method == Method::HEAD;
    let other_primary =
        hello.primary_region.as_deref().filter(|primary| hello.region.as_deref() != Some(primary));
    match other_primary {
        Some(primary) if !is_read => replay_response(&format!("region={primary}")),
        None if !is_read => write(hello, &parts.headers),
        Some(_) | None => request_info(hello, &parts.headers),
    }
}

/// Executes a write: remembers the request's id, and confirms it only then.
fn write(hello: &Hello, headers: &HeaderMap) -> Response<HelloBody> {
    let id = headers.get("fly-request-id").and_then(|id| id.to_str().ok());
    if let Some(Err(error)) = id.map(|id| hello.writes.add(id)) {
        return text(StatusCode::INTERNAL_SERVER_ERROR, &format!("the write could not be stored: {error}\n"));
    }
    request_info(hello, headers)
}

/// The ids of all writes that this Machine has executed.
fn writes(hello: &Hello) -> Response<HelloBody> {
    let body = serde_json::to_vec(&hello.writes.ids()).expect("invariant: a list of strings is JSON");
    respond(StatusCode::OK, JSON, HelloBody::Full(body.into()))
}

fn request_info(hello: &Hello, headers: &HeaderMap) -> Response<HelloBody> {
    let value = |name: &str| {
        let values: Vec<_> =
            headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
        (!values.is_empty()).then(|| values.join(", "))
    };
    let request_info = RequestInfo {
        app: hello.app.as_deref(),
        machine: hello.machine.as_deref(),
        region: hello.region.as_deref(),
        edge_region: value("fly-region"),
        request_id: value("fly-request-id"),
        headers: headers
            .keys()
            .map(|name| (name.as_str(), value(name.as_str()).unwrap_or_default()))
            .collect(),
    };
    let mut body = serde_json::to_vec(&request_info).expect("invariant: maps of strings are JSON");
    body.push(b'\n');
    respond(StatusCode::OK, JSON, HelloBody::Full(body.into()))
}

fn echo(parts: &Parts, body: Incoming) -> Response<HelloBody> {
    if parts.method != Method::POST {
        return method_not_allowed(&[Method::POST]);
    }
    let content_type = parts.headers.get(CONTENT_TYPE).cloned();
    let content_type = content_type.unwrap_or(HeaderValue::from_static("application/octet-stream"));
    respond(StatusCode::OK, content_type, HelloBody::Echo(body))
}

/// Returns the replay instruction. A request that was already replayed, or whose replay failed, gets a normal response,
/// which prevents loops.
fn replay(hello: &Hello, parts: &Parts) -> Response<HelloBody> {
    let replay_headers = ["fly-replay-src", "fly-replay-failed"];
    if replay_headers.iter().any(|name| parts.headers.contains_key(*name)) {
        return request_info(hello, &parts.headers);
    }
    match query(parts, "to") {
        Some(to) if !to.is_empty() => replay_response(&to),
        Some(_) | None => {
            text(StatusCode::BAD_REQUEST, "name the target, for example /replay?to=region%3Dlhr\n")
        }
    }
}

fn replay_response(to: &str) -> Response<HelloBody> {
    let Ok(value) = HeaderValue::from_bytes(to.as_bytes()) else {
        return text(StatusCode::BAD_REQUEST, "this target can't be sent in a header\n");
    };
    let mut response = text(StatusCode::CONFLICT, "this request is to be answered elsewhere\n");
    response.headers_mut().insert(FLY_REPLAY, value);
    response
}

fn status(code: &str) -> Response<HelloBody> {
    let code = code.parse().ok().filter(|code| (200..=599).contains(code));
    let Some(code) = code.and_then(|code| StatusCode::from_u16(code).ok()) else {
        return text(StatusCode::BAD_REQUEST, "a status from 200 to 599 is needed\n");
    };
    if code == StatusCode::NO_CONTENT || code == StatusCode::NOT_MODIFIED {
        return respond(code, PLAIN, HelloBody::Full(Default::default()));
    }
    text(code, &format!("{code}\n"))
}

fn bytes(count: &str) -> Response<HelloBody> {
    match count.parse::<u64>() {
        Ok(left) if left <= MAX_BYTES => respond(StatusCode::OK, PLAIN, HelloBody::Text { left }),
        Ok(_) | Err(_) => text(StatusCode::BAD_REQUEST, "a number of bytes up to 1 TiB is needed\n"),
    }
}

async fn slow(hello: &Hello, parts: &Parts) -> Response<HelloBody> {
    let delay_ms = query(parts, "ms").and_then(|ms| ms.parse().ok()).filter(|ms| *ms <= MAX_SLOW_MS);
    let Some(ms) = delay_ms else {
        return text(StatusCode::BAD_REQUEST, "give the delay, for example /slow?ms=500, at most 600000\n");
    };
    tokio::time::sleep(Duration::from_millis(ms)).await;
    request_info(hello, &parts.headers)
}

/// Returns the response of another Machine of the private network.
async fn call(hello: &Hello, parts: &Parts) -> Response<HelloBody> {
    let Some(caller) = &hello.caller else {
        return text(StatusCode::FORBIDDEN, "calls are not allowed; set ALLOW_CALLS=true for the app\n");
    };
    let Some(address) = query(parts, "to").and_then(|to| call::private_address(&to)) else {
        return text(
            StatusCode::BAD_REQUEST,
            "give the private address of a Machine, as in /call?to=fdaa:…\n",
        );
    };
    match caller.get(address).await {
        Ok(body) => respond(StatusCode::OK, JSON, HelloBody::Full(body)),
        Err(error) => text(StatusCode::BAD_GATEWAY, &format!("{address}: {error:#}\n")),
    }
}

/// Server-sent events: `count` of them, or without end, `ms` milliseconds apart (500 by default).
fn sse(parts: &Parts) -> Response<HelloBody> {
    let number = |name| query(parts, name).map(|value| value.parse::<u64>()).transpose();
    let (Ok(count), Ok(ms)) = (number("count"), number("ms")) else {
        return text(StatusCode::BAD_REQUEST, "count and ms are numbers, for example /sse?count=3&ms=100\n");
    };
    let every = Duration::from_millis(ms.unwrap_or(500).clamp(1, MAX_SLOW_MS));
    let content_type = HeaderValue::from_static("text/event-stream");
    let mut response = respond(StatusCode::OK, content_type, HelloBody::events(count, every));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn web_socket(parts: &Parts, on_upgrade: OnUpgrade) -> Answer {
    let accept = websocket::accept(parts);
    let mut response = match accept.is_some() {
        true => respond(StatusCode::SWITCHING_PROTOCOLS, PLAIN, HelloBody::Full(Default::default())),
        false => text(StatusCode::UPGRADE_REQUIRED, "open a WebSocket of version 13 here\n"),
    };
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    match accept.and_then(|accept| HeaderValue::from_str(&accept).ok()) {
        Some(accept) => {
            headers.remove(CONTENT_TYPE);
            headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
            Answer::WebSocket(response, on_upgrade)
        }
        None => Answer::Response(response),
    }
}

fn health(hello: &Hello, parts: &Parts) -> Response<HelloBody> {
    if parts.method == Method::POST {
        match query(parts, "fail").as_deref() {
            Some("true") => hello.failing.store(true, Ordering::Relaxed),
            Some("false") => hello.failing.store(false, Ordering::Relaxed),
            Some(_) | None => return text(StatusCode::BAD_REQUEST, "say /health?fail=true or fail=false\n"),
        }
        return text(StatusCode::OK, "done\n");
    }
    if hello.failing.load(Ordering::Relaxed) {
        return text(StatusCode::INTERNAL_SERVER_ERROR, "failing, as requested\n");
    }
    text(StatusCode::OK, "ok\n")
}

fn method_not_allowed(methods: &[Method]) -> Response<HelloBody> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "this method is not for this path\n");
    let list = methods.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
    if let Ok(list) = HeaderValue::from_str(&list) {
        response.headers_mut().insert(ALLOW, list);
    }
    response
}

fn text(status: StatusCode, text: &str) -> Response<HelloBody> {
    respond(status, PLAIN, HelloBody::Full(text.to_owned().into()))
}

fn respond(status: StatusCode, content_type: HeaderValue, body: HelloBody) -> Response<HelloBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// A query parameter with percent-encoding and plus signs decoded.
fn query(parts: &Parts, name: &str) -> Option<String> {
    let query = parts.uri.query()?;
    let value = query.split('&').find_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })?;
    Some(percent_encoding::percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}
