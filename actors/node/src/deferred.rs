//! Carries out operations on this node's Machines that were requested while the node was unreachable.

use std::time::Duration;

use skein_machine::privileged::Author;
use skein_machine::{MachineError, Machines, Update};
use skein_model::NodeNumber;
use skein_model::facts::{Command, Deferred, Work};
use skein_model::machine::MachineConfig;
use skein_storage::registry::{RaftRegistry, Registry as _};
use tokio_util::sync::CancellationToken;

use super::supervised_task;

/// The pause before a failed step is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Processes the registry's list of deferred operations for this node, until cancelled.
pub(super) async fn run(
    machines: Machines,
    registry: RaftRegistry,
    own: NodeNumber,
    cancel: CancellationToken,
) {
    let mut states = registry.watch();
    loop {
        let (_, state) = states.borrow_and_update().clone();
        let mut retry = false;
        for deferred in state.deferred_for(own) {
            retry |= !finish(&machines, &registry, deferred).await;
        }
        if !supervised_task::next_run(&mut states, retry.then_some(RETRY_INTERVAL), &cancel).await {
            return;
        }
    }
}

/// Carries out one operation and removes it from the registry. Returns `false` if it has to be retried. A repetition
/// after a crash is harmless: by then the Machine is gone or has another version.
async fn finish(machines: &Machines, registry: &RaftRegistry, deferred: &Deferred) -> bool {
    let machine = deferred.machine;
    match perform(machines, deferred).await {
        Ok(()) => {
            tracing::info!(%machine, "an operation that was requested while this node was unreachable is complete")
        }
        Err(MachineError::Unavailable(reason)) => {
            tracing::warn!(%machine, reason, "an operation that was requested while this node was unreachable is postponed");
            return false;
        }
        Err(error) => {
            tracing::warn!(%machine, %error, "an operation that was requested while this node was unreachable failed")
        }
    }
    match registry.propose(Command::EndDeferred { machine, id: deferred.id }).await {
        Ok(_) => true,
        Err(error) => {
            tracing::debug!(%machine, %error, "the completion of a deferred operation is not in the registry yet");
            false
        }
    }
}

async fn perform(machines: &Machines, deferred: &Deferred) -> Result<(), MachineError> {
    match &deferred.work {
        Work::Destroy => match machines.destroy(deferred.machine, true).await {
            Err(MachineError::NotFound(_)) => Ok(()),
            result => result,
        },
        Work::Update { version, config, by_operator } => {
            let config = MachineConfig::from_json(config)
                .map_err(|error| MachineError::Invalid(format!("it can't be read: {error}")))?;
            let update = Update {
                config,
                author: if *by_operator { Author::Operator } else { Author::Organization },
                user: None,
                skip_launch: false,
                cordon: false,
                current_version: Some(version.to_string()),
            };
            machines.update(deferred.machine, update).await.map(drop)
        }
    }
}
