//! `/skein/v1/apps/{app}/egress_ips`: the static addresses from which an app's Machines connect to other hosts.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use skein_api_types::egress::{AllocateEgress, CheckEgress, EgressCheckJson, EgressJson};
use skein_clock as clock;
use skein_control::machines::LocalMachine;
use skein_dns::{DnsClient, QueryResult, QueryType};
use skein_model::facts::{AddressPair, App, Command, EgressPair, Facts, Outcome};
use skein_model::isolation::Isolation;
use skein_model::policy::Transport;
use skein_model::policy::explain::explain;
use skein_model::sixpn::PrivateAddress;
use skein_model::wire::{EgressOffer, Query};
use skein_model::{MachineId, NodeNumber, RegionCode, codec};
use skein_node::egress::PORTABLE_HAS_NO_EGRESS;
use tokio::task::JoinSet;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::{json, ok};
use crate::body::{JsonBody, no_content};
use crate::error::ApiError;
use crate::shares::Share;

/// How long a node may take to say which addresses it offers.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a test connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the address pairs (an IPv4 and an IPv6 address) of an app, the oldest first.
pub(super) async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let mut pairs: Vec<_> = facts.egress_of(app).collect();
    pairs.sort_by_key(|pair| (pair.created_ms, pair.addresses.v4));
    Ok(ok(&pairs.into_iter().map(|pair| egress_json(&facts, pair)).collect::<Vec<_>>()))
}

fn egress_json(facts: &Facts, pair: &EgressPair) -> EgressJson {
    let AddressPair { v4, v6 } = pair.addresses;
    let used = facts.egress_assignments().filter(|assignment| assignment.v4 == v4);
    EgressJson {
        v4,
        v6,
        region: pair.region,
        machine: pair.machine,
        node: facts.node(pair.node).map(|node| node.name.clone()),
        machines: used.map(|assignment| assignment.machine).collect(),
        created_at: clock::rfc3339(pair.created_ms),
    }
}

/// Allocates a pair of addresses that the nodes of the region have.
pub(super) async fn allocate(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(request): JsonBody<AllocateEgress>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let &App { id: app, org, .. } = caller.accessible_app(&facts, &app)?;
    let (region, machine) = match (request.region, request.machine) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request(
                "give region or machine, not both: addresses for a machine are in its region",
            ));
        }
        (None, None) => return Err(ApiError::bad_request("region is needed")),
        (Some(region), None) => {
            let region = state.node().regions.find(&region);
            (region.map_err(|error| ApiError::bad_request(error.to_string()))?.code, None)
        }
        (None, Some(machine)) => {
            let cluster_view = state.node().reader.load();
            let found = cluster_view.machine(machine).filter(|machine| machine.record.app == app);
            let found = found.ok_or_else(|| state.control().machine_not_in_cluster_view())?;
            (found.region, Some((machine, found.node)))
        }
    };
    let candidates = candidates(&state, region).await?;
    let _lock = state.share_locks.lock(org).await;
    let facts = state.facts();
    let share = Share::of_pool(org, candidates.len(), "this region's static egress addresses");
    let taken = facts.egress().filter(|pair| pair.region == region && share.includes(&facts, pair.app));
    share.check(&caller, taken.count() + 1)?;
    let Outcome::Egress(pair) = state.propose(Command::AllocateEgress { app, machine, candidates }).await?
    else {
        return Err(ApiError::internal("the cluster store allocated no addresses and gave no reason"));
    };
    Ok(json(StatusCode::CREATED, &egress_json(&state.facts(), &pair)))
}

/// The pairs that the nodes of the region offer. Those of different nodes alternate, so that the apps are spread over
/// the nodes.
async fn candidates(
    state: &ApiState,
    region: RegionCode,
) -> Result<Vec<(NodeNumber, AddressPair)>, ApiError> {
    let cluster_view = state.node().reader.load();
    let in_region = cluster_view.nodes.iter().filter(|(_, node)| node.record.region == region && node.alive);
    let mut offers = JoinSet::new();
    for (number, node) in in_region {
        let number = *number;
        let name = node.record.name.clone();
        let node = state.node().clone();
        offers.spawn(async move {
            if number == node.number {
                return Some((number, name, node.egress.offer()));
            }
            // The addresses of a node that does not answer can't be allocated now, but those of other nodes can.
            let answer = node.backhaul.ask(number, Query::EgressOffer, OFFER_TIMEOUT).await.ok()?;
            Some((number, name, codec::decode::<EgressOffer>(&answer).ok()?))
        });
    }
    let offers = offers.join_all().await;
    if offers.is_empty() {
        return Err(ApiError::unprocessable(format!("no node runs in {region}")));
    }
    let have_all_answered = offers.iter().all(Option::is_some);
    let mut candidates = Vec::new();
    let mut missing = Vec::new();
    for (number, name, offer) in offers.into_iter().flatten() {
        if offer.isolation == Isolation::Portable {
            return Err(ApiError::unprocessable(format!("{name}: {PORTABLE_HAS_NO_EGRESS}")));
        }
        missing.extend(offer.missing.iter().map(|ip| format!("{ip} ({name})")));
        candidates.extend(offer.pairs.into_iter().enumerate().map(|(index, pair)| (index, number, pair)));
    }
    if candidates.is_empty() && !have_all_answered {
        return Err(ApiError::unavailable(format!(
            "a node in {region} does not answer, and no other node there offers static egress addresses; see `skein status`"
        )));
    }
    if candidates.is_empty() {
        let error = if missing.is_empty() {
            format!(
                "the nodes in {region} have no static egress addresses; add some to `egress_addresses` in their node.toml"
            )
        } else {
            format!(
                "no interface of the servers in {region} has these `egress_addresses`: {}; add them with `ip addr add`",
                missing.join(", ")
            )
        };
        return Err(ApiError::unprocessable(error).with_code("insufficient_capacity"));
    }
    candidates.sort_by_key(|(index, number, _)| (*index, *number));
    Ok(candidates.into_iter().map(|(_, number, pair)| (number, pair)).collect())
}

/// The app, and the IPv4 address of its pair that contains `ip`.
fn pair_of(
    facts: &Facts,
    caller: &Caller,
    app: &str,
    ip: &str,
) -> Result<(skein_model::AppId, Ipv4Addr), ApiError> {
    let app = caller.accessible_app(facts, app)?.id;
    let ip: IpAddr = ip.parse().map_err(|_| ApiError::not_found("egress address"))?;
    let pair = facts.egress_by_address(app, ip).ok_or_else(|| ApiError::not_found("egress address"))?;
    Ok((app, pair.addresses.v4))
}

/// Releases the pair that contains an address.
pub(super) async fn release(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, ip)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let (app, v4) = pair_of(&state.facts(), &caller, &app, &ip)?;
    state.propose(Command::ReleaseEgress { app, v4 }).await?;
    Ok(no_content())
}

/// Lets all Machines of the app in the region use the pair of one Machine.
pub(super) async fn promote(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, ip)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let (app, v4) = pair_of(&state.facts(), &caller, &app, &ip)?;
    state.propose(Command::PromoteEgress { app, v4 }).await?;
    let facts = state.facts();
    let pair =
        facts.egress_by_address(app, v4.into()).ok_or_else(|| ApiError::not_found("egress address"))?;
    Ok(ok(&egress_json(&facts, pair)))
}

/// Connects from a Machine of this node to another host, by IPv6 and IPv4 if its name has both addresses.
pub(super) async fn check(
    State(state): State<ApiState>,
    target: LocalMachine,
    JsonBody(CheckEgress { to }): JsonBody<CheckEgress>,
) -> Result<Response, ApiError> {
    let (host, port) = host_and_port(&to).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let addresses = resolve(&state, &target, host).await?;
    let facts = state.facts();
    if addresses.iter().any(|ip| is_inside(&facts, state.node().number, *ip)) {
        return Err(ApiError::unprocessable(describe_inside(&facts, target.id(), &to)));
    }
    let first = |is_wanted: fn(&IpAddr) -> bool| addresses.iter().copied().find(is_wanted);
    let mut results = Vec::new();
    for ip in [first(IpAddr::is_ipv6), first(IpAddr::is_ipv4)].into_iter().flatten() {
        let to = SocketAddr::new(ip, port);
        let result = connect(&state, target.id(), to).await;
        results.push(EgressCheckJson {
            to,
            source: result.as_ref().ok().copied(),
            error: result.err().map(|error| error.to_string()),
        });
    }
    Ok(ok(&results))
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidDestination {
    #[error("{to} has no port; write for example {example}")]
    NoPort { to: String, example: String },
    #[error("{0:?} is not HOST:PORT, such as db.example.com:5432")]
    Malformed(String),
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{}", .0.join("; "))]
    Denied(Vec<String>),
    #[error(transparent)]
    Failed(#[from] std::io::Error),
    #[error("no answer within {} s", CHECK_TIMEOUT.as_secs())]
    Late,
}

/// Splits `host:port`. An IPv6 address is in brackets.
fn host_and_port(to: &str) -> Result<(&str, u16), InvalidDestination> {
    if let Ok(ip) = to.parse::<IpAddr>() {
        return Err(InvalidDestination::NoPort {
            to: to.to_owned(),
            example: SocketAddr::new(ip, 443).to_string(),
        });
    }
    let Some((host, port)) = to.rsplit_once(':') else {
        return Err(InvalidDestination::NoPort { to: format!("{to:?}"), example: format!("{to}:443") });
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    match port.parse::<u16>() {
        Ok(port) if port > 0 && !host.is_empty() => Ok((host, port)),
        Ok(_) | Err(_) => Err(InvalidDestination::Malformed(to.to_owned())),
    }
}

/// The addresses of a host as the Machine sees them.
async fn resolve(state: &ApiState, machine: &LocalMachine, host: &str) -> Result<Vec<IpAddr>, ApiError> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![ip.to_canonical()]);
    }
    let private_ip = machine.get()?.private_ip.parse::<Ipv6Addr>().ok();
    let client = private_ip.and_then(PrivateAddress::of).ok_or_else(|| ApiError::not_found("machine"))?;
    let mut addresses = Vec::new();
    let mut codes = BTreeSet::new();
    for query_type in [QueryType::Aaaa, QueryType::A] {
        let result = state.node().dns.ask(host, query_type, DnsClient::Member(client)).await;
        let QueryResult { code, answers } = result
            .map_err(|error| ApiError::bad_request(format!("{host:?} is not a valid DNS name: {error}")))?;
        addresses.extend(answers.iter().filter_map(|answer| answer.parse::<IpAddr>().ok()));
        codes.insert(code);
    }
    if addresses.is_empty() {
        let codes: Vec<String> = codes.into_iter().collect();
        return Err(ApiError::unprocessable(format!(
            "{host} has no address: the DNS server answers {}",
            codes.join(", ")
        )));
    }
    Ok(addresses)
}

/// Whether connections of Machines to the address stay inside the cluster.
fn is_inside(facts: &Facts, node: NodeNumber, ip: IpAddr) -> bool {
    let is_private = matches!(ip, IpAddr::V6(ip) if PrivateAddress::of(ip).is_some());
    is_private || facts.is_proxied_at(node, ip)
}

/// Why a connection that stays inside the cluster can't be checked.
fn describe_inside(facts: &Facts, machine: MachineId, to: &str) -> String {
    let text = format!("a connection to {to} stays inside the cluster and has no egress address");
    match facts.egress_of_machine(machine).filter(|pair| pair.addresses.is_simulated()) {
        Some(pair) => {
            format!("{text}; a server that runs as an app (`--external`) sees {}", pair.addresses.v4)
        }
        None => text,
    }
}

async fn connect(state: &ApiState, machine: MachineId, to: SocketAddr) -> Result<IpAddr, ConnectError> {
    let explanation = explain(&state.node().reader.load(), machine, Transport::Tcp, to);
    if let Some(denied) = explanation.filter(|explanation| !explanation.allowed) {
        return Err(ConnectError::Denied(denied.steps));
    }
    let connecting = state.node().egress.source_address(machine, to);
    match tokio::time::timeout(CHECK_TIMEOUT, connecting).await {
        Ok(source) => Ok(source?.ip()),
        Err(_) => Err(ConnectError::Late),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_needs_a_host_and_a_port() {
        assert_eq!(host_and_port("db.example.com:5432"), Ok(("db.example.com", 5_432)));
        assert_eq!(host_and_port("[2001:db8::1]:53"), Ok(("2001:db8::1", 53)));
        for (to, named) in [
            ("10.131.0.9", "10.131.0.9 has no port; write for example 10.131.0.9:443"),
            ("2001:db8::1", "[2001:db8::1]:443"),
            ("db.example.com", "has no port"),
            ("https://db.example.com", "HOST:PORT"),
            ("db.example.com:0", "HOST:PORT"),
            (":80", "HOST:PORT"),
        ] {
            let error = host_and_port(to).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
