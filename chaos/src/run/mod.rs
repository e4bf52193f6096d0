//! Runs a scenario on a cluster: sends its load, injects its faults at their times, and observes.
//!
//! `state` holds what was observed, and changes it in synchronous functions. `agenda` decides what begins when. The
//! other files observe and act: the main loop (`timeline`), the clients of the workloads (`workload`), the nodes'
//! reports (`observe`), the faults (`inject`), the commands (`step`), and the checks after the load (`checks`).

mod agenda;
mod checks;
pub(crate) mod clock;
mod cluster_store;
mod context;
mod counts;
mod error;
pub(crate) mod explain;
mod inject;
pub(crate) mod logs;
mod lost_nodes;
mod observe;
mod own_command;
mod pace;
mod ready;
mod resources;
mod state;
mod step;
pub(crate) mod target;
mod timeline;
mod traces;
pub(crate) mod traffic;
mod workload;

#[cfg(test)]
mod tests;

use std::time::Duration;

pub use context::{RunOptions, RunProgress};
pub use error::RunError;
use futures_util::future::{join_all, try_join_all};
pub use own_command::Shell;
use skein_api_client::Client;
use skein_api_types::ClusterJson;
use skein_faults::units::seconds;
use skein_model::AppName;
use skein_testbed::NodeSpec;
pub use step::Runner;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::clock::RunClock;
use self::context::Context;
use self::state::RunState;
use self::target::Targets;
use self::traffic::millis;
use self::workload::{Limits, Presence, WorkloadRun};
use crate::record::{RunRecord, TimelineEntry, TimelineEntryKind, Verdicts, WorkloadRecord, Writes};
use crate::scenario::Scenario;
use crate::verdict::judge;
use crate::workloads::requests;

/// How long a run with the user's apps waits for the nodes to agree. Nodes are slow on a busy host, which says nothing
/// about these apps. Only nodes that never agree should fail such a run.
const AGREE_WITHIN_FOR_OWN_APPS: Duration = Duration::from_secs(60);

/// Runs a scenario on a cluster whose apps are deployed. `display` gets what happens, as it happens.
///
/// Dropping the future ends the load. The faults are then healed by the end of the lease
/// ([`Lease`](crate::Lease)).
///
/// # Errors
/// [`RunError`] if the scenario can't begin, or if the checks after the load get no answer. Other problems
/// are part of the record.
pub async fn run(
    cluster: &ClusterJson,
    scenario: &Scenario,
    options: RunOptions,
    display: &mut dyn FnMut(RunProgress),
) -> Result<RunRecord, RunError> {
    let pace = pace::Pace::of(cluster.nodes.len());
    let client = Client::internal(&cluster.api.url, &cluster.api.token);
    let mut scenario = scenario.clone();
    if !scenario.limits_agreement && target::has_own_apps(&client).await? {
        scenario.expect.agree_within = AGREE_WITHIN_FOR_OWN_APPS;
    }
    scenario.expect.agree_within += pace.lateness;
    let scenario = &scenario;

    let mut preparation = Preparation { entries: Vec::new(), display };
    wait_until_ready(scenario, &client, &options, &mut preparation).await?;
    let app_logs = logs::Follower::start(&client, scenario, pace).await?;
    let targets = target::find(&client, scenario).await?;
    let mut workloads = calibrate(scenario, &targets, &client, &mut preparation).await?;
    let presence = Presence::of(&client, scenario).await?;
    let clients = requests::clients(&scenario.loads, &targets)?;
    cluster_store::make_app(&client, &options.scratch_app).await?;
    let resources_before = resources::read(&cluster.nodes)?;
    let mut logs = counts::Logs::before_load(&cluster.nodes)?;
    let mut state = state_before(cluster, scenario, &targets);
    state.timeline = preparation.entries;
    // The first observation, with which later ones are compared.
    state.on_observation(observe::observe_once(&client, &cluster.nodes, Instant::now()).await);

    let mut context = Context { client, cluster, scenario, options, targets, clock: RunClock::start() };
    let began = context.clock.began;
    let began_us = skein_events::now_us();
    let mut cluster_store_writer = JoinSet::new();
    cluster_store_writer.spawn(cluster_store::write(
        context.client.clone(),
        context.options.scratch_app.clone(),
        context.clock.clone(),
        scenario.duration,
        pace.write_interval,
    ));
    timeline::play(&context, &mut workloads, clients, &mut state, display).await;
    let workloads = finish_workloads(&context, workloads, &presence, &state, display).await?;

    let at = began.elapsed();
    logs.add_new_nodes(&context.client.testbed().await?.nodes);
    let counts = counts::results(&scenario.expect.counts, &state.metric_rises, &logs)?;
    context.targets.update_machines(&context.client, &scenario.loads).await?;
    let explain = async |id: String| {
        let apis = explain::record_holders(cluster, Some(&id));
        explain::explanation(&context.client, apis, &id, context.options.time_text).await.lines
    };
    let writes =
        checks::check_writes(&mut state, at, scenario, &context.targets, began_us / 1_000, explain).await;
    checks::check_cluster_store(&context, &mut state, at, cluster_store_writer).await?;
    checks::check_resources(&context, &mut state, at, &resources_before).await?;
    timeline::run_checks(&context, &mut state, display).await;
    let client = context.client.clone();
    let time_text = context.options.time_text;
    let mut record = record(context, state, workloads, writes, counts);
    app_logs.add_to(&mut record, began_us).await;
    traces::complete(&client, &mut record, began_us, time_text).await;
    Ok(record)
}

/// What happens before the time of the scenario begins.
struct Preparation<'d> {
    entries: Vec<TimelineEntry>,
    display: &'d mut dyn FnMut(RunProgress),
}

impl Preparation<'_> {
    fn note(&mut self, kind: TimelineEntryKind, text: String) {
        let entry = TimelineEntry { at_ms: 0, kind, text };
        (self.display)(RunProgress::TimelineEntry(entry.clone()));
        self.entries.push(entry);
    }
}

/// Runs the probes of the scenario.
async fn wait_until_ready(
    scenario: &Scenario,
    client: &Client,
    options: &RunOptions,
    preparation: &mut Preparation<'_>,
) -> Result<(), RunError> {
    for ready in &scenario.ready {
        preparation.note(TimelineEntryKind::Seen, format!("waiting for {}", ready.probe));
        let took = ready::wait(ready, client, &options.commands(client)).await?;
        preparation.note(TimelineEntryKind::Recovered, format!("ready after {}", seconds(millis(took))));
    }
    Ok(())
}

/// Sets up the clients of each workload, and tries them without faults.
async fn calibrate<'s>(
    scenario: &'s Scenario,
    targets: &Targets,
    client: &Client,
    preparation: &mut Preparation<'_>,
) -> Result<Vec<WorkloadRun<'s>>, RunError> {
    if scenario.workloads.is_empty() {
        return Ok(Vec::new());
    }
    let began = Instant::now();
    preparation.note(
        TimelineEntryKind::Seen,
        "waiting for the calibration: logins, writes and reads without faults".into(),
    );

    let workloads = scenario.workloads.iter();
    let workloads = try_join_all(
        workloads.map(|workload| WorkloadRun::prepare(workload, targets, client, Limits::USUAL)),
    )
    .await?;
    preparation
        .note(TimelineEntryKind::Recovered, format!("calibrated after {}", seconds(millis(began.elapsed()))));
    Ok(workloads)
}

/// Examines the apps of the workloads after healing. `presence` is that before the load.
async fn finish_workloads(
    context: &Context<'_>,
    workloads: Vec<WorkloadRun<'_>>,
    presence: &Presence,
    state: &RunState,
    display: &mut dyn FnMut(RunProgress),
) -> Result<Vec<WorkloadRecord>, RunError> {
    if workloads.is_empty() {
        return Ok(Vec::new());
    }
    let exempt = Presence::of(&context.client, context.scenario).await?.lost_since(presence);
    display(RunProgress::TimelineEntry(TimelineEntry {
        at_ms: millis(context.clock.elapsed()),
        kind: TimelineEntryKind::Seen,
        text: "waiting for the app to settle: each region checks the data, and writes again".into(),
    }));

    Ok(join_all(workloads.into_iter().map(|workload| workload.finish(&exempt, &state.regions))).await)
}

/// The state before the first observation.
fn state_before(cluster: &ClusterJson, scenario: &Scenario, targets: &Targets) -> RunState {
    let mut apps: Vec<AppName> = scenario.clients().map(|(app, _)| app.clone()).collect();
    apps.sort_unstable();
    apps.dedup();
    let nodes = cluster.nodes.iter().map(|node| NodeSpec { name: node.name.clone(), region: node.region });
    RunState::new(nodes.collect(), scenario, targets.hard_limits.clone(), apps)
}

/// Sums up the observations, and judges them.
fn record(
    context: Context<'_>,
    mut state: RunState,
    workloads: Vec<WorkloadRecord>,
    writes: Option<Writes>,
    counts: Vec<Option<u64>>,
) -> RunRecord {
    let Context { cluster, scenario, options, clock, .. } = context;
    let length = clock.known_end().expect("invariant: nothing waits after the run");
    let (traffic, loads) = state.end(scenario, length);
    let mut record = RunRecord {
        scenario: options.scenario,
        title: scenario.title.clone(),
        seed: options.seed,
        repeat: options.repeat,
        began: (options.time_text)(options.began_ms),
        nodes: cluster.nodes.iter().map(|node| node.name.clone()).collect(),
        length_ms: millis(length),
        expect: scenario.expect.clone(),
        timeline: state.timeline,
        faults: state.faults,
        steps: state.steps,
        traffic,
        loads,
        workloads,
        starts: state.starts,
        agreements: state.agreements,
        writes,
        counts,
        violations: state.violations,
        logs: None,
        traces: Default::default(),
        verdicts: Verdicts::default(),
    };
    record.verdicts = judge(&record);
    record
}
