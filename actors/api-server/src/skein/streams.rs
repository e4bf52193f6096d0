//! HTTP connections that are upgraded to plain byte streams: to private addresses, and to a terminal in a Machine.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skein_api_types::{FRAMED_HEADER, STREAM_PROTOCOL};
use skein_dns::{DnsClient, QueryResult, QueryType};
use skein_model::MachineId;
use skein_model::facts::App;
use skein_model::sixpn::PrivateAddress;
use skein_model::wire::OpenTerminal;
use skein_splice::{Framed, Opaque, splice};

use crate::ApiState;
use crate::admission::Grant;
use crate::auth::Caller;
use crate::body::Params;
use crate::error::ApiError;

/// The client's connection, which becomes available once the response has been sent.
fn upgrade(request: &mut Request) -> Result<OnUpgrade, ApiError> {
    let is_requested = request.headers().get(header::UPGRADE).is_some_and(|value| value == STREAM_PROTOCOL);
    let connection = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_requested);
    connection.ok_or_else(|| {
        ApiError::new(
            StatusCode::UPGRADE_REQUIRED,
            format!("this needs the request header `upgrade: {STREAM_PROTOCOL}`"),
        )
    })
}

fn switching_protocols() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers: &mut HeaderMap = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(STREAM_PROTOCOL));
    response
}

/// Connects the client to a port on an app's private network. The connection comes from the app's network, as if one of
/// its Machines had opened it. With the parameter `framed=true`, it is carried as [`Framed`], which keeps half-closes and
/// failures apart.
pub(super) async fn connect(
    State(state): State<ApiState>,
    caller: Caller,
    grant: Grant,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let name = params.get("app").ok_or_else(|| ApiError::bad_request("app is needed"))?;
    let app = caller.accessible_app(&state.facts(), name)?.clone();
    let port: Option<u16> = params.get("port").and_then(|port| port.parse().ok()).filter(|port| *port > 0);
    let port = port.ok_or_else(|| ApiError::bad_request("port is needed: a number from 1 to 65535"))?;
    let host = params.get("host").map_or_else(|| format!("{name}.internal"), str::to_owned);
    let connection = upgrade(&mut request)?;
    let from = PrivateAddress { network: app.network, node: state.node().number, number: 0 };
    let to = resolve_private_address(&state, &app, from, &host).await?;
    let connected = state.node().packet_router.connect(from, SocketAddr::new(IpAddr::V6(to), port)).await;
    let upstream = connected.map_err(|error| {
        let error = format!("{host} ({to}) takes no connections on port {port}: {error}");
        ApiError::new(StatusCode::BAD_GATEWAY, error)
    })?;
    let is_framed = params.get("framed") == Some("true");
    grant.spawn(async move {
        let copied = match connection.await {
            Ok(client) if is_framed => splice(Framed::new(TokioIo::new(client)), upstream).await,
            Ok(client) => splice(Opaque(TokioIo::new(client)), upstream).await,
            Err(error) => Err(std::io::Error::other(error)),
        };
        if let Err(error) = copied {
            tracing::debug!(%error, "a connection to a private address failed");
        }
    });
    let mut response = switching_protocols();
    if is_framed {
        response.headers_mut().insert(FRAMED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Resolves a name or an address to an address of the app's private network. Other addresses are refused.
async fn resolve_private_address(
    state: &ApiState,
    app: &App,
    from: PrivateAddress,
    host: &str,
) -> Result<Ipv6Addr, ApiError> {
    let is_in_network =
        |ip: &Ipv6Addr| PrivateAddress::of(*ip).is_some_and(|address| address.network == app.network);
    if let Ok(ip) = host.parse::<Ipv6Addr>() {
        let error = || ApiError::unprocessable(format!("{ip} is not in the network of app {}", app.name));
        return Some(ip).filter(is_in_network).ok_or_else(error);
    }
    let result = state.node().dns.ask(host, QueryType::Aaaa, DnsClient::Member(from)).await;
    let QueryResult { answers, .. } = result
        .map_err(|error| ApiError::bad_request(format!("{host:?} is not a valid DNS name: {error}")))?;
    let private = answers.iter().filter_map(|answer| answer.parse().ok()).find(is_in_network);
    private.ok_or_else(|| {
        let facts = state.facts();
        let network = facts.network(app.network).and_then(|network| Some((network, facts.org(network.org)?)));
        let options = network
            .map(|(network, org)| format!(" --network {} -o {}", network.name, org.slug))
            .unwrap_or_default();
        ApiError::unprocessable(format!(
            "{host} has no private address; `skein dig {host}{options}` asks as a Machine of the app does"
        ))
    })
}

/// Runs a command with a terminal in a Machine. The Machine's node starts the command, and trusts this node to have
/// checked the caller.
pub(super) async fn terminal(
    State(state): State<ApiState>,
    caller: Caller,
    grant: Grant,
    Path(machine): Path<String>,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let not_found = || ApiError::not_found("machine");
    let id: MachineId = machine.parse().map_err(|_| not_found())?;
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let view = cluster_view.machine(id).ok_or_else(|| state.control().machine_not_in_cluster_view())?;
    let app = facts.app(view.record.app).ok_or_else(not_found)?;
    caller.accessible_app(&facts, app.name.as_str()).map_err(|_| not_found())?;
    let connection = upgrade(&mut request)?;
    let command = params.all("command").map(str::to_owned).collect();
    let terminal = OpenTerminal { machine: id, command, by_operator: caller.is_operator() };
    let terminal = state.node().open_terminal(view.node, terminal).await?;
    grant.spawn(async move {
        let relayed = match connection.await {
            Ok(client) => terminal.relay(TokioIo::new(client)).await,
            Err(error) => Err(std::io::Error::other(error)),
        };
        if let Err(error) = relayed {
            tracing::debug!(machine = %id, %error, "the connection of a terminal failed");
        }
    });
    Ok(switching_protocols())
}
