//! Waits until Machines have started and their apps respond.

use std::time::Duration;

use anyhow::{Context as _, bail};
use skein_api_client::{CallError, Client, Wait};
use skein_api_types::StatusJson;
use skein_api_types::machines::WaitResponse;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, MachineId};
use skein_releases::health;

use super::plan;
use crate::out;
use crate::printable::single_line;
use crate::progress::while_pulling;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a Machine must have run to count as started.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long an app may fail a check after it has begun to respond.
const FAILING_CHECK_TIMEOUT: Duration = Duration::from_secs(12);
/// The first pause between requests for a Machine's checks. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// The states of a Machine whose process has ended or never ran.
const ENDED_STATES: &[MachineState] = &[
    MachineState::Restarting,
    MachineState::Stopped,
    MachineState::Failed,
    MachineState::LaunchFailed,
    MachineState::Destroyed,
];
/// The error for a Machine that reached one of the states in [`ENDED_STATES`].
const EXITED_IMMEDIATELY: &str = "it ended as soon as it was started";

/// Waits until this version of the Machine runs and its checks pass. A process that `may_end` by itself must also have
/// run for [`SETTLE_TIME`].
///
/// # Errors
/// When the process ended, a check fails, or the API refuses the call. The message says which.
pub(crate) async fn wait_until_started(
    client: &Client,
    app: &AppName,
    machine: &MachineJson,
    may_end: bool,
) -> anyhow::Result<()> {
    let (id, version) = (machine.id, Some(machine.instance_id));
    let wait = |states: &[MachineState], timeout| {
        client.wait(app, &id, Wait { states, version, after_event: None, timeout })
    };
    // The wait includes the final states, because a short command may have ended before this request arrives.
    let states = [&[MachineState::Started], ENDED_STATES].concat();
    let reached = loop {
        let reached = showing_pull(client, app, id, wait(&states, START_TIMEOUT).into_future()).await;
        // The node has its own limits for a transfer that stalls.
        let is_late = matches!(reached, Err(CallError::Refused { status: 408, .. }));
        if !is_late || client.machine(app, &id).await?.pull.is_none() {
            break reached;
        }
    };
    match reached {
        Ok(WaitResponse { state: MachineState::Started, .. }) => {}
        Ok(WaitResponse { state: MachineState::Failed | MachineState::LaunchFailed, .. }) => {
            // Only a wait for the single state `started` returns the reason of the failure.
            let response = wait(&[MachineState::Started], SETTLE_TIME).await;
            let reason =
                response.err().map_or_else(|| EXITED_IMMEDIATELY.to_owned(), |error| error.to_string());
            return Err(startup_error(client, app, id, &reason).await);
        }
        Ok(_) => return Err(startup_error(client, app, id, EXITED_IMMEDIATELY).await),
        Err(CallError::Refused { status: 408 | 412, error, .. }) => {
            return Err(startup_error(client, app, id, &error).await);
        }
        Err(error) => return Err(error).with_context(|| format!("wait for Machine {}", machine.id)),
    }
    if !may_end {
        return wait_until_serving(client, app, id).await;
    }
    // A short command also reaches the state `started`. So this waits for an end of the process, and succeeds when that
    // wait times out.
    match wait(ENDED_STATES, SETTLE_TIME).await {
        Err(CallError::Refused { status: 408, .. }) => wait_until_serving(client, app, id).await,
        Err(CallError::Refused { status: 412, error, .. }) => {
            Err(startup_error(client, app, id, &error).await)
        }
        Err(error) => Err(error).with_context(|| format!("wait for Machine {}", machine.id)),
        Ok(_) => Err(startup_error(client, app, id, EXITED_IMMEDIATELY).await),
    }
}

/// Awaits `work`, and meanwhile shows how far the Machine's node is with getting the image.
async fn showing_pull<T>(client: &Client, app: &AppName, id: MachineId, work: impl Future<Output = T>) -> T {
    let pull = || async move { Ok(client.machine(app, &id).await?.pull) };
    while_pulling(&format!("the node of Machine {id}"), work, pull).await
}

/// Waits as [`wait_until_started`] does, but also accepts a Machine whose process has already exited with code 0.
///
/// # Errors
/// As [`wait_until_started`].
pub(crate) async fn wait_until_started_or_done(
    client: &Client,
    app: &AppName,
    machine: &MachineJson,
) -> anyhow::Result<()> {
    let Err(error) = wait_until_started(client, app, machine, true).await else { return Ok(()) };
    let current = client.machine(app, &machine.id).await?;
    if !plan::is_done(&current) {
        return Err(error);
    }
    out::note(&format!("Machine {} ran, and its process exited with code 0", current.id));
    Ok(())
}

/// Waits until a Machine accepts connections and the checks of its services pass. A Machine that does not listen on the
/// port in its file, but has no failing check, only causes a warning, because it may do other work.
///
/// # Errors
/// When a check does not pass.
pub(crate) async fn wait_until_serving(client: &Client, app: &AppName, id: MachineId) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    let (mut failing_since, mut pause) = (None, FIRST_PAUSE);
    loop {
        let machine = client.machine(app, &id).await?;
        let region = machine.region;
        let pending_check = health::pending_check(&machine);
        if let Some(error) = &machine.error {
            match pending_check {
                Some(_) => bail!("Machine {id} in {region} does not serve: {error}"),
                None if machine.state != MachineState::Started => {
                    out::note(&format!("warning: Machine {id} in {region} does not run: {error}"));
                }
                None => out::note(&format!(
                    "warning: Machine {id} in {region} runs and can't be reached: {error}"
                )),
            }
            return Ok(());
        }
        let now = tokio::time::Instant::now();
        match pending_check {
            Some(check) => {
                // An app that responds to a check has started, so it gets less time than one that does not respond yet.
                let answers = health::is_answered(check);
                let since = *failing_since.get_or_insert(now);
                if !answers {
                    failing_since = None;
                }
                if now > deadline || answers && now - since > FAILING_CHECK_TIMEOUT {
                    let StatusJson { isolation, .. } = client.status().await?;
                    // Without namespaces, several Machines share the computer's ports.
                    let hint = if isolation == "portable" { "; does the app listen on $PORT?" } else { "" };
                    bail!(
                        "check {} of Machine {id} in {region} does not pass: {}{hint}",
                        check.name,
                        single_line(check.output.trim())
                    );
                }
            }
            None => {
                let views = client.seen_machine(id).await?;
                if now > deadline || views.iter().any(|view| view.healthy) {
                    return Ok(());
                }
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Builds the error for a Machine that does not run, with the reason from its events.
async fn startup_error(client: &Client, app: &AppName, id: MachineId, error: &str) -> anyhow::Error {
    match client.machine(app, &id).await {
        Ok(machine) => {
            let reason = plan::failure_reason(&machine).unwrap_or_default();
            anyhow::anyhow!("Machine {} in {} does not run: {error}{reason}", machine.id, machine.region)
        }
        Err(call_error) => anyhow::Error::from(call_error).context(error.to_owned()),
    }
}
