//! `/v1/apps/{app}/ip_assignments`: the public and private (Flycast) addresses of an app.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use skein_api_types::address_check::{check_ports_for_flycast_address, check_ports_for_shared_address};
use skein_cluster::clock;
use skein_model::facts::{Address, AddressKind, App, Command, Facts, FlycastAddress, Outcome};
use skein_model::machine::MachineConfig;
use skein_model::region::{RegionCode, Regions};
use skein_model::{AppId, NetworkId, NetworkName, OrgSlug};

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, no_content, ok};
use super::error::ApiError;
use super::routes::{Access, Route, delete, get, post};

/// The region of an address that is not bound to one.
const GLOBAL: &str = "global";

/// The routes for addresses.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps/{app}/ip_assignments", Machine, list),
        post("/v1/apps/{app}/ip_assignments", Token, allocate),
        delete("/v1/apps/{app}/ip_assignments/{ip}", Token, release),
    ]
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AllocateRequest {
    #[serde(rename = "type")]
    kind: String,
    region: String,
    service_name: String,
    network: String,
    org_slug: String,
}

/// The type of an address in requests.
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

/// The address that a request asks for.
#[derive(Debug, PartialEq, Eq)]
enum RequestedAddress {
    Public(AddressKind),
    Flycast { region: Option<RegionCode> },
}

impl AllocateRequest {
    fn check(&self, regions: &Regions) -> Result<RequestedAddress, ApiError> {
        let address_type = AddressType::parse(&self.kind)?;
        if !self.service_name.is_empty() {
            return Err(ApiError::not_supported("service_name"));
        }
        let region = Some(self.region.as_str()).filter(|region| !matches!(*region, "" | GLOBAL));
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
        if !self.network.is_empty() || !self.org_slug.is_empty() {
            return Err(ApiError::bad_request("network and org_slug are for private addresses only"));
        }
        Ok(RequestedAddress::Public(kind))
    }

    /// The network that gets a private address: by default the network `default` of the app's organization, also for
    /// an app in another network.
    fn network(&self, facts: &Facts, caller: Caller, app: &App) -> Result<NetworkId, ApiError> {
        let org = match self.org_slug.as_str() {
            "" => app.org,
            slug => caller.org(facts, Some(slug))?.id,
        };
        let default = NetworkName::default_network();
        let name = if self.network.is_empty() { default.as_str() } else { &self.network };
        let network = facts.network_by_name(org, name);
        Ok(network.ok_or_else(|| ApiError::bad_request("network not found"))?.id)
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct IpJson {
    ip: IpAddr,
    region: String,
    service_name: &'static str,
    shared: bool,
    created_at: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// The network that can use a private address. Public addresses have none.
    network: Option<NetworkJson>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct NetworkJson {
    name: NetworkName,
    org_slug: Option<OrgSlug>,
}

impl From<&Address> for IpJson {
    fn from(address: &Address) -> Self {
        Self {
            ip: address.ip,
            region: GLOBAL.to_owned(),
            service_name: "",
            shared: address.kind == AddressKind::SharedV4,
            created_at: clock::rfc3339(address.created_ms),
            kind: match address.kind {
                AddressKind::V4 => "v4",
                AddressKind::V6 => "v6",
                AddressKind::SharedV4 => "shared_v4",
            },
            network: None,
        }
    }
}

impl IpJson {
    fn of_flycast(facts: &Facts, address: &FlycastAddress) -> Self {
        let network = facts.network(address.network);
        Self {
            ip: address.ip().into(),
            region: address.region.map_or_else(|| GLOBAL.to_owned(), |region| region.to_string()),
            service_name: "",
            shared: false,
            created_at: clock::rfc3339(address.created_ms),
            kind: "private_v6",
            network: network.map(|network| NetworkJson {
                name: network.name.clone(),
                org_slug: facts.org(network.org).map(|org| org.slug.clone()),
            }),
        }
    }
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let public = facts.addresses_of(app).into_iter().map(|address| IpJson::from(&**address));
    let private = facts.flycast_of(app).into_iter().map(|address| IpJson::of_flycast(&facts, address));
    let ips: Vec<IpJson> = public.chain(private).collect();
    Ok(ok(&serde_json::json!({ "ips": ips })))
}

async fn allocate(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    JsonBody(request): JsonBody<AllocateRequest>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let kind = match request.check(&state.node().regions)? {
        RequestedAddress::Public(kind) => kind,
        RequestedAddress::Flycast { region } => {
            let network = request.network(&facts, caller, app)?;
            check_ports_for_flycast_address(configs(&state, app.id).iter().map(|config| &**config))?;
            let command = Command::AllocateFlycast { app: app.id, network, region };
            let Outcome::Flycast(address) = state.propose(command).await? else {
                return Err(ApiError::internal("the registry allocated no address and gave no reason"));
            };
            return Ok(ok(&IpJson::of_flycast(&facts, &address)));
        }
    };
    check_app_ports(&state, app, configs(&state, app.id).iter().map(|config| &**config))?;
    let app = app.id;
    if kind == AddressKind::SharedV4 {
        check_ports_for_shared_address(configs(&state, app).iter().map(|config| &**config))?;
    }
    let Outcome::Address(address) = state.propose(Command::Allocate { app, kind }).await? else {
        return Err(ApiError::internal("the registry allocated no address and gave no reason"));
    };
    Ok(ok(&IpJson::from(&address)))
}

/// Refuses configurations with a port that this node does not open for the app.
pub(super) fn check_app_ports<'a>(
    state: &ApiState,
    app: &App,
    configs: impl IntoIterator<Item = &'a MachineConfig>,
) -> Result<(), ApiError> {
    let Some(allowed) = &state.node().app_ports else { return Ok(()) };
    let is_tenant = state.facts().is_tenant(app.org);
    match configs.into_iter().find_map(|config| allowed.first_refused(config, is_tenant)) {
        None => Ok(()),
        Some(port) => Err(ApiError::forbidden(format!(
            "app {} can't have the public port {port} on node {}; choose another port, or ask the operator to list it \
             in `app_ports` of node.toml",
            app.name,
            state.node().name
        ))),
    }
}

/// The known configurations of an app's Machines.
fn configs(state: &ApiState, app: AppId) -> Vec<Arc<MachineConfig>> {
    let snapshot = state.node().reader.load();
    let machines = snapshot.apps.get(&app).into_iter().flat_map(|app| app.machines.values());
    machines.filter_map(|machine| machine.config.clone()).collect()
}

async fn release(
    State(state): State<ApiState>,
    caller: Caller,
    Path((app, ip)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    let ip: IpAddr = ip.parse().map_err(|_| ApiError::not_found("ip address"))?;
    let command = match ip {
        IpAddr::V6(v6) if facts.flycast_at(ip).is_some_and(|address| address.app == app) => {
            Command::ReleaseFlycast { app, ip: v6 }
        }
        IpAddr::V4(_) | IpAddr::V6(_) if facts.addresses_of(app).iter().any(|address| address.ip == ip) => {
            Command::Release { app, ip }
        }
        IpAddr::V4(_) | IpAddr::V6(_) => return Err(ApiError::not_found("ip address")),
    };
    state.propose(command).await?;
    Ok(no_content())
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[test]
    fn address_json_has_the_members_that_clients_read() {
        let address = Address {
            ip: "203.0.113.1".parse().unwrap(),
            app: skein_model::AppId(ulid::Ulid(1)),
            kind: AddressKind::SharedV4,
            created_ms: 0,
        };
        assert_eq!(
            serde_json::to_value(IpJson::from(&address)).unwrap(),
            serde_json::json!({
                "ip": "203.0.113.1", "region": "global", "service_name": "", "shared": true,
                "created_at": "1970-01-01T00:00:00Z", "type": "shared_v4", "network": null,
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
        let refused = |body| {
            serde_json::from_value::<AllocateRequest>(body).unwrap().check(&regions).unwrap_err().message
        };
        for (name, value) in [("region", "iad"), ("service_name", "web"), ("network", "n"), ("org_slug", "o")]
        {
            let error = refused(serde_json::json!({ "type": "v6", name: value }));
            assert!(error.contains(name), "{error}");
        }
        let flyctl = serde_json::json!({"type": "v6", "region": "global", "org_slug": "", "network": ""});
        assert_eq!(
            serde_json::from_value::<AllocateRequest>(flyctl).unwrap().check(&regions).unwrap(),
            RequestedAddress::Public(AddressKind::V6)
        );
        let nowhere = serde_json::json!({"type": "private_v6", "region": "nowhere"});
        assert!(refused(nowhere).contains("nowhere"));
    }
}
