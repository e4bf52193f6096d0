//! Starts the Machines of a node, and stops them when it shuts down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::LocalPublisher;
use skein_model::MachineId;
use skein_model::isolation::Isolation;
use skein_model::machine::MachineState;
use skein_model::record::MachineRecord;
use skein_supervise::TaskGroup;
use tokio::task::{JoinSet, spawn_blocking};

use super::handle::Machines;
use super::volumes;
use crate::checks::health_mark::HealthMark;
use crate::config::{MachinesConfig, StartError};
use crate::life::{Desired, MAX_KILL_TIMEOUT, TERM_WAIT};
use crate::log::files::SAVE_INTERVAL;
use crate::processes::orphans;
use crate::state::host::MachineHost;
use crate::state::load;
use crate::state::message::Message;
use crate::state::row::Row;
use crate::state::stored::{StoredMachine, TABLE};
use crate::volumes::{directories, files};

/// How long processes may take to end after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// All clients wait this long if an adopted process has closed its port.
const PORTS_TIMEOUT: Duration = Duration::from_secs(1);

/// A process keeps its isolation when that of its node changes. Only `portable` ones have ports.
async fn close_directories(shared: &Arc<MachineHost>, rows: &[(String, Row)]) {
    let has_ports = |row: &Row| row.first.adopt.as_ref().is_some_and(|adoptable| !adoptable.ports.is_empty());
    let has_portable =
        shared.config.isolation == Isolation::Portable || rows.iter().any(|(_, row)| has_ports(row));
    let shared = Arc::clone(shared);
    let closed =
        files::blocking(move || directories::close_all(&shared.volumes, &shared.snapshots, has_portable));
    if let Err(error) = closed.await {
        tracing::error!(%error, "other users of this host may be able to read volumes or snapshots");
    }
}

impl Machines {
    /// The longest stop sequence: requests in flight and then the process each get the Machine's `kill_timeout`.
    pub const LONGEST_STOP: Duration = MAX_KILL_TIMEOUT.saturating_mul(2).saturating_add(TERM_WAIT);

    /// Restores the Machines in the store. Each goes on to its desired state; this waits only for those that still run.
    ///
    /// # Errors
    /// [`StartError`]. A Machine whose row can't be read is skipped and logged.
    pub async fn start(config: MachinesConfig, publisher: LocalPublisher) -> Result<Self, StartError> {
        let shared = Arc::new(MachineHost::new(config, publisher).await?);
        let rows = shared.config.store.list::<Row>(TABLE).await?.rows;
        let supervisor = skein_supervise::spawn(clock::now, None)
            .await
            .map_err(|error| StartError::Supervisor(error.to_string()))?;
        let machines = Self { shared, supervisor, tasks: TaskGroup::new() };
        machines.tasks.spawn(load::sample(Arc::clone(&machines.shared.table)));
        // Processes that no actor will adopt are left if the node and a machine-init were killed together, or if
        // the node died before it could store where to find them, for example because its disk was full.
        let has_grace = !machines.shared.config.adopt_grace.is_zero();
        let is_adoptable = |row: &Row| {
            has_grace && row.first.adopt.as_ref().is_some_and(|adoptable| adoptable.path.exists())
        };
        let lost = rows.iter().filter(|(_, row)| !is_adoptable(row));
        let ids = lost.filter_map(|(key, _)| key.parse().ok()).collect();
        let killed = spawn_blocking(move || orphans::kill_all(&ids)).await;
        if let Ok(count @ 1..) = killed {
            tracing::warn!(count, "processes of the node's previous run were killed");
        }
        if let Err(error) = volumes::record_directories(&machines.shared, &rows).await {
            tracing::warn!(%error, "the directories of volumes were not recorded; the next start does that");
        }
        close_directories(&machines.shared, &rows).await;
        let mut running = Vec::new();
        for (key, row) in rows {
            let outcome = match StoredMachine::from_row(row) {
                Ok(stored) => {
                    if stored.desired == Desired::Started
                        && let Some(adoptable) = &stored.adopt
                        && adoptable.is_waiting()
                    {
                        running.push((stored.id, HealthMark::beside(&adoptable.path).is_set));
                    }
                    let has_process = stored.adopt.as_ref().is_some_and(|adoptable| adoptable.is_waiting());
                    machines
                        .add(stored, machines.shared.config.holds_stored && !has_process)
                        .await
                        .map_err(|error| error.to_string())
                }
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = outcome {
                tracing::error!(machine = key, error, "a stored Machine could not be restored");
            }
        }
        machines.until_adopted(&running).await;
        let this = machines.clone();
        let shutdown = machines.tasks.shutdown_token().clone();
        machines.tasks.spawn(async move {
            let mut has_failed = false;
            while shutdown.run_until_cancelled(skein_clock::next_tick(SAVE_INTERVAL)).await.is_some() {
                let error = this.save_logs().await.err();
                if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(%error, "the output of Machines is not stored, and would not outlast a restart");
                }
                has_failed = error.is_some();
            }
        });
        Ok(machines)
    }

    /// The stored Machines that may not get a process yet. One that should run shows as `starting`.
    pub fn held(&self) -> BTreeSet<MachineId> {
        let entries = self.shared.table.entries();
        entries.iter().filter(|(_, entry)| entry.is_held.load(Ordering::SeqCst)).map(|(id, _)| *id).collect()
    }

    pub fn lift_hold(&self, id: MachineId) {
        if let Some(entry) = self.shared.table.entry(id)
            && entry.is_held.swap(false, Ordering::SeqCst)
            && let Some(actor) = entry.actor.load_full()
        {
            // Fails if the actor has ended. The next one finds no hold.
            let _ = actor.cast(Message::HoldLifted);
        }
    }

    /// Without this wait, the cluster would see these Machines stop and start. Each comes with whether it was healthy.
    async fn until_adopted(&self, running: &[(MachineId, bool)]) {
        let mut records = self.records();
        let mut wait = async |timeout, is_back: fn(&MachineRecord, bool) -> bool| {
            let all_back = records.wait_for(|records| {
                running.iter().all(|(id, was_healthy)| {
                    records.get(id).is_some_and(|record| is_back(record, *was_healthy))
                })
            });
            tokio::time::timeout(timeout, all_back).await.is_ok()
        };
        if !wait(ADOPTION_TIMEOUT, |record, _| record.state == MachineState::Started).await
            || !wait(PORTS_TIMEOUT, |record, was_healthy| record.healthy || !was_healthy).await
        {
            tracing::warn!("some Machines that ran before the node restarted do not take requests yet");
        }
    }

    /// Writes the newest output of all Machines to the disk.
    ///
    /// # Errors
    /// When a file can't be written, or the disk is nearly full.
    pub async fn save_logs(&self) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let logs: Vec<_> = shared.table.entries().values().map(|entry| Arc::clone(&entry.log)).collect();
        if shared.log_files.is_saved(&logs) {
            return Ok(());
        }
        spawn_blocking(move || shared.log_files.save(&logs)).await?
    }

    /// Stops all Machines as [`Self::stop_all`] does, and ends their actors.
    pub async fn shutdown(&self, timeout: Duration) {
        self.stop_all(timeout).await;
        skein_supervise::shutdown(&self.supervisor, Duration::from_secs(5)).await;
        self.tasks.drain(Duration::ZERO).await;
    }

    /// Stops all Machines, and returns when no process is left. Processes that have not ended within
    /// `timeout` are killed. The desired states stay, so that the Machines start again with the node.
    pub async fn stop_all(&self, timeout: Duration) {
        let entries = self.shared.table.entries();
        let mut closing = JoinSet::new();
        for entry in entries.values() {
            let Some(actor) = entry.actor.load_full() else { continue };
            closing.spawn(async move {
                // Fails if the actor has ended, and its process with it.
                let _ = ractor::call!(actor, Message::Close);
            });
        }
        let all_closed = async { while closing.join_next().await.is_some() {} };
        tokio::pin!(all_closed);
        if tokio::time::timeout(timeout, &mut all_closed).await.is_err() {
            tracing::warn!("Machines did not stop in time; they are killed");
            for actor in entries.values().filter_map(|entry| entry.actor.load_full()) {
                // Fails if the actor has ended, and its process with it.
                let _ = actor.cast(Message::Kill);
            }
            if tokio::time::timeout(KILL_TIMEOUT, &mut all_closed).await.is_err() {
                tracing::error!("processes of Machines did not end after SIGKILL");
            }
        }
    }
}
