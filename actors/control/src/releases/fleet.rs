//! The Machines and volumes of an app, as a release reaches them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::HeaderMap;
use skein_api_types::machines::{CreateMachine, UpdateMachine};
use skein_api_types::releases::GroupMount;
use skein_api_types::volumes::CreateVolume;
use skein_clock as clock;
use skein_cluster::barrier::GossipOnly;
use skein_entropy::Entropy;
use skein_model::facts::App;
use skein_model::isolation::Isolation;
use skein_model::machine::{GoDuration, MachineJson, MachineState};
use skein_model::wire::NodeVersions;
use skein_model::{AppId, MachineId, NodeName, NodeNumber, Random as _, VolumeId};
use skein_releases::fleet::{Fleet, FleetError, Launch, Order};
use skein_releases::inventory::KnownVolume;
use skein_releases::placement::KnownNode;

use crate::caller::{Call, Caller};
use crate::control::Control;
use crate::convergence::ConvergenceError;
use crate::error::ControlError;
use crate::machines::Owner;
use crate::release_token::ReleaseToken;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct NodeFleet {
    control: Control,
    app: AppId,
    release: u32,
    // Locked only for short accesses, never across an await.
    audience: Arc<Mutex<Audience>>,
}

/// What a release has learned about the nodes that have to hear of its steps.
#[derive(Clone, Default)]
struct Audience {
    /// Gossip may not have told of its Machines there yet.
    creators: BTreeSet<NodeNumber>,
    laggards: BTreeSet<NodeNumber>,
}

impl NodeFleet {
    pub(super) fn of_release(control: &Control, app: AppId, release: u32) -> Self {
        Self { control: control.clone(), app, release, audience: Arc::default() }
    }

    fn app(&self) -> Result<Arc<App>, ControlError> {
        self.control.facts().app(self.app).cloned().ok_or(ControlError::NotFound("app"))
    }

    fn call(&self, is_operator: bool) -> Result<Call, ControlError> {
        let token = ReleaseToken {
            app: self.app,
            number: self.release,
            node: self.control.node().number,
            is_operator,
        };
        Ok(Call {
            caller: Caller::of_release(&self.control.facts(), token)?,
            headers: HeaderMap::new(),
            from_machine: None,
        })
    }

    fn owner(&self, id: MachineId, node: &NodeName, is_operator: bool) -> Result<Owner, ControlError> {
        self.control.machine_on(self.control.number_of(node)?, self.call(is_operator)?, self.app()?, id)
    }

    fn audience<T>(&self, with: impl FnOnce(&mut Audience) -> T) -> T {
        with(&mut self.audience.lock().unwrap_or_else(PoisonError::into_inner))
    }

    async fn barrier(&self) -> Result<(), ConvergenceError> {
        let Audience { creators, laggards } = self.audience(|audience| audience.clone());
        let involved = &creators | &self.control.nodes_of(self.app);
        let convergence = self.control.convergence();
        let own = NodeVersions { applied: 0, ..convergence.own_versions().await? };
        let peers = GossipOnly(convergence.backhaul.clone());
        let late = convergence.barrier_among(own, &peers, &involved, &laggards, BARRIER_TIMEOUT).await?;
        self.audience(|audience| audience.laggards = late);
        Ok(())
    }

    pub(super) async fn destroy_volume(&self, id: &VolumeId) -> Result<(), ControlError> {
        Box::pin(self.control.destroy_volume(&self.call(true)?, &*self.app()?, id.as_str())).await.map(drop)
    }

    pub(super) async fn copy_volume(
        &self,
        from: &VolumeId,
        to: &VolumeId,
        node: &NodeName,
    ) -> Result<(), ControlError> {
        let original = self.control.facts().volume(from).cloned().ok_or(ControlError::NotFound("volume"))?;
        let body = CreateVolume {
            name: original.name.to_string(),
            node: Some(node.clone()),
            size_gb: Some(original.size_gb),
            snapshot_retention: Some(original.snapshot_retention),
            auto_backup_enabled: Some(original.auto_backup),
            source_volume_id: Some(from.to_string()),
            skein_id: Some(to.clone()),
            ..CreateVolume::default()
        };
        Box::pin(self.control.create_volume(&self.call(true)?, &*self.app()?, body)).await.map(drop)
    }
}

impl Fleet for NodeFleet {
    async fn machines(&self) -> Result<Vec<MachineJson>, FleetError> {
        Ok(self.control.all_machines(&self.call(false)?, &*self.app()?).await)
    }

    async fn volumes(&self) -> Result<Vec<KnownVolume>, FleetError> {
        Ok(KnownVolume::all(&self.control.facts(), self.app))
    }

    async fn nodes(&self) -> Result<Vec<KnownNode>, FleetError> {
        let own = self.control.node();
        let mut foreign_images = own.images.foreign_images(self.app).await;
        let mut nodes = self.control.nodes_from(own.region);
        let facts = self.control.facts();
        for node in &mut nodes {
            let foreign = facts.node_named(&node.name).and_then(|known| foreign_images.remove(&known.number));
            node.foreign_images = foreign.unwrap_or_default();
        }
        Ok(nodes)
    }

    async fn machine(&self, id: MachineId, node: &NodeName) -> Result<MachineJson, FleetError> {
        Ok(self.owner(id, node, false)?.get().await?)
    }

    async fn is_routed(&self, machine: &MachineJson) -> Result<bool, FleetError> {
        if self.control.node().reader.load().machine(machine.id).is_some_and(|seen| seen.record.healthy) {
            return Ok(true);
        }

        let may_be_healthy = machine.state == MachineState::Started
            && machine.checks.iter().all(|check| check.status == "passing");
        if may_be_healthy
            && let Some(node) = machine.node.as_ref().and_then(|name| self.control.number_of(name).ok())
        {
            self.control.convergence().fetch_from(node).await;
        }
        Ok(false)
    }

    async fn is_portable(&self) -> Result<bool, FleetError> {
        Ok(self.control.node().isolation == Isolation::Portable)
    }

    async fn logs(
        &self,
        id: MachineId,
        node: &NodeName,
        after: u64,
    ) -> Result<Vec<(u64, String)>, FleetError> {
        Ok(self.owner(id, node, false)?.logs(after).await?)
    }

    async fn create(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        let call = self.call(launch.by_operator)?;
        let node = self.control.number_of(node)?;
        let app = self.app()?;
        self.audience(|audience| audience.creators.insert(node));
        let body = CreateMachine {
            name: Some(launch.name),
            config: Some(launch.config),
            skip_launch: !launch.starts,
            skip_service_registration: launch.is_cordoned,
            skein_id: Some(id),
            ..CreateMachine::default()
        };
        let control = self.control.clone();
        let creating = Box::pin(async move { control.create_machine_on(node, &call, &app, body).await });
        Ok(self.control.run_to_completion(creating).await??.machine)
    }

    async fn update(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        let body = UpdateMachine {
            config: Some(launch.config),
            skip_launch: !launch.starts,
            skip_service_registration: launch.is_cordoned,
            skein_drain: launch.drain.map(GoDuration),
            ..UpdateMachine::default()
        };
        Ok(Box::pin(self.owner(id, node, launch.by_operator)?.update(body)).await?)
    }

    async fn order(&self, id: MachineId, node: &NodeName, order: Order) -> Result<(), FleetError> {
        Ok(Box::pin(self.owner(id, node, false)?.order(order)).await?)
    }

    async fn create_volume(
        &self,
        id: &VolumeId,
        node: &NodeName,
        mount: &GroupMount,
    ) -> Result<VolumeId, FleetError> {
        let body = CreateVolume { skein_id: Some(id.clone()), ..mount.volume_on(node) };
        Ok(Box::pin(self.control.create_volume(&self.call(false)?, &*self.app()?, body)).await?.id)
    }

    async fn spread(&self) -> Result<(), FleetError> {
        Box::pin(self.barrier()).await.map_err(|error| FleetError::Unavailable(error.to_string()))
    }

    fn now_ms(&self) -> u64 {
        clock::unix_ms()
    }

    fn random(&self) -> u64 {
        Entropy::default().next_u64()
    }
}
