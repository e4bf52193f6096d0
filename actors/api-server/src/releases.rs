//! The routes for releases. A call only records a release; [`driver`] carries it out.

mod catch_up;
mod driver;
mod record;
mod timed_starts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use skein_api_types::releases::{Change, ReleaseJson, Target};
use skein_cluster::clock;
use skein_cluster::entropy::Entropy;
use skein_images::{CLUSTER_REGISTRY, ImageName};
use skein_machine::validate::check_and_set_defaults;
use skein_model::facts::{App, Command, DueRestart, Facts, RELEASES_LEVEL, Refusal, Release, ReleaseStatus};
use skein_model::machine::FOLDER_KEY;
use skein_model::{NodeName, TokenId};
use skein_node::ApiTask;
use skein_releases::{Seen, target};
use skein_storage::registry::Registry as _;

use self::record::{Draft, read_target};
use crate::auth::Caller;
use crate::body::{JsonBody, Params, ok, ok_true};
use crate::error::ApiError;
use crate::route::{Access, Route, get, post};
use crate::{ApiState, machines, placement, silence};

/// How long a call waits for news of a release.
const NEWS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Vec<Route> {
    vec![
        get("/skein/v1/apps/{app}/releases", Access::Token, list),
        post("/skein/v1/apps/{app}/releases", Access::Token, begin),
        get("/skein/v1/apps/{app}/releases/{release}", Access::Token, show),
        get("/skein/v1/apps/{app}/releases/{release}/target", Access::Token, show_target),
        post("/skein/v1/apps/{app}/restart_later", Access::Token, restart_later),
    ]
}

pub(super) fn tasks(state: &ApiState, router: &axum::Router) -> Vec<(&'static str, ApiTask)> {
    let own = record::OwnApi { state: state.clone(), router: router.clone() };
    let (of_driver, state) = (own.clone(), state.clone());
    vec![
        ("releases", Arc::new(move |cancel| Box::pin(driver::run(of_driver.clone(), cancel)))),
        ("missed releases", Arc::new(move |cancel| Box::pin(catch_up::run(own.clone(), cancel)))),
        (
            "standbys and schedules",
            Arc::new(move |cancel| Box::pin(timed_starts::run(state.clone(), cancel))),
        ),
    ]
}

fn json(facts: &Facts, release: &Release) -> Result<ReleaseJson, ApiError> {
    let Target { groups, counts, .. } = read_target(release)?;
    let config = groups.values().next().map(|group| &group.config);
    let folder =
        config.filter(|_| release.images.is_empty()).and_then(|config| config.metadata.get(FOLDER_KEY));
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
        source: folder.or(config.map(|config| &config.image)).cloned().unwrap_or_default(),
        counts,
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
        let mut states = state.node().registry.watch();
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
    if facts.level() < RELEASES_LEVEL {
        return Err(ApiError::not_supported("until every node is upgraded, a release"));
    }
    let call_id = params.get("call_id").map(|text| text.parse::<u64>()).transpose();
    let call_id = call_id.map_err(|_| ApiError::bad_request("call_id must be a whole number"))?;
    if let Some(begun) = call_id.and_then(|id| begun_by_call(&facts, app, id)) {
        return Ok(ok(&json(&facts, begun)?));
    }
    let latest = facts.latest_release(app.id);
    if let Some(running) = latest.filter(|latest| !latest.status.has_ended()) {
        return Err(Refusal::ReleaseUnderWay(running.number).into());
    }
    let machines = machines::all_of(&state, app, &headers).await;
    let adopted = record::adopt(&state, app, &machines).await?;
    let number = latest.map_or(0, |latest| latest.number) + u32::from(adopted) + 1;

    let facts = state.facts();
    let (description, base) = describe(&facts, app, &change)?;
    let by_operator = caller.is_operator() && base.is_none_or(|base| base.by_operator);
    let (base, seen) = (base.map(|base| read_target(base)).transpose()?, Seen::all(&machines, |_| false));
    let target = target::target(change, number, base, &seen)
        .map_err(|error| ApiError::unprocessable(error.to_string()))?;
    let target = Target { call_id, ..target };
    check(&state, app, &target, &seen)?;
    let who = facts.token(caller.token).map(|token| token.name.clone()).filter(|name| !name.is_empty());
    let status = if target.options.release_command.is_some() {
        ReleaseStatus::Preparing
    } else {
        ReleaseStatus::Running
    };
    let draft = Draft {
        number,
        status,
        who: who.unwrap_or_else(|| caller.token.to_string()),
        by_operator,
        description,
    };
    let release = record::begin(&state, app, draft, &target, &machines).await?;
    if let Err(error) = order_own_certificate(&state, &facts, app, &target).await {
        tracing::warn!(app = %app.name, error = error.message, "the app gets no certificate by itself");
    }
    Ok(ok(&json(&facts, &release)?))
}

fn begun_by_call<'a>(facts: &'a Facts, app: &App, id: u64) -> Option<&'a Arc<Release>> {
    facts
        .releases_of(app.id)
        .rfind(|release| read_target(release).is_ok_and(|target| target.call_id == Some(id)))
}

/// Orders a certificate for `<app>.<base domain>` if this release is the first with TLS at a public address. So one that
/// the user has removed stays away. `before` are the facts without the release.
async fn order_own_certificate(
    state: &ApiState,
    before: &Facts,
    app: &App,
    target: &Target,
) -> Result<(), ApiError> {
    let has_tls = |target: &Target| {
        let services = target.groups.values().flat_map(|group| &group.config.services);
        services
            .flat_map(|service| &service.ports)
            .any(|port| port.handlers.iter().any(|name| name.ends_with("tls")))
    };
    let Some(settings) = before.settings().filter(|_| state.node().config.acme.app_certificates) else {
        return Ok(());
    };
    let had_tls = before
        .current_release(app.id)
        .map(|current| read_target(current))
        .transpose()?
        .as_ref()
        .is_some_and(has_tls);
    let name = format!("{}.{}", app.name, settings.base_domain);
    if had_tls
        || !has_tls(target)
        || before.addresses_of(app.id).is_empty()
        || before.hostname(&name).is_some()
    {
        return Ok(());
    }
    let name = name
        .parse()
        .map_err(|error: skein_model::id::InvalidId| ApiError::unprocessable(error.to_string()))?;
    state
        .propose(Command::ClaimHostname { app: app.id, name, acme: true, proof: None, from: None })
        .await
        .map(drop)
}

/// The description of a change, and the release from which it starts.
fn describe<'a>(
    facts: &'a Facts,
    app: &App,
    change: &Change,
) -> Result<(String, Option<&'a Arc<Release>>), ApiError> {
    let current = facts.current_release(app.id);
    Ok(match change {
        Change::Deploy { .. } => ("deploy".to_owned(), None),
        Change::Count { .. } => ("scale count".to_owned(), current),
        Change::Size { .. } => ("scale size".to_owned(), current),
        Change::Rollback { to, .. } => {
            let version = |release: &Release| read_target(release).ok().map(|target| target.version);
            // After a failure that was not undone, the current release is the one to return to.
            let is_broken =
                facts.latest_release(app.id).is_some_and(|latest| latest.status == ReleaseStatus::Failed);
            let running = current.filter(|_| !is_broken).and_then(|current| version(current));
            let mut complete =
                facts.releases_of(app.id).filter(|release| release.status == ReleaseStatus::Complete);
            let base = complete
                .rfind(|release| to.map_or_else(|| version(release) != running, |to| release.number == to));
            let missing = || {
                ApiError::unprocessable(
                    "there is no such complete release to return to; see `skein releases -a APP`",
                )
            };
            (format!("rollback to v{}", base.ok_or_else(missing)?.number), base)
        }
    })
}

/// Refuses what the API would refuse at a later step.
fn check(state: &ApiState, app: &App, target: &Target, machines: &[Seen]) -> Result<(), ApiError> {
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
    let snapshot = state.node().reader.load();
    let steps = skein_releases::plan::forward(target, machines).concat();
    let regions: BTreeSet<_> = steps.iter().filter_map(skein_releases::plan::Step::new_region).collect();
    for region in regions {
        placement::choose_node(
            &snapshot,
            &state.node().regions,
            Some(region).filter(|region| !region.is_empty()),
            &[],
        )?;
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
