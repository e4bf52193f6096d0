//! The routes through which the dashboard runs built-in scenarios, below `/skein/v1/testbed`. The testbed's API proxy
//! checks the token.
//!
//! A run does the same as `skein chaos run --cluster`, on a thread of the launcher. The launcher keeps the latest run,
//! so every page shows it, and it continues when the page is closed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;

use anyhow::anyhow;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_chaos::{Outcome, RunProgress, RunRecord, Scenario, Second, TimelineEntry, builtin, report};
use skein_model::AppName;
use skein_testbed::{Testbed, refusal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::args::ProjectArgs;
use super::display::LiveDisplay;
use super::find::{self, Found};
use super::once::{random_seed, run_one};
use super::prepare::{self, Interpreter, RunContext};
use super::project::Project;
use super::{ListedScenario, list};
use crate::ctx::{Ctx, Environment};
use crate::runtime;

/// The state of the routes.
#[derive(Clone)]
struct Scenarios {
    testbed: Testbed,
    environment: Environment,
    interpreter: Interpreter,
    latest: LatestRun,
}

/// The latest run; `None` before the first one. Clones share it.
#[derive(Clone, Default)]
struct LatestRun(watch::Sender<Option<Run>>);

/// A run, as far as it has come.
#[derive(Serialize)]
struct Run {
    /// Counts the runs of this testbed, from 1.
    number: u64,
    scenario: String,
    title: String,
    seed: u64,
    /// How long the load lasts.
    length_ms: u128,
    timeline: Vec<TimelineEntry>,
    /// The requests that finished in each second.
    seconds: Vec<Second>,
    #[serde(flatten)]
    state: RunState,
    #[serde(skip)]
    stop: CancellationToken,
}

#[derive(Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
enum RunState {
    /// The apps of the scenario are being deployed.
    Preparing,
    /// The load has begun.
    Running,
    /// The run has its verdicts.
    Finished { outcome: Outcome, record: Box<RunRecord> },
    /// The run was stopped, and its effects are undone.
    Stopped,
    /// The scenario could not be run, or its effects could not be undone.
    Error { error: String },
}

impl Run {
    fn is_active(&self) -> bool {
        matches!(self.state, RunState::Preparing | RunState::Running)
    }
}

/// A built-in scenario, and why it can't run on this cluster.
#[derive(Serialize)]
struct ScenarioJson {
    #[serde(flatten)]
    listed: ListedScenario,
    problem: Option<String>,
}

/// The request for a run.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StartJson {
    /// The name of a built-in scenario.
    scenario: String,
    /// The app that takes the place of the sample app.
    app: Option<AppName>,
    seed: Option<u64>,
}

/// `GET /scenarios`; `POST`, `GET` and `DELETE /scenarios/run`; `GET /scenarios/run/report`.
pub(crate) fn router(testbed: Testbed, environment: Environment, interpreter: Interpreter) -> Router {
    Router::new()
        .route("/scenarios", get(scenarios))
        .route("/scenarios/run", get(latest).post(start).delete(stop))
        .route("/scenarios/run/report", get(latest_report))
        .with_state(Scenarios { testbed, environment, interpreter, latest: LatestRun::default() })
}

async fn scenarios(State(state): State<Scenarios>) -> Json<Vec<ScenarioJson>> {
    let cluster = state.testbed.describe();
    let mut scenarios = Vec::new();
    for listed in list() {
        let found = find_builtin(listed.name, &Project::default(), &cluster, state.interpreter).await;
        scenarios.push(ScenarioJson { listed, problem: found.err().map(|error| format!("{error:#}")) });
    }
    Json(scenarios)
}

/// Returns a built-in scenario if it fits the cluster. Callers of the API can't name files.
async fn find_builtin(
    name: &str,
    project: &Project,
    cluster: &ClusterJson,
    interpreter: Interpreter,
) -> anyhow::Result<Found> {
    let found = find::built_in(builtin(name).ok_or_else(|| find::unknown(name))?)?.with_project(project);
    prepare::check(&found.scenario, project, Some(cluster), interpreter)?;
    prepare::check_isolation(&found.scenario, Some(cluster)).await?;
    Ok(found)
}

async fn latest(State(state): State<Scenarios>) -> Response {
    Json(&*state.latest.0.borrow()).into_response()
}

async fn latest_report(State(state): State<Scenarios>) -> Response {
    let latest = state.latest.0.borrow();
    match latest.as_ref().map(|run| &run.state) {
        Some(RunState::Finished { record, .. }) => {
            Html(report::html(std::slice::from_ref(record), &[])).into_response()
        }
        Some(_) | None => refusal(StatusCode::NOT_FOUND, "there is no report, because no run has finished"),
    }
}

async fn stop(State(state): State<Scenarios>) -> Response {
    let latest = state.latest.0.borrow();
    match latest.as_ref().filter(|run| run.is_active()) {
        Some(run) => {
            run.stop.cancel();
            (StatusCode::ACCEPTED, Json(run)).into_response()
        }
        None => refusal(StatusCode::NOT_FOUND, "no scenario is running"),
    }
}

async fn start(State(state): State<Scenarios>, body: Result<Json<StartJson>, JsonRejection>) -> Response {
    let StartJson { scenario, app, seed } = match body {
        Ok(Json(body)) => body,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    };
    let cluster = state.testbed.describe();
    let prepared = async {
        let ctx = Ctx {
            context: None,
            json: false,
            cluster: Some(cluster.name.clone()),
            environment: state.environment.clone(),
        };
        let context =
            RunContext::new(ProjectArgs { app, ..ProjectArgs::default() }, ctx, state.interpreter).await?;
        anyhow::Ok((find_builtin(&scenario, &context.project, &cluster, state.interpreter).await?, context))
    };
    let (found, context) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => return refusal(StatusCode::UNPROCESSABLE_ENTITY, &format!("{error:#}")),
    };
    let seed = seed.unwrap_or_else(random_seed);
    let Some(stop) = state.latest.begin_run(&found, seed) else {
        return refusal(StatusCode::CONFLICT, "a scenario is running on this cluster; wait until it ends");
    };
    let mut display = state.latest.clone();
    // A thread of its own: the load must not delay the testbed's API, which the run observes.
    let spawned = std::thread::Builder::new().name("scenario".into()).spawn(move || {
        let run = || {
            let stopped = pin!(stop.cancelled());
            runtime::single_thread()?.block_on(run_one(&context, &found, seed, stopped, &mut display))
        };
        // Without this, a panic would leave the run active, and no other could start.
        let result = catch_unwind(AssertUnwindSafe(run));
        display.end_run(
            result.unwrap_or_else(|_| Err(anyhow!("the run panicked; see the output of `skein up`"))),
        );
    });
    if let Err(error) = spawned {
        state.latest.end_run(Err(anyhow::Error::from(error).context("start a thread")));
    }
    (StatusCode::ACCEPTED, latest(State(state)).await).into_response()
}

impl LatestRun {
    /// Replaces the latest run by a new one, and returns the token that stops it. `None` if a run is active.
    fn begin_run(&self, found: &Found, seed: u64) -> Option<CancellationToken> {
        let stop = CancellationToken::new();
        let has_begun = self.0.send_if_modified(|latest| {
            if latest.as_ref().is_some_and(Run::is_active) {
                return false;
            }
            let number = latest.as_ref().map_or(1, |run| run.number + 1);
            *latest = Some(Run {
                number,
                scenario: found.name.clone(),
                title: found.scenario.title.clone(),
                seed,
                length_ms: found.scenario.duration.as_millis(),
                timeline: Vec::new(),
                seconds: Vec::new(),
                state: RunState::Preparing,
                stop: stop.clone(),
            });
            true
        });
        has_begun.then_some(stop)
    }

    fn end_run(&self, result: anyhow::Result<Option<RunRecord>>) {
        let state = match result {
            Ok(Some(record)) => {
                RunState::Finished { outcome: record.verdicts.outcome(), record: Box::new(record) }
            }
            Ok(None) => RunState::Stopped,
            Err(error) => RunState::Error { error: format!("{error:#}") },
        };
        self.update(|run| run.state = state);
    }

    fn update(&self, change: impl FnOnce(&mut Run)) {
        self.0.send_modify(|latest| {
            if let Some(run) = latest {
                change(run);
            }
        });
    }
}

impl LiveDisplay for LatestRun {
    fn begin(&mut self, _: &Scenario, _: &ClusterJson) {
        self.update(|run| run.state = RunState::Running);
    }

    fn progress(&mut self, progress: RunProgress) {
        self.update(|run| match progress {
            RunProgress::TimelineEntry(entry) => run.timeline.push(entry),
            RunProgress::Second { traffic, .. } => run.seconds.push(traffic),
        });
    }
}
