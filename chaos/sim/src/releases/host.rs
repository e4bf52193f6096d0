//! A simulated node, for the real driver and the real controller. A call takes time, so either end can fail before it
//! arrives, or before its answer does.

use std::sync::Arc;
use std::time::Duration;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::GroupMount;
use skein_model::facts::{Command, Deferred, Facts, Volume, Work};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeName, NodeNumber, Random as _, VersionId, VolumeId};
use skein_releases::fleet::{Fleet, FleetError, Host, Launch, LocalStatus, LocalTask, Order};
use skein_releases::inventory::KnownVolume;
use skein_releases::placement::KnownNode;
use skein_releases::{Reservation, remembered_machines};
use tokio::sync::watch;
use tokio::time::sleep;
use ulid::Ulid;

use super::process::Machine;
use super::world::{APP, SharedWorld, World};

#[derive(Clone)]
pub(super) struct SimHost {
    pub(super) world: SharedWorld,
    pub(super) index: usize,
    /// The release for which it calls.
    pub(super) release: u32,
}

fn no_answer() -> FleetError {
    FleetError::Unavailable("no answer".to_owned())
}

fn own(world: &mut World, node: usize, id: MachineId) -> Result<&mut Machine, FleetError> {
    world.nodes[node]
        .machines
        .get_mut(&id)
        .ok_or_else(|| FleetError::NotFound("machine not found".to_owned()))
}

pub(super) fn obey(world: &mut World, node: usize, id: MachineId, order: Order) -> Result<(), FleetError> {
    let now_ms = world.now_ms();
    let machine = own(world, node, id)?;
    let mounts = machine.json.config.mounts.clone();
    match order {
        Order::Start | Order::Restart { .. } if machine.json.state == MachineState::Stopping => {
            return Err(FleetError::Refused("it is stopping".to_owned()));
        }
        Order::Start if machine.runs() => {}
        Order::Stop { .. } if !machine.runs() => {}
        Order::Start | Order::Restart { .. } => machine.order("restart", MachineState::Restarting, now_ms),
        Order::Stop { .. } => machine.order("stop", MachineState::Stopping, now_ms),
        Order::Cordon => {
            machine.json.cordoned = true;
            machine.add_event("cordon", "user", None, now_ms);
        }
        Order::Uncordon => machine.json.cordoned = false,
        Order::Destroy => _ = world.nodes[node].machines.remove(&id),
    }
    if matches!(order, Order::Start | Order::Restart { .. }) {
        world.written.extend(mounts.into_iter().map(|mount| mount.volume));
    }
    world.nodes[node].changes.send_replace(());
    Ok(())
}

pub(super) fn configure(
    world: &mut World,
    node: usize,
    mut machine: Machine,
    launch: Launch,
) -> Result<MachineJson, FleetError> {
    let facts = Arc::clone(&world.nodes[node].facts.borrow().1);
    for mount in &launch.config.mounts {
        Reservation::of(&facts, APP)
            .and_then(|reservation| reservation.check_volume(&mount.volume, Some(machine.json.id)))
            .map_err(|refusal| FleetError::Refused(refusal.to_string()))?;
        let is_here = facts
            .volumes_of(APP)
            .any(|volume| volume.id.as_str() == mount.volume && volume.node == world.nodes[node].number);
        let mut others = world.machines().filter(|other| other.json.id != machine.json.id);
        if !is_here
            || others.any(|other| other.json.config.mounts.iter().any(|other| other.volume == mount.volume))
        {
            return Err(FleetError::Refused(format!("volume {} is not free on this node", mount.volume)));
        }
    }
    if launch.starts {
        world.written.extend(launch.config.mounts.iter().map(|mount| mount.volume.clone()));
    }
    machine.json.config = launch.config;
    machine.json.cordoned |= launch.is_cordoned;
    machine.json.instance_id = VersionId(Ulid(world.entropy.next_u64().into()));
    machine.order(
        "update",
        if launch.starts { MachineState::Updating } else { MachineState::Stopping },
        world.now_ms(),
    );
    world.nodes[node].machines.insert(machine.json.id, machine.clone());
    world.nodes[node].changes.send_replace(());
    Ok(machine.json)
}

impl SimHost {
    async fn travel(&self) {
        sleep(Duration::from_millis(10 + self.world.below(100) as u64)).await;
    }

    fn index_of(&self, name: &NodeName) -> Result<usize, FleetError> {
        let number = self.current_facts().node_named(name).map(|node| node.number);
        let index = self.world.get().nodes.iter().position(|node| Some(node.number) == number);
        index.ok_or_else(|| FleetError::NotFound("node not found".to_owned()))
    }

    fn index_of_volume(&self, id: &VolumeId) -> Result<usize, FleetError> {
        let facts = self.current_facts();
        let node = facts.volume(id).and_then(|volume| facts.node(volume.node));
        self.index_of(&node.ok_or_else(|| FleetError::NotFound("volume not found".to_owned()))?.name)
    }

    async fn call<T>(
        &self,
        node: &NodeName,
        work: impl FnOnce(&mut World, usize) -> Result<T, FleetError>,
    ) -> Result<T, FleetError> {
        let to = self.index_of(node)?;
        let caller = self.number();
        self.travel().await;
        let result = {
            let mut world = self.world.get();
            let latest = world.nodes[to].facts.borrow().1.latest_release(APP).cloned();
            if !world.reaches(self.index, to) {
                return Err(no_answer());
            } else if !latest.is_some_and(|latest| {
                latest.number == self.release && (latest.status.has_ended() || latest.driver == caller)
            }) {
                return Err(FleetError::Refused("the token is not valid".to_owned()));
            }
            work(&mut world, to)
        };
        self.travel().await;
        if self.world.get().reaches(self.index, to) { result } else { Err(no_answer()) }
    }

    pub(super) fn new_volume(&self, id: &VolumeId, index: usize, name: &str) -> Command {
        let volume = Volume {
            id: id.clone(),
            app: APP,
            node: self.world.get().nodes[index].number,
            name: name.parse().expect("invariant: the name of a volume"),
            size_gb: 1,
            snapshot_retention: 1,
            auto_backup: false,
            created_ms: 0,
            is_destroyed: false,
        };
        Command::PutVolume { volume }
    }
}

impl Fleet for SimHost {
    async fn machines(&self) -> Result<Vec<MachineJson>, FleetError> {
        self.travel().await;
        let facts = self.current_facts();
        let world = self.world.get();
        let mut all = Vec::new();
        for (index, node) in world.nodes.iter().enumerate() {
            if world.reaches(self.index, index) {
                all.extend(node.machines.values().map(|machine| machine.json.clone()));
                continue;
            }
            all.extend(node.gossiped.iter().map(|json| MachineJson {
                host_status: UNREACHABLE.to_owned(),
                events: Vec::new(),
                ..json.clone()
            }));
            let remembered =
                remembered_machines(&facts, APP).into_iter().filter(|(number, _)| *number == node.number);
            all.extend(
                remembered
                    .map(|(_, json)| json)
                    .filter(|json| node.gossiped.iter().all(|known| known.id != json.id)),
            );
        }
        all.retain(|machine| !facts.is_destroyed(machine.id));
        Ok(all)
    }

    async fn volumes(&self) -> Result<Vec<KnownVolume>, FleetError> {
        Ok(KnownVolume::all(&self.current_facts(), APP))
    }

    async fn nodes(&self) -> Result<Vec<KnownNode>, FleetError> {
        let facts = self.current_facts();
        let world = self.world.get();
        let members = world.nodes.iter().enumerate().filter(|(_, node)| facts.node(node.number).is_some());
        let known = members.map(|(index, node)| KnownNode {
            is_alive: world.seems_alive(self.index, index),
            is_draining: false,
            // Other apps fill the nodes unevenly.
            machines: node.machines.len() + index % 3 * 2,
            room: Some(node.room),
            ..KnownNode::new(node.name.clone(), &node.region)
        });
        Ok(known.collect())
    }

    async fn machine(&self, id: MachineId, node: &NodeName) -> Result<MachineJson, FleetError> {
        self.call(node, |world, node| Ok(own(world, node, id)?.json.clone())).await
    }

    async fn is_routed(&self, MachineJson { id, .. }: &MachineJson) -> Result<bool, FleetError> {
        // A worker counts as healthy as soon as it runs.
        let is_routed = |machine: &Machine| machine.is_healthy() || machine.json.config.services.is_empty();
        Ok(self.world.get().machines().any(|machine| machine.json.id == *id && is_routed(machine)))
    }

    async fn is_portable(&self) -> Result<bool, FleetError> {
        Ok(false)
    }

    async fn logs(&self, _: MachineId, _: &NodeName, _: u64) -> Result<Vec<(u64, String)>, FleetError> {
        Ok(Vec::new())
    }

    async fn create(
        &self,
        id: MachineId,
        name: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        self.call(name, |world, node| {
            if let Ok(existing) = own(world, node, id) {
                return Ok(existing.json.clone());
            }
            // A Machine has to follow its volume.
            if launch.config.mounts.is_empty() {
                world.expect_room(node, id);
            }
            let created_at = format!("{:012}", world.now_ms());
            let json = MachineJson {
                node: Some(name.clone()),
                name: if launch.name.is_empty() { format!("name-{id}") } else { launch.name.clone() },
                created_at,
                ..skein_testing::machine(id, &world.nodes[node].region, Default::default())
            };
            configure(world, node, Machine::new(json), launch)
        })
        .await
    }

    async fn update(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: Launch,
    ) -> Result<MachineJson, FleetError> {
        self.call(node, |world, node| {
            let machine = own(world, node, id)?.clone();
            configure(world, node, machine, launch)
        })
        .await
    }

    async fn order(&self, id: MachineId, node: &NodeName, order: Order) -> Result<(), FleetError> {
        match self.call(node, |world, node| obey(world, node, id, order)).await {
            Err(FleetError::Unavailable(_)) if order == Order::Destroy => {
                let node = Self { index: self.index_of(node)?, ..self.clone() }.number();
                let deferred = Deferred {
                    id: Ulid(self.random().into()),
                    machine: id,
                    app: APP,
                    node,
                    work: Work::Destroy,
                };
                self.propose(Command::Defer { deferred }).await
            }
            result => result,
        }
    }

    async fn create_volume(
        &self,
        id: &VolumeId,
        node: &NodeName,
        mount: &GroupMount,
    ) -> Result<VolumeId, FleetError> {
        let index = self.index_of(node)?;
        self.world.get().expect_room(index, id);
        self.propose(self.new_volume(id, index, &mount.source)).await.map(|()| id.clone())
    }

    async fn spread(&self) -> Result<(), FleetError> {
        self.travel().await;
        self.world.get().gossip();
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.world.get().now_ms()
    }

    fn random(&self) -> u64 {
        self.world.get().entropy.next_u64()
    }
}

impl Host for SimHost {
    type Fleet = Self;
    type MachineChange = ();

    fn number(&self) -> NodeNumber {
        self.world.get().nodes[self.index].number
    }

    fn facts(&self) -> watch::Receiver<(u64, Arc<Facts>)> {
        self.world.get().nodes[self.index].facts.subscribe()
    }

    fn local_status(&self) -> LocalStatus {
        let world = self.world.get();
        let is_leader = world.nodes.iter().position(|node| node.away_ms.is_none()) == Some(self.index);
        LocalStatus {
            now_ms: world.now_ms(),
            is_leader,
            trusts_cluster_store: true,
            held: world.nodes[self.index]
                .machines
                .values()
                .filter(|machine| machine.is_held)
                .map(|machine| machine.json.id)
                .collect(),
            ..LocalStatus::default()
        }
    }

    fn is_alive(&self, number: NodeNumber) -> bool {
        let world = self.world.get();
        world
            .nodes
            .iter()
            .position(|node| node.number == number)
            .is_some_and(|node| world.seems_alive(self.index, node))
    }

    fn own_machines(&self) -> Vec<(AppId, MachineJson)> {
        self.world.get().nodes[self.index]
            .machines
            .values()
            .map(|machine| (APP, machine.json.clone()))
            .collect()
    }

    fn machine_changes(&self) -> watch::Receiver<()> {
        self.world.get().nodes[self.index].changes.subscribe()
    }

    fn next_tick(&self, period: Duration) -> tokio::time::Sleep {
        sleep(period)
    }

    fn fleet(&self, _: AppId, release: u32) -> Self {
        Self { release, ..self.clone() }
    }

    async fn propose(&self, command: Command) -> Result<(), FleetError> {
        self.catch_up().await?;
        let result = self.world.get().apply(command);
        self.catch_up().await?;
        result.map_err(|refusal| FleetError::NotFound(refusal.to_string()))
    }

    async fn catch_up(&self) -> Result<(), FleetError> {
        self.travel().await;
        if self.world.get().nodes[self.index].away_ms.is_some() { Err(no_answer()) } else { Ok(()) }
    }

    /// It changes no state. It takes time, and waits for nodes that are unreachable.
    async fn send_ahead(&self, from: &VolumeId, _: &VolumeId, node: &NodeName) -> Result<(), FleetError> {
        sleep(Duration::from_millis(500 + self.world.below(3_000) as u64)).await;
        let nodes = [self.index_of_volume(from)?, self.index_of(node)?];
        while !nodes.iter().all(|node| self.world.get().reaches(self.index, *node)) {
            self.travel().await;
        }
        Ok(())
    }

    async fn copy_volume(
        &self,
        fleet: &Self,
        from: &VolumeId,
        to: &VolumeId,
        node: &NodeName,
    ) -> Result<(), FleetError> {
        let original = self.current_facts().volume(from).cloned().ok_or_else(no_answer)?;
        let command = self.new_volume(to, self.index_of(node)?, original.name.as_str());
        let source = self.index_of_volume(from)?;
        let copy = |world: &mut World, node: usize| {
            if world.nodes[node].away_ms.is_some() || !world.reaches(node, source) {
                return Err(no_answer());
            }
            world.ledger.files.insert(to.to_string(), world.ledger.of(from));
            world.written.remove(from.as_str());
            let original = world.originals.get(from).unwrap_or(from).clone();
            world.originals.insert(to.clone(), original);
            world.apply(command).map_err(|refusal| FleetError::Refused(refusal.to_string()))
        };
        fleet.call(node, copy).await
    }

    async fn copy_back(&self, original: &VolumeId, copy: &VolumeId) -> Result<(), FleetError> {
        self.catch_up().await?;
        let world = &mut *self.world.get();
        world.written.remove(copy.as_str());
        world.ledger.files.insert(original.to_string(), world.ledger.of(copy));
        Ok(())
    }

    async fn destroy_volume(&self, fleet: &Self, id: &VolumeId) -> Result<(), FleetError> {
        let node = self.index_of_volume(id)?;
        let name = self.world.get().nodes[node].name.clone();
        let destroy = |world: &mut World, node: usize| {
            let mut mounts =
                world.nodes[node].machines.values().flat_map(|machine| &machine.json.config.mounts);
            if mounts.any(|mount| mount.volume == id.as_str()) {
                return Err(FleetError::Refused(format!("volume {id} is attached")));
            }
            let volume = world.facts.volume(id).filter(|_| world.nodes[node].away_ms.is_none());
            let volume = Volume { is_destroyed: true, ..Volume::clone(volume.ok_or_else(no_answer)?) };
            world
                .apply(Command::PutVolume { volume })
                .map_err(|refusal| FleetError::Refused(refusal.to_string()))
        };
        fleet.call(&name, destroy).await
    }

    fn lift_hold(&self, id: MachineId) {
        let mut world = self.world.get();
        let now_ms = world.now_ms();
        if let Some(machine) = world.nodes[self.index].machines.get_mut(&id) {
            machine.is_held = false;
            if machine.runs() {
                machine.due_ms = now_ms;
            }
        }
    }

    async fn perform(&self, local_task: LocalTask) -> Result<(), FleetError> {
        let world = &mut *self.world.get();
        match local_task {
            LocalTask::Deferred(deferred) if own(world, self.index, deferred.machine).is_err() => Ok(()),
            LocalTask::Deferred(deferred) => {
                let orders = match deferred.work {
                    Work::Resume { starts, uncordons } => {
                        [uncordons.then_some(Order::Uncordon), starts.then_some(Order::Start)]
                    }
                    Work::Destroy | Work::Update { .. } => [Some(Order::Destroy), None],
                };
                orders
                    .into_iter()
                    .flatten()
                    .try_for_each(|order| obey(world, self.index, deferred.machine, order))
            }
            LocalTask::DestroyOrphan(id) => obey(world, self.index, id, Order::Destroy),
            LocalTask::SetMetadata { machine, key, value } => {
                own(world, self.index, machine)?.json.config.metadata.insert(key, value);
                Ok(())
            }
            LocalTask::Start(id) | LocalTask::StepIn { standby: id, .. } => {
                obey(world, self.index, id, Order::Start)
            }
            LocalTask::Restart(id) => obey(world, self.index, id, Order::Restart { drain: None }),
            LocalTask::Stop(id) => obey(world, self.index, id, Order::Stop { drain: None }),
            LocalTask::Uncordon(id) => obey(world, self.index, id, Order::Uncordon),
            // A volume that is destroyed is out of reach already.
            LocalTask::RemoveFiles(_) | LocalTask::Sweep => Ok(()),
        }
    }
}
