//! Makes the backups that are due, and removes what was left behind on the node.

use std::time::Duration;

use skein_clock as clock;
use skein_model::facts::BackupPlan;
use skein_progress as progress;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::catalog::Summary;
use crate::create::BackupTrigger;
use crate::handle::Backups;
use crate::schedule::{RETRY_MS, is_due, maker};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node looks for archives that were left behind, in milliseconds.
const SWEEP_MS: u64 = 3_600_000;

impl Backups {
    /// Makes the backups that are due, until it is cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let tidying = async {
            loop {
                clock::next_tick(CHECK_INTERVAL).await;
                self.end_abandoned_transfers().await;
            }
        };
        let work = async {
            let cluster_store = &self.config.cluster_store;
            let mut swept_ms = clock::monotonic_ms();
            // The plan of the last attempt. It stays the same if the result could not be recorded.
            let mut attempt: Option<(BackupPlan, u64)> = None;
            // A backup that has closed gaps has volumes from the beginning of its round.
            let mut round_ms = None;
            loop {
                clock::next_tick(CHECK_INTERVAL).await;
                let facts = self.facts();
                let tick_ms = clock::monotonic_ms();
                if tick_ms - swept_ms > SWEEP_MS {
                    let this = self.clone();
                    let swept = spawn_blocking(move || this.sweep().and(this.sweep_keys())).await;
                    if let Err(error) = swept.unwrap_or_else(|ended| Err(ended.into())) {
                        tracing::warn!(%error, "old archives remain on the disk");
                    }
                    swept_ms = tick_ms;
                }
                if facts.backup_plan().is_none_or(|plan| plan.failure.is_none()) {
                    progress::succeeded();
                }
                let Some(plan) = facts.backup_plan().filter(|plan| is_due(plan, round_ms, clock::unix_ms()))
                else {
                    continue;
                };
                let is_repeated = attempt
                    .as_ref()
                    .is_some_and(|(last, at_ms)| *last == **plan && tick_ms - at_ms < RETRY_MS);
                let is_free = cluster_store.outdated().is_none()
                    && facts.restoring().is_none()
                    && self.busy.try_lock().is_ok();
                if is_free
                    && !is_repeated
                    && maker(&facts, cluster_store.status().leader) == Some(self.config.node)
                {
                    // The result also goes to the log and to the cluster store.
                    let made =
                        progress::during("make a backup", self.create_on(BackupTrigger::Schedule)).await;
                    progress::record(&made);
                    round_ms = made.ok().filter(Summary::is_retry).map(|summary| summary.round_ms);
                    attempt = Some((BackupPlan::clone(plan), clock::monotonic_ms()));
                }
            }
        };
        tokio::select! {
            () = cancel.cancelled() => {}
            never = work => never,
            never = tidying => never,
        }
        // The end of the process would wait for the threads that write to them.
        self.streams.close_all();
    }
}
