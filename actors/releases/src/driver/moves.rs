//! Moves volumes to another node. They and their Machine get successors with new ids, and the originals are destroyed
//! once the release can't be undone any more.

use skein_api_types::releases::{Move, MovedMachine};
use skein_model::VolumeId;
use skein_model::facts::{Command, PLACEMENT_LEVEL, Volume};
use skein_model::machine::{DIRECTORY_KEY, MachineJson, MachineState};

use crate::error::RolloutError;
use crate::fleet::{Fleet as _, FleetError, Host, Launch, Order};
use crate::health::run_of;
use crate::run::Run;

pub(super) struct VolumeMover<'a, H: Host> {
    pub(super) host: &'a H,
    pub(super) run: &'a Run<H::Fleet>,
    pub(super) moved: &'a Move,
}

impl<H: Host> VolumeMover<'_, H> {
    pub(super) async fn copy(&self) -> Result<(), RolloutError> {
        let Self { run, moved: Move { from, to, machine, .. }, .. } = self;
        let copying = async {
            let Some(machine) = machine else { return self.copy_volumes().await };
            check_movable(&run.machine(machine.id, from).await?)?;
            for (original, copy) in &self.moved.copies {
                let sent = self.host.send_ahead(original, copy, to).await;
                sent.map_err(RolloutError::of_step(format!("copy volume {original}")))?;
            }
            run.stop(machine.id, from, None).await?;
            let stopped = run.machine(machine.id, from).await?;
            self.copy_volumes().await?;
            self.succeed(&stopped, machine).await?;
            let original = run.machine(machine.id, from).await?;
            if run_of(&original) != run_of(&stopped) || original.state == MachineState::Started {
                return Err(RolloutError::StartedDuringMove(machine.id));
            }
            Ok(())
        };
        run.unless_away(from, run.unless_away(to, copying)).await
    }

    async fn copy_volumes(&self) -> Result<(), RolloutError> {
        for (original, copy) in &self.moved.copies {
            let copied = self.host.copy_volume(&self.run.fleet, original, copy, &self.moved.to).await;
            copied.map_err(RolloutError::of_step(format!("copy volume {original}")))?;
        }
        Ok(())
    }

    /// The successor gets no requests yet, since what they write would be lost if the move were undone.
    async fn succeed(&self, original: &MachineJson, machine: &MovedMachine) -> Result<(), RolloutError> {
        check_movable(original)?;
        let mut config = original.config.clone();
        for mount in &mut config.mounts {
            if let Some(copy) = self.moved.copies.get(mount.volume.as_str()) {
                mount.volume = copy.to_string();
            }
        }
        let starts = !machine.process.condition.is_asleep();
        let launch = Launch { config, by_operator: true, starts, is_cordoned: true, drain: None };
        let created = self.run.fleet.create(machine.successor, &self.moved.to, launch).await;
        created.map_err(RolloutError::of_step(format!("make the successor of Machine {}", machine.id)))?;
        if starts {
            self.run.verify(machine.successor, &self.moved.to).await?;
        }
        Ok(())
    }

    /// False if the new node was removed before the originals were destroyed.
    pub(super) fn has_copies(&self) -> bool {
        let facts = self.host.current_facts();
        self.moved.copies.values().all(|copy| facts.volume(copy).is_some())
    }

    pub(super) async fn finish(&self) -> Result<(), RolloutError> {
        let Self { run, moved: Move { from, to, machine, copies }, .. } = self;
        if let Some(machine) = machine {
            if machine.takes_requests {
                unless_gone(run.order(machine.successor, to, Order::Uncordon).await)?;
            }
            run.destroy(machine.id, from).await?;
            run.note(format!("Machine {} is now {} on {to}", machine.id, machine.successor));
        }
        for (original, copy) in copies {
            if self.host.current_facts().level() >= PLACEMENT_LEVEL {
                self.host.propose(Command::RecordMove { from: original.clone(), to: copy.clone() }).await?;
            }
            self.destroy_volume(original).await?;
            run.note(format!("volume {original} is now {copy} on {to}"));
        }
        run.spread().await;
        Ok(())
    }

    /// Returns whether the original Machine is left to its node, which is unreachable.
    pub(super) async fn undo(&self) -> Result<bool, RolloutError> {
        let Self { run, moved: Move { from, to, machine, copies }, .. } = self;
        if let Some(machine) = machine {
            run.destroy(machine.successor, to).await?;
        }
        for copy in copies.values() {
            self.destroy_volume(copy).await?;
        }
        let Some(machine) = machine.filter(|machine| !machine.process.condition.is_asleep()) else {
            return Ok(false);
        };
        let starting = async {
            if run
                .machine(machine.id, from)
                .await
                .is_ok_and(|original| original.state == MachineState::Stopping)
            {
                run.stop(machine.id, from, None).await?;
            }
            Ok(unless_gone(run.order(machine.id, from, Order::Start).await)?)
        };
        match run.unless_away(from, starting).await {
            Err(RolloutError::NodeAway(_)) => Ok(true),
            result => result.map(|()| false),
        }
    }

    /// Its node keeps the files for as long as a Machine has them.
    async fn destroy_volume(&self, id: &VolumeId) -> Result<(), FleetError> {
        let Some(volume) = self.host.current_facts().volume(id).cloned() else { return Ok(()) };
        self.host
            .propose(Command::PutVolume { volume: Volume { is_destroyed: true, ..Volume::clone(&volume) } })
            .await
    }
}

/// The operator would vouch for a configuration that the organization may have changed.
fn check_movable(machine: &MachineJson) -> Result<(), RolloutError> {
    if machine.user.is_some() || machine.config.metadata.contains_key(DIRECTORY_KEY) {
        return Err(RolloutError::Immovable(machine.id));
    }
    Ok(())
}

fn unless_gone(result: Result<(), FleetError>) -> Result<(), FleetError> {
    if matches!(result, Err(FleetError::NotFound(_))) { Ok(()) } else { result }
}
