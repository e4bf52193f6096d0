//! Commands that run once, each in a Machine of its own: the release command, and checks of new Machines.

use std::time::Duration;

use skein_api_types::releases::Assignment;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::{MachineId, NodeName};
use tokio::time::{sleep, timeout};

use super::context::{LAST_LINES, Run};
use crate::error::{RolloutError, TargetError};
use crate::fleet::{Fleet, Launch};
use crate::health::{self, DEFAULT_WAIT};
use crate::machine::Role;
use crate::placement::place_command;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The lines that are reported as they appear. The cluster store stores them, so of further ones only the last are.
const FIRST_LINES: usize = 1_000;

struct Job<'a> {
    what: String,
    config: MachineConfig,
    by_operator: bool,
    region: &'a str,
    limit: Duration,
    /// The key of `[deploy]` that sets the limit.
    key: &'static str,
}

/// How much of a command's output is reported.
#[derive(Default)]
struct ReportedOutput {
    last_number: u64,
    count: usize,
}

impl<F: Fleet> Run<F> {
    /// Runs the target's release command, if it has one. One that an earlier deploy has left is ended first, because two
    /// must not run at the same time.
    pub async fn release_command(&self, by_operator: bool) -> Result<(), RolloutError> {
        for seen in self.survey().await?.inventory.machines.iter().filter(|seen| seen.role == Role::Command) {
            let Assignment { id, node, .. } = &seen.actual;
            self.destroy(*id, node)
                .await
                .map_err(RolloutError::of_step("end the last release command".to_owned()))?;
            self.note(format!("the release command of an interrupted deploy is ended (Machine {id})"));
        }
        let Some(command) = &self.target.options.release_command else { return Ok(()) };
        self.note(format!("release command: {}", command.line));
        let region = command.region.as_deref().unwrap_or_default().trim().to_ascii_lowercase();
        self.run_once(Job {
            what: "the release command".to_owned(),
            config: command.config.clone(),
            by_operator,
            region: &region,
            limit: command.timeout.map_or(DEFAULT_WAIT, |timeout| timeout.0),
            key: "release_command_timeout",
        })
        .await
    }

    pub(super) async fn machine_checks(
        &self,
        machine: &Assignment,
        address: &str,
    ) -> Result<(), RolloutError> {
        let Some(source) = self.sources.of(machine) else { return Ok(()) };
        for mut config in source.group.checks.clone() {
            config.env.insert("FLY_TEST_MACHINE_IP".to_owned(), address.to_owned());
            let line = [config.init.exec.as_slice(), &config.init.cmd].concat().join(" ");
            self.note(format!("machine check of {}: {line}", machine.id));
            self.run_once(Job {
                what: format!("the machine check of {}", machine.id),
                config,
                by_operator: source.by_operator,
                region: &machine.region,
                limit: self.wait_timeout(),
                key: "wait_timeout",
            })
            .await?;
        }
        Ok(())
    }

    async fn run_once(&self, job: Job<'_>) -> Result<(), RolloutError> {
        let Job { what, config, by_operator, region, limit, key } = job;
        let failed = |reason: String| RolloutError::CommandFailed { what: what.clone(), reason };
        let nodes = self.fleet.nodes().await?;
        let node = &place_command(&nodes, &config, region).map_err(TargetError::Placement)?;
        let config = self.stamped(&config, self.target.version, Role::Command);
        let launch = Launch { config, by_operator, starts: true, is_cordoned: false, drain: None };
        let creation =
            async { Ok(self.fleet.create(MachineId::from_bits(self.fleet.random()), node, launch).await?) };
        let machine = self.unless_away(node, creation).await.map_err(|error| failed(error.to_string()))?;
        let id = machine.id;
        let node = machine.node.as_ref().unwrap_or(node);
        let mut shown = ReportedOutput::default();
        let running = self.showing_pull(id, node, self.until_exit(id, node, &mut shown));
        let result = match timeout(limit, self.unless_away(node, running)).await {
            Ok(Ok(failure)) => failure.map_or(Ok(()), |reason| Err(failed(reason))),
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(_) => {
                if let Err(error) = self.unless_away(node, self.stop(id, node, None)).await {
                    self.note(format!("warning: Machine {id} can't be stopped, so it is killed: {error}"));
                }
                Err(RolloutError::CommandLate { what: what.clone(), seconds: limit.as_secs(), key })
            }
        };
        self.report_log(id, node, shown.last_number, LAST_LINES.max(FIRST_LINES - shown.count)).await;
        result.and(
            self.destroy(id, node)
                .await
                .map_err(RolloutError::of_step(format!("remove the Machine of {what}"))),
        )
    }

    /// Reports the command's output until it ends. Returns the reason if it has failed.
    async fn until_exit(
        &self,
        id: MachineId,
        node: &NodeName,
        shown: &mut ReportedOutput,
    ) -> Result<Option<String>, RolloutError> {
        loop {
            let machine = self.machine(id, node).await?;
            if let Some(exit) = health::exits(&machine).pop() {
                return Ok((exit.code != 0).then_some(exit.reason));
            }
            let has_ended = matches!(
                machine.state,
                MachineState::Stopped | MachineState::Failed | MachineState::LaunchFailed
            );
            if has_ended || machine.state.is_final() {
                return Ok(Some(machine.error.unwrap_or_else(|| "it was stopped".to_owned())));
            }
            // Lines that can't be read now are read with the next ones.
            if shown.count < FIRST_LINES
                && let Ok(lines) = self.fleet.logs(id, node, shown.last_number).await
            {
                for (number, line) in lines.into_iter().take(FIRST_LINES - shown.count) {
                    self.note(format!("  {line}"));
                    *shown = ReportedOutput { last_number: number, count: shown.count + 1 };
                }
                if shown.count == FIRST_LINES {
                    self.note(format!(
                        "`skein logs` has the further output; its last {LAST_LINES} lines follow at the end"
                    ));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
