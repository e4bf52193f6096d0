//! The API proxy: one address that stays valid while any node is alive.
//!
//! The API proxy answers requests for the dashboard, for paths below `/skein/v1/testbed/` and for the local
//! address of an app. All other requests are streamed to a live node. Usually that is the first one that is
//! ready, and not another one for each request, so that a read sees the previous write.

use axum::body::Body;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use http_body_util::Empty;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skein_api_client::ErrorChain;
use skein_api_types::{AddNodeJson, EndpointJson, EndpointRequest, ErrorJson, UrlsJson};
use skein_http::Exchange;
use skein_model::region::Regions;
use subtle::ConstantTimeEq as _;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::anycast::Anycast;
use crate::error::TestbedError;
use crate::node::{NodeView, ProcessState};
use crate::send::{self, SendJson};
use crate::spec::SpecError;
use crate::target::{PreferredNodes, targets};
use crate::testbed::Testbed;

/// The maximum size of an endpoint request and of its response, in bytes.
const MAX_ENDPOINT_BODY: usize = 1 << 20;
/// The number of apps that get a port of their own without `skein endpoint`.
const MAX_DIRECT_PORTS: usize = 200;

/// The running API proxy. Dropping it stops the server.
#[derive(Debug)]
pub struct ApiProxy {
    _server: JoinSet<()>,
    /// Each open connection keeps the testbed alive, and the testbed's own client keeps some open.
    _connections: DropGuard,
}

#[derive(Clone)]
struct ApiProxyParts {
    testbed: Testbed,
    anycast: Anycast,
    tasks: TaskTracker,
}

impl ApiProxy {
    /// Serves `testbed` at [`Testbed::api_url`]. `extra_routes` contains additional routes below
    /// `/skein/v1/testbed`, which require the same token.
    pub fn serve(testbed: &Testbed, extra_routes: Router) -> Result<Self, TestbedError> {
        let listener = testbed.take_listener().ok_or(TestbedError::AlreadyServed)?;
        let router = router(testbed.clone(), extra_routes);
        let shutdown = CancellationToken::new();
        let connections = shutdown.clone().drop_guard();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            if let Err(error) = skein_http::serve(listener, router, |_| (), shutdown).await {
                tracing::error!(%error, "the API proxy ended");
            }
        });
        Ok(Self { _server: tasks, _connections: connections })
    }
}

fn router(testbed: Testbed, extra_routes: Router) -> Router {
    let anycast = Anycast::new(testbed.clone());
    let shared = ApiProxyParts { testbed, anycast, tasks: TaskTracker::new() };
    let testbed_routes = Router::new()
        .route("/", get(describe))
        .route("/down", post(down))
        .route("/stop", post(stop))
        .route("/nodes", post(add_node))
        .route("/nodes/{name}/{verb}", post(change_node))
        .route("/requests", post(send_request))
        .with_state(shared.clone())
        .merge(extra_routes)
        .fallback(async || refusal(StatusCode::NOT_FOUND, "the testbed's API has no such path"))
        .layer(middleware::from_fn_with_state(shared.clone(), operator_only));
    Router::new()
        .route("/skein/v1/endpoints", post(endpoints))
        .route("/skein/v1/urls", get(urls))
        .route("/skein/v1/nodes/{name}", delete(remove_node).fallback(forward))
        .fallback(forward)
        .with_state(shared.clone())
        .merge(crate::trace_routes::router(shared.testbed))
        .merge(skein_dashboard::router())
        .nest("/skein/v1/testbed", testbed_routes)
}

/// Returns an error response in the format of the node's API.
pub fn refusal(status: StatusCode, error: &str) -> Response {
    (status, Json(ErrorJson { error: error.to_owned(), code: None })).into_response()
}

impl IntoResponse for TestbedError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        refusal(status, &ErrorChain(&self).to_string())
    }
}

async fn operator_only(State(shared): State<ApiProxyParts>, request: Request, next: Next) -> Response {
    if is_operator(request.headers(), shared.testbed.token()) {
        return next.run(request).await;
    }
    refusal(StatusCode::UNAUTHORIZED, "this needs the operator's token: `api.token` of cluster.json")
}

pub(crate) fn is_operator(headers: &HeaderMap, token: &str) -> bool {
    let presented =
        headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let presented = presented.strip_prefix("Bearer ").unwrap_or_default().as_bytes();
    presented.ct_eq(token.as_bytes()).into()
}

async fn describe(State(shared): State<ApiProxyParts>) -> Response {
    Json(shared.testbed.describe()).into_response()
}

async fn down(State(shared): State<ApiProxyParts>) -> Response {
    match shared.testbed.dir().forget() {
        Ok(()) => stop(State(shared)).await,
        Err(error) => TestbedError::io("give up the files of the cluster")(error).into_response(),
    }
}

async fn stop(State(shared): State<ApiProxyParts>) -> Response {
    shared.testbed.request_shutdown();
    (StatusCode::ACCEPTED, Json(serde_json::json!({ "ok": true }))).into_response()
}

async fn add_node(
    State(shared): State<ApiProxyParts>,
    body: Result<Json<AddNodeJson>, JsonRejection>,
) -> Result<Response, TestbedError> {
    let region = match body {
        Ok(Json(AddNodeJson { region })) => Regions::default().find(&region).map_err(SpecError::from)?.code,
        Err(error) => return Ok(refusal(StatusCode::BAD_REQUEST, &error.body_text())),
    };
    // A task of its own: a node that has joined must stay although the client disconnects, which drops this handler.
    let testbed = shared.testbed.clone();
    let adding = shared.tasks.spawn(async move { testbed.add_node(region).await });
    let node = adding.await.unwrap_or(Err(TestbedError::Ending))?;
    Ok((StatusCode::CREATED, Json(node)).into_response())
}

/// Ends the process of a node once the cluster has agreed to remove it.
async fn remove_node(
    State(shared): State<ApiProxyParts>,
    Path(name): Path<String>,
    mut request: Request,
) -> Result<Response, TestbedError> {
    // The node itself may end before it has answered.
    let other = shared.testbed.nodes().into_iter().find(|node| node.ready && node.spec.name.as_str() != name);
    if let Some(other) = other {
        request.extensions_mut().insert(PreferredNodes::Node(other.spec.name));
    }
    let removing = shared.tasks.clone().spawn(async move {
        let response = forward(State(shared.clone()), request).await;
        if response.status().is_success() {
            shared.testbed.retire(&name).await?;
        }
        Ok(response)
    });
    removing.await.unwrap_or(Err(TestbedError::Ending))
}

async fn change_node(
    State(shared): State<ApiProxyParts>,
    Path((name, verb)): Path<(String, String)>,
) -> Response {
    let testbed = &shared.testbed;
    let result = match verb.as_str() {
        "restart" => {
            // A task of its own: the node must start again although the client disconnects, which drops this handler.
            let testbed = testbed.clone();
            let name = name.clone();
            let restart = shared.tasks.spawn(async move { testbed.restart(&name).await.map(drop) });
            restart.await.unwrap_or(Err(TestbedError::Ending))
        }
        "kill" => testbed.kill(&name).await,
        "pause" => testbed.pause(&name).await,
        "resume" => testbed.resume(&name).await,
        _ => return refusal(StatusCode::NOT_FOUND, "a node can be restarted, killed, paused and resumed"),
    };
    match result {
        Ok(()) => {
            let node = testbed.nodes().into_iter().find(|node| node.spec.name.as_str() == name);
            Json(node.and_then(|node| node.bound)).into_response()
        }
        Err(error) => error.into_response(),
    }
}

/// Handles a request for an app's local address. If the request names a region, the anycast proxy chooses the edge, and
/// the address is the anycast proxy's own port. The anycast proxy serves only TCP, so for UDP the address is that of the
/// edge.
async fn endpoints(State(shared): State<ApiProxyParts>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let Ok(bytes) = axum::body::to_bytes(body, MAX_ENDPOINT_BODY).await else {
        return refusal(StatusCode::PAYLOAD_TOO_LARGE, "the request has more than 1 MiB");
    };
    let endpoint_request = serde_json::from_slice::<EndpointRequest>(&bytes)
        .ok()
        .filter(|endpoint_request| !endpoint_request.with_proxy_header);
    let region = endpoint_request
        .as_ref()
        .and_then(|endpoint_request| shared.anycast.region(endpoint_request.from.as_deref()?));
    let edge = match region {
        Some(from) => shared.anycast.nearest_edge(from).await,
        None => None,
    };
    let (Some(endpoint_request), Some(from), Some(node)) = (endpoint_request, region, edge) else {
        // The node reports the error in the request.
        return forward(State(shared), Request::from_parts(head, Body::from(bytes))).await;
    };
    let is_udp = endpoint_request.protocol.as_deref() == Some("udp");
    head.extensions.insert(PreferredNodes::Node(node.clone()));
    let endpoint_request = EndpointRequest { node: Some(node), from: None, ..endpoint_request };
    let bytes = serde_json::to_vec(&endpoint_request).unwrap_or_default();
    head.headers.insert(header::CONTENT_LENGTH, bytes.len().into());
    let response = forward(State(shared.clone()), Request::from_parts(head, Body::from(bytes))).await;
    if response.status() != StatusCode::OK || is_udp {
        return response;
    }
    let Ok(bytes) = axum::body::to_bytes(response.into_body(), MAX_ENDPOINT_BODY).await else {
        return refusal(
            StatusCode::BAD_GATEWAY,
            "the connection to the node broke before the answer was complete",
        );
    };
    let Ok(mut endpoints) = serde_json::from_slice::<Vec<EndpointJson>>(&bytes) else {
        return refusal(StatusCode::BAD_GATEWAY, "the node's answer can't be read");
    };
    for endpoint in &mut endpoints {
        match shared
            .anycast
            .anycast_proxy(&endpoint_request.app, from, (endpoint.public, endpoint.port).into())
            .await
        {
            Ok(connect) => endpoint.connect = connect,
            Err(error) => return error.into_response(),
        }
    }
    Json(endpoints).into_response()
}

/// Adds a port of its own to the URLs of each app. Its clients are in the region of the first node.
async fn urls(State(shared): State<ApiProxyParts>, request: Request) -> Response {
    let response = forward(State(shared.clone()), request).await;
    let Some(first) =
        shared.testbed.nodes().into_iter().next().filter(|_| response.status() == StatusCode::OK)
    else {
        return response;
    };
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let Ok(mut apps) = serde_json::from_slice::<UrlsJson>(&bytes) else {
        return refusal(StatusCode::BAD_GATEWAY, "the node's answer can't be read");
    };
    for (app, urls) in apps.iter_mut().take(MAX_DIRECT_PORTS) {
        let Some(ip) = urls.own_address else { continue };
        let (scheme, port) = if urls.is_secure() { ("https", 443) } else { ("http", 80) };
        match shared.anycast.anycast_proxy(app, first.spec.region, (ip, port).into()).await {
            Ok(api_proxy) => urls.direct = Some(format!("{scheme}://localhost:{}/", api_proxy.port())),
            Err(error) => return error.into_response(),
        }
    }
    Json(apps).into_response()
}

/// Sends a request to an app as a client in one region would, and returns the response.
async fn send_request(
    State(shared): State<ApiProxyParts>,
    body: Result<Json<SendJson>, JsonRejection>,
) -> Response {
    let json = match body {
        Ok(Json(json)) => json,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    };
    let app = json.app.clone();
    let from = Some(json.from.clone());
    let is_secure =
        match shared.testbed.client(shared.testbed.api_url(), send::TIMEOUT).urls().optional().await {
            Ok(apps) => apps.and_then(|mut apps| apps.remove(&app)).is_some_and(|urls| urls.is_secure()),
            Err(error) => return refusal(StatusCode::BAD_GATEWAY, &ErrorChain(&error).to_string()),
        };
    let port = if is_secure { 443 } else { 80 };
    let authority = is_secure.then(|| shared.testbed.dir().ca_pem());
    let endpoint = EndpointRequest { app, port, node: None, from, protocol: None, with_proxy_header: false };
    let bytes = serde_json::to_vec(&endpoint).unwrap_or_default();
    let mut request = Request::new(Body::from(bytes));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static("/skein/v1/endpoints");
    if let Ok(token) = HeaderValue::from_str(&format!("Bearer {}", shared.testbed.token())) {
        request.headers_mut().insert(header::AUTHORIZATION, token);
    }
    let response = endpoints(State(shared), request).await;
    if response.status() != StatusCode::OK {
        return response;
    }
    let bytes = axum::body::to_bytes(response.into_body(), MAX_ENDPOINT_BODY).await.unwrap_or_default();
    let endpoints: Vec<EndpointJson> = serde_json::from_slice(&bytes).unwrap_or_default();
    let Some(endpoint) = endpoints.first() else {
        return refusal(StatusCode::NOT_FOUND, &format!("{} has no address with port {port}", json.app));
    };
    match send::send(&json, endpoint.connect, authority.as_deref()).await {
        Ok(sent) => Json(sent).into_response(),
        Err(error) => refusal(error.status(), &error.to_string()),
    }
}

async fn forward(State(shared): State<ApiProxyParts>, mut request: Request) -> Response {
    let upgrade = request.headers().get(header::UPGRADE).cloned();
    if let Some((protocol, client_upgrade)) = upgrade.zip(request.extensions_mut().remove::<OnUpgrade>()) {
        return forward_upgrade(&shared, request, protocol, client_upgrade).await;
    }
    for name in [header::CONNECTION, header::PROXY_AUTHORIZATION, header::TE, header::UPGRADE] {
        request.headers_mut().remove(name);
    }
    let nodes = shared.testbed.nodes();
    // A read without a body can be sent to another node if the first one dies.
    let is_repeatable = (request.method() == Method::GET || request.method() == Method::HEAD)
        && http_body::Body::is_end_stream(request.body());
    let mut failure = None;
    let preferred =
        request.extensions().get().cloned().or_else(|| PreferredNodes::of_path(request.uri().path()));
    for (node, address) in targets(&nodes, preferred.as_ref()) {
        let io = match TcpStream::connect(&address).await {
            Ok(stream) => stream,
            Err(error) => {
                failure = Some(format!("{}: {error}", node.spec.name));
                continue;
            }
        };
        if !is_repeatable {
            return match send_to_node(&shared, io, request).await {
                Ok(response) => response,
                Err(error) => {
                    let error = format!("node {} did not answer: {}", node.spec.name, ErrorChain(&error));
                    refusal(StatusCode::BAD_GATEWAY, &error)
                }
            };
        }
        let copy = copy_head(&request);
        match send_to_node(&shared, io, copy).await {
            Ok(response) => return response,
            Err(error) => failure = Some(format!("{}: {}", node.spec.name, ErrorChain(&error))),
        }
    }
    refusal(StatusCode::SERVICE_UNAVAILABLE, &no_node_message(&nodes, failure))
}

/// Forwards a request to upgrade the protocol, and connects the client to the node if the node agrees.
async fn forward_upgrade(
    shared: &ApiProxyParts,
    request: Request,
    protocol: HeaderValue,
    client_upgrade: OnUpgrade,
) -> Response {
    let nodes = shared.testbed.nodes();
    let Some((node, address)) = targets(&nodes, None).into_iter().next() else {
        return refusal(StatusCode::SERVICE_UNAVAILABLE, &no_node_message(&nodes, None));
    };
    let bad_gateway = |error: &dyn std::error::Error| {
        refusal(StatusCode::BAD_GATEWAY, &format!("node {} did not answer: {error}", node.spec.name))
    };
    let io = match TcpStream::connect(&address).await {
        Ok(stream) => stream,
        Err(error) => return bad_gateway(&error),
    };
    let mut request = copy_head(&request);
    request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    request.headers_mut().insert(header::UPGRADE, protocol);
    let mut response = match exchange(shared, io, request).await {
        Ok(response) => response,
        Err(error) => return bad_gateway(&error),
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let node_upgrade = hyper::upgrade::on(&mut response);
        shared.tasks.spawn(async move {
            if let (Ok(client_upgrade), Ok(node_upgrade)) = tokio::join!(client_upgrade, node_upgrade) {
                // The other side sees the end of the connection itself.
                let _broken =
                    copy_bidirectional(&mut TokioIo::new(client_upgrade), &mut TokioIo::new(node_upgrade))
                        .await;
            }
        });
    }
    response
}

/// Returns a request with the same method, URI and headers, and without a body.
fn copy_head(request: &Request) -> Request {
    let mut copy = Request::new(Body::new(Empty::new()));
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    copy
}

async fn send_to_node(
    shared: &ApiProxyParts,
    io: TcpStream,
    request: Request,
) -> Result<Response, hyper::Error> {
    let mut response = exchange(shared, io, request).await?;
    response.headers_mut().remove(header::CONNECTION);
    Ok(response)
}

async fn exchange(shared: &ApiProxyParts, io: TcpStream, request: Request) -> hyper::Result<Response> {
    let Exchange { response, connection } = skein_http::send_http1(io, request).await?;
    shared.tasks.spawn(async {
        connection.join_all().await;
    });
    Ok(response.map(Body::new))
}

fn no_node_message(nodes: &[NodeView], failure: Option<String>) -> String {
    let states = nodes.iter().map(|node| match &node.process_state {
        ProcessState::Running => format!("{} runs", node.spec.name),
        ProcessState::Paused => format!("{} is paused", node.spec.name),
        ProcessState::Exited(how) => format!("{} {how}", node.spec.name),
    });
    let states = states.collect::<Vec<_>>().join(", ");
    let failure = failure.map(|failure| format!(" (last failure: {failure})")).unwrap_or_default();
    let next = nodes.first().map(|node| format!("; skein node restart {}", node.spec.name));
    format!("no node answers: {states}{failure}{}", next.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn testbed_routes_require_the_operators_token() {
        let headers_with = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, HeaderValue::from_str(value).unwrap());
            headers
        };
        assert!(is_operator(&headers_with("Bearer skt_x"), "skt_x"));
        for bad in ["Bearer skt_y", "Bearer skt_", "Bearer skt_xx", "skt_x", "Bearer ", "Basic skt_x"] {
            assert!(!is_operator(&headers_with(bad), "skt_x"), "{bad}");
        }
        assert!(!is_operator(&HeaderMap::new(), "skt_x"));
    }
}
