//! Runs a scenario on a cluster: sends its load, injects its faults at their times, and observes.
//!
//! `state` holds what was observed, and changes it in synchronous functions. The other files observe and act: the main
//! loop (`timeline`), the clients of the load (`client`, `load`), the nodes' reports (`observe`), the faults
//! (`inject`), the commands (`step`), and the checks after the load (`checks`).

mod checks;
mod client;
mod counts;
mod explain;
mod inject;
mod load;
mod lost_nodes;
mod observe;
mod registry;
mod resources;
mod state;
mod step;
mod target;
mod timeline;
mod traffic;
mod writes;

#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;

use skein_api_types::ClusterJson;
use skein_model::{AppName, NodeName, RegionCode};
use skein_testbed::{CallError, NodeClient, NodeSpec};
pub use step::Runner;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::state::{RunState, millis};
use self::target::Targets;
use crate::record::{RunRecord, Second, TimelineEntry, Writes};
use crate::scenario::Scenario;
use crate::verdict::{Verdicts, judge};

/// How a scenario is run.
#[derive(Clone)]
pub struct RunOptions {
    pub scenario: String,
    /// The seed of the random numbers.
    pub seed: u64,
    /// The command that repeats the run.
    pub repeat: String,
    /// Runs the commands of the scenario.
    pub runner: Runner,
    /// Formats milliseconds since 1970 as a time (RFC 3339).
    pub time_text: fn(u64) -> String,
    /// When the run begins, in milliseconds since 1970.
    pub began_ms: u64,
    /// The name of an app that the run makes, to write to the registry. The caller destroys it.
    pub scratch_app: AppName,
}

/// What happens during a run, for a live display.
#[derive(Debug, Clone, PartialEq)]
pub enum RunProgress {
    /// An entry of the time line.
    TimelineEntry(TimelineEntry),
    /// The requests that finished in the last second.
    Second {
        /// The second, from 1.
        at: u64,
        /// Its requests.
        traffic: Second,
    },
}

/// The reasons why a scenario can't be run on a cluster.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The cluster has no app of this name.
    #[error("the cluster has no app {app}, to which the scenario sends requests")]
    NoApp { app: AppName },
    /// The app serves no HTTP on port 80.
    #[error(
        "app {app} has no Machine that serves HTTP on port 80, so the scenario can't send requests to it"
    )]
    NoService { app: AppName },
    /// The app that a load calls has no Machine in the region.
    #[error("app {app} has no Machine in {region}, which a load of the scenario calls")]
    NoCalledMachine { app: AppName, region: RegionCode },
    /// The log of a node could not be read.
    #[error("read {}: {cause}", path.display())]
    Log { path: PathBuf, cause: io::Error },
    /// A call of the API failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The memory and the open files of a node could not be read.
    #[error("read the resources of {node} below /proc: {cause}")]
    Resources { node: NodeName, cause: io::Error },
    /// A client could not be set up.
    #[error("set up the clients of the load: {0}")]
    Client(String),
}

/// What all parts of a run use.
struct Context<'a> {
    client: NodeClient,
    cluster: &'a ClusterJson,
    scenario: &'a Scenario,
    options: RunOptions,
    targets: Targets,
    /// When the load began.
    began: Instant,
}

impl Context<'_> {
    /// The address of the testbed's API.
    fn api(&self) -> &str {
        &self.cluster.api.url
    }
}

/// Runs a scenario on a cluster whose apps are ready. `display` gets what happens, as it happens.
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
    display: impl FnMut(RunProgress),
) -> Result<RunRecord, RunError> {
    let client = NodeClient::new(cluster.api.token.clone())?;
    let targets = target::find(&client, &cluster.api.url, &scenario.loads).await?;
    let clients = load::clients(&scenario.loads, &targets)?;
    registry::make_app(&client, &cluster.api.url, &options.scratch_app).await?;
    let resources_before = resources::read(&cluster.nodes)?;
    let logs = counts::Logs::before_load(&cluster.nodes)?;
    let mut state = state_before(cluster, scenario, &targets);
    // The first observation, with which later ones are compared.
    state.on_observation(observe::observe_once(&client, &cluster.nodes, Instant::now()).await);

    let context = Context { client, cluster, scenario, options, targets, began: Instant::now() };
    let mut registry_writer = JoinSet::new();
    registry_writer.spawn(registry::write(
        context.client.clone(),
        context.api().to_owned(),
        context.options.scratch_app.clone(),
        context.began,
        scenario.duration,
    ));
    timeline::play(&context, clients, &mut state, display).await;

    let at = context.began.elapsed();
    let counts = counts::results(&scenario.expect.counts, &state.metric_rises, &logs)?;
    let explain = async |id: String| {
        let apis = explain::record_holders(cluster, Some(&id));
        explain::explanation(&context.client, apis, &id, context.options.time_text).await.lines
    };
    let writes = checks::check_writes(&mut state, at, scenario, &context.targets, explain).await;
    checks::check_registry(&context, &mut state, at, registry_writer).await?;
    checks::check_resources(&context, &mut state, at, &resources_before).await?;
    Ok(record(context, state, writes, counts))
}

/// The state before the first observation.
fn state_before(cluster: &ClusterJson, scenario: &Scenario, targets: &Targets) -> RunState {
    let mut apps: Vec<AppName> = scenario.loads.iter().map(|load| load.app.clone()).collect();
    apps.sort_unstable();
    apps.dedup();
    let nodes = cluster.nodes.iter().map(|node| NodeSpec { name: node.name.clone(), region: node.region });
    RunState::new(nodes.collect(), &scenario.expect, targets.hard_limits.clone(), apps)
}

/// Sums up the observations, and judges them.
fn record(
    context: Context<'_>,
    mut state: RunState,
    writes: Option<Writes>,
    counts: Vec<Option<u64>>,
) -> RunRecord {
    let Context { cluster, scenario, options, .. } = context;
    let traffic = state.end(scenario.duration);
    let mut record = RunRecord {
        scenario: options.scenario,
        title: scenario.title.clone(),
        seed: options.seed,
        repeat: options.repeat,
        began: (options.time_text)(options.began_ms),
        nodes: cluster.nodes.iter().map(|node| node.name.clone()).collect(),
        length_ms: millis(scenario.duration),
        expect: scenario.expect.clone(),
        timeline: state.timeline,
        faults: state.faults,
        steps: state.steps,
        traffic,
        starts: state.starts,
        agreements: state.agreements,
        writes,
        counts,
        violations: state.violations,
        verdicts: Verdicts::default(),
    };
    record.verdicts = judge(&record);
    record
}
