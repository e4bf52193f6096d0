//! This node, as the driver of releases and the controller of Machines see it.

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use skein_clock as clock;
use skein_model::facts::{Command, Facts};
use skein_model::machine::MachineJson;
use skein_model::record::MachineRecord;
use skein_model::{AppId, MachineId, NodeName, NodeNumber, VolumeId};
use skein_releases::fleet::{FleetError, Host, LocalStatus, LocalTask};
use tokio::sync::watch;

use super::fleet::NodeFleet;
use crate::control::Control;
use crate::error::ControlError;
use crate::local_tasks::LocalTasks;

#[derive(Clone)]
pub struct NodeHost {
    control: Control,
    local_tasks: Arc<LocalTasks>,
}

impl NodeHost {
    pub fn new(control: &Control) -> Self {
        let local_tasks =
            LocalTasks::new(control.node().machines.clone(), control.node().cluster_store.clone());
        Self { control: control.clone(), local_tasks: Arc::new(local_tasks) }
    }
}

impl Host for NodeHost {
    type Fleet = NodeFleet;
    type MachineChange = OrdMap<MachineId, MachineRecord>;

    fn number(&self) -> NodeNumber {
        self.control.node().number
    }

    fn facts(&self) -> watch::Receiver<(u64, Arc<Facts>)> {
        self.control.node().cluster_store.watch()
    }

    fn local_status(&self) -> LocalStatus {
        let cluster_store = &self.control.node().cluster_store;
        LocalStatus {
            now_ms: clock::unix_ms(),
            cluster_view: self.control.node().reader.load(),
            is_leader: cluster_store.status().leader == Some(self.number()),
            trusts_cluster_store: cluster_store.outdated().is_none(),
            held: self.control.node().machines.held(),
            confirmed_ago: cluster_store.current_ago(),
        }
    }

    fn is_alive(&self, node: NodeNumber) -> bool {
        self.control.node().reader.load().nodes.get(&node).is_some_and(|view| view.alive)
    }

    fn own_machines(&self) -> Vec<(AppId, MachineJson)> {
        let records = self.machine_changes().borrow().clone();
        records
            .values()
            .filter_map(|record| Some((record.app, self.control.node().machines.get(record.id).ok()?)))
            .collect()
    }

    fn machine_changes(&self) -> watch::Receiver<Self::MachineChange> {
        self.control.node().machines.records()
    }

    fn next_tick(&self, period: Duration) -> tokio::time::Sleep {
        clock::next_tick(period)
    }

    fn fleet(&self, app: AppId, release: u32) -> NodeFleet {
        NodeFleet::of_release(&self.control, app, release)
    }

    async fn propose(&self, command: Command) -> Result<(), FleetError> {
        Ok(self.control.propose(command).await?)
    }

    async fn catch_up(&self) -> Result<(), FleetError> {
        Ok(self.control.node().cluster_store.catch_up().await.map_err(ControlError::from)?)
    }

    async fn catch_up_with_start(&self) -> Result<(), FleetError> {
        Ok(self.control.node().cluster_store.catch_up_with_start().await.map_err(ControlError::from)?)
    }

    async fn copy_volume(
        &self,
        fleet: &NodeFleet,
        from: &VolumeId,
        to: &VolumeId,
        node: &NodeName,
    ) -> Result<(), FleetError> {
        Ok(fleet.copy_volume(from, to, node).await?)
    }

    async fn send_ahead(&self, from: &VolumeId, to: &VolumeId, node: &NodeName) -> Result<(), FleetError> {
        let node = self.control.number_of(node)?;
        Ok(self.control.node().backups.send_ahead(from, to, node).await.map_err(ControlError::from)?)
    }

    async fn copy_back(&self, original: &VolumeId, copy: &VolumeId) -> Result<(), FleetError> {
        Ok(self.control.node().backups.copy_back(original, copy).await.map_err(ControlError::from)?)
    }

    async fn destroy_volume(&self, fleet: &NodeFleet, id: &VolumeId) -> Result<(), FleetError> {
        Ok(fleet.destroy_volume(id).await?)
    }

    fn lift_hold(&self, machine: MachineId) {
        self.control.node().machines.lift_hold(machine);
    }

    async fn perform(&self, local_task: LocalTask) -> Result<(), FleetError> {
        if let LocalTask::StepIn { silent, .. } = &local_task {
            for peer in Vec::from_iter(silent.iter().map(|node| self.control.peer(*node))) {
                if peer.answers().await {
                    return Err(FleetError::Unavailable(format!("{} still answers", peer.label())));
                }
            }
        }
        Ok(self.local_tasks.perform(local_task).await.map_err(ControlError::from)?)
    }
}
