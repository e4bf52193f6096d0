//! Commands that run once, each in a Machine of its own: the release command, and checks of new Machines.

use std::time::Duration;

use skein_api_types::releases::{Assignment, CommandMachine};
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::{MachineId, NodeName};
use tokio::time::{sleep, timeout};

use super::context::{LAST_LINES, OUTPUT_INDENT, Run, retry};
use crate::error::{RolloutError, TargetError};
use crate::fleet::{Fleet, Launch};
use crate::health::{self, DEFAULT_WAIT};
use crate::machine::Role;
use crate::placement::place_command;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The lines that are reported as they appear. The cluster store stores them, so of further ones only the last are.
const FIRST_LINES: usize = 1_000;

pub(crate) struct Job<'a> {
    what: String,
    line: String,
    config: MachineConfig,
    by_operator: bool,
    region: &'a str,
    limit: Duration,
    /// The key of `[deploy]` that sets the limit.
    key: &'static str,
}

impl Job<'_> {
    fn failure(&self, reason: impl ToString) -> RolloutError {
        RolloutError::CommandFailed { what: self.what.clone(), reason: reason.to_string() }
    }
}

/// How much of a command's output is reported.
#[derive(Default)]
struct ReportedOutput {
    last_number: u64,
    count: usize,
}

impl<F: Fleet> Run<F> {
    /// Runs the target's release command, if it has one.
    pub async fn release_command(&self, by_operator: bool) -> Result<(), RolloutError> {
        let Some(job) = self.release_job(by_operator) else { return self.end_other_commands().await };
        let machine = self.start_release_command(&job).await?;
        let result = self.follow_job(&job, &machine, 0).await;
        result.and(self.end_job(&job, &machine).await)
    }

    pub(crate) fn release_job(&self, by_operator: bool) -> Option<Job<'_>> {
        self.target.options.release_command.as_ref().map(|command| Job {
            what: "the release command".to_owned(),
            line: command.line.clone(),
            config: command.config.clone(),
            by_operator,
            region: command.region.as_deref().unwrap_or_default(),
            limit: command.timeout.map_or(DEFAULT_WAIT, |timeout| timeout.0),
            key: "release_command_timeout",
        })
    }

    /// If the target names the command's Machine, a repetition starts no second one.
    pub(crate) async fn start_release_command(&self, job: &Job<'_>) -> Result<CommandMachine, RolloutError> {
        self.end_other_commands().await?;
        self.note(format!("release command: {}", job.line));
        self.start_job(job, self.target.command.clone()).await
    }

    /// Ends a command that an earlier deploy has left, because two must not run at the same time.
    async fn end_other_commands(&self) -> Result<(), RolloutError> {
        let own = self.target.command.as_ref().map(|machine| machine.id);
        for seen in self.survey().await?.inventory.machines {
            let Assignment { id, node, .. } = seen.actual;
            if seen.role == Role::Command && Some(id) != own {
                self.destroy(id, &node)
                    .await
                    .map_err(RolloutError::of_step("end the last release command".to_owned()))?;
                self.note(format!("the release command of an interrupted deploy is ended (Machine {id})"));
            }
        }
        Ok(())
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
            let job = Job {
                line,
                what: format!("the machine check of {}", machine.id),
                config,
                by_operator: source.by_operator,
                region: &machine.region,
                limit: self.wait_timeout(),
                key: "wait_timeout",
            };
            let runner = self.start_job(&job, None).await?;
            let result = self.follow_job(&job, &runner, 0).await;
            result.and(self.end_job(&job, &runner).await)?;
        }
        Ok(())
    }

    async fn start_job(
        &self,
        job: &Job<'_>,
        planned: Option<CommandMachine>,
    ) -> Result<CommandMachine, RolloutError> {
        let config = self.stamped(&job.config, self.target.version, Role::Command);
        let launch = Launch::new(config, job.by_operator);
        if let Some(machine) = planned {
            retry(|| self.fleet.create(machine.id, &machine.node, launch.clone()))
                .await
                .map_err(|error| job.failure(error))?;
            return Ok(machine);
        }
        let node = place_command(&self.fleet.nodes().await?, &job.config, job.region)
            .map_err(TargetError::Placement)?;
        let creation =
            async { Ok(self.fleet.create(MachineId::from_bits(self.fleet.random()), &node, launch).await?) };
        let machine = self.unless_away(&node, creation).await.map_err(|error| job.failure(error))?;
        Ok(CommandMachine { id: machine.id, node: machine.node.unwrap_or(node) })
    }

    /// Waits for the command's end, and reports its output after the first `known_lines`.
    pub(crate) async fn follow_job(
        &self,
        job: &Job<'_>,
        machine: &CommandMachine,
        known_lines: usize,
    ) -> Result<(), RolloutError> {
        let CommandMachine { id, ref node } = *machine;
        let mut shown = ReportedOutput::default();
        // Lines that can't be read now are only reported twice.
        if known_lines > 0
            && let Ok(lines) = self.fleet.logs(id, node, 0).await
        {
            shown.count = known_lines.min(FIRST_LINES);
            shown.last_number = lines.iter().take(shown.count).next_back().map_or(0, |(number, _)| *number);
        }
        // Gossip has no say here: a driver that has just started takes every node for dead, and a command outlives the
        // restart of its node.
        let running = self.showing_pull(id, node, self.until_exit(id, node, &mut shown));
        let result = match timeout(job.limit, running).await {
            Ok(Ok(failure)) => failure.map_or(Ok(()), |reason| Err(job.failure(reason))),
            Ok(Err(error)) => Err(job.failure(error)),
            Err(_) => {
                if let Err(error) = self.unless_away(node, self.stop(id, node, None)).await {
                    self.note(format!("warning: Machine {id} can't be stopped, so it is killed: {error}"));
                }
                Err(RolloutError::CommandLate {
                    what: job.what.clone(),
                    seconds: job.limit.as_secs(),
                    key: job.key,
                })
            }
        };

        for line in self.output(id, node, shown.last_number, LAST_LINES.max(FIRST_LINES - shown.count)).await
        {
            self.note(line);
        }
        result
    }

    pub(crate) async fn end_job(&self, job: &Job<'_>, machine: &CommandMachine) -> Result<(), RolloutError> {
        let failed = RolloutError::of_step(format!("remove the Machine of {}", job.what));
        self.destroy(machine.id, &machine.node).await.map_err(failed)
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
                    self.note(format!("{OUTPUT_INDENT}{line}"));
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
