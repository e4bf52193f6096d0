//! Handles a client's request: finds the app, prepares the headers and body, routes the request to a Machine,
//! and builds the response. Each error becomes a [`Reply`], which [`proxy_response`] turns into the response.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, UPGRADE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, Version, request};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::code::ErrorCode;
use skein_model::machine::{HttpOptions, Port};
use skein_model::service::HandlerChain;
use skein_model::{Random, RequestId, attr};
use skein_routing::explain::{MAX_TEXT, bounded};
use skein_routing::headers;
use skein_routing::headers::{Forward, SharedHeaders, TRACEPARENT, TRACESTATE};
use skein_routing::replay::cache::cache_fields::CacheKey;
use skein_routing::replay::client_selection::read_selection;
use skein_routing::routing::{ReplayCacheState, Routing};
use ulid::Ulid;

use crate::body::buffered::BufferedBody;
use crate::body::incoming_body::IncomingBody;
use crate::client::body::{ClientProtocol, ResponseBody};
use crate::client::connection::Connection;
use crate::client::context::{ClientHeaders, RequestContext, header_text};
use crate::client::tunnel::Tunnel;
use crate::client::{challenge, config_wait};
use crate::protocol::{grpc, http_validation, validators};
use crate::proxy::attempt::{MachineResponse, ProxiedRequest};
use crate::proxy::reply::{AttemptSummary, Reply};
use crate::proxy::request_headers::MachineHeaders;
use crate::proxy::response_source::{AttemptGuards, ResponseSource};
use crate::proxy::routing::route;
use crate::proxy::state::ProxyState;
use crate::proxy::{encode, expect, hosts, replay_cache};
use crate::shared::drain::is_lasting;
use crate::shared::trace::Trace;
use crate::shared::{http2, trace};

const MAX_ADDED_HEADERS: usize = 14;

/// Responds to a client's request. If a tunnel is returned, the connection continues as the tunnel after the
/// response.
pub(crate) async fn handle(
    connection: &Arc<Connection>,
    shared: &SharedHeaders,
    request: Request<Incoming>,
) -> (Response<ResponseBody>, Option<Box<Tunnel>>) {
    let state = &connection.state;
    let mut rng = Entropy::default();
    let (version, mut context, mut cluster_view);
    let prepared = {
        // This scope frees the memory of the head before the request waits for its Machine.
        let (mut parts, incoming) = request.into_parts();
        let expects_continue = parts.version != Version::HTTP_10 && expect::take(&mut parts.headers);
        let mut body = IncomingBody::from_incoming(
            incoming,
            parts.version,
            expects_continue,
            state.config.max_fields,
            state.worker.tasks(),
        );
        let start_us = clock::unix_us();
        version = parts.version;
        context = begin_context(connection, &parts, start_us / 1000, &mut rng);
        connection.timeouts.begin_request();
        cluster_view = state.reader.load();
        let mut destination = resolve(connection, &cluster_view, &parts);
        let awaits_config = destination
            .as_ref()
            .is_ok_and(|destination| destination.awaits_config(connection, &cluster_view));
        if awaits_config || challenge::token(&parts.method, &parts.uri).is_some() {
            if let Some(answer) = Box::pin(answer_challenge_or_wait_for_config(connection, &parts)).await {
                return (
                    proxy_response(state, &Reply::Challenge(answer), &parts.headers, version, context),
                    None,
                );
            }
            cluster_view = state.reader.load();
            destination = resolve(connection, &cluster_view, &parts);
        }
        // Some HTTP/2 clients end a request without a body with an empty DATA frame, so only the first frame
        // shows whether there is a body.
        if let Some(stream) = body.take_if(|body| body.may_be_empty(&parts.method, &parts.headers)) {
            body = Box::pin(stream.wait_for_data()).await;
        }
        match destination {
            Ok(destination) => {
                let body = body.map(|body| (body, expects_continue));
                prepare((connection, shared), &cluster_view, destination, parts, body, start_us, &mut context)
            }
            Err(reply) => Err((reply, parts.headers)),
        }
    };
    let mut request = match prepared {
        Ok(prepared) => prepared,
        Err((reply, request_headers)) => {
            return (proxy_response(state, &reply, &request_headers, version, context), None);
        }
    };
    let RequestContext { routing, trace, started, .. } = &mut *context;
    let routed = match routing {
        Some(routing) => route(state, cluster_view, &mut request, (routing, trace), *started, &mut rng).await,
        // Not reached, because `prepare` sets the routing.
        None => Err(Reply::Code(ErrorCode::PR01, None)),
    };
    match routed {
        Ok((response, service)) => {
            let options = service.options(connection.addresses.public.port());
            respond(connection, &mut request, *response, options, version, context)
        }
        Err(reply) => {
            let reply = body_error(&request).unwrap_or(reply);
            (proxy_response(state, &reply, request.headers.map(), version, context), None)
        }
    }
}

/// Converts a Machine's response to the response for the client. If the Machine has switched to another
/// protocol, the tunnel for that protocol is returned as well.
fn respond(
    connection: &Connection,
    request: &mut ProxiedRequest<'_>,
    response: MachineResponse,
    options: Option<&HttpOptions>,
    version: Version,
    mut context: Box<RequestContext>,
) -> (Response<ResponseBody>, Option<Box<Tunnel>>) {
    let state = &connection.state;
    let MachineResponse { mut head, source, guards, .. } = response;
    if is_lasting(&head) {
        connection.guard.mark_lasting();
        context.work = None;
    }
    let is_upgraded = matches!(source, ResponseSource::Upgraded(_));
    // Read first, because `to_client` removes the header.
    let protocol = if is_upgraded { head.headers.get(UPGRADE).cloned() } else { None };
    let changes = options.and_then(|options| options.response.as_ref());
    if version == Version::HTTP_2 {
        http2::copy_values(&mut head.headers);
    }
    headers::to_client(&mut head.headers, version, &state.server, request.headers.id(), changes);
    context.status = Some(head.status.as_u16());
    if let ResponseSource::Upgraded(upgraded_machine) = source {
        let client = request.upgrade.take();
        let (tunnel, response) =
            Tunnel::begin(client, upgraded_machine, head, protocol, options, context, guards);
        connection.mark_upgraded();
        return (response, Some(tunnel));
    }
    head.version = Version::HTTP_11;
    let may_compress = options.and_then(|options| options.compress).unwrap_or(true);
    let (source, content_length) =
        encode::compress(state, &request.method, &request.headers, &mut head, source, may_compress);
    mark_last_response(connection, version, &mut head.headers);
    let protocol = match version {
        Version::HTTP_2 if grpc::is_grpc(&head.headers) => {
            head.headers.remove(CONTENT_LENGTH);
            ClientProtocol::Grpc
        }
        Version::HTTP_2 => ClientProtocol::Http2,
        _ => ClientProtocol::Http1,
    };
    let body = ResponseBody::new(source, content_length, context, guards).with_protocol(protocol);
    let body =
        body.with_idle_timeout(options.and_then(HttpOptions::effective_idle_timeout), request.body.take());
    (Response::from_parts(head, body), None)
}

/// Returns the error of the client's body, if there is one. This error replaces that of the last attempt,
/// because no attempt could succeed without the complete body.
fn body_error(request: &ProxiedRequest<'_>) -> Option<Reply> {
    let body = request.body.as_ref().filter(|body| body.is_broken())?;
    Some(if body.has_timed_out() { Reply::SlowBody } else { Reply::BadBody })
}

/// Creates the record of a request for the log, the metrics and `skein explain`.
fn begin_context(
    connection: &Arc<Connection>,
    parts: &request::Parts,
    now_ms: u64,
    rng: &mut Entropy,
) -> Box<RequestContext> {
    let started = clock::now();
    let id = request_id(&connection.state, now_ms, rng);
    let trace = begin_trace(connection, parts, id, now_ms, rng);
    Box::new(RequestContext {
        started,
        connection: Arc::clone(connection),
        method: parts.method.clone(),
        uri: parts.uri.clone(),
        client_headers: ClientHeaders::for_access_log(parts),
        id,
        app: None,
        org: None,
        status: None,
        code: None,
        error_text: None,
        link_wait: Duration::ZERO,
        routing: None,
        sent: 0,
        complete: false,
        work: Some(connection.guard.begin_work()),
        trace,
        replay_cache_mark: connection.state.replay_cache.mark(),
    })
}

/// Returns the answer if the request is a challenge of a certificate authority. Otherwise waits for the
/// configuration of the app's port, for at most the time limit of [`config_wait`].
async fn answer_challenge_or_wait_for_config(
    connection: &Connection,
    parts: &request::Parts,
) -> Option<String> {
    let state = &connection.state;
    if challenge::token(&parts.method, &parts.uri).is_some()
        && let Some(answer) = challenge::http_01(state, parts).await
    {
        return Some(answer);
    }
    let is_pending = |cluster_view: &ClusterView| {
        resolve(connection, cluster_view, parts)
            .is_ok_and(|destination| destination.awaits_config(connection, cluster_view))
    };
    config_wait::wait_while(state, is_pending).await;
    None
}

/// Marks the response as the last of its connection if a drain ends the connection.
fn mark_last_response(connection: &Connection, version: Version, headers: &mut HeaderMap) {
    if connection.guard.is_last_response() {
        match version {
            Version::HTTP_2 => connection.last_response.notify_one(),
            _ => drop(headers.insert(CONNECTION, HeaderValue::from_static("close"))),
        }
    }
}

fn request_id(state: &ProxyState, now_ms: u64, rng: &mut Entropy) -> RequestId {
    let random = (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64());
    RequestId { ulid: Ulid::from_parts(now_ms, random), region: state.config.region }
}

fn begin_trace(
    connection: &Connection,
    parts: &request::Parts,
    request_id: RequestId,
    now_ms: u64,
    rng: &mut Entropy,
) -> Trace {
    let state = &connection.state;
    let addresses = connection.addresses;
    if state.sends_telemetry(addresses.client) {
        return Trace::Untraced(None);
    }
    let trace = Trace::begin(&parts.headers, &parts.method, &state.sampler, now_ms, rng);
    if !trace.is_sampled() {
        return trace;
    }
    if let Some(agent) = parts.headers.get(USER_AGENT) {
        trace.set(attr::USER_AGENT, || header_text(agent));
    }
    trace.set(attr::SCHEME, || if connection.session.is_some() { "https" } else { "http" });
    trace.set(attr::PATH, || parts.uri.path().to_owned());
    trace.set(attr::CLIENT, || addresses.client.ip().to_string());
    let host = hosts::host(&parts.uri, &parts.headers).ok().filter(|host| !host.is_empty());
    trace.set(attr::SERVER_ADDRESS, || {
        host.map_or_else(|| addresses.public.ip().to_string(), |host| bounded(&host, MAX_TEXT).into())
    });
    trace.set(attr::LOCAL_ADDRESS, || addresses.public.ip().to_string());
    trace.set(attr::SERVER_PORT, || i64::from(addresses.public.port()));
    trace.set(attr::PROTOCOL_VERSION, || match parts.version {
        Version::HTTP_10 => "1.0",
        Version::HTTP_2 => "2",
        _ => "1.1",
    });
    trace.set(attr::REQUEST_ID, || request_id.to_string());
    trace.set(attr::NODE, || state.config.node_name.to_string());
    trace.set(attr::REGION, || state.config.region.to_string());
    trace
}

/// The app and service of a request.
struct Destination<'s> {
    app: &'s Arc<AppView>,
    /// The host of the request, as a part of the key in the replay cache. `None` if the cache has no entries
    /// for the app.
    replay_cache_host: Option<Box<str>>,
    /// The handlers and settings of the app's port, if they are known.
    service: Option<(HandlerChain, &'s Port)>,
}

impl Destination<'_> {
    /// Whether a configuration that has not arrived yet may define the app's port.
    fn awaits_config(&self, connection: &Connection, cluster_view: &ClusterView) -> bool {
        self.service.is_none()
            && config_wait::is_port_pending(cluster_view, self.app, connection.addresses.public.port())
    }
}

/// Finds the app and service of a request.
fn resolve<'s>(
    connection: &Connection,
    cluster_view: &'s ClusterView,
    parts: &request::Parts,
) -> Result<Destination<'s>, Reply> {
    let state = &connection.state;
    let addresses = connection.addresses;
    let request::Parts { method, uri, version, headers, .. } = parts;
    if *method == Method::CONNECT {
        return Err(Reply::Connect);
    }
    let config = &state.config;
    http_validation::check_request(method, uri, headers, config.max_target, config.max_fields)
        .map_err(Reply::InvalidRequest)?;
    let host = hosts::host(uri, headers).or_else(|reply| {
        // HTTP/1.0 clients may omit `Host`. A dedicated address determines the app without it.
        let may_omit_host = *version == Version::HTTP_10 && !headers.contains_key(HOST);
        if may_omit_host { Ok(Cow::Borrowed("")) } else { Err(reply) }
    })?;
    let app = hosts::app(cluster_view, addresses.public.ip(), &host)?;
    let replay_cache_host = state.replay_cache.has_entries(app.app.id).then(|| Box::from(&*host));
    let port = addresses.public.port();
    let owner = cluster_view.cluster_store.claimant(port.into());
    if owner.is_some_and(|owner| owner != app.app.id)
        && cluster_view.cluster_store.is_shared(addresses.public.ip())
    {
        return Err(Reply::NoService(port));
    }
    Ok(Destination { app, replay_cache_host, service: hosts::service(app, port) })
}

/// Builds the request for the app's Machine.
fn prepare<'c>(
    (connection, shared): (&Connection, &'c SharedHeaders),
    cluster_view: &ClusterView,
    destination: Destination<'_>,
    parts: request::Parts,
    // The flag tells whether the client waits for `100 Continue`.
    body: Option<(IncomingBody, bool)>,
    start_us: u64,
    context: &mut RequestContext,
) -> Result<ProxiedRequest<'c>, (Reply, HeaderMap)> {
    let addresses = connection.addresses;
    let request::Parts { method, uri, version, mut headers, mut extensions, .. } = parts;
    record_app(connection, cluster_view, destination.app, context);
    let target = uri.path_and_query().map_or(Uri::from_static("/"), |target| Uri::from(target.clone()));
    let settings = match port_settings(connection, &destination, &uri, &headers, &target) {
        Ok(settings) => settings,
        Err(reply) => return Err((reply, headers)),
    };
    connection.timeouts.set_app_limits(settings.http_options.as_ref());
    normalize_headers(&mut headers, &uri, version, &context.trace);
    // hyper adds `OnUpgrade` to requests for an upgrade. With a body the upgrade is ignored, because the body
    // would have to be sent before the protocol changes.
    let upgrade = extensions.remove::<OnUpgrade>().filter(|_| body.is_none());
    let (upgrade, protocol) =
        upgrade.and_then(|upgrade| Some((upgrade, headers::allowed_upgrade(&headers)?))).unzip();
    let forward = Forward {
        shared,
        request_id: context.id.into(),
        tls: connection.session.is_some(),
        version,
        start_us,
    };
    let chunked = body.is_some() && !headers.contains_key(CONTENT_LENGTH);
    if destination.replay_cache_host.is_some() {
        // A cached replay adds a header. Reserve room now, since a full map would be reallocated.
        headers.reserve(MAX_ADDED_HEADERS);
    }
    let mut headers = MachineHeaders::new(headers, forward, chunked, protocol)
        .map_err(|(headers::RequestLoop(passes), headers)| (Reply::Loop(passes), headers))?;
    let cache_key = destination
        .replay_cache_host
        .and_then(|host| replay_cache::key(settings, host, &target, headers.map()));
    let routing = begin_routing(connection, cluster_view, destination.app, headers.map(), cache_key, context);
    context.routing = Some(routing);
    let options = settings.http_options.as_ref();
    let is_stream = version == Version::HTTP_2
        && options.is_some_and(|options| options.h2_backend)
        && grpc::is_grpc(headers.map());
    let body = body.map(|(body, expects_continue)| {
        let timeout = body_timeout(&connection.state, options, is_stream);
        buffer_body(body, expects_continue, (version, timeout), context)
    });
    let may_compress = options.and_then(|options| options.compress).unwrap_or(true);
    let strengthens_tags = may_compress && validators::has_weak_precondition(headers.map());
    let interim =
        (version == Version::HTTP_11).then(|| connection.interim.sender(connection.timeouts.begun()));
    Ok(ProxiedRequest {
        addresses,
        method,
        target,
        headers,
        body,
        upgrade,
        is_stream,
        strengthens_tags,
        interim,
    })
}

/// Records the app of the request in the metrics, the log and the trace.
fn record_app(
    connection: &Connection,
    cluster_view: &ClusterView,
    app: &AppView,
    context: &mut RequestContext,
) {
    let counters = connection.state.metrics.app(app.app.id);
    connection.set_app(&counters);
    counters.retry_budget.record_request(clock::monotonic_ms_at(context.started));
    context.app = Some((app.app.name.clone(), counters));
    context.org = Some(app.app.org);
    context.trace.set_app(&cluster_view.cluster_store, app.app.id);
}

/// Returns the settings of the app's port.
///
/// # Errors
/// The proxy's own response, if the port does not serve requests on this connection.
fn port_settings<'s>(
    connection: &Connection,
    destination: &Destination<'s>,
    uri: &Uri,
    headers: &HeaderMap,
    target: &Uri,
) -> Result<&'s Port, Reply> {
    let addresses = connection.addresses;
    let session = connection.session;
    let port = addresses.public.port();
    if session.is_some_and(|session| session.app != destination.app.app.id) {
        // The connection uses the certificate of another app (RFC 9110 section 15.5.20).
        return Err(Reply::Misdirected);
    }
    let used_chain = if session.is_some() { HandlerChain::TlsHttp } else { HandlerChain::Http };
    let settings = match destination.service {
        Some((chain, settings)) if chain == used_chain => settings,
        Some((HandlerChain::TlsHttp, _)) => return Err(Reply::PlainHttp(port)),
        Some(_) | None => return Err(Reply::NoService(port)),
    };
    if settings.force_https && session.is_none() {
        let host = hosts::host(uri, headers).unwrap_or_default();
        let https_port = connection.state.https_port(addresses);
        return Err(Reply::https(&host, addresses.public.ip(), https_port, target));
    }
    Ok(settings)
}

/// Changes the client's headers to those of an HTTP/1.1 request whose target has no authority.
fn normalize_headers(headers: &mut HeaderMap, uri: &Uri, version: Version, trace: &Trace) {
    if let Some(authority) = uri.authority() {
        // The authority of the target replaces `Host` (RFC 9112 section 3.2.2, RFC 9113 section 8.3.1).
        if let Ok(value) = HeaderValue::from_str(authority.as_str()) {
            headers.insert(HOST, value);
        }
    }
    if version == Version::HTTP_2 {
        headers::join_cookies(headers);
    }
    let has_context = trace.forwards_context() || (trace.is_sampled() && trace::has_traceparent(headers));
    if !has_context {
        // An invalid `traceparent` is not passed on, and the state then belongs to no trace (W3C Trace Context, section 4.3).
        headers.remove(TRACEPARENT);
        headers.remove(TRACESTATE);
    }
}

/// Starts the routing of a request. `cache_key` is the request's key in the replay cache, if the cache has
/// entries for the app. A cached replay determines the first target.
fn begin_routing(
    connection: &Connection,
    cluster_view: &ClusterView,
    app: &AppView,
    headers: &HeaderMap,
    cache_key: Option<CacheKey>,
    context: &RequestContext,
) -> Routing<ProxyState> {
    let state = &connection.state;
    let public = connection.addresses.public;
    let mark = context.replay_cache_mark;
    let started = context.started;
    let select =
        || hosts::with_address_region(read_selection(headers, &state.regions), cluster_view, public.ip());
    let mut routing = Routing::new(app, public.port(), select(), mark, started, state.timeouts());
    if let Some(key) = cache_key {
        let cache_state = ReplayCacheState::new(app.app.id, key, select(), mark);
        let estimates = state.estimates.load();
        routing.route_by_cache(
            cache_state,
            headers,
            &state.routing_inputs(cluster_view, &estimates, started),
        );
    }
    routing
}

/// How long the client may send nothing of its body before there is a response. The messages of a gRPC stream may be
/// far apart, so only the app limits its pauses.
fn body_timeout(state: &ProxyState, options: Option<&HttpOptions>, is_stream: bool) -> Option<Duration> {
    let idle_timeout = options.and_then(HttpOptions::effective_idle_timeout);
    if is_stream { idle_timeout } else { idle_timeout.max(Some(state.config.body_timeout)) }
}

/// Starts to receive the client's body, which is buffered up to a limit for retries and replays.
fn buffer_body(
    body: IncomingBody,
    expects_continue: bool,
    (version, timeout): (Version, Option<Duration>),
    context: &RequestContext,
) -> BufferedBody {
    let state = &context.connection.state;
    let body = BufferedBody::new(body, Arc::clone(&state.body_storage));
    if expects_continue {
        body.delay_continue();
    }
    if let Some(timeout) = timeout {
        body.start_timeout(Arc::<Connection>::clone(&context.connection), version, timeout);
    }
    body
}

/// Builds a response that the proxy generates itself.
fn proxy_response(
    state: &ProxyState,
    reply: &Reply,
    request_headers: &HeaderMap,
    version: Version,
    mut context: Box<RequestContext>,
) -> Response<ResponseBody> {
    context.status = Some(reply.status().as_u16());
    if let Some(code) = reply.code() {
        context.fail(code, &reply.help());
    }
    let summary = context.routing.as_ref().and_then(|routing| {
        Some(AttemptSummary { attempts: routing.attempts(), last: routing.last_failure()? })
    });
    let response = reply.response(request_headers, version, &state.server, &context.id.to_string(), summary);
    let (mut head, body): (_, Bytes) = response.into_parts();
    mark_last_response(&context.connection, version, &mut head.headers);
    let content_length = Some(body.len() as u64);
    let source = ResponseSource::Own(Some(body).filter(|body| !body.is_empty()));
    Response::from_parts(head, ResponseBody::new(source, content_length, context, AttemptGuards::default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size<F>(
        _: impl FnOnce(&'static Arc<Connection>, &'static SharedHeaders, Request<Incoming>) -> F,
    ) -> usize {
        size_of::<F>()
    }

    #[test]
    fn request_future_is_small() {
        // The future is moved when it starts, and every connection that is not idle reserves memory for it.
        let size = size(handle);
        assert!(size <= 4_352, "{size} bytes");
    }
}
