//! Moves volumes to another node. They and their Machine get successors with new ids.
//!
//! The Machine serves until its volumes are nearly copied. The successor starts only after the release is committed,
//! because its volumes may take writes from then on. The move is then undone only with these writes copied back. Others
//! keep out by the [`Reservation`](crate::Reservation).

mod pause;

use std::collections::BTreeSet;
use std::time::Duration;

use skein_api_types::releases::{Move, MovedMachine};
use skein_model::facts::{Command, PLACEMENT_LEVEL, ReleaseProgress, ReleaseStatus, Volume};
use skein_model::machine::{DIRECTORY_KEY, MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeName, VolumeId};
use tokio::time::sleep;

use super::journal::Journal;
use crate::error::RolloutError;
use crate::fleet::{FleetError, Host, Launch, OUTAGE_TIME, Order};
use crate::health::run_of;
use crate::reservation::LAST_ROUND;
use crate::run::{Run, retry};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// These lines of the log tell a node that continues the release what is decided.
const SUCCESSOR_STAYS: &str = "the successor takes over";
const ORIGINALS_STAY: &str = "the original volumes are kept";

pub(super) struct VolumeMover<'a, H: Host> {
    pub(super) host: &'a H,
    pub(super) app: AppId,
    pub(super) run: &'a Run<H::Fleet>,
    pub(super) journal: &'a Journal,
    pub(super) moved: &'a Move,
}

/// How a committed move ends.
pub(super) enum MoveEnd {
    Moved,
    /// The app has the copies, and the originals stay beside them.
    BothStay(RolloutError),
    /// The originals have all writes that still exist, so the move can be undone.
    Returned(RolloutError),
}

/// The line that names the last process whose writes the copies have.
fn stop_line(original: &MachineJson) -> String {
    format!("Machine {} is stopped for the last changes, after its run {}", original.id, run_of(original))
}

pub(super) async fn record_successor(
    host: &impl Host,
    app: AppId,
    original: MachineId,
    successor: MachineId,
    node: &NodeName,
) -> Result<(), RolloutError> {
    let number = host.current_facts().node_named(node).map(|known| known.number);
    let node = number.ok_or_else(|| RolloutError::NodeRemoved(node.clone()))?;
    Ok(retry(|| host.propose(Command::RecordSuccessor { app, original, successor, node })).await?)
}

impl<H: Host> VolumeMover<'_, H> {
    /// Whether a node that takes the release over can go on with the copy.
    pub(super) fn can_continue(&self) -> bool {
        self.moved.inherits && !self.has_recorded(LAST_ROUND)
    }

    pub(super) async fn copy(&self) -> Result<(), RolloutError> {
        let Self { run, moved: Move { from, to, inherits, .. }, .. } = self;
        // The first rounds can take hours, and the app serves meanwhile.
        let patience = if *inherits { OUTAGE_TIME } else { Duration::ZERO };
        run.unless_away_for(patience, from, run.unless_away_for(patience, to, self.copy_ahead())).await?;
        run.unless_away(from, run.unless_away(to, self.copy_rest())).await
    }

    async fn copy_ahead(&self) -> Result<(), RolloutError> {
        let Self { run, moved: Move { from, to, machine, inherits, .. }, .. } = self;
        if let Some(machine) = machine {
            check_movable(&run.machine(machine.id, from).await?)?;
            // Long before the pause, so that edges know to hold requests then.
            if *inherits {
                record_successor(self.host, self.app, machine.id, machine.successor, to).await?;
            }
        }
        if machine.is_some() || self.is_upgraded() {
            self.send_ahead().await?;
        }
        Ok(())
    }

    async fn copy_rest(&self) -> Result<(), RolloutError> {
        let Self { run, moved: Move { from, machine, copies, .. }, .. } = self;
        self.record(LAST_ROUND).await;
        let Some(machine) = machine else {
            // By now their node knows the reservation, so no further Machine gets them.
            for original in copies.keys() {
                if let Some(holder) = self.holder(original).await? {
                    return Err(RolloutError::MountedDuringMove(holder, original.clone()));
                }
            }
            return self.copy_volumes().await;
        };

        let stopped = self.pause(machine).await?;
        // Its user may have given it other volumes while it ran.
        let mounted = BTreeSet::from_iter(stopped.config.mounts.iter().map(|mount| mount.volume.as_str()));
        if !mounted.into_iter().eq(copies.keys().map(VolumeId::as_str)) {
            return Err(RolloutError::RemountedDuringMove(machine.id));
        }

        let line = stop_line(&stopped);
        let ((), copied) = tokio::join!(biased; self.record(&line), self.copy_volumes());
        copied?;
        self.create_successor(&run.machine(machine.id, from).await?, machine).await?;
        self.check_still_stopped(machine.id).await
    }

    async fn holder(&self, volume: &VolumeId) -> Result<Option<MachineId>, RolloutError> {
        let machines = self.run.survey().await?.inventory.machines;
        Ok(machines.iter().find(|seen| seen.actual.has_volume(volume)).map(|seen| seen.actual.id))
    }

    fn is_upgraded(&self) -> bool {
        self.host.current_facts().level() >= PLACEMENT_LEVEL
    }

    async fn send_ahead(&self) -> Result<(), RolloutError> {
        let Move { copies, to, .. } = self.moved;
        // The first volumes change while the others are copied.
        let passes = if copies.len() > 1 && self.is_upgraded() { 2 } else { 1 };
        for _ in 0..passes {
            for (original, copy) in copies {
                let sent = self.host.send_ahead(original, copy, to).await;
                sent.map_err(RolloutError::of_step(format!("copy volume {original}")))?;
            }
        }
        Ok(())
    }

    async fn copy_volumes(&self) -> Result<(), RolloutError> {
        for (original, copy) in &self.moved.copies {
            let copied = self.host.copy_volume(&self.run.fleet, original, copy, &self.moved.to).await;
            copied.map_err(RolloutError::of_step(format!("copy volume {original}")))?;
        }
        Ok(())
    }

    async fn create_successor(
        &self,
        original: &MachineJson,
        machine: &MovedMachine,
    ) -> Result<(), RolloutError> {
        check_movable(original)?;
        let mut config = original.config.clone();
        for mount in &mut config.mounts {
            if let Some(copy) = self.moved.copies.get(mount.volume.as_str()) {
                mount.volume = copy.to_string();
            }
        }
        let takes_requests = self.service(machine).takes_requests;
        let launch = Launch {
            name: original.name.clone(),
            starts: false,
            is_cordoned: takes_requests,
            ..Launch::new(config, true)
        };
        let creating = async {
            self.run.create_machine(machine.successor, &self.moved.to, &launch).await?;
            // Only a cordon with an event counts as the user's.
            if !takes_requests {
                self.run.order(machine.successor, &self.moved.to, Order::Cordon).await?;
            }
            Ok(())
        };
        creating.await.map_err(RolloutError::of_step(format!("make the successor of Machine {}", machine.id)))
    }

    async fn check_still_stopped(&self, id: MachineId) -> Result<(), RolloutError> {
        let original = self.run.machine(id, &self.moved.from).await?;
        if original.state == MachineState::Started || !self.has_recorded(&stop_line(&original)) {
            return Err(RolloutError::StartedDuringMove(id));
        }
        Ok(())
    }

    fn has_recorded(&self, line: &str) -> bool {
        let facts = self.host.current_facts();
        facts.latest_release(self.app).is_some_and(|release| release.log.iter().any(|known| known == line))
    }

    async fn record(&self, line: &str) {
        if !self.has_recorded(line) {
            self.run.note(line.to_owned());
            // With a status, the line is kept also in a log that is full.
            self.journal
                .record(ReleaseProgress {
                    status: Some(ReleaseStatus::Running),
                    ..ReleaseProgress::default()
                })
                .await;
            // This node's own copy of the log is read later, and may lag behind the acknowledgement.
            let mut states = self.host.facts();
            while !self.has_recorded(line) && states.changed().await.is_ok() {}
        }
    }

    /// Names each original and its copy, with their nodes.
    fn pairs(&self) -> String {
        let Move { from, to, copies, .. } = self.moved;
        let pairs =
            copies.iter().map(|(original, copy)| format!("{original} on {from} and its copy {copy} on {to}"));
        Vec::from_iter(pairs).join("; ")
    }

    /// Ends a committed move. After an error, this is called again.
    pub(super) async fn finish(&self) -> Result<MoveEnd, RolloutError> {
        let Self { run, moved: Move { to, machine, copies, .. }, .. } = self;
        loop {
            if copies.values().any(|copy| self.host.current_facts().volume(copy).is_none()) {
                return Ok(MoveEnd::Returned(RolloutError::CopyLost(self.pairs())));
            }
            let Some(machine) = machine else { break };
            if self.has_recorded(SUCCESSOR_STAYS) {
                break;
            }
            match run.unless_away(to, self.try_successor(machine)).await {
                Ok(None) => self.record(SUCCESSOR_STAYS).await,
                Ok(Some(failure)) => return Ok(MoveEnd::Returned(failure)),
                Err(RolloutError::NodeAway(_)) => {
                    self.record(&format!("waiting for {to}, which may have newer writes")).await;
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        self.retire_originals().await
    }

    /// Returns the successor's failure if its writes are copied back, and `None` if it stays.
    async fn try_successor(&self, machine: &MovedMachine) -> Result<Option<RolloutError>, RolloutError> {
        let Self { run, moved: Move { from, to, .. }, .. } = self;
        let trying = async {
            self.put_in_service(machine.successor, to, machine).await?;
            if self.service(machine).runs { run.verify(machine.successor, to).await } else { Ok(()) }
        };
        let failure = match trying.await {
            Ok(()) => return Ok(None),
            // Nobody else could destroy it, so it is a job with `auto_destroy` that has ended.
            Err(RolloutError::Fleet(FleetError::NotFound(_))) if self.moved.inherits => return Ok(None),
            Err(error @ (RolloutError::NodeAway(_) | RolloutError::Fleet(FleetError::Unavailable(_)))) => {
                return Err(error);
            }
            Err(failure) => failure,
        };
        match run.order(machine.successor, to, Order::Cordon).await {
            Ok(()) => run.stop(machine.successor, to, None).await?,
            Err(FleetError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
        run.note(format!("{failure}; its writes are copied back"));
        let Err(error) = run.unless_away(from, self.copy_back(machine.id)).await else {
            return Ok(Some(failure));
        };
        run.note(format!("the writes can't be copied back: {error}"));
        self.record(ORIGINALS_STAY).await;
        if let Err(error) = self.put_in_service(machine.successor, to, machine).await {
            run.note(format!("Machine {} does not start: {error}", machine.successor));
        }
        Ok(None)
    }

    async fn copy_back(&self, original: MachineId) -> Result<(), RolloutError> {
        self.check_still_stopped(original).await?;
        for (original, copy) in &self.moved.copies {
            self.host.copy_back(original, copy).await?;
        }
        Ok(())
    }

    async fn retire_originals(&self) -> Result<MoveEnd, RolloutError> {
        let Self { run, moved: Move { from, to, machine, copies, .. }, .. } = self;
        if let Some(machine) = machine {
            match run.unless_away(from, self.check_still_stopped(machine.id)).await {
                Ok(()) | Err(RolloutError::NodeAway(_) | RolloutError::Fleet(FleetError::NotFound(_))) => {}
                Err(error @ RolloutError::StartedDuringMove(_)) => {
                    run.note(error.to_string());
                    self.record(ORIGINALS_STAY).await;
                }
                Err(error) => return Err(error),
            }
            // Edges hold requests until the original is gone.
            run.spread().await;
            run.destroy(machine.id, from).await?;
            self.retire(machine.id).await?;
            run.note(format!("Machine {} is now {} on {to}", machine.id, machine.successor));
        }

        for (original, copy) in copies {
            if self.has_recorded(ORIGINALS_STAY) {
                break;
            }
            if self.is_upgraded() {
                self.host.propose(Command::RecordMove { from: original.clone(), to: copy.clone() }).await?;
            }
            if self.destroy_volume(original, from).await? {
                run.note(format!("volume {original} is now {copy} on {to}"));
            } else {
                self.record(ORIGINALS_STAY).await;
            }
        }
        if self.has_recorded(ORIGINALS_STAY) {
            return Ok(MoveEnd::BothStay(RolloutError::BothVolumesStay(self.pairs())));
        }
        run.spread().await;
        Ok(MoveEnd::Moved)
    }

    /// Returns whether the original Machine is left to a restart by its node, which is unreachable.
    pub(super) async fn undo(&self) -> Result<bool, RolloutError> {
        let Self { run, moved: Move { to, machine, copies, .. }, .. } = self;
        let mut is_left = false;
        if let Some(machine) = machine {
            run.destroy(machine.successor, to).await?;
            is_left = self.resume(machine).await?;
            self.retire(machine.successor).await?;
        }

        for copy in copies.values() {
            self.destroy_volume(copy, to).await?;
            // A restore would miss it in the backups.
            if self.host.current_facts().lost_volume(copy).is_some() {
                self.host.propose(Command::ForgetLostVolume { id: copy.clone() }).await?;
            }
        }
        Ok(is_left)
    }

    async fn retire(&self, machine: MachineId) -> Result<(), FleetError> {
        if self.moved.inherits { self.host.propose(Command::RetireMachine { machine }).await } else { Ok(()) }
    }

    /// Returns `false` if the volume stays, because a Machine has it. A node that is unreachable makes that check before
    /// it removes the files.
    async fn destroy_volume(&self, id: &VolumeId, node: &NodeName) -> Result<bool, RolloutError> {
        let Some(volume) = self.host.current_facts().volume(id).cloned() else { return Ok(true) };
        let destroying = async { Ok(self.host.destroy_volume(&self.run.fleet, id).await?) };
        match self.run.unless_away(node, destroying).await {
            Ok(()) => Ok(true),
            // A node that lags does not know a new copy yet.
            Err(RolloutError::NodeAway(_) | RolloutError::Fleet(FleetError::NotFound(_))) => {
                if self.host.current_facts().volume(id).is_some() {
                    let volume = Volume { is_destroyed: true, ..Volume::clone(&volume) };
                    self.host.propose(Command::PutVolume { volume }).await?;
                }
                Ok(true)
            }
            Err(error @ RolloutError::Fleet(FleetError::Refused(_))) if self.holder(id).await?.is_some() => {
                self.run.note(error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// The operator would vouch for a configuration that the organization may have changed.
fn check_movable(machine: &MachineJson) -> Result<(), RolloutError> {
    if machine.user.is_some() || machine.config.metadata.contains_key(DIRECTORY_KEY) {
        return Err(RolloutError::Immovable(machine.id));
    }
    Ok(())
}
