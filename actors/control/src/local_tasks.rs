//! Does what the controller has decided for this node's own Machines and files.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_machine::privileged::Author;
use skein_machine::{MachineError, Machines, Update};
use skein_model::MachineId;
use skein_model::facts::{Deferred, Work};
use skein_model::machine::{MachineConfig, MachineState};
use skein_releases::fleet::LocalTask;
use skein_storage::cluster_store::ClusterStore;

/// The least time between two counts of the age of snapshots.
const CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

pub(crate) struct LocalTasks {
    machines: Machines,
    cluster_store: ClusterStore,
    /// When the age of the snapshots was last counted.
    counted_at: Mutex<Instant>,
}

impl LocalTasks {
    pub(crate) fn new(machines: Machines, cluster_store: ClusterStore) -> Self {
        Self { machines, cluster_store, counted_at: Mutex::new(clock::now()) }
    }

    pub(crate) fn perform(&self, local_task: LocalTask) -> BoxFuture<'_, Result<(), MachineError>> {
        Box::pin(async move {
            match local_task {
                LocalTask::Deferred(deferred) => self.settle(&deferred).await,
                LocalTask::DestroyOrphan(id) => self.destroy_orphan(id).await,
                LocalTask::SetMetadata { machine, key, value } => {
                    self.machines.set_metadata(machine, [(key, Some(value))].into(), None).await
                }
                LocalTask::Start(id) | LocalTask::StepIn { standby: id, .. } => {
                    self.machines.start_machine(id).await.map(drop)
                }
                LocalTask::Restart(id) => self.machines.drain_and_restart(id, None).await,
                LocalTask::Stop(id) => self.machines.drain_and_stop(id, None).await,
                LocalTask::Uncordon(id) => self.machines.uncordon(id).await,
                // The files are kept while a Machine has them. The Machines of a destroyed app end a moment after its
                // volumes, and a node of an older version destroys a volume without asking this node.
                LocalTask::RemoveFiles(id) => {
                    self.machines.remove_volume(self.machines.lock_unused_volume(&id).await?).await?;
                    tracing::info!(volume = %id, "the files of a destroyed volume are removed");
                    Ok(())
                }
                LocalTask::Sweep => {
                    let copies = self
                        .machines
                        .remove_unfinished_copies()
                        .await
                        .and(self.decide_abandoned_copies().await);
                    copies.and(self.count_snapshot_age().await).and(self.remove_old_snapshots().await)
                }
            }
        })
    }

    /// A repetition after a crash is harmless: by then the Machine is gone or has another version.
    async fn settle(&self, deferred: &Deferred) -> Result<(), MachineError> {
        let machine = deferred.machine;
        match self.perform_deferred(deferred).await {
            Ok(()) => {
                tracing::info!(%machine, "an operation that was requested while this node was unreachable is complete")
            }
            Err(error @ MachineError::Unavailable(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%machine, %error, "an operation that was requested while this node was unreachable failed")
            }
        }
        Ok(())
    }

    async fn perform_deferred(&self, deferred: &Deferred) -> Result<(), MachineError> {
        match &deferred.work {
            Work::Destroy => match self.machines.destroy(deferred.machine, true).await {
                Err(MachineError::NotFound(_)) => Ok(()),
                result => result,
            },
            Work::Resume { starts, uncordons } => {
                if *uncordons {
                    self.machines.uncordon(deferred.machine).await?;
                }
                if *starts {
                    if self.machines.get(deferred.machine)?.state == MachineState::Stopping {
                        return Err(MachineError::Unavailable("its process has not ended yet".into()));
                    }
                    self.machines.start_machine(deferred.machine).await?;
                }
                Ok(())
            }
            Work::Update { version, config, by_operator } => {
                let config = MachineConfig::from_json(config)
                    .map_err(|error| MachineError::Invalid(format!("it can't be read: {error}")))?;
                let update = Update {
                    config,
                    author: if *by_operator { Author::Operator } else { Author::Organization },
                    user: None,
                    skip_launch: false,
                    cordon: false,
                    drain: None,
                    current_version: Some(version.to_string()),
                };
                self.machines.update(deferred.machine, update).await.map(drop)
            }
        }
    }

    async fn destroy_orphan(&self, id: MachineId) -> Result<(), MachineError> {
        let foreign = self.machines.foreign_apps(&self.cluster_store.state()).await?;
        if self.machines.app_of(id).is_some_and(|(app, _)| foreign.contains(&app)) {
            return Err(MachineError::Precondition(
                "it is of another cluster, and may have the only copy of its data".into(),
            ));
        }
        self.machines.destroy(id, true).await?;
        tracing::info!(machine = %id, "a Machine that the cluster does not know any more is destroyed");
        Ok(())
    }

    /// Keeps the copies for new volumes that have reached the cluster store, and removes the others.
    async fn decide_abandoned_copies(&self) -> Result<(), MachineError> {
        let copies = self.machines.abandoned_copies().await?;
        if !copies.is_empty() {
            // The cluster store may have accepted a volume although its answer did not arrive.
            self.cluster_store
                .catch_up()
                .await
                .map_err(|error| MachineError::Unavailable(error.to_string()))?;
        }
        let mut result = Ok(());
        for copy in copies {
            let is_registered = self.cluster_store.state().volume(copy.id()).is_some();
            result = result.and(if is_registered { copy.keep().await } else { copy.discard().await });
        }
        result
    }

    async fn count_snapshot_age(&self) -> Result<(), MachineError> {
        let now = clock::now();
        let counted_at = || self.counted_at.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(elapsed) = countable(now - *counted_at()) else { return Ok(()) };
        *counted_at() = now;
        self.machines.count_snapshot_age(elapsed).await
    }

    async fn remove_old_snapshots(&self) -> Result<(), MachineError> {
        let foreign = self.machines.foreign_apps(&self.cluster_store.state()).await?;
        self.machines
            .remove_old_snapshots(|app| {
                !foreign.contains(&app) && self.cluster_store.state().is_destroyed_app(app)
            })
            .await
    }
}

/// Destroys all Machines of a node that the cluster has removed. Then waits until they are gone, at most `timeout`.
pub async fn destroy_everything(machines: &Machines, timeout: Duration) {
    let mut records = machines.records();
    let all: Vec<MachineId> = records.borrow().keys().copied().collect();
    for id in all {
        if let Err(error) = machines.destroy(id, true).await {
            tracing::warn!(machine = %id, %error, "a Machine of this removed node can't be destroyed");
        }
    }
    let gone = records.wait_for(|records| records.is_empty());
    if !matches!(tokio::time::timeout(timeout, gone).await, Ok(Ok(_))) {
        tracing::warn!("some Machines of this removed node are not destroyed yet");
    }
}

/// The part of the time since the last count that is added to the age of snapshots; `None` if it is too early to
/// count. The monotonic clock can jump too, as when a virtual machine is moved, so each step is limited.
fn countable(elapsed: Duration) -> Option<Duration> {
    (elapsed >= CHECK_INTERVAL).then(|| elapsed.min(2 * CHECK_INTERVAL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_of_the_monotonic_clock_adds_little_to_the_age_of_snapshots() {
        assert_eq!(countable(CHECK_INTERVAL / 2), None);
        assert_eq!(countable(CHECK_INTERVAL), Some(CHECK_INTERVAL));
        assert_eq!(countable(1_000 * CHECK_INTERVAL), Some(2 * CHECK_INTERVAL));
    }
}
