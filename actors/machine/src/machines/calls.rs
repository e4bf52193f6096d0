//! The calls of the API that change a Machine, and commands in it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use skein_cluster::BoxFuture;
use skein_descriptors::DescriptorUse;
use skein_model::MachineId;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::node_faults::MachineFaults;
use tokio::sync::OwnedMutexGuard;

use super::handle::Machines;
use super::volumes;
use crate::config::Update;
use crate::config::privileged::Author;
use crate::error::MachineError;
use crate::life::{MAX_KILL_TIMEOUT, Source, StopOptions, signal_number};
use crate::processes::commands::{CommandSession, Exec, Executed};
use crate::protocol::Program;
use crate::state::message::{Call, Message};

/// How long a command waits for the end of a pause. Nodes that forward a command wait 10 s for its start.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(8);
const DESTROY_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that the node has enough file descriptors for one more process.
pub(super) fn check_capacity() -> Result<(), MachineError> {
    let full =
        |shortage| MachineError::Unavailable(format!("the node can start no further Machine: {shortage}"));
    DescriptorUse::Machine.check().map_err(full)
}

impl Machines {
    /// Replaces a configuration. A process that runs is stopped first. Unless `skip_launch` is set, the
    /// Machine then starts with the new configuration, even if it was stopped before.
    ///
    /// # Errors
    /// [`MachineError`]; the configuration is then as before.
    pub fn update(&self, id: MachineId, update: Update) -> BoxFuture<'_, Result<MachineJson, MachineError>> {
        Box::pin(async move {
            let (app, _) = self.app_of(id).ok_or(MachineError::NotFound(id))?;
            self.prepare_update(id, &update).await?;
            let _volume_locks = volumes::reserve(&self.shared, app, &update.config, Some(id)).await?;
            volumes::check_not_moving(&self.shared, app, &update.config, id)?;
            self.call(id, Call::Update(Box::new(update))).await?;
            self.get(id)
        })
    }

    /// Starts a Machine, or resumes a suspended one, and returns the state before. It has no effect on a
    /// Machine that runs.
    pub async fn start_machine(&self, id: MachineId) -> Result<MachineState, MachineError> {
        check_capacity()?;
        self.call(id, Call::Start(Source::User)).await
    }

    /// Does the same as [`Self::start_machine`] for autostart.
    pub(crate) async fn autostart(&self, id: MachineId) -> Result<(), MachineError> {
        check_capacity()?;
        self.call(id, Call::Start(Source::Proxy)).await.map(drop)
    }

    /// Tells edges to send a started Machine no more requests, or to send them again. Returns whether this is a change.
    pub(crate) fn set_withdrawn(&self, id: MachineId, is_withdrawn: bool) -> bool {
        self.shared.table.set_withdrawn(id, is_withdrawn)
    }

    pub(crate) fn is_withdrawn(&self, id: MachineId) -> bool {
        self.shared.table.is_withdrawn(id)
    }

    /// Does the same as [`Self::stop`] for autostop.
    pub(crate) async fn autostop(&self, id: MachineId) -> Result<(), MachineError> {
        self.call(id, Call::Stop(Source::Proxy, StopOptions::default())).await.map(drop)
    }

    /// Does the same as [`Self::suspend`] for autostop.
    pub(crate) async fn autosuspend(&self, id: MachineId) -> Result<(), MachineError> {
        self.call(id, Call::Suspend(Source::Proxy)).await.map(drop)
    }

    /// Begins to stop a Machine, and returns the state before. The Machine leaves routing, and requests in
    /// flight have `timeout` to end. Then its process gets the signal, after another `timeout` SIGTERM, and
    /// at last SIGKILL. Without `signal` or `timeout` those of the configuration apply.
    pub async fn stop(
        &self,
        id: MachineId,
        signal: Option<String>,
        timeout: Option<Duration>,
    ) -> Result<MachineState, MachineError> {
        self.call_to_end(id, Call::Stop(Source::User, stop_options(signal, timeout)?)).await
    }

    /// Begins to stop a Machine, which then starts again. A timeout of zero kills its process at once.
    pub async fn restart(
        &self,
        id: MachineId,
        signal: Option<String>,
        timeout: Option<Duration>,
    ) -> Result<MachineState, MachineError> {
        let force = timeout.is_some_and(|timeout| timeout.is_zero());
        self.call(id, Call::Restart(StopOptions { force, ..stop_options(signal, timeout)? })).await
    }

    /// As [`Self::stop`], and requests in flight have at least `drain` to end.
    pub async fn drain_and_stop(&self, id: MachineId, drain: Option<Duration>) -> Result<(), MachineError> {
        self.call(id, Call::Stop(Source::User, StopOptions { drain, ..StopOptions::default() }))
            .await
            .map(drop)
    }

    /// As [`Self::restart`], and requests in flight have at least `drain` to end.
    pub async fn drain_and_restart(
        &self,
        id: MachineId,
        drain: Option<Duration>,
    ) -> Result<(), MachineError> {
        self.call(id, Call::Restart(StopOptions { drain, ..StopOptions::default() })).await.map(drop)
    }

    /// Begins to suspend a Machine, and returns the state before. Its processes keep their memory, and go on
    /// with the next start. Requests in flight get time to end first, as for a stop.
    pub async fn suspend(&self, id: MachineId) -> Result<MachineState, MachineError> {
        self.call(id, Call::Suspend(Source::User)).await
    }

    /// Replaces the injected faults of all Machines. Those of unknown Machines apply once there is such a
    /// Machine.
    pub fn set_faults(&self, faults: BTreeMap<MachineId, MachineFaults>) {
        let were_down = self.shared.faults.kept_down();
        self.shared.faults.set(faults);
        let are_down = self.shared.faults.kept_down();

        // The kill follows the new faults, so the restart after it is held.
        for id in are_down.symmetric_difference(&were_down) {
            self.inform(*id, if are_down.contains(id) { Message::Kill } else { Message::HoldLifted });
        }
    }

    /// Adds an event of the node to a Machine. A Machine that does not exist any more gets none.
    pub fn add_event(&self, id: MachineId, kind: &'static str, details: Value) {
        self.inform(id, Message::Event(kind, details));
    }

    /// Sets why a Machine has no reachable egress pair, for the API.
    pub fn set_egress_error(&self, id: MachineId, error: Option<String>) {
        self.inform(id, Message::EgressError(error));
    }

    fn inform(&self, id: MachineId, message: Message) {
        let entry = self.shared.table.entry(id);
        if let Some(actor) = entry.and_then(|entry| entry.actor.load_full()) {
            // Fails if the actor has just ended, and the Machine with it.
            drop(actor.cast(message));
        }
    }

    /// Destroys a Machine. One that runs is only destroyed, and its process killed, with `force`.
    pub async fn destroy(&self, id: MachineId, force: bool) -> Result<(), MachineError> {
        self.call_to_end(id, Call::Destroy { force }).await.map(drop)
    }

    /// Waits while a Machine is `destroying`, but not for a process that the kernel can't end.
    pub async fn wait_while_destroying(&self, id: MachineId) {
        let Some(entry) = self.shared.table.entry(id) else { return };
        let mut views = entry.view.subscribe();
        let destroyed = views.wait_for(|view| view.stored.state != MachineState::Destroying);
        if tokio::time::timeout(DESTROY_TIMEOUT, destroyed).await.is_err() {
            tracing::warn!(machine = %id, "the Machine was killed, but its processes have not ended yet");
        }
    }

    /// Takes a Machine out of routing.
    pub async fn cordon(&self, id: MachineId) -> Result<(), MachineError> {
        self.call(id, Call::Cordon(true)).await.map(drop)
    }

    /// Puts a Machine back into routing.
    pub async fn uncordon(&self, id: MachineId) -> Result<(), MachineError> {
        self.call(id, Call::Cordon(false)).await.map(drop)
    }

    /// Changes the metadata of a Machine without a restart. A key without a value, or with an empty one, is
    /// removed. The call is refused if `current_version` is not the version of the Machine.
    ///
    /// # Errors
    /// [`MachineError`]; the metadata are then as before.
    pub async fn set_metadata(
        &self,
        id: MachineId,
        changes: BTreeMap<String, Option<String>>,
        current_version: Option<String>,
    ) -> Result<(), MachineError> {
        self.call(id, Call::Metadata { changes, current_version }).await.map(drop)
    }

    /// Sends the first process of a Machine a signal, which is a name or a number.
    pub async fn signal(&self, id: MachineId, signal: String) -> Result<(), MachineError> {
        let number = signal_number(&signal).map_err(MachineError::Argument)?;
        self.call(id, Call::Signal(number)).await.map(drop)
    }

    /// Runs a command in a Machine, and waits for its end.
    ///
    /// # Errors
    /// [`MachineError`]: the Machine does not run, the command can't be started, or it took too long.
    pub fn exec(&self, id: MachineId, exec: Exec) -> BoxFuture<'_, Result<Executed, MachineError>> {
        Box::pin(async move {
            let no_pause = self.wait_for_end_of_pause(id).await?;
            let commands = self.ask(id, Message::CommandRunner).await?;
            commands.run(exec, no_pause).await
        })
    }

    /// Starts a program with `args` in a Machine, and connects its input and output.
    ///
    /// # Errors
    /// [`MachineError`]: the Machine does not run, or the program can't be started.
    pub async fn open(
        &self,
        id: MachineId,
        program: Program,
        args: Vec<String>,
        author: Author,
    ) -> Result<CommandSession, MachineError> {
        let _no_pause = self.wait_for_end_of_pause(id).await?;
        let commands = self.ask(id, Message::CommandRunner).await?;
        commands.open(program, args, author).await
    }

    /// Waits until the Machine is not paused for a copy of a volume. No pause begins until the guard is dropped.
    async fn wait_for_end_of_pause(&self, id: MachineId) -> Result<OwnedMutexGuard<()>, MachineError> {
        tokio::time::timeout(PAUSE_TIMEOUT, self.shared.command_locks.lock(id)).await.map_err(|_| {
            MachineError::Unavailable(format!(
                "machine {id} is paused while its volume is copied, or does not respond; try again later"
            ))
        })
    }
}

fn stop_options(signal: Option<String>, timeout: Option<Duration>) -> Result<StopOptions, MachineError> {
    if timeout.is_some_and(|timeout| timeout > MAX_KILL_TIMEOUT) {
        return Err(MachineError::Argument("timeout is at most 300s".into()));
    }
    let signal = signal.map(|name| signal_number(&name)).transpose().map_err(MachineError::Argument)?;
    Ok(StopOptions { signal, timeout, ..StopOptions::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_timeout_or_signal_of_a_stop_is_not_reported_as_an_invalid_config() {
        let too_long = stop_options(None, Some(MAX_KILL_TIMEOUT + Duration::from_secs(1))).unwrap_err();
        assert_eq!((too_long.status(), &*too_long.to_string()), (400, "timeout is at most 300s"));
        let unknown = stop_options(Some("SIGDONUT".into()), None).unwrap_err();
        assert!(unknown.to_string().starts_with("there is no signal \"SIGDONUT\""), "{unknown}");
    }
}
