//! Takes the original of a move out of service, and gives the state that it had then to its successor, or back to it.
//!
//! The copy can take hours, so that state is not the planned one. Each step is written to the release's log before it is
//! taken, so another driver undoes no more than was done.

use skein_api_types::releases::{Move, MovedMachine};
use skein_model::facts::{Command, Deferred, Work};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{MachineId, NodeName};
use ulid::Ulid;

use super::VolumeMover;
use crate::error::{RolloutError, TargetError};
use crate::fleet::{Fleet as _, FleetError, Host, Order};
use crate::health::{condition, has_ended_by_itself};

const CORDONS: &str = "the Machine gets no further requests";
const STOPS: &str = "the Machine runs, and is stopped";
const RESTS: &str = "its process had ended already, so it is not started again";

/// What the move has taken from the original.
#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub(super) runs: bool,
    pub(super) takes_requests: bool,
}

impl<H: Host> VolumeMover<'_, H> {
    pub(super) fn service(&self, planned: &MovedMachine) -> Service {
        if self.moved.inherits {
            Service {
                runs: self.has_recorded(STOPS) && !self.has_recorded(RESTS),
                takes_requests: self.has_recorded(CORDONS),
            }
        } else {
            Service { runs: !planned.process.condition.is_asleep(), takes_requests: planned.takes_requests }
        }
    }

    /// Returns the original after its stop.
    pub(super) async fn pause(
        &self,
        &MovedMachine { id, .. }: &MovedMachine,
    ) -> Result<MachineJson, RolloutError> {
        let Self { run, moved: Move { from, .. }, .. } = self;
        let is_awake = |machine: &MachineJson| !condition(machine, run.fleet.now_ms()).is_asleep();
        let serving = run.machine(id, from).await?;
        if !serving.cordoned {
            self.record(CORDONS).await;
        }
        if is_awake(&serving) {
            self.record(STOPS).await;
        }
        self.prevent_autostart(id).await?;

        // Until the cordon, its node may have obeyed others.
        let was_awake = is_awake(&run.machine(id, from).await?);
        if was_awake {
            self.record(STOPS).await;
        }
        run.stop(id, from, None).await?;

        let stopped = run.machine(id, from).await?;
        if self.has_recorded(STOPS) && (!was_awake || has_ended_by_itself(&stopped)) {
            self.record(RESTS).await;
        }
        Ok(stopped)
    }

    /// A node of an earlier version that undoes the move would not lift a cordon, so beside such nodes a drain is needed.
    async fn prevent_autostart(&self, original: MachineId) -> Result<(), RolloutError> {
        let from = &self.moved.from;
        if self.is_upgraded() {
            return Ok(self.run.order(original, from, Order::Cordon).await?);
        }
        let is_drained =
            self.run.fleet.nodes().await?.iter().any(|node| node.name == *from && node.is_draining);
        if is_drained { Ok(()) } else { Err(TargetError::NotDrained(from.clone()).into()) }
    }

    /// Gives a Machine the state that the original had. A repetition does not run a job again that has ended since.
    pub(super) async fn put_in_service(
        &self,
        id: MachineId,
        node: &NodeName,
        planned: &MovedMachine,
    ) -> Result<(), RolloutError> {
        let Service { runs, takes_requests } = self.service(planned);
        if runs {
            let machine = self.run.machine(id, node).await?;
            if machine.state == MachineState::Stopping {
                self.run.stop(id, node, None).await?;
            }
            // A Machine that runs could end before the order arrives.
            if machine.state != MachineState::Started && !has_ended_by_itself(&machine) {
                self.run.order(id, node, Order::Start).await?;
            }
        }
        if takes_requests {
            self.run.order(id, node, Order::Uncordon).await?;
        }
        Ok(())
    }

    /// Puts the original in service again. Returns whether that is left to a restart by its node.
    pub(super) async fn resume(&self, original: &MovedMachine) -> Result<bool, RolloutError> {
        let Self { run, moved: Move { from, inherits, .. }, .. } = self;
        let Service { runs, takes_requests } = self.service(original);
        if *inherits && !runs && !takes_requests {
            return Ok(false);
        }

        match run.unless_away(from, self.put_in_service(original.id, from, original)).await {
            Ok(()) => run.spread().await,
            Err(RolloutError::NodeAway(_)) if *inherits => {
                self.defer(original.id, Work::Resume { starts: runs, uncordons: takes_requests }).await?;
            }
            Err(RolloutError::NodeAway(_)) => return Ok(true),
            Err(RolloutError::Fleet(FleetError::NotFound(_))) => {}
            Err(error) => return Err(error),
        }
        Ok(false)
    }

    async fn defer(&self, machine: MachineId, work: Work) -> Result<(), FleetError> {
        let Some(node) = self.host.current_facts().node_named(&self.moved.from).map(|node| node.number)
        else {
            return Ok(());
        };
        let id = Ulid::from_parts(self.run.fleet.now_ms(), self.run.fleet.random().into());
        let deferred = Deferred { id, machine, app: self.app, node, work };
        match self.host.propose(Command::Defer { deferred }).await {
            // The Machine or its node is gone.
            Err(FleetError::NotFound(_)) => Ok(()),
            result => result,
        }
    }
}
