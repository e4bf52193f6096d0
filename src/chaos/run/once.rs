//! One run of a scenario, from its cluster and its lease to the undoing of its effects, and the exit codes of runs.

use std::pin::Pin;

use anyhow::{Context as _, anyhow, bail};
use skein_api_client::Client;
use skein_chaos::{Lease, RunRecord};
use skein_model::AppName;

use super::display::LiveDisplay;
use super::find::Found;
use super::prepare::RunContext;

/// The exit code when an app or the cluster did not do what a scenario expects.
pub(super) const FAILED: u8 = 1;
/// The exit code when a fault was not confirmed.
pub(super) const NOT_CONFIRMED: u8 = 2;
/// The exit code when a scenario could not be run, for example because of a wrong option, or was interrupted.
pub(crate) const NOT_RUN: u8 = 3;

/// A seed that is short enough to be typed again.
pub(super) fn random_seed() -> u64 {
    fastrand::u64(..100_000)
}

/// Runs a scenario on its own cluster, or on the running one. Returns `None` if `interruption` completed first.
pub(super) async fn run_one(
    context: &RunContext,
    found: &Found,
    seed: u64,
    interruption: Pin<&mut dyn Future<Output = ()>>,
    display: &mut dyn LiveDisplay,
) -> anyhow::Result<Option<RunRecord>> {
    let own = match &context.running {
        Some(_) => None,
        // An interruption waits for the launch, which would leave its files behind.
        None => Some(context.launch(&found.scenario).await?),
    };
    let cluster = own.as_ref().map_or_else(|| context.running.clone(), |own| Some(own.describe()));
    let cluster = cluster.context("invariant: there is a cluster")?;
    let client = Client::internal(&cluster.api.url, &cluster.api.token);
    // The name must be new, because the end of the lease destroys these apps.
    let scratch_app: AppName = format!("chaos-{:x}", fastrand::u32(..)).parse()?;
    let scenario_apps = found.scenario.apps.iter().map(|app| app.name.clone());
    let apps = scenario_apps.chain([scratch_app.clone()]).collect();
    let lease = Lease::take(client, &found.name, apps).await;
    let mut lease = lease.map_err(|error| anyhow!(error))?;
    let result = tokio::select! {
        record = context.run(own.as_ref(), &cluster, found, seed, scratch_app, display) => record.map(Some),
        () = interruption => Ok(None),
        () = lease.until_lost() => {
            if let Some(own) = own {
                own.down().await?;
            }
            bail!(
                "the cluster has ended this run and healed its faults, because the run was silent for several \
                 seconds; run it again"
            )
        }
    };
    let undone = match own {
        // The faults end with the cluster.
        Some(own) => own.down().await,
        None => lease.end().await.map_err(|error| anyhow!(error)),
    };
    match (result, undone) {
        (result, Ok(())) => result,
        (Ok(Some(record)), Err(error)) => Ok(Some(record.with_failed_cleanup(format!("{error:#}")))),
        (Ok(None), Err(error)) => Err(error.context("undo the effects of the scenario")),
        (Err(first), Err(error)) => {
            Err(error.context(format!("{first:#}; undo the effects of the scenario")))
        }
    }
}
