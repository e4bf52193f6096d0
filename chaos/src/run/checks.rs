//! The checks after the load: whether an app has lost or repeated a write, whether the cluster store has lost one,
//! and whether a node has leaked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skein_api_client::CallError;
use skein_model::invariants::{Verdict, Violation};
use skein_model::{AppName, MachineId};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::resources::{self, NodeResources};
use super::state::RunState;
use super::target::Targets;
use super::{Context, RunError, cluster_store};
use crate::client::Endpoint;
use crate::record::Writes;
use crate::scenario::{Load, Scenario};
use crate::workloads::requests::writes;

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long resources may stay in use after the load. A burst of requests leaves idle connections to Machines, which a
/// node closes after 4 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an app may take after the load to list a write, for example from a queue or a replica.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_INTERVAL: Duration = Duration::from_millis(250);

/// Compares the writes that each app executed with those that it acknowledged. Returns the sum of all apps, or `None`
/// if no app was asked, or if one does not list its writes. `explain` returns the record of a request as text.
pub(super) async fn check_writes(
    state: &mut RunState,
    at: Duration,
    scenario: &Scenario,
    targets: &Targets,
    began_ms: u64,
    explain: impl AsyncFn(String) -> Vec<String>,
) -> Option<Writes> {
    let writing = scenario.loads.iter().filter(|load| !load.is_idempotent());
    let writing: BTreeMap<&AppName, &Load> = writing.map(|load| (&load.app, load)).collect();
    let mut sum: Option<Writes> = None;
    let mut all_are_listed = true;
    for (app, load) in writing {
        let endpoint = &targets.endpoints[&(app.clone(), load.from[0])];
        // The user's own apps have to list their writes only if the scenario expects `repeated_requests`.
        if !endpoint.keeps_writes && scenario.expect.repeated_requests.is_none() {
            continue;
        }
        let acknowledged = state.traffic.acknowledged_by(app);
        let executed = fetch_settled(load, endpoint, &targets.machines[app], &acknowledged).await;
        let mut executed = match executed {
            // Each Machine of the sample app has a new list of its own.
            Ok(executed) if endpoint.is_sample => executed,
            Ok(executed) => writes::by_store(executed, &acknowledged, began_ms),
            Err(problem) => {
                all_are_listed = false;
                let seen = format!("not known, because {problem}");
                state.check(at, Err(Violation { invariant: "no write is lost or executed twice", seen }));
                continue;
            }
        };
        if scenario.loads.iter().any(|load| load.app == *app && load.is_repeatable_write()) {
            // The list also has the writes that may be repeated. Only acknowledged ids are known to belong to
            // writes that must not be.
            executed.values_mut().for_each(|ids| ids.retain(|id| acknowledged.contains(id)));
        }
        let (writes, verdicts) = writes::compare(&acknowledged, &executed);
        // `repeated_requests` above 0 allows repetitions, and the verdict compares their number with it.
        let may_repeat = scenario.expect.repeated_requests.is_some_and(|most| most > 0);
        let verdicts = verdicts.into_iter().filter(|(id, _)| !(may_repeat && writes.repeated.contains(id)));
        for (request_id, verdict) in verdicts {
            let violations_before = state.violations.len();
            state.check(at, verdict);
            // Only the first violation of an invariant is added.
            if let Some(violation) = state.violations.get_mut(violations_before) {
                violation.explanation = explain(request_id).await;
            }
        }
        let sum = sum.get_or_insert_default();
        sum.acknowledged += writes.acknowledged;
        sum.executed += writes.executed;
        sum.repeated.extend(writes.repeated);
    }
    if all_are_listed { sum } else { None }
}

/// Asks for the executed writes until the acknowledged ones are among them, or [`SETTLE_TIMEOUT`] has passed.
async fn fetch_settled(
    load: &Load,
    endpoint: &Endpoint,
    machines: &[MachineId],
    acknowledged: &BTreeSet<String>,
) -> Result<writes::Executed, String> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let executed = writes::fetch_executed(load, endpoint, machines, writes::TIMEOUT).await?;
        let listed: BTreeSet<&String> = executed.values().flatten().collect();
        if endpoint.is_sample
            || acknowledged.iter().all(|id| listed.contains(id))
            || Instant::now() >= deadline
        {
            return Ok(executed);
        }
        tokio::time::sleep(SETTLE_TIMEOUT / 10).await;
    }
}

/// Checks that the cluster store has all writes that the API acknowledged to `writer`.
///
/// # Errors
/// [`CallError`] if the API does not answer.
pub(super) async fn check_cluster_store(
    context: &Context<'_>,
    state: &mut RunState,
    at: Duration,
    writer: JoinSet<BTreeSet<String>>,
) -> Result<(), CallError> {
    let app = &context.options.scratch_app;
    for acknowledged in writer.join_all().await {
        for verdict in cluster_store::check(&context.client, app, &acknowledged).await? {
            state.check(at, verdict);
        }
    }
    Ok(())
}

/// Compares the resources of the nodes with those before the load.
///
/// # Errors
/// [`RunError`] if the API does not answer, or the resources can't be read.
pub(super) async fn check_resources(
    context: &Context<'_>,
    state: &mut RunState,
    at: Duration,
    before: &NodeResources,
) -> Result<(), RunError> {
    // The nodes are listed again, since a restarted node has another process.
    let cluster = context.client.with_timeout(TIMEOUT).testbed().await?;
    let same_machine_count = state.nodes_with_same_machine_count();
    let compare = || Ok(resources::compare(before, &resources::read(&cluster.nodes)?, &same_machine_count));
    for verdict in after_release(compare).await? {
        state.check(at, verdict);
    }
    Ok(())
}

/// Repeats a comparison until it finds no leak, or [`RELEASE_TIMEOUT`] has passed.
async fn after_release(
    compare: impl Fn() -> Result<Vec<Verdict>, RunError>,
) -> Result<Vec<Verdict>, RunError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let verdicts = compare()?;
        if verdicts.iter().all(Result::is_ok) || Instant::now() >= deadline {
            return Ok(verdicts);
        }
        tokio::time::sleep(RELEASE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use skein_model::invariants::{Resources, nothing_leaks};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_no_leak_but_files_that_stay_open_are() {
        for (open_for, leaks) in [(Duration::from_secs(8), false), (Duration::from_secs(3600), true)] {
            let closed_at = Instant::now() + open_for;
            let none = Resources::default();
            let compare = || {
                let after = Resources { descriptors: u32::from(Instant::now() < closed_at), ..none };
                Ok(vec![nothing_leaks("lhr-1", none, after, none)])
            };
            assert_eq!(after_release(compare).await.unwrap()[0].is_err(), leaks, "{open_for:?}");
        }
    }
}
