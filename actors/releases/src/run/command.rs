//! Commands that run once, each in a Machine of its own: the release command, and checks of new Machines.

use std::time::Duration;

use anyhow::{Context as _, bail};
use skein_api_client::CallError;
use skein_api_types::machines::{CreateMachine, StopMachine};
use skein_model::MachineId;
use skein_model::machine::{MachineConfig, MachineJson, MachineState};
use tokio::time::sleep;

use super::context::Run;
use crate::health::{self, DEFAULT_WAIT};
use crate::machine::{Role, is_deployed};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than a stop with the longest `kill_timeout`, which is 300 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(330);

impl Run {
    /// Runs the target's release command, if it has one. One that an earlier deploy has left is ended first, because two
    /// must not run at the same time.
    pub async fn release_command(&self) -> anyhow::Result<()> {
        let machines = self.machines().await?;
        for MachineJson { id, .. } in machines
            .iter()
            .filter(|machine| is_deployed(machine) && Role::of(&machine.config) == Role::Command)
        {
            self.destroy(*id).await.context("end the last release command")?;
            self.note(format!("the release command of an interrupted deploy is ended (Machine {id})"));
        }
        let Some(command) = &self.target.options.release_command else { return Ok(()) };
        self.note(format!("release command: {}", command.line));
        let timeout = command.timeout.map_or(DEFAULT_WAIT, |timeout| timeout.0);
        match self.run_once(&command.config, command.region.clone(), timeout).await {
            Ok(true) => Ok(()),
            Ok(false) => bail!(
                "the release command was ended after {} s; nothing else was changed. `release_command_timeout` in [deploy] \
                     gives it more time",
                timeout.as_secs()
            ),
            Err(error) => bail!("the release command failed; {error:#}; nothing else was changed"),
        }
    }

    pub(super) async fn machine_check(
        &self,
        check: &MachineConfig,
        machine: &MachineJson,
    ) -> anyhow::Result<()> {
        let (mut config, id) = (check.clone(), machine.id);
        config.env.insert("FLY_TEST_MACHINE_IP".to_owned(), machine.private_ip.clone());
        self.note(format!(
            "machine check of {id}: {}",
            [config.init.exec.as_slice(), &config.init.cmd].concat().join(" ")
        ));
        let timeout = self.target.options.wait_timeout.map_or(DEFAULT_WAIT, |timeout| timeout.0);
        match self.run_once(&config, Some(machine.region.to_string()), timeout).await {
            Ok(true) => Ok(()),
            Ok(false) => bail!("the machine check of {id} was ended after {} s", timeout.as_secs()),
            Err(error) => bail!("the machine check of {id} failed; {error:#}"),
        }
    }

    /// Reports the command's output. Returns whether it has ended in time.
    async fn run_once(
        &self,
        config: &MachineConfig,
        region: Option<String>,
        timeout: Duration,
    ) -> anyhow::Result<bool> {
        let request = CreateMachine {
            region,
            config: Some(self.stamped(config, Role::Command)),
            ..CreateMachine::default()
        };
        let MachineJson { id, node, .. } = self.client.create_machine(&self.app, &request).await?;
        let exit = async {
            loop {
                let machine = self.retry(|| self.client.machine(&self.app, &id)).await?;
                match health::judge(&machine) {
                    health::Health::Ended(_) if health::exit_code(&machine) == Some(0) => return Ok(true),
                    health::Health::Ended(reason) => bail!(reason),
                    health::Health::Resting => bail!("it was stopped"),
                    health::Health::Running | health::Health::Waiting { .. } | health::Health::Deaf(_) => {
                        sleep(POLL_INTERVAL).await
                    }
                }
            }
        };
        let exit_or_stop = async {
            if let Ok(result) = tokio::time::timeout(timeout, self.showing_pull(id, exit)).await {
                return result;
            }
            if let Err(error) = self.stop_command(id).await {
                self.note(format!(
                    "warning: Machine {id} can't be stopped, so it is killed: {}",
                    error.message()
                ));
            }
            Ok(false)
        };
        let result = tokio::select! {
            result = exit_or_stop => result,
            () = sleep(timeout.saturating_add(STOP_TIMEOUT)) => Ok(false),
            () = self.until_dead(node.as_ref()) => Err(anyhow::anyhow!("its node has died")),
        };
        self.report_log(id).await;
        self.destroy(id).await.context("remove its Machine")?;
        result
    }

    /// Ends a command with its `kill_signal`. Its node kills it if that takes too long.
    async fn stop_command(&self, id: MachineId) -> Result<(), CallError> {
        self.client.stop_machine(&self.app, &id, &StopMachine::default()).await?;
        while self.client.machine(&self.app, &id).await?.state == MachineState::Stopping {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
