//! Carries out the releases that the cluster store assigns to this node, and takes over those of dead nodes.

mod journal;
mod moves;
mod replacements;
mod rollout;
mod unlisted;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skein_model::facts::{Command, Facts, Release};
use skein_model::{AppId, NodeNumber};
use skein_progress as progress;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::fleet::Host;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a driver must have been unreachable before the cluster store's leader takes its place.
const HANDOVER_TIME: Duration = Duration::from_secs(2);

/// Runs until it is dropped, or the cluster store ends.
pub async fn run(host: impl Host) {
    tokio::join!(drive_all(host.clone()), replacements::run(&host));
}

async fn drive_all(host: impl Host) {
    let mut states = host.facts();
    let mut tasks = JoinSet::new();
    let mut away_since = BTreeMap::new();
    let mut driven: BTreeMap<(AppId, u32), AbortHandle> = BTreeMap::new();
    loop {
        let (_, facts) = states.borrow_and_update().clone();
        let under_way = facts.latest_releases().filter(|release| !release.status.has_ended());
        let (own, others): (Vec<_>, Vec<_>) = under_way.partition(|release| release.driver == host.number());
        driven.retain(|key, task| {
            if own.iter().all(|release| (release.app, release.number) != *key) {
                task.abort();
            }
            !task.is_finished()
        });
        if host.local_status().trusts_cluster_store {
            for release in &own {
                let driving = || progress::inherit(drive(host.clone(), Arc::clone(release)));
                driven.entry((release.app, release.number)).or_insert_with(|| tasks.spawn(driving()));
            }
        }
        progress::succeeded();
        progress::pending(own.iter().map(|release| describe(&facts, release)));
        progress::step("taking over releases", take_over(&host, &others, &mut away_since)).await;
        while let Some(ended) = tasks.try_join_next() {
            if let Some(error) = ended.err().filter(|error| error.is_panic()) {
                tracing::error!(%error, "a release has panicked");
                progress::failed(error);
            }
        }
        tokio::select! {
            biased;
            changed = states.changed() => if changed.is_err() { return },
            () = sleep(CHECK_INTERVAL), if !own.is_empty() || !others.is_empty() => {}
        }
    }
}

fn describe(facts: &Facts, release: &Release) -> String {
    format!(
        "release v{} of {}",
        release.number,
        facts.app(release.app).map_or("an app", |app| app.name.as_str())
    )
}

async fn drive(host: impl Host, release: Arc<Release>) {
    if let Err(error) = Box::pin(rollout::carry_out(&host, &release)).await {
        tracing::warn!(app = %release.app, %error, "a release is interrupted, and goes on");
        progress::failed(format_args!("{}: {error}", describe(&host.current_facts(), &release)));
        sleep(CHECK_INTERVAL).await;
    }
}

async fn take_over(
    host: &impl Host,
    releases: &[&Arc<Release>],
    away_since: &mut BTreeMap<NodeNumber, Instant>,
) {
    let now = Instant::now();
    let away = releases.iter().map(|release| release.driver).filter(|driver| !host.is_alive(*driver));
    *away_since = away.map(|driver| (driver, away_since.get(&driver).copied().unwrap_or(now))).collect();
    for release in releases {
        let Release { app, number, driver, .. } = ***release;
        if away_since.get(&driver).is_some_and(|since| now - *since > HANDOVER_TIME)
            && host.local_status().is_leader
            && let Err(error) =
                host.propose(Command::HandOverRelease { app, number, from: driver, to: host.number() }).await
        {
            tracing::warn!(%app, number, %error, "the release of an absent node can't be taken over yet");
            progress::failed(error);
        }
    }
}
