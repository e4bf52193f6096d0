//! Decides when a backup is due, and which node makes it.

use std::time::Duration;

use skein_cluster::clock;
use skein_model::NodeNumber;
use skein_model::facts::{BackupPlan, Facts};
use skein_supervise::progress;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::handle::Backups;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for the first backup of a plan, in milliseconds.
const FIRST_MS: u64 = 3_600_000;
/// The longest wait after a failure, in milliseconds. An attempt can pause Machines, so it is not short.
const RETRY_MS: u64 = 3_600_000;
/// How often a node looks for archives that were left behind, in milliseconds.
const SWEEP_MS: u64 = 3_600_000;

/// The node that makes backups: the one with the folder while it is a member, else the leader.
pub fn maker(facts: &Facts, leader: Option<NodeNumber>) -> Option<NodeNumber> {
    facts.backup_plan()?.node.filter(|node| facts.node(*node).is_some()).or(leader)
}

fn is_due(plan: &BackupPlan, now_ms: u64) -> bool {
    let Some(interval_ms) = plan.interval_ms else { return false };
    let (last_ms, wait_ms) = match (&plan.failure, plan.complete_ms) {
        (Some((failed_ms, _)), _) => (*failed_ms, interval_ms.min(RETRY_MS)),
        (None, Some(complete_ms)) => (complete_ms, interval_ms),
        (None, None) => (plan.since_ms, interval_ms.min(FIRST_MS)),
    };
    // A time far in the future comes from a clock that was wrong.
    now_ms.abs_diff(last_ms) >= wait_ms
}

/// What the operator has to know about the backups; `None` if they work.
pub fn trouble(plan: &BackupPlan, now_ms: u64) -> Option<String> {
    let last = match plan.complete_ms {
        Some(complete_ms) => {
            format!("the last complete backup is from {}", clock::rfc3339(complete_ms / 1_000 * 1_000))
        }
        None => "there is no complete backup yet".to_owned(),
    };
    if let Some((_, reason)) = &plan.failure {
        return Some(format!("{last}, and the last attempt has failed: {reason}"));
    }
    let age_ms = now_ms.saturating_sub(plan.complete_ms.unwrap_or(plan.since_ms));
    let is_overdue = age_ms > plan.interval_ms?.saturating_mul(2).max(RETRY_MS);
    is_overdue.then(|| format!("{last}, and the next one is overdue; `skein backup create` shows why"))
}

impl Backups {
    /// Makes the backups that are due, until it is cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let work = async move {
            let (registry, mut swept_ms) = (&self.config.registry, clock::monotonic_ms());
            // The plan of the last attempt. It stays the same if the result could not be recorded.
            let mut attempt: Option<(BackupPlan, u64)> = None;
            loop {
                clock::next_tick(CHECK_INTERVAL).await;
                let (facts, tick_ms) = (self.facts(), clock::monotonic_ms());
                if tick_ms - swept_ms > SWEEP_MS {
                    let this = self.clone();
                    if let Ok(Err(error)) = spawn_blocking(move || this.sweep()).await {
                        tracing::warn!(%error, "old archives remain on the disk");
                    }
                    swept_ms = tick_ms;
                }
                if facts.backup_plan().is_none_or(|plan| plan.failure.is_none()) {
                    progress::succeeded();
                }
                let Some(plan) = facts.backup_plan().filter(|plan| is_due(plan, clock::unix_ms())) else {
                    continue;
                };
                let is_repeated = attempt
                    .as_ref()
                    .is_some_and(|(last, at_ms)| *last == **plan && tick_ms - at_ms < RETRY_MS);
                let is_free = registry.outdated().is_none()
                    && facts.restoring().is_none()
                    && self.busy.try_lock().is_ok();
                if is_free
                    && !is_repeated
                    && maker(&facts, registry.status().leader) == Some(self.config.node)
                {
                    // The result also goes to the log and to the registry.
                    progress::record(&progress::during("make a backup", self.create()).await);
                    attempt = Some((BackupPlan::clone(plan), clock::monotonic_ms()));
                }
            }
        };
        cancel.run_until_cancelled(work).await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn store_that_is_down_for_a_day_is_tried_each_hour_and_reported_until_a_backup_succeeds() {
        let mut plan = BackupPlan {
            location: "/backups".into(),
            sealed: Vec::new(),
            node: None,
            interval_ms: Some(24 * HOUR),
            keep: 1,
            since_ms: 0,
            complete_ms: None,
            failure: None,
        };
        let (mut attempts, mut reported) = (Vec::new(), Vec::new());
        for hour in 0..75 {
            if is_due(&plan, hour * HOUR) {
                attempts.push(hour);
                plan.failure = (20..44).contains(&hour).then(|| (hour * HOUR, "refused".into()));
                plan.complete_ms = plan.complete_ms.max(plan.failure.is_none().then_some(hour * HOUR));
            }
            reported.extend(trouble(&plan, hour * HOUR).map(|_| hour));
        }
        assert_eq!(attempts, [vec![1], (25..=44).collect(), vec![68]].concat());
        assert_eq!(reported, (25..44).collect::<Vec<_>>());
        assert!(trouble(&plan, 120 * HOUR).is_some_and(|text| text.contains("overdue")));
        let on_request = BackupPlan { interval_ms: None, ..plan };
        assert!(!is_due(&on_request, 120 * HOUR) && trouble(&on_request, 120 * HOUR).is_none());
    }
}
