//! Begins the releases that bring missing Machines back. The cluster store's leader does that.

use std::time::Duration;

use skein_api_types::releases::Change;
use skein_model::facts::{Facts, Release};
use skein_progress as progress;

use crate::error::{RolloutError, TargetError};
use crate::fleet::{Fleet as _, Host};
use crate::history::History;
use crate::inventory::Inventory;
use crate::record::{AppReport, Request};
use crate::remembered::{missing, of_removed_nodes};
use crate::target::target;

/// How often the nodes are looked at while a region that has some lacks a Machine.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed attempt. Each further one is four times as long, because each attempt is a release.
const FIRST_PAUSE_MS: u64 = 15_000;
const LONGEST_PAUSE_MS: u64 = 6 * 3_600_000;

/// Runs until it is dropped, or the cluster store ends.
pub(super) async fn run(host: &impl Host) {
    let mut states = host.facts();
    loop {
        let (_, facts) = states.borrow_and_update().clone();
        let has_candidate = |release: &Release| {
            of_removed_nodes(&facts, release)
                .any(|(_, _, removed)| facts.nodes().any(|node| node.region == removed.region))
        };
        let lacking: Vec<_> = facts
            .latest_releases()
            .filter(|latest| latest.status.has_ended() && has_candidate(latest))
            .collect();
        for latest in &lacking {
            let status = host.local_status();
            if status.is_leader
                && status.trusts_cluster_store
                && let Err(error) = Box::pin(replace(host, &facts, latest)).await
            {
                tracing::info!(app = %latest.app, %error, "missing Machines can't be replaced yet");
                progress::failed(error);
            }
        }
        tokio::select! {
            biased;
            changed = states.changed() => if changed.is_err() { return },
            () = host.next_tick(CHECK_INTERVAL), if !lacking.is_empty() => {}
        }
    }
}

async fn replace(host: &impl Host, facts: &Facts, latest: &Release) -> Result<(), RolloutError> {
    let Release { app, number, .. } = *latest;
    let fleet = host.fleet(app, number);
    let history = History::of(facts, app)?;
    let change = Change::Replace { leaving: None };
    // Other nodes are asked for their Machines only if a missing one has a place.
    let inventory =
        Inventory { nodes: fleet.nodes().await?, missing: missing(facts, app)?, ..Inventory::default() };
    if !is_due(&history, facts, fleet.now_ms())
        || matches!(
            target(change.clone(), number + 1, &history, &inventory, 0),
            Err(TargetError::NothingToReplace)
        )
    {
        return Ok(());
    }
    let (command, _) =
        AppReport::of(&fleet).await?.begin(facts, app, host.number(), Request::of_cluster(change))?;
    Ok(host.propose(command).await?)
}

/// Another release, or a new node, ends the pause after a failed attempt.
fn is_due(history: &History, facts: &Facts, now_ms: u64) -> bool {
    let mut failures = history
        .0
        .iter()
        .rev()
        .take_while(|entry| !entry.is_complete() && !entry.target.successors.is_empty());
    let Some(last) = failures.next() else { return true };
    let began_ms = last.release.created_ms;
    let pause_ms = failures.fold(FIRST_PAUSE_MS, |pause_ms, _| (4 * pause_ms).min(LONGEST_PAUSE_MS));
    now_ms.abs_diff(began_ms) >= pause_ms
        || facts.nodes().any(|node| (began_ms..=now_ms).contains(&node.joined_ms))
}
