//! The routes for releases. A call only records a release; [`driver`] carries it out.

mod fleet;
mod host;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use skein_api_types::releases::{Change, ReleaseJson, Scope, Target};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_images::{CLUSTER_REGISTRY, ImageName};
use skein_machine::validate::check_and_set_defaults;
use skein_model::facts::{
    ADDRESSES_LEVEL, App, Command, DueRestart, Facts, PLACEMENT_LEVEL, RELEASES_LEVEL, ROLLOUTS_LEVEL,
    Refusal, Release, SecretsChange,
};
use skein_model::machine::DIRECTORY_KEY;
use skein_model::service::ServicePorts;
use skein_model::{NodeName, TokenId};
use skein_node::ApiTask;
use skein_releases::record::{AppReport, Request, next_number};
use skein_releases::{TargetError, controller, driver};

use self::fleet::NodeFleet;
use self::host::NodeHost;
use crate::auth::Caller;
use crate::body::{JsonBody, Params, ok, ok_true};
use crate::certificates::add_own_name;
use crate::error::ApiError;
use crate::release_target::read_target;
use crate::route::{Access, Route, get, post};
use crate::{ApiState, secrets, silence};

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

pub(super) fn tasks(state: &ApiState) -> Vec<(&'static str, ApiTask)> {
    let driving = NodeHost::new(state);
    let controlling = driving.clone();
    vec![
        ("releases", Arc::new(move || Box::pin(driver::run(driving.clone())))),
        ("controller", Arc::new(move || Box::pin(controller::run(controlling.clone())))),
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
    headers: HeaderMap,
    body: Result<JsonBody<Change>, ApiError>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = caller.accessible_app(&facts, &app)?;
    let JsonBody(change) = body?;
    check_allowed(&facts, caller, &change)?;
    let call_id = params.get("call_id").map(|text| text.parse::<u64>()).transpose();
    let call_id = call_id.map_err(|_| ApiError::bad_request("call_id must be a whole number"))?;
    if let Some(begun) = call_id.and_then(|id| begun_by_call(&facts, app, id)) {
        return Ok(ok(&json(&facts, begun)?));
    }
    let latest = facts.latest_release(app.id);
    if let Some(running) = latest.filter(|latest| !latest.status.has_ended()) {
        return Err(Refusal::ReleaseUnderWay(running.number).into());
    }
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
    let own = state.node().number;
    // These facts match the survey: a node may catch up after it has answered.
    let mut before = Arc::clone(&facts);
    let survey = AppReport::of(&NodeFleet::of_caller(&state, app.id, headers)).await;
    let survey = survey.map_err(|error| ApiError::unavailable(error.to_string()))?;
    if let Some(adoption) = survey.adopt(&facts, app.id, own).map_err(|error| refusal(&state, error))? {
        state.propose(adoption).await?;
        before = state.facts();
    }
    let name = facts.token(caller.token).map(|token| token.name.clone()).filter(|name| !name.is_empty());
    let who = name.unwrap_or_else(|| caller.token.to_string());
    let request = Request { change, secrets, who, by_operator: caller.is_operator(), call_id };
    let (command, target) =
        survey.begin(&before, app.id, own, request).map_err(|error| refusal(&state, error))?;
    if target.restart.is_none() && target.moved.is_none() {
        check(&state, app, &target)?;
    }
    state.propose(command).await?;
    // Below that level the cluster store does not record that a user has removed the name, so only a first release adds
    // it.
    if before.level() >= ADDRESSES_LEVEL || before.current_release(app.id).is_none() {
        add_own_name(&state, app, &ServicePorts::of(target.groups.values().map(|group| &group.config))).await;
    }
    let facts = state.facts();
    let release = facts.app_release(app.id, next_number(&before, app.id));
    Ok(ok(&json(
        &facts,
        release.ok_or_else(|| ApiError::unavailable("the release has begun, but this node lags behind"))?,
    )?))
}

fn check_allowed(facts: &Facts, caller: Caller, change: &Change) -> Result<(), ApiError> {
    let level = match change {
        Change::Move { .. } => caller.require_operator().map(|()| ROLLOUTS_LEVEL)?,
        Change::Replace { .. } => caller.require_operator().map(|()| PLACEMENT_LEVEL)?,
        Change::Exchange { .. } => PLACEMENT_LEVEL,
        Change::Restart { .. } | Change::Attach { .. } => ROLLOUTS_LEVEL,
        Change::Deploy(deployment) if deployment.scope != Scope::default() => ROLLOUTS_LEVEL,
        Change::Deploy(_) | Change::Rollback { .. } | Change::Count { .. } | Change::Size { .. } => {
            RELEASES_LEVEL
        }
    };
    if facts.level() < level {
        return Err(ApiError::not_supported("until every node is upgraded, such a release"));
    }
    Ok(())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the others are mistakes in the request")]
fn refusal(state: &ApiState, error: TargetError) -> ApiError {
    let refused = ApiError::unprocessable(error.to_string());
    match error {
        TargetError::Placement(skein_releases::placement::PlacementError::EmptyRegion { region, .. }) => {
            match state.node().regions.find(&region) {
                Ok(_) => refused.with_code("insufficient_capacity"),
                Err(unknown) => ApiError::bad_request(unknown.to_string()),
            }
        }
        TargetError::Placement(_) => refused.with_code("insufficient_capacity"),
        TargetError::Unreadable(_) => ApiError::internal(refused.message),
        _ => refused,
    }
}

async fn cancel(
    State(state): State<ApiState>,
    caller: Caller,
    Path(path): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let release = find(&facts, caller, &path)?;
    let Release { app, number, .. } = **release;
    match state.propose(Command::CancelRollout { app, number }).await {
        Ok(_) => Ok(ok(&json(&facts, release)?)),
        Err(error) if error.status == StatusCode::NOT_FOUND => Err(ApiError::conflict(format!(
            "release v{number} can't be undone any more; `skein releases rollback -a APP` returns to the one before it"
        ))),
        Err(error) => Err(error),
    }
}

fn begun_by_call<'a>(facts: &'a Facts, app: &App, id: u64) -> Option<&'a Arc<Release>> {
    facts
        .releases_of(app.id)
        .rfind(|release| read_target(release).is_ok_and(|target| target.call_id == Some(id)))
}

/// Refuses what the API would refuse at a later step.
fn check(state: &ApiState, app: &App, target: &Target) -> Result<(), ApiError> {
    for (name, group) in &target.groups {
        for config in std::iter::once(&group.config).chain(&group.checks) {
            check_and_set_defaults(&mut config.clone())?;
            skein_machine::life::Settings::of(config).map_err(ApiError::bad_request)?;
        }
        if group.config.process_group() != *name {
            return Err(ApiError::bad_request(format!(
                "the metadata of group {name} names another process group"
            )));
        }
        let image =
            group.config.image.parse::<ImageName>().ok().filter(|image| image.host() == CLUSTER_REGISTRY);
        if image.is_some_and(|image| state.node().images.find(app.id, &image, true).is_none()) {
            return Err(ApiError::unprocessable(format!(
                "the image {} is gone; deploy it again",
                group.config.image
            )));
        }
    }
    Ok(())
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
        let unknown = || silence::no_node(name.as_str(), facts.nodes().map(|node| &node.name));
        let node = facts.nodes().find(|node| node.name == name).ok_or_else(unknown)?.number;
        let id = TokenId::generate(clock::unix_ms(), &mut Entropy::default()).0;
        state.propose(Command::SetDueRestart { restart: DueRestart { app, node, id }, is_due: true }).await?;
    }
    Ok(ok_true())
}
