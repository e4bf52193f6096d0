//! Tells this node's Machines what the cluster store knows of moves.

use skein_machine::{MachineError, Moves};
use skein_model::{AppId, MachineId};
use skein_releases::Reservation;
use skein_storage::cluster_store::ClusterStore;

pub(crate) struct RecordedMoves(pub(crate) ClusterStore);

impl std::fmt::Debug for RecordedMoves {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecordedMoves")
    }
}

impl Moves for RecordedMoves {
    fn host_name(&self, machine: MachineId) -> MachineId {
        self.0.state().first_id_of_machine(machine)
    }

    fn check_mount(&self, app: AppId, volume: &str, machine: MachineId) -> Result<(), MachineError> {
        Reservation::of(&self.0.state(), app)
            .and_then(|reservation| reservation.check_volume(volume, Some(machine)))
            .map_err(|refusal| MachineError::Precondition(refusal.to_string()))
    }
}
