//! Creates Machines: chooses the node, and returns once this node's own cluster view has the new Machine, so that the
//! caller can use it at once.

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use serde::Serialize;
use skein_api_types::address_check::check_ports_for_shared_address;
use skein_api_types::machines::CreateMachine;
use skein_machine::Create;
use skein_machine::privileged::Privileged;
use skein_machine::validate::check_and_set_defaults;
use skein_model::facts::{AddressKind, App, IMAGES_LEVEL};
use skein_model::machine::{MachineConfig, MachineJson};
use skein_model::wire::ApiCall;
use skein_model::{AppId, MachineId, NodeNumber, RegionCode};

use super::{leases, naming};
use crate::auth::Caller;
use crate::body::{JsonBody, ok};
use crate::error::ApiError;
use crate::forward::Forwarded;
use crate::images::ImageRequest;
use crate::ips::check_app_ports;
use crate::placement::choose_fit_node;
use crate::volumes::mounts::node_for_new_machine;
use crate::{ApiState, READ_YOUR_WRITES, forward};

/// The environment variable that names the app's primary region.
const PRIMARY_REGION: &str = "PRIMARY_REGION";

/// The new Machine, with the nonce of the lease if the caller requested one.
#[derive(Debug, Serialize)]
struct CreatedMachine {
    #[serde(flatten)]
    machine: MachineJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    nonce: Option<String>,
}

pub(super) async fn create(
    State(state): State<ApiState>,
    caller: Caller,
    Forwarded(forwarded): Forwarded,
    Path(app): Path<String>,
    headers: HeaderMap,
    JsonBody(mut body): JsonBody<CreateMachine>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.clone();
    let config = &check(&state, caller, &app, &mut body)?;
    let primary: Option<RegionCode> = config.env.get(PRIMARY_REGION).and_then(|region| region.parse().ok());
    let own = state.node().number;
    let node = if forwarded {
        own
    } else {
        let preferred_regions: Vec<RegionCode> = primary.into_iter().chain([state.node().region]).collect();
        let requested_region = body.region.as_deref().filter(|region| !region.is_empty());
        match node_for_new_machine(&state, &app, config, requested_region)? {
            Some(node) => node,
            None => {
                let request = ImageRequest { state: &state, caller, headers: &headers, app: &app };
                let unfit = request.unfit_nodes(config).await?;
                let cluster_view = state.node().reader.load();
                choose_fit_node(
                    &cluster_view,
                    &unfit,
                    &state.node().regions,
                    requested_region,
                    &preferred_regions,
                )?
            }
        }
    };
    let name = body.name.clone().filter(|name| !name.is_empty() && !forwarded);
    let naming_leader = name.as_ref().and_then(|_| naming::naming_leader(&state));
    if let Some(naming_leader) = naming_leader.filter(|_| !forward::is_decided_here(&headers)) {
        // Without a region, the other node would choose the one that is nearest to itself.
        let cluster_view = state.node().reader.load();
        body.region = cluster_view.nodes.get(&node).map(|node| node.record.region.to_string());
        let call = forward::call_to_decide(&state, &headers, "POST", target(&app), bytes(&body)?);
        return create_at(&state, app.id, naming_leader, call).await;
    }
    // The name stays reserved until this node's cluster view has the new Machine.
    let _name_guard = match name {
        Some(name) => Some(naming::reserve(&state, &app, &headers, &name).await?),
        None => None,
    };
    if node != own {
        let call = forward::call(&state, &headers, "POST", target(&app), bytes(&body)?);
        return create_at(&state, app.id, node, call).await;
    }
    let created = create_locally(&state, caller, &app, &headers, body).await?;
    wait_until_visible(&state, app.id, created.machine.id).await?;
    Ok(ok(&created))
}

/// Returns the configuration, with its defaults.
fn check(
    state: &ApiState,
    caller: Caller,
    app: &App,
    body: &mut CreateMachine,
) -> Result<MachineConfig, ApiError> {
    let config = body.config.as_mut().ok_or_else(|| ApiError::bad_request("config is needed"))?;
    config.pin_image(None);
    // The Machine's own node checks this too, but that node may run an older version without the check.
    if state.facts().level() < IMAGES_LEVEL || !config.names_image() {
        Privileged::default().updated_by(caller.author(), config, body.user.clone())?;
    }
    check_and_set_defaults(config)?;
    check_public_ports(state, app.id, config)?;
    if body.lsvd {
        return Err(lsvd_not_supported());
    }
    Ok(config.clone())
}

/// Creates a Machine on this node, for a release.
pub(crate) async fn create_here(
    state: &ApiState,
    caller: Caller,
    app: &App,
    headers: &HeaderMap,
    mut body: CreateMachine,
) -> Result<MachineJson, ApiError> {
    check(state, caller, app, &mut body)?;
    Ok(create_locally(state, caller, app, headers, body).await?.machine)
}

fn target(app: &App) -> String {
    format!("/v1/apps/{}/machines", app.name)
}

fn bytes(body: &CreateMachine) -> Result<Bytes, ApiError> {
    let bytes = serde_json::to_vec(body).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Bytes::from(bytes))
}

/// Forwards the call to another node, which creates the Machine or chooses a node for it.
async fn create_at(
    state: &ApiState,
    app: AppId,
    node: NodeNumber,
    call: ApiCall,
) -> Result<Response, ApiError> {
    let timeout = forward::write_timeout(&call.body);
    let answer = forward::ask(state, node, call, timeout).await?;
    if let Ok(created) = forward::parse_json::<MachineJson>(&answer) {
        wait_until_visible(state, app, created.id).await?;
    }
    Ok(forward::response(answer))
}

pub(super) fn lsvd_not_supported() -> ApiError {
    ApiError::not_supported("lsvd (volumes kept in object storage)")
}

/// Refuses a configuration that gives an app its first ports if the app's shared address leads to none of them, and
/// one with a port that an app with a public address may not have.
pub(super) fn check_public_ports(
    state: &ApiState,
    app: AppId,
    config: &MachineConfig,
) -> Result<(), ApiError> {
    let facts = state.facts();
    let addresses = facts.addresses_of(app);
    if (!addresses.is_empty() || facts.uses_shared(app))
        && let Some(app) = facts.app(app)
    {
        check_app_ports(state, app, [config])?;
    }
    if facts.claim_of(app).is_some() || addresses.iter().all(|address| address.kind != AddressKind::SharedV4)
    {
        return Ok(());
    }
    let cluster_view = state.node().reader.load();
    let machines = cluster_view.apps.get(&app).into_iter().flat_map(|app| app.machines.values());
    let configs = machines.filter_map(|machine| machine.config.as_deref()).chain([config]);
    Ok(check_ports_for_shared_address(configs)?)
}

async fn create_locally(
    state: &ApiState,
    caller: Caller,
    app: &App,
    headers: &HeaderMap,
    body: CreateMachine,
) -> Result<CreatedMachine, ApiError> {
    let mut config = body.config.unwrap_or_default();
    ImageRequest { state, caller, headers, app }.pin(&mut config, None).await?;
    let id = caller.if_release(body.skein_id);
    // A node that continues a release may repeat a call that is still under way.
    let _id_guard;
    if let Some(id) = id {
        _id_guard = state.name_locks.lock(app.id, &id.to_string()).await;
        if state.node().machines.app_of(id).is_some_and(|(owner, _)| owner == app.id) {
            return Ok(CreatedMachine { machine: state.node().machines.get(id)?, nonce: None });
        }
    }
    let create = Create {
        id,
        app: app.id,
        app_name: app.name.clone(),
        network: app.network,
        name: body.name.filter(|name| !name.is_empty()),
        skip_launch: body.skip_launch || !config.standbys().is_empty(),
        config,
        author: caller.author(),
        user: body.user,
        cordoned: body.skip_service_registration,
    };
    let machine = state.node().machines.create(create).await?;
    let lease = body.lease_ttl.filter(|ttl| *ttl > 0);
    let version = machine.instance_id.to_string();
    let lease = lease.map(|ttl| leases::take_new(state, machine.id, caller, ttl, String::new(), version));
    Ok(CreatedMachine { machine, nonce: lease.transpose()?.map(|lease| lease.nonce) })
}

/// Waits until this node's own cluster view has the Machine and its configuration, so that the client finds the Machine
/// and its volumes with its next call. The Machine exists even if that times out.
///
/// # Errors
/// 404 when the app was deleted in the meantime. The Machine's node then destroys the Machine.
pub(crate) async fn wait_until_visible(state: &ApiState, app: AppId, id: MachineId) -> Result<(), ApiError> {
    let reader = &state.node().reader;
    let mut versions = reader.watch();
    let exists = || state.facts().app(app).is_some();
    let visible = async {
        let mut was_seen = false;
        while exists() {
            match reader.load().machine(id) {
                Some(machine) if machine.config.is_some() => break,
                Some(_) => was_seen = true,
                // The Machine has been destroyed since.
                None if was_seen => break,
                None => {}
            }
            if versions.changed().await.is_err() {
                break;
            }
        }
    };
    if tokio::time::timeout(READ_YOUR_WRITES, visible).await.is_err() {
        tracing::warn!(machine = %id, "the new Machine and its configuration have not reached this node yet");
    }
    if exists() { Ok(()) } else { Err(ApiError::not_found("app")) }
}
