//! An app's Machines through the API: for the commands that wait for one Machine, and for changes that a cluster with
//! nodes of an earlier version can't carry out itself.

use std::sync::Arc;

use skein_api_client::{CallError, Client, MachineVerb};
use skein_api_types::machines::{CreateMachine, UpdateMachine};
use skein_api_types::releases::{GroupMount, Target};
use skein_clock as clock;
use skein_model::machine::MachineJson;
use skein_model::{AppName, MachineId, NodeName, VolumeId};
use skein_releases::Run;
use skein_releases::fleet::{Fleet, FleetError, Launch, Order};
use skein_releases::history::Sources;
use skein_releases::inventory::{Inventory, KnownVolume};
use skein_releases::placement::KnownNode;

#[derive(Clone)]
pub(crate) struct ApiFleet {
    client: Client,
    app: AppName,
}

fn failure(error: CallError) -> FleetError {
    FleetError::of_status(error.status().unwrap_or_default(), format!("{:#}", anyhow::Error::from(error)))
}

impl ApiFleet {
    pub(crate) fn new(client: &Client, app: &AppName) -> Self {
        Self { client: client.clone(), app: app.clone() }
    }

    /// A run in this process, which prints its steps.
    pub(crate) fn run(self, target: Target) -> Run<Self> {
        let sources = Sources::default().with(&target, true);
        Run::new(self, target, sources, Arc::new(|line| crate::progress::note(&line))).unrecorded()
    }

    pub(crate) async fn inventory(&self, machines: &[MachineJson]) -> Result<Inventory, FleetError> {
        Ok(Inventory::new(machines, self.volumes().await?, self.nodes().await?, self.now_ms()))
    }
}

impl Fleet for ApiFleet {
    async fn machines(&self) -> Result<Vec<MachineJson>, FleetError> {
        Ok(self.client.machines(&self.app).await.map_err(failure)?.machines)
    }

    async fn volumes(&self) -> Result<Vec<KnownVolume>, FleetError> {
        let volumes = match self.client.volumes(&self.app).await {
            // The app does not exist yet, or the node is of the first version.
            Err(CallError::Refused { status: 404 | 501, .. }) => Vec::new(),
            volumes => volumes.map_err(failure)?,
        };
        let known = volumes.into_iter().filter_map(|volume| {
            Some(KnownVolume {
                original: None,
                id: volume.id,
                name: volume.name.to_string(),
                node: volume.zone?,
                earlier_ids: Vec::new(),
            })
        });
        Ok(known.collect())
    }

    async fn nodes(&self) -> Result<Vec<KnownNode>, FleetError> {
        let mut nodes = self.client.nodes().await.map_err(failure)?;
        nodes.sort_by(|a, b| a.rtt_ms.total_cmp(&b.rtt_ms));
        Ok(nodes.iter().map(KnownNode::from).collect())
    }

    async fn machine(&self, id: MachineId, _: &NodeName) -> Result<MachineJson, FleetError> {
        self.client.machine(&self.app, &id).await.map_err(failure)
    }

    async fn is_routed(&self, machine: &MachineJson) -> Result<bool, FleetError> {
        Ok(self.client.seen_machine(machine.id).await.map_err(failure)?.iter().any(|view| view.healthy))
    }

    async fn is_portable(&self) -> Result<bool, FleetError> {
        Ok(self.client.status().await.map_err(failure)?.isolation == "portable")
    }

    async fn logs(
        &self,
        id: MachineId,
        node: &NodeName,
        after: u64,
    ) -> Result<Vec<(u64, String)>, FleetError> {
        let lines = self.client.logs(&self.app, Some(id), None, &[(node.clone(), after)].into(), false).await;
        Ok(lines.map_err(failure)?.into_iter().map(|line| (line.number, line.message)).collect())
    }

    async fn create(&self, _: MachineId, node: &NodeName, launch: Launch) -> Result<MachineJson, FleetError> {
        let request = CreateMachine {
            region: self
                .nodes()
                .await?
                .into_iter()
                .find(|known| known.name == *node)
                .map(|known| known.region),
            config: Some(launch.config),
            skip_launch: !launch.starts,
            skip_service_registration: launch.is_cordoned,
            ..CreateMachine::default()
        };
        self.client.create_machine(&self.app, &request).await.map_err(failure)
    }

    async fn update(&self, id: MachineId, _: &NodeName, launch: Launch) -> Result<MachineJson, FleetError> {
        let request = UpdateMachine {
            config: Some(launch.config),
            skip_launch: !launch.starts,
            ..UpdateMachine::default()
        };
        self.client.update_machine(&self.app, &id, &request, true).await.map_err(failure)
    }

    async fn order(&self, id: MachineId, _: &NodeName, order: Order) -> Result<(), FleetError> {
        let verb = match order {
            Order::Destroy => {
                return self.client.destroy_machine(&self.app, &id, true).await.map_err(failure);
            }
            Order::Start => MachineVerb::Start,
            Order::Stop { .. } => MachineVerb::Stop,
            Order::Restart { .. } => MachineVerb::Restart,
            Order::Cordon => MachineVerb::Cordon,
            Order::Uncordon => MachineVerb::Uncordon,
        };
        self.client.change_machine(&self.app, &id, verb).await.map_err(failure)
    }

    async fn create_volume(
        &self,
        _: &VolumeId,
        node: &NodeName,
        mount: &GroupMount,
    ) -> Result<VolumeId, FleetError> {
        Ok(self.client.create_volume(&self.app, &mount.volume_on(node)).await.map_err(failure)?.id)
    }

    async fn spread(&self) -> Result<(), FleetError> {
        self.client.gossip_barrier().await.map_err(failure)
    }

    fn now_ms(&self) -> u64 {
        clock::unix_ms()
    }

    fn random(&self) -> u64 {
        fastrand::u64(..)
    }
}
