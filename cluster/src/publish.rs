//! Makes and publishes cluster views: a single task folds changes from gossip, the cluster store and fetched
//! configurations into the last cluster view.
//!
//! Changes within [`FOLD_INTERVAL`] are folded together; the first change after a quiet period is folded at
//! once. If a fold panics, its changes are folded one by one, and those that panic are logged,
//! counted and left out. An unexpected value thus never stops the node, and the last good cluster view
//! always stays available. If a fold does not end, requests use the last cluster view, and [`PublishStatus::is_stale`]
//! reports it.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use skein_model::ConfigHash;
use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::facts::Facts;
use skein_model::machine::MachineConfig;
use tokio::sync::{mpsc, watch};
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use crate::configs::Configs;
use crate::gossip::Members;
use crate::published_view::ClusterViewPublisher;
use skein_clock as clock;

/// The minimum time between two folds.
pub const FOLD_INTERVAL: Duration = Duration::from_millis(10);

/// The cluster view counts as stale once a fold has lasted this long.
pub const STALE_AFTER: Duration = Duration::from_secs(2);

/// How often a fold with an injected freeze checks whether the fault has ended.
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of received configurations in one fold.
const MAX_ARRIVED: usize = 256;

/// The number of configurations that are kept although no Machine uses them, because a Machine that
/// used them may come back. After a start, all configurations from the last run are kept, since gossip has
/// not delivered the Machines yet.
const SPARE_CONFIGS: usize = 1_024;

/// The inputs of the cluster views.
#[derive(Debug)]
pub struct Inputs {
    /// The members that gossip knows.
    pub members: watch::Receiver<Members>,
    /// The cluster store's facts and the index of the last applied entry.
    pub cluster_store: watch::Receiver<(u64, Arc<Facts>)>,
    /// Configurations from the last run, from the cache on disk.
    pub cached_configs: Configs,
    /// Configurations fetched by [`crate::configs::run`].
    pub configs: mpsc::Receiver<(ConfigHash, Arc<MachineConfig>)>,
}

/// The state of the task that publishes cluster views, and its counters since the start of the node.
#[derive(Debug, Default)]
pub struct PublishStatus {
    folds: AtomicU64,
    left_out: AtomicU64,
    /// When the current fold began, on the monotonic clock; 0 between folds.
    fold_began_ms: AtomicU64,
    is_frozen: AtomicBool,
}

impl PublishStatus {
    /// Whether a fold has been running for [`STALE_AFTER`] at `now_ms` on the monotonic clock.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        let began_ms = self.fold_began_ms.load(Ordering::Relaxed);
        began_ms != 0 && Duration::from_millis(now_ms.saturating_sub(began_ms)) >= STALE_AFTER
    }

    /// Whether a fold is running.
    pub fn is_folding(&self) -> bool {
        self.fold_began_ms.load(Ordering::Relaxed) != 0
    }

    /// Blocks the thread of the next fold, or lets it continue. `skein chaos` injects this fault.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.is_frozen.store(is_frozen, Ordering::Relaxed);
    }

    /// The number of published cluster views.
    pub fn folds(&self) -> u64 {
        self.folds.load(Ordering::Relaxed)
    }

    /// The number of changes left out because their fold panicked. Any value above 0 indicates a
    /// bug.
    pub fn left_out(&self) -> u64 {
        self.left_out.load(Ordering::Relaxed)
    }
}

type Fold = fn(&ClusterView, Changes) -> ClusterView;

/// Publishes the current state before it returns. The returned future publishes a cluster view for each
/// batch of changes until it is cancelled.
///
/// A server that starts to listen after this call already knows the apps of the last run, so a
/// restarted node does not report them as unknown.
pub fn run(
    inputs: Inputs,
    publisher: ClusterViewPublisher,
    status: Arc<PublishStatus>,
    cancel: CancellationToken,
) -> impl Future<Output = ()> + Send {
    ClusterViewBuilder::new(status).run(inputs, publisher, cancel)
}

/// Makes the next cluster view from the last one and new changes. It has no timers and tasks; [`run`]
/// adds them.
pub struct ClusterViewBuilder {
    last: ClusterView,
    /// The members at the last step. A member whose change was left out is here, too, so the change is not
    /// tried again.
    folded: Members,
    fold: Fold,
    /// The number of unused configurations that are kept.
    spare: usize,
    status: Arc<PublishStatus>,
}

impl std::fmt::Debug for ClusterViewBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotBuilder").field("last", &self.last.version).finish_non_exhaustive()
    }
}

impl ClusterViewBuilder {
    /// Starts with an empty cluster view.
    pub fn new(status: Arc<PublishStatus>) -> Self {
        let last = ClusterView::default();
        let folded = Members::new();
        Self { last, folded, fold, spare: SPARE_CONFIGS, status }
    }

    /// Returns the last cluster view.
    pub fn cluster_view(&self) -> &ClusterView {
        &self.last
    }

    fn run(
        mut self,
        mut inputs: Inputs,
        publisher: ClusterViewPublisher,
        cancel: CancellationToken,
    ) -> impl Future<Output = ()> + Send {
        let cached_configs = std::mem::take(&mut inputs.cached_configs);
        self.spare = self.spare.max(cached_configs.len());
        self.publish(&mut inputs, cached_configs, &publisher);
        self.follow(inputs, publisher, cancel)
    }

    /// Folds and publishes pending changes. Returns whether there were any.
    fn publish(
        &mut self,
        inputs: &mut Inputs,
        arrived: Vec<(ConfigHash, Arc<MachineConfig>)>,
        publisher: &ClusterViewPublisher,
    ) -> bool {
        let members = inputs.members.borrow_and_update().clone();
        let cluster_store = inputs.cluster_store.borrow_and_update().clone();
        let before = self.last.version;
        let now_ms = clock::monotonic_ms();
        self.status.fold_began_ms.store(now_ms, Ordering::Relaxed);
        while self.status.is_frozen.load(Ordering::Relaxed) {
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
        let has_changes = self.step(members, cluster_store, arrived, now_ms);
        if self.last.version != before {
            publisher.publish(self.last.clone());
        }
        self.status.fold_began_ms.store(0, Ordering::Relaxed);
        has_changes
    }

    async fn follow(
        mut self,
        mut inputs: Inputs,
        publisher: ClusterViewPublisher,
        cancel: CancellationToken,
    ) {
        let mut members_open = true;
        let mut cluster_store_open = true;
        let mut configs_open = true;
        let mut arrived = Vec::new();
        let mut next_fold = Instant::now();
        let mut fold_due = false;
        loop {
            let Inputs { members, cluster_store, configs, .. } = &mut inputs;
            tokio::select! {
                () = cancel.cancelled() => return,
                () = time::sleep_until(next_fold), if fold_due => {
                    fold_due = false;
                    if self.publish(&mut inputs, std::mem::take(&mut arrived), &publisher) {
                        next_fold = Instant::now() + FOLD_INTERVAL;
                    }
                }
                changed = members.changed(), if members_open => {
                    members_open = changed.is_ok();
                    fold_due = true;
                }
                changed = cluster_store.changed(), if cluster_store_open => {
                    cluster_store_open = changed.is_ok();
                    fold_due = true;
                }
                config = configs.recv(), if configs_open && arrived.len() < MAX_ARRIVED => match config {
                    Some(config) => {
                        arrived.push(config);
                        fold_due = true;
                    }
                    None => configs_open = false,
                },
            }
        }
    }

    /// Folds the changes at `now_ms` (milliseconds on this node's monotonic clock) and returns
    /// whether there were any. [`ClusterViewBuilder::cluster_view`] then returns the new cluster view, unless all
    /// changes were left out.
    pub fn step(
        &mut self,
        members: Members,
        cluster_store: (u64, Arc<Facts>),
        configs: Vec<(ConfigHash, Arc<MachineConfig>)>,
        now_ms: u64,
    ) -> bool {
        let known = |number, facts| self.folded.get(number).is_some_and(|known| Arc::ptr_eq(known, facts));
        let nodes = members.iter().filter(|(number, facts)| !known(*number, *facts));
        let nodes: Vec<_> = nodes.map(|(_, facts)| facts.as_ref().clone()).collect();
        let cluster_store_unchanged =
            cluster_store.0 == self.last.applied && Arc::ptr_eq(&cluster_store.1, &self.last.cluster_store);
        let changes = Changes {
            cluster_store: (!cluster_store_unchanged).then_some(cluster_store),
            nodes,
            configs,
            now_ms,
        };
        self.folded = members;
        if changes.cluster_store.is_none() && changes.nodes.is_empty() && changes.configs.is_empty() {
            return false;
        }
        let before = self.last.version;
        if let Err(reason) = self.try_fold(changes.clone()) {
            tracing::warn!(reason, "updating the cluster view failed; its changes are applied one by one");
            for (description, change) in one_by_one(changes) {
                if let Err(reason) = self.try_fold(change) {
                    self.status.left_out.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(
                        what = description,
                        reason,
                        "a change could not be applied to the cluster view and was left out"
                    );
                }
            }
        }
        if self.last.version != before {
            forget_configs(&mut self.last, self.spare);
            self.status.folds.fetch_add(1, Ordering::Relaxed);
        }
        true
    }

    /// Replaces the last cluster view, or leaves it unchanged if the fold panics.
    fn try_fold(&mut self, changes: Changes) -> Result<(), String> {
        // A fold builds a new value, so a panic leaves no half-changed state behind.
        let next = catch_unwind(AssertUnwindSafe(|| (self.fold)(&self.last, changes)));
        self.last = next.map_err(|panic| message_of(panic.as_ref()))?;
        Ok(())
    }
}

/// Splits the changes into single changes, each with a description for the log.
fn one_by_one(changes: Changes) -> Vec<(String, Changes)> {
    let Changes { cluster_store, nodes, configs, now_ms } = changes;
    let cluster_store = cluster_store.map(|(applied, state)| {
        let change = Changes { cluster_store: Some((applied, state)), now_ms, ..Changes::default() };
        (format!("cluster store entry {applied}"), change)
    });
    let nodes = nodes.into_iter().map(|facts| {
        let description =
            format!("node {} at version {}.{}", facts.record.number, facts.generation, facts.version);
        (description, Changes { nodes: vec![facts], now_ms, ..Changes::default() })
    });
    let configs = configs.into_iter().map(|(hash, config)| {
        (
            format!("configuration {hash}"),
            Changes { configs: vec![(hash, config)], now_ms, ..Changes::default() },
        )
    });
    cluster_store.into_iter().chain(nodes).chain(configs).collect()
}

/// Drops unused configurations once there are more than `spare` of them. A configuration that is
/// needed again is fetched again.
fn forget_configs(cluster_view: &mut ClusterView, spare: usize) {
    if cluster_view.configs.len() <= spare {
        return;
    }
    let machines = cluster_view.nodes.values().flat_map(|node| node.machines.values());
    let used: BTreeSet<ConfigHash> = machines.map(|machine| machine.record.config).collect();
    if cluster_view.configs.len() > used.len() + spare {
        cluster_view.configs = cluster_view
            .configs
            .iter()
            .filter(|(hash, _)| used.contains(hash))
            .map(|(hash, config)| (*hash, Arc::clone(config)))
            .collect();
    }
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}

#[cfg(test)]
mod tests;
