//! The routes for releases. A call only records a release, and a node then carries it out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use skein_api_types::releases::{Change, ReleaseJson, Target};
use skein_clock as clock;
use skein_model::NodeName;
use skein_model::facts::{ADDRESSES_LEVEL, Facts, Release, SecretsChange};
use skein_model::machine::DIRECTORY_KEY;
use skein_model::service::ServicePorts;

use crate::auth::Caller;
use crate::body::{JsonBody, Params, ok, ok_true};
use crate::certificates::add_own_name;
use crate::error::ApiError;
use crate::release_target::read_target;
use crate::route::{Access, Route, get, post};
use crate::{ApiState, secrets};

/// How long a call waits for news of a release.
const NEWS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Vec<Route> {
    vec![
        get("/skein/v1/apps/{app}/releases", Access::Token, list),
        post("/skein/v1/apps/{app}/releases", Access::Token, begin),
        get("/skein/v1/apps/{app}/releases/{release}", Access::Token, show),
        get("/skein/v1/apps/{app}/releases/{release}/target", Access::Token, show_target),
        post("/skein/v1/apps/{app}/releases/{release}/cancel", Access::Token, cancel),
        post("/skein/v1/apps/{app}/restart_later", Access::Token, restart_later),
    ]
}

fn json(facts: &Facts, release: &Arc<Release>) -> Result<ReleaseJson, ApiError> {
    let target = read_target(release)?;
    let is_partial = target.is_partial();
    let Target { groups, counts, machines, .. } = target;
    let config = groups.values().next().map(|group| &group.config);
    let directory =
        config.filter(|_| release.images.is_empty()).and_then(|config| config.metadata.get(DIRECTORY_KEY));
    let behind = release.machines.iter().filter(|(_, machine)| machine.is_behind);
    Ok(ReleaseJson {
        number: release.number,
        status: release.status,
        is_current: facts
            .current_release(release.app)
            .is_some_and(|current| current.number == release.number),
        description: release.description.clone(),
        who: release.who.clone(),
        created_at: clock::rfc3339(release.created_ms),
        source: directory.or(config.map(|config| &config.image)).cloned().unwrap_or_default(),
        counts,
        is_partial,
        machines: machines.unwrap_or_default(),
        behind: behind
            .filter_map(|(id, machine)| Some((*id, facts.node(machine.node)?.name.clone())))
            .collect(),
        log: release.log.clone(),
        error: release.error.clone(),
    })
}

fn find<'a>(
    facts: &'a Facts,
    caller: Caller,
    (app, number): &(String, String),
) -> Result<&'a Arc<Release>, ApiError> {
    let app = caller.accessible_app(facts, app)?.id;
    number
        .parse()
        .ok()
        .and_then(|number| facts.app_release(app, number))
        .ok_or_else(|| ApiError::not_found("release"))
}

async fn list(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let releases = facts.releases_of(caller.accessible_app(&facts, &app)?.id).rev();
    let short = |release: &Arc<Release>| {
        Ok(ReleaseJson { log: release.log.last().cloned().into_iter().collect(), ..json(&facts, release)? })
    };
    Ok(ok(&releases.map(short).collect::<Result<Vec<_>, ApiError>>()?))
}

async fn show(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    if let Some(known) = params.get("known_lines").and_then(|text| text.parse::<usize>().ok()) {
        let is_quiet = |release: &Arc<Release>| release.log.len() <= known && !release.status.has_ended();
        let mut states = state.node().cluster_store.watch();
        let news = states.wait_for(|(_, facts)| !find(facts, caller, &path).is_ok_and(is_quiet));
        // Without news, the answer is the release as it is.
        drop(tokio::time::timeout(NEWS_TIMEOUT, news).await);
    }
    let facts = state.facts();
    Ok(ok(&json(&facts, find(&facts, caller, &path)?)?))
}

async fn show_target(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
) -> Result<Response, ApiError> {
    Ok(ok(&read_target(find(&state.facts(), caller, &path)?)?))
}

async fn begin(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    params: Params,
    body: Result<JsonBody<Change>, ApiError>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let JsonBody(change) = body?;
    let call_id = params.get("call_id").map(|text| text.parse::<u64>()).transpose();
    let call_id = call_id.map_err(|_| ApiError::bad_request("call_id must be a whole number"))?;
    let mut secrets = SecretsChange::default();
    if let Change::Restart { set, unset } = &change {
        let set = set.iter().map(|(name, value)| (name.clone(), Some(value.clone())));
        secrets = secrets::seal_all(
            &state,
            caller,
            app.id,
            unset.iter().map(|name| (name.clone(), None)).chain(set).collect(),
        )?;
    }
    let release = state.control().begin_release(caller, app.id, change, secrets, call_id).await?;
    // Below that level the cluster store does not record that a user has removed the name, so only a first release adds
    // it.
    if facts.level() >= ADDRESSES_LEVEL || facts.current_release(app.id).is_none() {
        let target = read_target(&release)?;
        add_own_name(&state, app, &ServicePorts::of(target.groups.values().map(|group| &group.config))).await;
    }
    Ok(ok(&json(&state.facts(), &release)?))
}

async fn cancel(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let release = find(&facts, caller, &path)?;
    state.control().cancel_release(release).await?;
    Ok(ok(&json(&facts, release)?))
}

async fn restart_later(
    State(state): State<ApiState>,
    caller: Caller,
    Path(app): Path<String>,
    names: Result<JsonBody<BTreeSet<NodeName>>, ApiError>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?.id;
    for name in names?.0 {
        state.control().restart_later(app, &name).await?;
    }
    Ok(ok_true())
}
