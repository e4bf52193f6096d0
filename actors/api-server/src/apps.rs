//! `/v1/apps`: creates, lists and destroys apps.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use skein_api_types::apps::{AppJson, AppList, CreateApp, CreatedApp, OrgInfo};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{App, Command, Facts, Outcome};
use skein_model::{AppId, AppName, NetworkName};

use super::ApiState;
use super::auth::Caller;
use super::body::{JsonBody, Params, json, ok};
use super::error::ApiError;
use super::route::{Access, Route, delete, get, post};

/// How long the destruction of an app waits until the app's Machines are gone.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    vec![
        get("/v1/apps", Token, list),
        post("/v1/apps", Token, create),
        get("/v1/apps/{app}", Machine, show),
        delete("/v1/apps/{app}", Token, destroy),
    ]
}

fn app_json(facts: &Facts, cluster_view: &ClusterView, app: &App) -> AppJson {
    let machines = cluster_view.apps.get(&app.id).map_or(0, |view| view.machines.len());
    let org = facts.org(app.org);
    AppJson {
        id: app.id.to_string(),
        name: app.name.clone(),
        status: if machines == 0 { "pending" } else { "deployed" }.to_owned(),
        machine_count: machines,
        volume_count: facts.volumes_of(app.id).count(),
        network: facts.network(app.network).map(|network| network.name.to_string()).unwrap_or_default(),
        organization: OrgInfo {
            name: org.map(|org| org.name.clone()).unwrap_or_default(),
            slug: org.map(|org| org.slug.to_string()).unwrap_or_default(),
        },
    }
}

async fn list(State(state): State<ApiState>, caller: Caller, params: Params) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    let org = caller.org(&facts, params.get("org_slug"))?.id;
    // Only databases that the platform manages have roles, so a filter by role matches no app.
    let is_any_role = params.get("app_role").is_none();
    let of_org = facts.apps().filter(|app| app.org == org && is_any_role);
    let apps: Vec<AppJson> = of_org.map(|app| app_json(&facts, &cluster_view, app)).collect();
    Ok(ok(&AppList { total_apps: apps.len(), apps }))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let cluster_view = state.node().reader.load();
    Ok(ok(&app_json(&facts, &cluster_view, caller.app(&facts, &app)?)))
}

async fn create(
    State(state): State<ApiState>,
    caller: Caller,
    JsonBody(body): JsonBody<CreateApp>,
) -> Result<Response, ApiError> {
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    if body.enable_subdomains {
        return Err(ApiError::not_supported("enable_subdomains"));
    }
    let name = non_empty(body.name).ok_or_else(|| ApiError::bad_request("name is needed"))?;
    let name: AppName = name.parse().map_err(|error| ApiError::unprocessable(format!("{error}")))?;
    let network = match non_empty(body.network) {
        Some(network) => network.parse().map_err(|error| ApiError::unprocessable(format!("{error}")))?,
        None => NetworkName::default_network(),
    };
    let org = caller.org(&state.facts(), non_empty(body.org_slug).as_deref())?.id;
    // Nodes take an app that is older than the cluster for one of another cluster, and never destroy its Machines.
    let cluster_ms = state.facts().settings().map_or(0, |settings| settings.cluster.timestamp_ms());
    let id = AppId::generate(clock::unix_ms().max(cluster_ms), &mut Entropy::default());
    let Outcome::App(app) =
        state.propose(Command::CreateApp { id, name, org, network: network.clone() }).await?
    else {
        return Err(ApiError::internal("the cluster store did not create the app and gave no reason"));
    };
    // This node's copy of the cluster store may not have a new network yet.
    let shown = AppJson {
        network: network.to_string(),
        ..app_json(&state.facts(), &state.node().reader.load(), &app)
    };
    let created = CreatedApp { app: shown, created_at: app.created_ms };
    Ok(json(StatusCode::CREATED, &created))
}

/// Destroys the app. Each node then destroys its Machines of the app; an unreachable node does so when it is back.
///
/// The response is sent once every live node knows of the deletion, so that none creates another Machine, and the app's
/// Machines on live nodes are gone, or after [`DESTROY_TIMEOUT`].
async fn destroy(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let id = caller.app(&state.facts(), &app)?.id;
    state.propose(Command::DestroyApp { id }).await?;
    let reader = &state.node().reader;
    let machines_gone = async {
        if let Err(error) = state.node().convergence().barrier(DESTROY_TIMEOUT).await {
            tracing::warn!(
                app,
                error = format!("{error:#}"),
                "some nodes do not know yet that the app was destroyed"
            );
        }
        let mut versions = reader.watch();
        while exists_on_live_node(&reader.load(), id) && versions.changed().await.is_ok() {}
    };
    if tokio::time::timeout(DESTROY_TIMEOUT, machines_gone).await.is_err() {
        tracing::warn!(app, "the app was destroyed, but some of its Machines still exist");
    }
    Ok(json(StatusCode::ACCEPTED, &serde_json::json!({ "ok": true })))
}

fn exists_on_live_node(cluster_view: &ClusterView, app: AppId) -> bool {
    let mut alive = cluster_view.nodes.values().filter(|node| node.alive);
    alive.any(|node| node.machines.values().any(|machine| machine.record.app == app))
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{Proposal, Volume};
    use skein_model::{NodeNumber, OrgId};
    use ulid::Ulid;

    use super::*;

    const APP: AppId = AppId(Ulid(2));

    fn volume(id: &str, is_destroyed: bool) -> Command {
        let volume = Volume {
            id: id.parse().unwrap(),
            app: APP,
            node: NodeNumber(1),
            name: "data".parse().unwrap(),
            size_gb: 1,
            snapshot_retention: 5,
            auto_backup: true,
            created_ms: 0,
            is_destroyed,
        };
        Command::PutVolume { volume }
    }

    #[test]
    fn app_json_counts_the_volumes_that_are_not_destroyed() {
        let org = OrgId(Ulid(1));
        let commands = [
            Command::AddFirstNode {
                name: "iad-1".parse().unwrap(),
                region: "iad".parse().unwrap(),
                key: [1; 32],
                backhaul: "127.0.0.1:1".parse().unwrap(),
            },
            Command::CreateOrg { id: org, slug: "shop".parse().unwrap(), name: "Shop".to_owned() },
            Command::CreateApp {
                id: APP,
                name: "till".parse().unwrap(),
                org,
                network: NetworkName::default_network(),
            },
            volume("vol_000000000001", false),
            volume("vol_000000000002", false),
            volume("vol_000000000003", true),
        ];
        let mut facts = Facts::default();
        for (request, command) in (1..).zip(commands) {
            facts.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
        }
        let app = app_json(&facts, &ClusterView::default(), facts.app(APP).unwrap());
        assert_eq!(
            serde_json::to_value(app).unwrap(),
            serde_json::json!({
                "id": APP.to_string(), "name": "till", "status": "pending", "machine_count": 0, "volume_count": 2,
                "network": "default", "organization": { "name": "Shop", "slug": "shop" },
            })
        );
    }
}
