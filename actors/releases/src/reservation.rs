//! What only the release may change while it moves volumes.
//!
//! The node of a volume or a Machine decides this from its own facts. It catches up with the cluster store before it sends
//! files, and before it cordons the Machine, so it knows the reservation from then on.

use skein_api_types::releases::Move;
use skein_model::facts::Facts;
use skein_model::{AppId, MachineId};

use crate::history::{Entry, UnreadableRelease};

/// From this line of its log on, a move has the original Machine to itself.
pub(crate) const LAST_ROUND: &str = "the last changes are copied";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reserved {
    #[error(
        "volume {0} moves to another node; try again when release v{1} has ended, with the id of its copy"
    )]
    Volume(String, u32),
    #[error("machine {0} moves to another node; try again when release v{1} has ended")]
    Machine(MachineId, u32),
    #[error(transparent)]
    Unreadable(#[from] UnreadableRelease),
}

/// Reserves nothing unless a move of the app is under way.
#[derive(Debug, Default)]
pub struct Reservation {
    release: u32,
    moved: Option<Move>,
    is_in_last_round: bool,
}

impl Reservation {
    pub fn of(facts: &Facts, app: AppId) -> Result<Self, Reserved> {
        let Some(release) = facts.latest_release(app).filter(|release| !release.status.has_ended()) else {
            return Ok(Self::default());
        };
        Ok(Self {
            release: release.number,
            moved: Entry::of(release)?.target.moved,
            is_in_last_round: release.log.iter().any(|line| line == LAST_ROUND),
        })
    }

    /// Checks that `machine` may mount a volume, or without one that the volume may be destroyed.
    pub fn check_volume(&self, volume: &str, machine: Option<MachineId>) -> Result<(), Reserved> {
        let Some(moved) = &self.moved else { return Ok(()) };
        for (original, copy) in &moved.copies {
            let holder = if original.as_str() == volume {
                moved.machine.map(|moved| moved.id)
            } else if copy.as_str() == volume {
                moved.machine.map(|moved| moved.successor)
            } else {
                continue;
            };
            if holder.is_none() || holder != machine {
                return Err(Reserved::Volume(volume.to_owned(), self.release));
            }
        }
        Ok(())
    }

    /// Checks that a Machine may be started, stopped or changed.
    pub fn check_machine(&self, id: MachineId) -> Result<(), Reserved> {
        let Some(Move { machine: Some(moved), inherits: true, .. }) = &self.moved else { return Ok(()) };
        if id == moved.successor || (id == moved.id && self.is_in_last_round) {
            return Err(Reserved::Machine(id, self.release));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skein_model::facts::{Command, ReleaseProgress, ReleaseStatus, SecretsChange};

    use super::*;
    use crate::testing::{APP, App, IAD, deploy};

    #[test]
    fn move_reserves_its_volumes_until_it_ends_and_its_machine_for_the_last_round() {
        let mut app = App::new();
        app.release(deploy("app", "data", Value::Null)).unwrap();
        let change = json!({"kind": "move", "from": "lhr-1", "to": "iad-1"});
        let moved = app.begin(change, SecretsChange::default()).unwrap().moved.unwrap();
        let (original, copy) = moved.copies.first_key_value().unwrap();
        let machine = moved.machine.unwrap();
        let job = MachineId::from_bits(9);
        let allowed = |app: &App| {
            let reservation = Reservation::of(&app.facts, APP).unwrap();
            let holders = [Some(machine.id), Some(machine.successor), Some(job), None];
            let mounts = [original, copy].map(|volume| {
                holders.map(|holder| reservation.check_volume(volume.as_str(), holder).is_ok())
            });
            (mounts, [machine.id, machine.successor, job].map(|id| reservation.check_machine(id).is_ok()))
        };
        let reserved = [[true, false, false, false], [false, true, false, false]];
        assert_eq!(allowed(&app), (reserved, [true, false, true]));

        let progress = ReleaseProgress { lines: vec![LAST_ROUND.to_owned()], ..ReleaseProgress::default() };
        app.apply(Command::AdvanceRelease { app: APP, number: 2, driver: IAD, progress }).unwrap();
        assert_eq!(allowed(&app), (reserved, [false, false, true]));

        app.advance(ReleaseStatus::RolledBack, false);
        assert_eq!(allowed(&app), ([[true; 4]; 2], [true; 3]));
    }
}
