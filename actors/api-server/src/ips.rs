//! `/v1/apps/{app}/ip_assignments`: the public and private (Flycast) addresses of an app.

mod claims;
mod pools;
mod reach;
mod servers;

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use skein_api_types::address_check::{check_ports_for_flycast_address, check_ports_for_shared_address};
use skein_api_types::ips::{AllocateIp, IpJson, IpList, IpNetwork, OnServers, PRIVATE};
use skein_clock as clock;
use skein_model::facts::{AddressKind, Allocation, App, Command, Facts, FlycastAddress, Outcome};
use skein_model::machine::MachineConfig;
use skein_model::region::{RegionCode, Regions};
use skein_model::{AppId, NetworkId, NetworkName};

pub(crate) use self::claims::ports_of;
use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, Params, no_content, ok};
use super::certificates::add_own_name;
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post};
use super::shares::Share;

/// The region of an address that is not bound to one.
const GLOBAL: &str = "global";

pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Operator, Token};
    vec![
        get("/v1/apps/{app}/ip_assignments", Machine, list),
        post("/v1/apps/{app}/ip_assignments", Token, allocate),
        delete("/v1/apps/{app}/ip_assignments/{ip}", Token, release),
        get("/skein/v1/apps/{app}/reach", Token, reach::reach),
        post("/skein/v1/apps/{app}/port_trial", Token, servers::try_ports).reads(),
        get("/skein/v1/address_pools", Token, pools::list).serves_one_app(),
        post("/skein/v1/address_pools/add", Operator, pools::add),
        post("/skein/v1/address_pools/remove", Operator, pools::remove),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressType {
    Public(AddressKind),
    /// A Flycast address.
    Private,
}

impl AddressType {
    fn parse(text: &str) -> Result<Self, ApiError> {
        match text {
            "v4" => Ok(Self::Public(AddressKind::V4)),
            "v6" => Ok(Self::Public(AddressKind::V6)),
            "shared_v4" => Ok(Self::Public(AddressKind::SharedV4)),
            "private_v6" => Ok(Self::Private),
            other => Err(ApiError::bad_request(format!(
                "type must be one of v4, v6, shared_v4 and private_v6, not {other:?}"
            ))),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum RequestedAddress {
    Public(AddressKind),
    Flycast { region: Option<RegionCode> },
}

fn check_request(request: &AllocateIp, regions: &Regions) -> Result<RequestedAddress, ApiError> {
    let address_type = AddressType::parse(&request.kind)?;
    if request.claim && address_type != AddressType::Public(AddressKind::V4) {
        return Err(ApiError::bad_request("claim is for the type v4 only"));
    }
    if !request.service_name.is_empty() {
        return Err(ApiError::not_supported("service_name"));
    }
    let region = Some(request.region.as_str()).filter(|region| !matches!(*region, "" | GLOBAL));
    let kind = match address_type {
        AddressType::Public(kind) => kind,
        AddressType::Private => {
            let region = region.map(|region| regions.find(region)).transpose();
            let region = region.map_err(|error| ApiError::bad_request(error.to_string()))?;
            return Ok(RequestedAddress::Flycast { region: region.map(|region| region.code) });
        }
    };
    if region.is_some() {
        return Err(ApiError::not_supported("region (public addresses are global)"));
    }
    if !request.network.is_empty() || !request.org_slug.is_empty() {
        return Err(ApiError::bad_request("network and org_slug are for private addresses only"));
    }
    Ok(RequestedAddress::Public(kind))
}

/// The network that gets a private address: by default the network `default` of the app's organization, also for
/// an app in another network.
fn requested_network(
    request: &AllocateIp,
    facts: &Facts,
    caller: Caller,
    app: &App,
) -> Result<NetworkId, ApiError> {
    let org = match request.org_slug.as_str() {
        "" => app.org,
        slug => caller.org(facts, Some(slug))?.id,
    };
    let default = NetworkName::default_network();
    let name = if request.network.is_empty() { default.as_str() } else { &request.network };
    let network = facts.network_by_name(org, name);
    Ok(network.ok_or_else(|| ApiError::bad_request("network not found"))?.id)
}

fn public_json(facts: &Facts, app: AppId, allocation: &Allocation) -> IpJson {
    let kind = match allocation.kind {
        AddressKind::V4 => "v4",
        AddressKind::V6 => "v6",
        AddressKind::SharedV4 => "shared_v4",
    };
    let claim = if allocation.is_claim { facts.claim_of(app) } else { None };
    IpJson {
        ip: allocation.ips[0],
        region: GLOBAL.to_owned(),
        service_name: String::new(),
        shared: allocation.kind == AddressKind::SharedV4,
        created_at: clock::rfc3339(allocation.created_ms),
        kind: kind.to_owned(),
        network: None,
        on_servers: OnServers {
            further_ips: allocation.ips[1..].to_vec(),
            claimed_ports: claim.map(|claim| claim.ports.iter().map(ToString::to_string).collect()),
            note: None,
            is_placeholder: !facts.is_reachable(allocation.ips[0]),
        },
    }
}

fn flycast_json(facts: &Facts, address: &FlycastAddress) -> IpJson {
    let network = facts.network(address.network).and_then(|network| {
        Some(IpNetwork { name: network.name.clone(), org_slug: facts.org(network.org)?.slug.clone() })
    });
    IpJson {
        ip: address.ip().into(),
        region: address.region.map_or_else(|| GLOBAL.to_owned(), |region| region.to_string()),
        service_name: String::new(),
        shared: false,
        created_at: clock::rfc3339(address.created_ms),
        kind: PRIVATE.to_owned(),
        on_servers: OnServers::default(),
        network,
    }
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let public = facts.allocations(app).into_iter().map(|allocation| public_json(&facts, app, &allocation));
    let stored = facts.addresses_of(app).into_iter().map(|address| address.ip);
    let placeholders = stored.filter(|ip| !facts.is_reachable(*ip)).collect();
    let private = facts.flycast_of(app).into_iter().map(|address| flycast_json(&facts, address));
    Ok(ok(&IpList { ips: public.chain(private).collect(), placeholders }))
}

async fn allocate(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<AllocateIp>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let kind = match check_request(&request, &state.node().regions)? {
        RequestedAddress::Public(kind) => kind,
        RequestedAddress::Flycast { region } => {
            let network = requested_network(&request, &facts, caller, app)?;
            check_ports_for_flycast_address(configs(&state, app.id).iter().map(|config| &**config))?;
            let command = Command::AllocateFlycast { app: app.id, network, region };
            let Outcome::Flycast(address) = state.propose(command).await? else {
                return Err(ApiError::internal("the cluster store allocated no address and gave no reason"));
            };
            return Ok(ok(&flycast_json(&facts, &address)));
        }
    };
    state.control().check_app_ports(app, configs(&state, app.id).iter().map(|config| &**config))?;
    let ports = ports_of(&state, app.id)?;
    if kind == AddressKind::SharedV4 {
        check_ports_for_shared_address(configs(&state, app.id).iter().map(|config| &**config))?;
        claims::check_unclaimed(&facts, app.id, ports.iter().filter(|range| range.is_by_name()))?;
    }
    let lacks_pool =
        claims::allows_claims(&facts) && !facts.reachable_pools().iter().any(|pool| pool.addr().is_ipv4());
    let allocation = if kind == AddressKind::V4 && (request.claim || lacks_pool) {
        claims::claim(&state, &caller, &headers, app, &ports).await?
    } else {
        allocate_public(&state, &caller, app, kind).await?
    };
    add_own_name(&state, app, &ports).await;
    let facts = state.facts();
    let mut json = public_json(&facts, app.id, &allocation);
    json.on_servers.note = note(&facts, app, &allocation);
    Ok(ok(&json))
}

/// The organization's share of the pools for a kind of address. `None` for the shared address.
fn share_of(facts: &Facts, app: &App, kind: AddressKind) -> Option<Share> {
    let pools = facts.pools()?;
    match kind {
        AddressKind::SharedV4 => None,
        AddressKind::V4 => {
            let size = pools.v4.iter().map(|pool| pool.hosts().size_hint().0).sum();
            Some(Share::of_pool(app.org, size, "dedicated IPv4 addresses"))
        }
        AddressKind::V6 => Some(Share::of_pool(app.org, pools.v6.hosts().size_hint().0, "IPv6 addresses")),
    }
}

async fn allocate_public(
    state: &ApiState,
    caller: &Caller,
    app: &App,
    kind: AddressKind,
) -> Result<Allocation, ApiError> {
    let _lock = state.share_locks.lock(app.org).await;
    let facts = state.facts();
    if let Some(share) = share_of(&facts, app, kind) {
        let taken =
            facts.addresses().filter(|address| address.kind == kind && share.includes(&facts, address.app));
        share.check(caller, taken.count() + 1)?;
    }
    let outcome = state.propose(Command::Allocate { app: app.id, kind }).await.map_err(|mut error| {
        if kind == AddressKind::V4
            && claims::allows_claims(&facts)
            && error.status == StatusCode::UNPROCESSABLE_ENTITY
        {
            error.message += "; add one with `skein ips pool add`, or use ports of the servers with --claim";
        }
        error
    })?;
    let Outcome::Address(address) = outcome else {
        return Err(ApiError::internal("the cluster store allocated no address and gave no reason"));
    };
    let ips = if kind == AddressKind::SharedV4 { facts.shared_addresses() } else { vec![address.ip] };
    Ok(Allocation { kind, ips, is_claim: false, created_ms: address.created_ms })
}

/// What the user has to know about a new allocation.
fn note(facts: &Facts, app: &App, allocation: &Allocation) -> Option<String> {
    let name = &app.name;
    let ip = allocation.ips[0];
    Some(if allocation.is_claim && facts.claim_of(app.id)?.ports.is_empty() {
        format!(
            "{name} shares these addresses by host name; repeat the command when it has a port for raw TCP or UDP"
        )
    } else if allocation.is_claim {
        format!("{name} has these ports for itself on all servers; open them in your firewalls")
    } else if !facts.is_reachable(ip) {
        format!(
            "warning: no client reaches {name} at a new address: the cluster has no pool for it (`skein ips pool add`)"
        )
    } else if allocation.kind != AddressKind::SharedV4 && !facts.has_name_server() {
        format!("give {name}.{} a DNS record with {ip}", facts.settings()?.base_domain)
    } else {
        return None;
    })
}

/// The known configurations of an app's Machines.
fn configs(state: &ApiState, app: AppId) -> Vec<Arc<MachineConfig>> {
    let cluster_view = state.node().reader.load();
    let machines = cluster_view.apps.get(&app).into_iter().flat_map(|app| app.machines.values());
    machines.filter_map(|machine| machine.config.clone()).collect()
}

async fn release(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, ip)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let ip: IpAddr = ip.parse().map_err(|_| ApiError::not_found("ip address"))?;
    let command = match ip {
        IpAddr::V6(v6) if facts.flycast_at(ip).is_some_and(|address| address.app == app) => {
            Command::ReleaseFlycast { app, ip: v6 }
        }
        IpAddr::V4(_) | IpAddr::V6(_) => release_public(&facts, app, ip, params.get("type").unwrap_or(""))?,
    };
    state.propose(command).await?;
    Ok(no_content())
}

/// An app can have the servers' addresses both as shared ones and by a claim. `kind` then says which one goes.
fn release_public(facts: &Facts, app: AppId, ip: IpAddr, kind: &str) -> Result<Command, ApiError> {
    let wanted = if kind.is_empty() { None } else { Some(AddressType::parse(kind)?) };
    let is_wanted = |kind| wanted.is_none_or(|wanted| wanted == AddressType::Public(kind));
    let is_shared = facts.shared_addresses().contains(&ip);
    let stored = facts.addresses_of(app).into_iter().find(|address| {
        is_wanted(address.kind) && (address.ip == ip || (is_shared && address.kind == AddressKind::SharedV4))
    });
    let claim = if is_shared && is_wanted(AddressKind::V4) { facts.claim_of(app) } else { None };
    match (stored, claim) {
        (Some(_), Some(claim)) if !claim.ports.is_empty() => Err(ApiError::conflict(format!(
            "the app both shares {ip} and has claimed ports there; choose with the type shared_v4 or v4"
        ))),
        (Some(address), _) => Ok(Command::Release { app, ip: address.ip }),
        (None, Some(_)) => Ok(Command::ReleasePorts { app }),
        (None, None) => Err(ApiError::not_found("ip address")),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[test]
    fn address_json_has_the_members_that_clients_read() {
        let address = Allocation {
            ips: vec!["203.0.113.1".parse().unwrap()],
            is_claim: false,
            kind: AddressKind::SharedV4,
            created_ms: 0,
        };
        assert_eq!(
            serde_json::to_value(public_json(&Facts::default(), AppId(ulid::Ulid(1)), &address)).unwrap(),
            serde_json::json!({
                "ip": "203.0.113.1", "region": "global", "service_name": "", "shared": true,
                "created_at": "1970-01-01T00:00:00Z", "type": "shared_v4",
            })
        );
    }

    #[test]
    fn unknown_address_types_are_refused() {
        assert_eq!(AddressType::parse("v6").unwrap(), AddressType::Public(AddressKind::V6));
        assert_eq!(AddressType::parse("private_v6").unwrap(), AddressType::Private);
        assert_eq!(AddressType::parse("v5").unwrap_err().status, StatusCode::BAD_REQUEST);
        assert_eq!(AddressType::parse("").unwrap_err().status, StatusCode::BAD_REQUEST);
    }

    #[test]
    fn unsupported_address_options_are_refused_by_name() {
        let regions = Regions::default();
        let refused =
            |body| check_request(&serde_json::from_value(body).unwrap(), &regions).unwrap_err().message;
        for (name, value) in [("region", "iad"), ("service_name", "web"), ("network", "n"), ("org_slug", "o")]
        {
            let error = refused(serde_json::json!({ "type": "v6", name: value }));
            assert!(error.contains(name), "{error}");
        }
        let flyctl = serde_json::json!({"type": "v6", "region": "global", "org_slug": "", "network": ""});
        assert_eq!(
            check_request(&serde_json::from_value(flyctl).unwrap(), &regions).unwrap(),
            RequestedAddress::Public(AddressKind::V6)
        );
        let nowhere = serde_json::json!({"type": "private_v6", "region": "nowhere"});
        assert!(refused(nowhere).contains("nowhere"));
    }
}
