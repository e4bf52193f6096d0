//! One run of a scenario, from its cluster and its lease to the undoing of its effects, and the exit codes of runs.

use std::pin::Pin;

use anyhow::{Context as _, anyhow};
use skein_api_client::Client;
use skein_api_types::ClusterJson;
use skein_chaos::{Lease, RunRecord};
use skein_model::AppName;

use super::display::LiveDisplay;
use super::find::Found;
use super::prepare::RunContext;
use crate::up::{EmbeddedCluster, StoppedCluster};

/// The exit code when an app or the cluster did not do what a scenario expects.
pub(super) const FAILED: u8 = 1;
/// The exit code when a fault was not confirmed.
pub(super) const NOT_CONFIRMED: u8 = 2;
/// The exit code when a scenario could not be run, for example because of a wrong option, or was interrupted.
pub(crate) const NOT_RUN: u8 = 3;

/// `None` if the run was interrupted.
pub(super) type RunOutcome = anyhow::Result<Option<RunRecord>>;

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
) -> RunOutcome {
    let mut stage = Stage::take(context, found).await?;
    let outcome = stage.run(context, found, seed, interruption, display).await;
    with_undoing(outcome, stage.end().await.and_then(remove))
}

/// The cluster of one run, with the lease on it.
pub(super) struct Stage {
    /// `None` for a running cluster.
    own: Option<EmbeddedCluster>,
    pub(super) cluster: ClusterJson,
    scratch_app: AppName,
    lease: Lease,
}

impl Stage {
    /// An interruption has to wait for this, since a launch would leave its files behind.
    pub(super) async fn take(context: &RunContext, found: &Found) -> anyhow::Result<Self> {
        let own = match &context.running {
            Some(_) => None,
            None => Some(context.launch(&found.scenario).await?),
        };
        let cluster = own.as_ref().map_or_else(|| context.running.clone(), |own| Some(own.describe()));
        let cluster = cluster.context("invariant: there is a cluster")?;

        // The name must be new, because the end of the lease destroys these apps.
        let scratch_app: AppName = format!("chaos-{:x}", fastrand::u32(..)).parse()?;
        let scenario_apps = found.scenario.apps.iter().map(|app| app.name.clone());
        let apps = scenario_apps.chain([scratch_app.clone()]).collect();
        let client = Client::internal(&cluster.api.url, &cluster.api.token);
        let lease = Lease::take(client, &found.name, apps).await.map_err(|error| anyhow!(error))?;
        Ok(Self { own, cluster, scratch_app, lease })
    }

    /// Deploys the apps, and runs the scenario.
    pub(super) async fn run(
        &mut self,
        context: &RunContext,
        found: &Found,
        seed: u64,
        interruption: Pin<&mut dyn Future<Output = ()>>,
        display: &mut dyn LiveDisplay,
    ) -> RunOutcome {
        let Self { own, cluster, scratch_app, lease } = self;
        tokio::select! {
            record = context.run(own.as_ref(), cluster, found, seed, scratch_app.clone(), display) => record.map(Some),
            () = interruption => Ok(None),
            () = lease.until_lost() => Err(anyhow!(
                "the cluster has ended this run and healed its faults, because the run was silent for several \
                 seconds; run it again"
            )),
        }
    }

    /// Undoes the effects of the run. Returns its own cluster, whose processes have ended, for [`remove`].
    pub(super) async fn end(self) -> anyhow::Result<Option<StoppedCluster>> {
        let Self { own, lease, .. } = self;
        match own {
            // The faults end with the cluster.
            Some(own) => Ok(Some(own.stop().await?)),
            None => lease.end().await.map(|()| None).map_err(|error| anyhow!(error)),
        }
    }
}

/// Removes the files of a run's own cluster. With the volumes of a database, that can take seconds.
pub(super) fn remove(own: Option<StoppedCluster>) -> anyhow::Result<()> {
    own.map_or(Ok(()), StoppedCluster::remove)
}

/// A run whose effects remain has failed.
pub(super) fn with_undoing(outcome: RunOutcome, undone: anyhow::Result<()>) -> RunOutcome {
    match (outcome, undone) {
        (outcome, Ok(())) => outcome,
        (Ok(Some(record)), Err(error)) => Ok(Some(record.with_failed_cleanup(format!("{error:#}")))),
        (Ok(None), Err(error)) => Err(error.context("undo the effects of the scenario")),
        (Err(first), Err(error)) => {
            Err(error.context(format!("{first:#}; undo the effects of the scenario")))
        }
    }
}
