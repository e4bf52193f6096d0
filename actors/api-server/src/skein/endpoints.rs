//! Returns the local addresses that lead to an app's public address and port at a node.

use std::net::{IpAddr, SocketAddr};

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use skein_api_types::{EndpointJson, EndpointRequest};
use skein_control::ControlError;
use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_model::edges::{self, Edge, Unready};
use skein_model::facts::{AddressKind, App, Facts};
use skein_model::region::{RegionCode, Regions};
use skein_model::service::PublicPort;
use skein_model::suspicion::Proximity;
use skein_model::{AppId, NodeName, NodeNumber};
use tokio::task::JoinSet;

use crate::auth::Caller;
use crate::body::JsonBody;
use crate::body::complete::ok;
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::{ApiState, forward};

pub(super) async fn endpoints(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(forwarded): Forwarded,
    headers: HeaderMap,
    JsonBody(request): JsonBody<EndpointRequest>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, request.app.as_str())?;
    let transport = requested_transport(&facts, state.node().number, app, &request)?;
    if forwarded {
        return Ok(ok(&local_endpoints(&state, app, request.port, transport).await?));
    }
    if matches!(transport, Transport::Udp) {
        check_udp_service(&state.node().reader.load(), app, request.port)?;
    }
    Ok(ok(&endpoints_of_nodes(&state, &headers, app, &request, transport).await?))
}

/// Checks that the app can be reached with the request's protocol and port.
fn requested_transport(
    facts: &Facts,
    node: NodeNumber,
    app: &App,
    request: &EndpointRequest,
) -> Result<Transport, ApiError> {
    let transport = match request.protocol.as_deref() {
        None | Some("tcp") => Transport::Tcp { with_proxy_header: request.with_proxy_header },
        Some("udp") => Transport::Udp,
        Some(other) => {
            return Err(ApiError::bad_request(format!("protocol {other:?} is neither tcp nor udp")));
        }
    };
    if request.port == 0 {
        return Err(ApiError::bad_request("a port from 1 to 65535 is needed"));
    }
    let name = &app.name;
    if facts.addresses_of(app.id).is_empty() && !facts.uses_shared(app.id) {
        let verb = if facts.is_on_servers() { "allocate-v4" } else { "allocate-v6" };
        return Err(ApiError::unprocessable(format!(
            "app {name} has no public address; `skein ips {verb} -a {name}` allocates one"
        )));
    }
    if matches!(transport, Transport::Udp) && udp_addresses(facts, node, app.id, request.port).is_empty() {
        return Err(ApiError::unprocessable(format!(
            "app {name} has only a shared address, and a datagram names no app; `skein ips allocate-v4 -a {name}` allocates \
             one of its own"
        )));
    }
    Ok(transport)
}

/// Refuses a UDP port that no Machine of the app serves. Before the first deploy, and until the configurations of all
/// Machines have arrived, every port is accepted.
fn check_udp_service(cluster_view: &ClusterView, app: &App, port: u16) -> Result<(), ApiError> {
    let Some(view) = cluster_view.apps.get(&app.id) else { return Ok(()) };
    let is_known =
        !view.machines.is_empty() && view.machines.values().all(|machine| machine.config.is_some());
    if !is_known || view.has_service(PublicPort::Udp(port)) {
        return Ok(());
    }
    let name = &app.name;
    Err(ApiError::unprocessable(format!(
        "no service of app {name} has the UDP port {port}; name one of its `fly.toml` with --port, or deploy {name} with it"
    )))
}

async fn endpoints_of_nodes(
    state: &ApiState,
    headers: &HeaderMap,
    app: &App,
    request: &EndpointRequest,
    transport: Transport,
) -> Result<Vec<EndpointJson>, ApiError> {
    let nodes = nodes(state, request)?;
    let is_single_node = nodes.len() == 1;
    let mut queries = JoinSet::new();
    for (number, name) in nodes.iter().cloned() {
        let state = state.clone();
        let app = app.clone();
        let headers = headers.clone();
        let request = EndpointRequest { node: Some(name), from: None, ..request.clone() };
        queries.spawn(async move {
            let answer = match number == state.node().number {
                true => local_endpoints(&state, &app, request.port, transport).await,
                false => remote_endpoints(&state, number, &headers, &request).await,
            };
            (number, answer)
        });
    }
    let mut found = Vec::new();
    while let Some(answer) = queries.join_next().await {
        match answer {
            Ok((number, Ok(endpoints))) => found.push((number, endpoints)),
            Ok((_, Err(error))) if is_single_node => return Err(error),
            // A node that can't open its endpoints, or died after the cluster view was taken, is left out: no client
            // could connect there.
            Ok((number, Err(error))) => {
                tracing::warn!(%number, error = error.message, "the endpoints of a node are missing from the result");
            }
            Err(error) => return Err(ApiError::internal(error.to_string())),
        }
    }
    let position = |number: &NodeNumber| nodes.iter().position(|(node, _)| node == number);
    found.sort_by_key(|(number, _)| position(number));
    Ok(found.into_iter().flat_map(|(_, endpoints)| endpoints).collect())
}

/// How a client sends to an endpoint.
#[derive(Debug, Clone, Copy)]
enum Transport {
    Tcp { with_proxy_header: bool },
    Udp,
}

/// The addresses at which a node serves an app. An app that has only placeholders gets these, since local ports can
/// still stand for them.
pub(super) fn addresses_at(facts: &Facts, node: NodeNumber, app: AppId) -> Vec<(IpAddr, AddressKind)> {
    let shared = facts.shared_addresses_at(node);
    let mut addresses = facts.public_addresses(app);
    addresses.retain(|(ip, kind)| *kind != AddressKind::SharedV4 || shared.contains(ip));
    if addresses.is_empty() {
        addresses.extend(facts.addresses_of(app).iter().map(|stored| (stored.ip, stored.kind)));
    }
    addresses
}

/// The addresses at which a node serves a UDP port of an app, IPv4 first.
fn udp_addresses(facts: &Facts, node: NodeNumber, app: AppId, port: u16) -> Vec<IpAddr> {
    let all = addresses_at(facts, node, app).into_iter().map(|(ip, _)| ip);
    let mut addresses: Vec<IpAddr> =
        all.filter(|ip| facts.app_at(*ip, PublicPort::Udp(port)) == Some(app)).collect();
    addresses.sort();
    addresses
}

/// This node's endpoints, one for each address of the app that serves the transport.
async fn local_endpoints(
    state: &ApiState,
    app: &App,
    port: u16,
    transport: Transport,
) -> Result<Vec<EndpointJson>, ApiError> {
    match transport {
        Transport::Tcp { with_proxy_header } => {
            local_tcp_endpoints(state, app, port, with_proxy_header).await
        }
        Transport::Udp => local_udp_endpoints(state, app, port).await,
    }
}

async fn local_udp_endpoints(state: &ApiState, app: &App, port: u16) -> Result<Vec<EndpointJson>, ApiError> {
    let node = state.node();
    let mut endpoints = Vec::new();
    let facts = state.facts();
    for ip in udp_addresses(&facts, node.number, app.id, port) {
        let public = SocketAddr::new(ip, port);
        let mapped = if facts.is_shared(ip) { Ok(public) } else { node.mappings.map_udp(public).await };
        let connect = mapped.map_err(|error| {
            ApiError::unavailable(format!("{}: UDP port {port} of {ip}: {error:#}", node.name))
        })?;
        let (node, region) = (node.name.clone(), node.region);
        endpoints.push(EndpointJson { node, region, public: ip, port, connect, public_bind: None });
    }
    Ok(endpoints)
}

async fn local_tcp_endpoints(
    state: &ApiState,
    app: &App,
    port: u16,
    with_proxy_header: bool,
) -> Result<Vec<EndpointJson>, ApiError> {
    let node = state.node();
    let mut endpoints = Vec::new();
    let cluster_view = node.reader.load();
    let redirects = cluster_view.apps.get(&app.id).is_some_and(|app| redirects_to_https(app, port));
    for (ip, kind) in addresses_at(&state.facts(), node.number, app.id) {
        let public = SocketAddr::new(ip, port);
        let owner = owner(kind, app);
        let mapped = match with_proxy_header {
            true => node.mappings.map_with_proxy_header(public).await,
            false => node.mappings.map(public, owner).await,
        };
        if redirects && !with_proxy_header {
            // Port 443 needs a mapping too: clients that are redirected to HTTPS would otherwise reach a port without a
            // listener.
            node.mappings.map(SocketAddr::new(ip, 443), owner).await.map_err(|error| {
                ApiError::unavailable(format!("{}: port 443 of {ip}: {error:#}", node.name))
            })?;
        }
        let connect = mapped.map_err(|error| {
            ApiError::unavailable(format!("{}: port {port} of {ip}: {error:#}", node.name))
        })?;
        let public_bind = if kind == AddressKind::SharedV4 { node.edge.listening(port).await } else { None };
        let (node, region) = (node.name.clone(), node.region);
        endpoints.push(EndpointJson { node, region, public: ip, port, connect, public_bind });
    }
    Ok(endpoints)
}

/// The word for an address from which its local ports follow.
pub(super) fn owner(kind: AddressKind, app: &App) -> &str {
    if kind == AddressKind::SharedV4 { skein_model::local_ports::SHARED } else { app.name.as_str() }
}

pub(super) fn redirects_to_https(app: &AppView, port: u16) -> bool {
    let force_https = |machine: &MachineView| {
        machine.last_config()?.tcp_service(port).map(|(_, _, settings)| settings.force_https)
    };
    app.machines.values().any(|machine| force_https(machine) == Some(true))
}

async fn remote_endpoints(
    state: &ApiState,
    node: NodeNumber,
    headers: &HeaderMap,
    request: &EndpointRequest,
) -> Result<Vec<EndpointJson>, ApiError> {
    let body = serde_json::to_vec(request).map_err(|error| ApiError::internal(error.to_string()))?;
    let call = state.control().api_call(headers, "POST", "/skein/v1/endpoints", Bytes::from(body));
    forward::ask_for_json(state, node, call, forward::READ_TIMEOUT).await
}

/// The nodes that the request selects, by number.
fn nodes(state: &ApiState, request: &EndpointRequest) -> Result<Vec<(NodeNumber, NodeName)>, ApiError> {
    let cluster_view = state.node().reader.load();
    let with_name = |number: NodeNumber| Some((number, cluster_view.nodes.get(&number)?.record.name.clone()));
    if let Some(name) = &request.node {
        let found = cluster_view.nodes.values().find(|node| node.record.name == *name);
        let names = || cluster_view.nodes.values().map(|node| &node.record.name);
        let found = found.ok_or_else(|| ControlError::unknown_node(name.as_str(), names()))?;
        return Ok(with_name(found.record.number).into_iter().collect());
    }
    if let Some(from) = &request.from {
        let regions = &state.node().regions;
        let from = regions.find(from).map_err(|error| ApiError::bad_request(error.to_string()))?.code;
        let anycast_node = anycast_node(&cluster_view, regions, from, &*state.node().peers);
        let anycast_node = anycast_node.ok_or_else(|| ApiError::unavailable("no node accepts clients"))?;
        return Ok(with_name(anycast_node).into_iter().collect());
    }
    let alive = cluster_view.nodes.iter().filter(|(_, node)| node.alive);
    Ok(alive.filter_map(|(number, _)| with_name(*number)).collect())
}

/// The node that anycast would choose for a client in a region: the nearest live node that is not draining. Nodes that
/// are suspected to have failed are used only if there are no others.
fn anycast_node(
    cluster_view: &ClusterView,
    regions: &Regions,
    from: RegionCode,
    peers: &dyn Proximity,
) -> Option<NodeNumber> {
    let accepting = cluster_view.nodes.iter().filter(|(_, node)| node.alive && !node.record.draining);
    let edges = accepting.map(|(number, node)| Edge {
        node: *number,
        region: node.record.region,
        unready: peers.suspect(*number).then_some(Unready::Dead),
    });
    edges::order(regions, regions.place(from), edges).first().map(|edge| edge.node)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_nodes;

    struct SuspectedPeers(Vec<u32>);
    impl Proximity for SuspectedPeers {
        fn rtt(&self, _node: NodeNumber) -> Duration {
            Duration::ZERO
        }
        fn suspect(&self, node: NodeNumber) -> bool {
            self.0.contains(&node.0)
        }
    }

    fn choose_anycast_node(rows: &[(u32, &str, bool)], from: &str, suspects: &[u32]) -> Option<u32> {
        let nodes = rows.iter().map(|&(number, region, draining)| {
            let mut node = test_nodes::node(number, region);
            node.record.draining = draining;
            node
        });
        let cluster_view = test_nodes::cluster_view(nodes);
        let suspects = SuspectedPeers(suspects.to_vec());
        anycast_node(&cluster_view, &Regions::default(), from.parse().unwrap(), &suspects)
            .map(|number| number.0)
    }

    #[test]
    fn anycast_selects_the_nearest_node_that_is_neither_draining_nor_suspect() {
        let rows = [(1, "iad", false), (2, "lhr", false), (3, "nrt", false)];
        assert_eq!(choose_anycast_node(&rows, "cdg", &[]), Some(2));
        assert_eq!(choose_anycast_node(&rows, "syd", &[]), Some(3));
        assert_eq!(choose_anycast_node(&rows, "cdg", &[2]), Some(1));
        assert_eq!(
            choose_anycast_node(&rows, "cdg", &[1, 2, 3]),
            Some(2),
            "when all are suspect the nearest is tried"
        );
        assert_eq!(choose_anycast_node(&[(1, "iad", true), (2, "lhr", false)], "iad", &[]), Some(2));
        assert_eq!(choose_anycast_node(&[(1, "iad", true)], "iad", &[]), None);
    }
}
