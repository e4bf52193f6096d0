//! This node's view of the cluster: its status, the nodes and all Machines.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use skein_api_types::certificates::ExpiringJson;
use skein_api_types::{AuthorityJson, NodeJson, STALE_VIEW, SeenMachineJson, StatusJson};
use skein_clock as clock;
use skein_cluster::certificates::root_pem;
use skein_images::manifest::own_architecture;
use skein_model::build::Build;
use skein_model::edges::Unready;
use skein_model::facts::{IMAGES_LEVEL, Node, RELEASES_LEVEL};
use skein_model::machine::EXTERNAL_KEY;
use skein_model::suspicion::Proximity;
use skein_model::{MachineId, NodeNumber};
use skein_node::host_id;
use skein_storage::cluster_store::Outdated;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;
use crate::body::{Params, ok_true};
use crate::error::ApiError;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn status(State(state): State<ApiState>, caller: Caller) -> Response {
    let node = state.node();
    let cluster_store = state.node().cluster_store.status();
    let facts = state.facts();
    let settings =
        facts.settings().map(|settings| (settings.cluster.to_string(), settings.base_domain.clone()));
    let (cluster, base_domain) = settings.unwrap_or_default();
    let expiring = facts
        .expiring_certificates(clock::unix_ms(), node.reader.load().apps_that_need_own_certificates())
        .filter(|(app, _)| app.map_or(caller.is_operator(), |app| caller.can_access_app(app)));
    let expiring = expiring.map(|(app, certificate)| ExpiringJson {
        hostname: certificate.host.to_string(),
        app: app.map(|app| app.name.to_string()).unwrap_or_default(),
        source: certificate.source,
        expires_at: clock::rfc3339(certificate.not_after_ms),
    });
    let own = node.record.borrow().backhaul.ip();
    let is_here = |other: &Arc<Node>| other.backhaul.ip().is_loopback() || other.backhaul.ip() == own;
    ok(&StatusJson {
        node: node.name.clone(),
        region: node.region,
        cluster,
        base_domain,
        isolation: node.isolation.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        snapshot: node.reader.load().version,
        applied: cluster_store.applied,
        leader: cluster_store.leader,
        voters: cluster_store.voters,
        operator: caller.is_operator(),
        expiring: expiring.collect(),
        image_architecture: (facts.level() >= IMAGES_LEVEL).then(|| own_architecture().to_owned()),
        has_releases: facts.level() >= RELEASES_LEVEL,
        has_rollouts: facts.level() >= skein_model::facts::ROLLOUTS_LEVEL,
        remembers_machines: facts.level() >= skein_model::facts::PLACEMENT_LEVEL,
        missing: state.control().missing(caller),
        crowded: state.control().crowded(caller),
        computer: host_id::read().filter(|_| facts.nodes().all(is_here)),
        backup_trouble: facts
            .backup_plan()
            .filter(|_| caller.is_operator())
            .and_then(|plan| skein_backups::trouble(plan, clock::unix_ms())),
    })
}

/// Tells a load balancer whether to send clients to this node.
pub(super) async fn ready(State(state): State<ApiState>) -> Result<Response, ApiError> {
    let node = state.node();
    let outdated = node
        .cluster_store
        .outdated()
        .filter(|outdated| matches!(outdated, Outdated::Restored | Outdated::Diverged(_)));
    let lacks_cluster_store = state.facts().node(node.number).is_none();
    if let Some(outdated) = outdated.or(lacks_cluster_store.then_some(Outdated::NeverReceived)) {
        return Err(ApiError::unavailable(node.cluster_store.explain(&outdated)));
    }
    Err(ApiError::unavailable(match node.unready() {
        None => return Ok(ok_true()),
        Some(Unready::Starting) => "this node is starting",
        Some(Unready::Draining) => "this node drains",
        Some(Unready::Stale) => "this node's view of the cluster is not updated",
        Some(other) => other.words().1,
    }))
}

/// Returns the certificate of the CA for apps. It is public.
pub(super) async fn authority(State(state): State<ApiState>) -> Result<Response, ApiError> {
    let facts = state.facts();
    let unavailable = || {
        let error = "the cluster has no certificate authority for apps yet: its cluster store has no leader, or this node is behind";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error)
    };
    Ok(ok(&AuthorityJson { pem: root_pem(facts.app_authority().ok_or_else(unavailable)?) }))
}

/// Lists all nodes of the cluster, by number. A lost node that gossip no longer knows is listed as dead.
pub(super) async fn nodes(State(state): State<ApiState>) -> Response {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let cluster_store = state.node().cluster_store.status();
    let role = |number: NodeNumber| {
        if cluster_store.leader == Some(number) {
            "leader"
        } else if cluster_store.voters.contains(&number) {
            "voter"
        } else {
            "learner"
        }
    };
    // This node's own `trouble` can't reach its cluster view while that is stale.
    let is_stale = state.node().publish_status.is_stale(clock::monotonic_ms());
    let edges = state.node().edges.current();
    let nodes = facts.nodes().map(|node| {
        let number = node.number;
        let view = cluster_view.nodes.get(&node.number);
        NodeJson {
            number,
            name: node.name.clone(),
            region: view.map_or(node.region, |view| view.record.region),
            alive: view.is_some_and(|view| view.alive),
            draining: view.is_some_and(|view| view.record.draining),
            suspect: state.node().peers.suspect(number),
            registry: role(number).to_owned(),
            trouble: match is_stale && number == state.node().number {
                true => Some(STALE_VIEW.to_owned()),
                false => view.and_then(|view| view.trouble.clone()),
            },
            disk: view.and_then(|view| view.disk),
            room: view.and_then(|view| view.room),
            machines: view.map_or(0, |view| view.machines.len()),
            rtt_ms: state.node().peers.rtt(number).as_secs_f64() * 1e3,
            // Port 0 means an unknown API address.
            api: view.map_or_else(|| SocketAddr::new(node.backhaul.ip(), 0), |view| view.record.api),
            api_tls: facts.entrance(number).and_then(|entrance| entrance.api),
            edge: edges.availability(number),
            build: view.map(|view| Build::from_record(&view.record.build, facts.level())).unwrap_or_default(),
        }
    });
    ok(&nodes.collect::<Vec<_>>())
}

/// Lists all Machines of this node's cluster view that the caller can see. The parameter `id` selects a single Machine.
pub(super) async fn machines(
    State(state): State<ApiState>,
    caller: Caller,
    params: Params,
) -> Result<Response, ApiError> {
    let selected: Option<MachineId> = params.get("id").map(str::parse).transpose().map_err(|error| {
        // No Machine can have a malformed id. The error tells the caller why.
        ApiError::bad_request(format!("{error}"))
    })?;
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let machines = cluster_view.nodes.values().flat_map(|node| node.machines.values());
    let machines = machines.filter(|machine| !facts.is_destroyed(machine.record.id));
    let unix_ms = clock::unix_ms();
    let monotonic_ms = clock::monotonic_ms();
    let visible_machines =
        machines.filter(|machine| selected.is_none_or(|id| machine.record.id == id)).filter_map(|machine| {
            let app = facts.app(machine.record.app);
            let is_visible = app.map_or(caller.is_operator(), |app| caller.can_access_app(app));
            is_visible.then(|| SeenMachineJson {
                id: machine.record.id,
                app: app.map(|app| app.name.clone()),
                group: Some(machine.record.group.clone()),
                node: machine.node,
                region: machine.region,
                state: machine.record.state,
                healthy: machine.record.healthy,
                cordoned: machine.record.cordoned,
                changed_ms: machine.record.changed_ms,
                seen_ms: unix_ms.saturating_sub(monotonic_ms.saturating_sub(machine.seen_ms)),
                configured: machine.config.is_some(),
                external: machine
                    .last_config()
                    .is_some_and(|config| config.metadata.contains_key(EXTERNAL_KEY)),
                network: app.map(|app| app.network),
            })
        });
    Ok(ok(&visible_machines.collect::<Vec<_>>()))
}

/// Responds once every live node has seen everything that any of them knew when the call began. With the parameter
/// `gossip_only`, the cluster store is left out. With `app`, slow nodes without Machines of that app are.
pub(super) async fn barrier(
    State(state): State<ApiState>,
    caller: Caller,
    params: Params,
) -> Result<Response, ApiError> {
    let passed = if let Some(app) = params.get("app") {
        let app = caller.accessible_app(&state.facts(), app)?.id;
        state.control().barrier_for(app, BARRIER_TIMEOUT).await
    } else if params.flag("gossip_only") {
        state.node().convergence().gossip_barrier(BARRIER_TIMEOUT).await
    } else {
        state.node().convergence().barrier(BARRIER_TIMEOUT).await
    };
    passed.map_err(|error| ApiError::too_late(format!("{error:#}")))?;
    Ok(ok_true())
}
