//! The steps of a plan, as calls of the nodes.

use std::time::Duration;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::{Assignment, Condition, find};
use skein_model::machine::{MachineConfig, MachineJson, MachineMount, MachineState};
use skein_model::{MachineId, NodeName};
use tokio::time::{Instant, sleep};

use super::context::{Run, retry};
use crate::error::{RolloutError, TargetError};
use crate::fleet::{Fleet, FleetError, Launch, Order};
use crate::health::condition;
use crate::history::History;
use crate::machine::{self, ObservedMachine, Role};
use crate::placement::{Needs, PlacementError, place};
use crate::target::PlannedMachines;

/// The time for requests in flight, unless `drain_timeout` is set.
const DEFAULT_DRAIN: Duration = Duration::from_secs(30);
/// Longer than a stop with the longest `kill_timeout`, which applies to requests and then to the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(630);
const STOP_INTERVAL: Duration = Duration::from_millis(50);

impl<F: Fleet> Run<F> {
    pub(super) fn stamped(&self, config: &MachineConfig, version: u32, role: Role) -> MachineConfig {
        machine::stamped(config, if self.is_unrecorded { 0 } else { version }, role)
    }

    pub(super) fn drain(&self) -> Duration {
        self.target.options.drain_timeout.map_or(DEFAULT_DRAIN, |time| time.0)
    }

    /// Makes the configuration of a Machine, and creates the volumes that it lacks.
    async fn launch(&self, wanted: &Assignment, role: Role) -> Result<Launch, RolloutError> {
        let source = self.sources.of(wanted).ok_or(RolloutError::NoConfig(wanted.id))?;
        if let Some(edit) = self.sources.edit_of(wanted) {
            let mut config = edit.config.clone();
            for mount in &mut config.mounts {
                if let Some(volume) = wanted.volumes.get(&mount.name) {
                    mount.volume = volume.to_string();
                }
            }
            let by_operator = source.by_operator && edit.by_operator;
            return Ok(Launch::new(config, by_operator));
        }
        let mut config = self.stamped(&source.group.config, source.version, role);
        for mount in &source.group.mounts {
            let name = mount.source.clone();
            let mut volume =
                wanted.volumes.get(&name).ok_or_else(|| RolloutError::NodeAway(wanted.node.clone()))?.clone();
            if retry(|| self.fleet.volumes()).await?.iter().all(|known| known.id != volume) {
                let call = || self.fleet.create_volume(&volume, &wanted.node, mount);
                let created =
                    if self.is_unrecorded { call().await } else { self.retry_on(&wanted.node, call).await };
                volume = created.map_err(RolloutError::of_step(format!(
                    "create a volume {name} for {}",
                    mount.destination
                )))?;
                self.note(format!("volume {volume} ({name}) was created in {}", wanted.region));
            }
            config.mounts.push(MachineMount {
                volume: volume.to_string(),
                path: mount.destination.clone(),
                name,
                ..MachineMount::default()
            });
        }
        Ok(Launch::new(config, source.by_operator))
    }

    pub(super) async fn create(
        &self,
        mut wanted: Assignment,
        role: Role,
        is_cordoned: bool,
    ) -> Result<(), RolloutError> {
        if role.is_temporary() {
            let nodes = self.fleet.nodes().await?;
            let source = self.sources.of(&wanted).ok_or(RolloutError::NoConfig(wanted.id))?;
            let needs =
                Needs { region: Some(&wanted.region), ..Needs::of_machine(&source.group.config, &nodes) };
            let node = match place(&nodes, &needs) {
                Ok(node) => node,
                Err(error @ PlacementError::Full(_)) if role == Role::Canary => {
                    return Err(TargetError::Placement(error).into());
                }
                Err(error @ PlacementError::Full(_)) => {
                    self.note(format!("warning: no surge Machine serves during the update: {error}"));
                    return Ok(());
                }
                // A region whose nodes drain gets no requests that a surge Machine could take, and the update reports an image
                // that does not fit.
                Err(
                    PlacementError::NoNode
                    | PlacementError::EmptyRegion { .. }
                    | PlacementError::ForeignImage { .. },
                ) => return Ok(()),
            };
            wanted = Assignment {
                id: MachineId::from_bits(self.fleet.random()),
                node: node.name.clone(),
                ..wanted
            };
        }
        let Assignment { id, group, node, .. } = &wanted;
        self.unless_away(node, async {
            let starts = !self.target.stopped.contains(id);
            let mut launch =
                Launch { is_cordoned: is_cordoned && starts, starts, ..self.launch(&wanted, role).await? };
            if let Some(inheritance) = self.target.inheritances.get(id) {
                launch.name.clone_from(&inheritance.name);
                launch.config.metadata.extend(inheritance.metadata.clone());
            }
            let created = self.create_machine(*id, node, &launch).await;
            let machine =
                created.map_err(RolloutError::of_step(format!("make a {} of group {group}", role.name())))?;
            self.note(format!(
                "{} {} of group {group} was created in {}",
                role.name(),
                machine.id,
                machine.region
            ));
            if starts {
                self.verify(machine.id, machine.node.as_ref().unwrap_or(node)).await?;
            }
            Ok(())
        })
        .await
    }

    /// Repeats the call if its answer is lost. That does no harm, unless nodes of an earlier version choose the id.
    pub(crate) async fn create_machine(
        &self,
        id: MachineId,
        node: &NodeName,
        launch: &Launch,
    ) -> Result<MachineJson, FleetError> {
        let call = || self.fleet.create(id, node, launch.clone());
        if self.is_unrecorded { call().await } else { self.retry_on(node, call).await }
    }

    /// Gives a Machine its configuration. Returns `false` if that is deferred.
    pub(crate) async fn update(
        &self,
        mut wanted: Assignment,
        starts: bool,
        drain: Option<Duration>,
    ) -> Result<bool, RolloutError> {
        let mounts = self.sources.of(&wanted).map_or(&[][..], |source| &source.group.mounts);
        let _equipping;
        if mounts.iter().any(|mount| !wanted.volumes.contains_key(&mount.source)) {
            _equipping = self.equipping.lock().await;
            let inventory = self.survey().await?.inventory;
            let history = History::default();
            let mut planned_machines =
                PlannedMachines::new(vec![wanted], &inventory, &history, self.fleet.random());
            planned_machines.equip(&self.sources);
            wanted = planned_machines.machines.remove(0);
        }
        let Assignment { id, node, region, .. } = &wanted;
        let launch = Launch { starts, drain, ..self.launch(&wanted, Role::Member).await? };
        let call = || self.fleet.update(*id, node, launch.clone());
        let updated = self
            .showing_pull(*id, node, async {
                if self.is_unrecorded { call().await } else { self.retry_on(node, call).await }
            })
            .await;
        let is_done =
            updated.map_err(RolloutError::of_step(format!("update Machine {id} in {region}")))?.host_status
                != UNREACHABLE;
        if is_done {
            self.note(format!("Machine {id} is updated"));
        }
        Ok(is_done)
    }

    pub(super) async fn restart(
        &self,
        seen: &ObservedMachine,
        drain: Option<Duration>,
    ) -> Result<(), RolloutError> {
        let Assignment { id, node, region, group, .. } = &seen.actual;
        let before = self.machine(*id, node).await?;
        // The end of a job, a user or autostop may have come first. Then the next start has the secrets.
        let has_stopped = seen.should_run() && condition(&before, self.fleet.now_ms()) == Condition::Resting;
        let has_to_try = seen.role == Role::Member && self.memory(|memory| !memory.proven.contains(group));
        if !machine::exists(&before) || (has_stopped && !has_to_try) {
            return Ok(());
        } else if before.state == MachineState::Stopping {
            self.stop(*id, node, None).await?;
        }
        self.order(*id, node, Order::Restart { drain })
            .await
            .map_err(RolloutError::of_step(format!("restart Machine {id}")))?;
        self.verify(*id, node).await?;
        self.note(format!("Machine {id} in {region} was restarted"));
        Ok(())
    }

    /// Waits until the process has ended. Its node kills it if that takes too long.
    pub(crate) async fn stop(
        &self,
        id: MachineId,
        node: &NodeName,
        drain: Option<Duration>,
    ) -> Result<(), RolloutError> {
        self.order(id, node, Order::Stop { drain })
            .await
            .map_err(RolloutError::of_step(format!("stop Machine {id}")))?;
        let deadline = Instant::now() + STOP_TIMEOUT + drain.unwrap_or_default();
        while self.machine(id, node).await?.state == MachineState::Stopping {
            if Instant::now() > deadline {
                return Err(
                    FleetError::Unavailable(format!("the process of Machine {id} does not end")).into()
                );
            }
            sleep(STOP_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn open(&self) -> Result<(), RolloutError> {
        let nodes = self.fleet.nodes().await?;
        for (id, seen) in self.memory(|memory| memory.healthy.clone()) {
            let Assignment { node, takes_requests, .. } = &seen.actual;
            let is_new = seen.role == Role::Surge
                || (seen.role == Role::Member && find(self.target.before(), id).is_none());
            if is_new && !takes_requests && nodes.iter().any(|known| known.name == *node && known.is_alive) {
                let failed = RolloutError::of_step(format!("uncordon Machine {id}"));
                self.unless_away(node, async { self.order(id, node, Order::Uncordon).await.map_err(failed) })
                    .await?;
            }
        }
        Ok(())
    }

    /// Lets the Machine finish its requests first. The cordon keeps autostart from starting it again.
    pub(crate) async fn remove(&self, machine: &Assignment, role: Role) -> Result<(), FleetError> {
        let Assignment { id, node, region, .. } = machine;
        let stopping = async {
            self.order(*id, node, Order::Cordon).await?;
            self.spread().await;
            self.stop(*id, node, Some(self.drain())).await
        };
        match self.unless_away(node, stopping).await {
            Ok(()) | Err(RolloutError::NodeAway(_)) => {}
            Err(RolloutError::Fleet(FleetError::NotFound(_))) => return Ok(()),
            Err(error) => {
                self.note(format!("warning: Machine {id} can't be stopped, so it is killed: {error}"))
            }
        }
        self.destroy(*id, node).await?;
        self.memory(|memory| memory.healthy.remove(id));
        self.note(format!("{} {id} in {region} is destroyed", role.name()));
        Ok(())
    }

    pub(crate) async fn destroy(&self, id: MachineId, node: &NodeName) -> Result<(), FleetError> {
        match self.order(id, node, Order::Destroy).await {
            Err(FleetError::NotFound(_)) => Ok(()),
            result => result,
        }
    }
}
