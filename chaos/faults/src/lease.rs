//! Allows one scenario at a time on a testbed, and undoes its effects when it ends in any way.
//!
//! A run renews its lease every second. When it ends the lease, or stops renewing it because it was killed,
//! the testbed heals all faults, destroys the apps that the run made, and starts and uncordons the Machines
//! that it stopped or cordoned.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{post, put};
use axum::{Json, Router};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use skein_api_client::{CallError, Client, MachineVerb, Wait, path};
use skein_api_types::SeenMachineJson;
use skein_model::machine::MachineState;
use skein_model::{AppName, MachineId};
use skein_testbed::{Testbed, TestbedError, refusal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::engine::Faults;

/// The path of leases in the testbed's API.
const RUNS: &str = "/skein/v1/testbed/runs";
/// How long a lease lasts without being renewed.
const LIFETIME: Duration = Duration::from_secs(5);
/// The time between two renewals, and the timeout of each.
const RENEWAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the end of a lease, which may restart several nodes.
const END_TIMEOUT: Duration = Duration::from_secs(180);

/// The request for a lease.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct BeginRun {
    scenario: String,
    /// The apps that the run makes, and that are destroyed at its end.
    #[serde(default)]
    apps: Vec<AppName>,
}

/// A lease.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct RunJson {
    id: String,
}

/// The lease of one testbed. Clones share it.
#[derive(Debug, Clone)]
struct Runs(Arc<LeasedFaults>);

#[derive(Debug)]
struct LeasedFaults {
    faults: Faults,
    /// Locked until the effects of a run are undone, so that the next run begins with a whole cluster.
    current: tokio::sync::Mutex<Option<Current>>,
    tasks: Mutex<JoinSet<()>>,
}

/// The run that has the lease.
#[derive(Debug)]
struct Current {
    id: String,
    scenario: String,
    expires: Instant,
    apps: Vec<AppName>,
    /// The Machines before the run.
    machines: BTreeMap<MachineId, SeenMachineJson>,
}

/// `POST /runs`, `PUT` and `DELETE /runs/{id}`.
pub(crate) fn router(faults: Faults) -> Router {
    let shared = LeasedFaults { faults, current: tokio::sync::Mutex::default(), tasks: Mutex::default() };
    Router::new()
        .route("/runs", post(begin))
        .route("/runs/{id}", put(renew).delete(end))
        .with_state(Runs(Arc::new(shared)))
}

async fn begin(State(runs): State<Runs>, body: Result<Json<BeginRun>, JsonRejection>) -> Response {
    let BeginRun { scenario, apps } = match body {
        Ok(Json(body)) => body,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, &error.body_text()),
    };
    let mut current = runs.0.current.lock().await;
    if let Some(other) = &*current {
        let error = format!("the scenario {} is running on this cluster; wait until it ends", other.scenario);
        return refusal(StatusCode::CONFLICT, &error);
    }
    let faults = runs.0.faults.list();
    if !faults.is_empty() {
        let texts: Vec<&str> = faults.iter().map(|fault| fault.text.as_str()).collect();
        let error = format!("faults are active already: {}; `skein chaos heal` ends them", texts.join(", "));
        return refusal(StatusCode::CONFLICT, &error);
    }
    if let Err(refused) = check_apps_are_new(runs.0.faults.testbed(), &apps).await {
        return refused;
    }
    let machines = match current_machines(&front(runs.0.faults.testbed())).await {
        Ok(machines) => machines,
        Err(error) => return refusal(StatusCode::BAD_GATEWAY, &format!("list the Machines: {error}")),
    };
    let id = format!("r{:x}", fastrand::u64(..));
    let machines = machines.into_iter().map(|machine| (machine.id, machine)).collect();
    let expires = Instant::now() + LIFETIME;
    *current = Some(Current { id: id.clone(), scenario, expires, apps, machines });
    runs.watch(id.clone());
    (StatusCode::CREATED, Json(RunJson { id })).into_response()
}

/// Refuses a run whose apps exist already: the run would replace them, and its end would destroy them.
async fn check_apps_are_new(testbed: &Testbed, apps: &[AppName]) -> Result<(), Response> {
    for app in apps {
        match front(testbed).app(app).ignore_body().await {
            Err(CallError::Refused { status: 404, .. }) => {}
            Err(error) => {
                return Err(refusal(StatusCode::BAD_GATEWAY, &format!("look for the app {app}: {error}")));
            }
            Ok(()) => {
                let error = format!(
                    "the scenario deploys and destroys an app {app}, and this cluster has an app of that name; run \
                     the scenario on a cluster of its own: `skein chaos run` without --cluster"
                );
                return Err(refusal(StatusCode::CONFLICT, &error));
            }
        }
    }
    Ok(())
}

async fn renew(State(runs): State<Runs>, Path(id): Path<String>) -> Response {
    match runs.0.current.lock().await.as_mut().filter(|current| current.id == id) {
        Some(current) => {
            current.expires = Instant::now() + LIFETIME;
            Json(RunJson { id }).into_response()
        }
        None => refuse_ended_run(),
    }
}

async fn end(State(runs): State<Runs>, Path(id): Path<String>) -> Response {
    // The handler is dropped when its client disconnects, so a task undoes the effects.
    let (sender, result) = oneshot::channel();
    let ending_runs = runs.clone();
    let ending_id = id.clone();
    runs.spawn(async move {
        if let Err(Some(Err(error))) = sender.send(ending_runs.end(&ending_id, |_| true).await) {
            tracing::error!(error, "the effects of a scenario could not be undone");
        }
    });
    match result.await.unwrap_or_else(|_| Some(Err(TestbedError::Ending.to_string()))) {
        Some(Ok(())) => Json(RunJson { id }).into_response(),
        Some(Err(error)) => refusal(StatusCode::INTERNAL_SERVER_ERROR, &error),
        None => refuse_ended_run(),
    }
}

fn refuse_ended_run() -> Response {
    refusal(StatusCode::NOT_FOUND, "this run has ended: it did not renew its lease in time")
}

impl Runs {
    /// Ends the lease when it expires.
    fn watch(&self, id: String) {
        // The task must not keep the testbed alive.
        let weak = Arc::downgrade(&self.0);
        let task = async move {
            loop {
                let expires = {
                    let Some(shared) = weak.upgrade() else { return };
                    let current = shared.current.lock().await;
                    let Some(current) = current.as_ref().filter(|current| current.id == id) else { return };
                    current.expires
                };
                tokio::time::sleep_until(expires).await;
                let Some(shared) = weak.upgrade() else { return };
                if let Some(result) = Self(shared).end(&id, |current| current.expires <= Instant::now()).await
                {
                    match result {
                        Ok(()) => {
                            tracing::warn!("a scenario did not renew its lease; its effects are undone")
                        }
                        Err(error) => tracing::error!(error, "the effects of a scenario could not be undone"),
                    }
                    return;
                }
            }
        };
        self.spawn(task);
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Ends the lease `id` if `condition` holds, and undoes the effects of the run. Returns `None` if there is no
    /// such lease.
    async fn end(&self, id: &str, condition: impl Fn(&Current) -> bool) -> Option<Result<(), String>> {
        let mut current = self.0.current.lock().await;
        let ending = current.take_if(|current| current.id == id && condition(current))?;
        Some(self.undo(ending).await)
    }

    async fn undo(&self, ending: Current) -> Result<(), String> {
        self.0.faults.wait_for_changes().await;
        let healed = self.0.faults.heal_all().await.map_err(|error| format!("heal the faults: {error}"));
        let client = front(self.0.faults.testbed());
        let mut failed = healed.err();
        for app in &ending.apps {
            match client.destroy_app(app).await {
                // The run ended before it made the app.
                Ok(()) | Err(CallError::Refused { status: 404, .. }) => {}
                Err(error) => failed = failed.or(Some(format!("destroy the app {app}: {error}"))),
            }
        }
        let now = match current_machines(&client).await {
            Ok(now) => now,
            Err(error) => return Err(failed.unwrap_or(format!("list the Machines: {error}"))),
        };
        for machine in now {
            let Some(before) = ending.machines.get(&machine.id) else { continue };
            for verb in restoring_verbs(before, &machine) {
                let Some(app) = &machine.app else { continue };
                if let Err(error) = restore(&client, app, &machine, verb).await {
                    failed = failed.or(Some(format!("{verb} the Machine {}: {error}", machine.id)));
                }
            }
        }
        failed.map_or(Ok(()), Err)
    }
}

fn front(testbed: &Testbed) -> Client {
    testbed.client(testbed.api_url(), CALL_TIMEOUT)
}

/// The Machines, with the changes that other nodes have made just now.
async fn current_machines(client: &Client) -> Result<Vec<SeenMachineJson>, CallError> {
    if let Err(error) = client.with_timeout(CALL_TIMEOUT / 2).gossip_barrier().await {
        tracing::warn!(%error, "the states of some Machines may be out of date");
    }
    client.seen_machines().await
}

async fn restore(
    client: &Client,
    app: &AppName,
    machine: &SeenMachineJson,
    verb: MachineVerb,
) -> Result<(), CallError> {
    if verb == MachineVerb::Start
        && matches!(machine.state, MachineState::Stopping | MachineState::Suspending)
    {
        // A request may start the Machine again before this call does.
        let states = &[MachineState::Stopped, MachineState::Suspended, MachineState::Started];
        let wait = Wait { states, timeout: STOP_TIMEOUT, ..Wait::default() };
        client.with_extra_time(STOP_TIMEOUT).wait(app, &machine.id, wait).await?;
    }
    client.change_machine(app, &machine.id, verb).await
}

/// The calls that start a Machine, and uncordon or cordon it, as before the run. A Machine that was stopped
/// before and runs now keeps running.
fn restoring_verbs(before: &SeenMachineJson, now: &SeenMachineJson) -> Vec<MachineVerb> {
    let ran = before.state == MachineState::Started;
    let rests = matches!(
        now.state,
        MachineState::Stopping | MachineState::Stopped | MachineState::Suspending | MachineState::Suspended
    );
    let mut verbs = Vec::new();
    if ran && rests {
        verbs.push(MachineVerb::Start);
    }
    match (before.cordoned, now.cordoned) {
        (false, true) => verbs.push(MachineVerb::Uncordon),
        (true, false) => verbs.push(MachineVerb::Cordon),
        (true, true) | (false, false) => {}
    }
    verbs
}

/// The right to run a scenario on a cluster. If it is dropped without [`Lease::end`], the testbed takes it
/// back after a few seconds.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    path: String,
    /// The task that renews the lease. It ends when the testbed has taken the lease back.
    renewal: JoinSet<()>,
}

impl Lease {
    /// Takes the lease of a cluster. `apps` are destroyed at its end.
    ///
    /// # Errors
    /// The message of the testbed, for example if another scenario is running.
    pub async fn take(client: Client, scenario: &str, apps: Vec<AppName>) -> Result<Self, String> {
        let body = BeginRun { scenario: scenario.to_owned(), apps };
        let begun = client.with_timeout(CALL_TIMEOUT).post(RUNS, &body).await;
        let run: RunJson = begun.map_err(|error| error.message())?;
        let path = path!("{RUNS}/{}", run.id);
        let mut renewal = JoinSet::new();
        let renewing = client.with_timeout(RENEWAL);
        let renewed_path = path.clone();
        renewal.spawn(async move {
            loop {
                tokio::time::sleep(RENEWAL).await;
                // The lease outlasts a failed renewal, and the next one follows soon. The timeout is short, because a
                // renewal without an answer would otherwise outlast the lease.
                let renewed = renewing.put::<RunJson>(&renewed_path, &run).await;
                if matches!(renewed, Err(CallError::Refused { status: 404, .. })) {
                    return;
                }
            }
        });
        Ok(Self { client, path, renewal })
    }

    /// Returns when the testbed has taken the lease back, for example because this process was stopped for a while.
    pub async fn until_lost(&mut self) {
        self.renewal.join_next().await;
    }

    /// Ends the lease. Returns when all effects of the run are undone.
    ///
    /// # Errors
    /// What could not be undone, or why the testbed did not answer.
    pub async fn end(self) -> Result<(), String> {
        let ended = self.client.with_timeout(END_TIMEOUT).delete::<RunJson>(&self.path).ignore_body();
        ended.await.map_err(|error| error.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lease_is_lost_when_the_testbed_no_longer_knows_it() {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let api = format!("http://{}", listener.local_addr().unwrap());
        let testbed = Router::new()
            .route(RUNS, post(async || Json(RunJson { id: "r1".into() })))
            .fallback(async || refuse_ended_run());
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, testbed).await.unwrap() });
        let client = Client::internal(&api, "");
        let mut lease = Lease::take(client, "test", Vec::new()).await.unwrap();

        let lost = tokio::time::timeout(END_TIMEOUT, lease.until_lost()).await;

        assert!(lost.is_ok(), "the lease is still renewed");
    }

    #[test]
    fn machine_is_started_and_uncordoned_as_before_the_run() {
        let machine = |state, cordoned| SeenMachineJson {
            id: MachineId::from_bits(1),
            app: None,
            node: skein_model::NodeNumber(1),
            region: "iad".parse().unwrap(),
            state,
            healthy: true,
            cordoned,
            changed_ms: 0,
            seen_ms: 0,
            configured: true,
            external: false,
            group: None,
            network: None,
        };
        let started = machine(MachineState::Started, false);
        assert_eq!(
            restoring_verbs(&started, &machine(MachineState::Stopped, true)),
            [MachineVerb::Start, MachineVerb::Uncordon]
        );
        assert_eq!(restoring_verbs(&started, &machine(MachineState::Stopping, false)), [MachineVerb::Start]);
        assert!(restoring_verbs(&started, &started).is_empty());
        assert!(restoring_verbs(&machine(MachineState::Stopped, false), &started).is_empty());
    }
}
