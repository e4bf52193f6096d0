//! Runs the commands of a scenario, as a user would.

use std::sync::Arc;
use std::time::Duration;

use skein_api_client::Client;
use skein_api_types::SeenMachineJson;
use skein_faults::ChaosError;
use skein_model::AppName;
use skein_model::random::Seed;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_util::sync::CancellationToken;

use super::clock::RunClock;
use super::own_command::{self, CommandError, Shell};
use crate::scenario::{Command, Step};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command of the user may go on after the end of the load. A load generator that runs as long as the
/// scenario needs that time to start and to finish.
pub(super) const GRACE: Duration = Duration::from_secs(10);
/// The default time limit of a command that the run waits for, such as a check.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command of `skein`, given as words, until it ends or is cancelled. It may block the thread. `deploy APP`
/// deploys an app that the scenario describes.
pub type Runner = Arc<dyn Fn(&[String], CancellationToken) -> Result<(), String> + Send + Sync>;

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Machines { verb, app, region } => {
                write!(f, "machines {verb} {app}")?;
                region.map_or(Ok(()), |region| write!(f, " {region}"))
            }
            Self::Deploy { app } => write!(f, "deploy {app}"),
            Self::Other(words) => f.write_str(&words.join(" ")),
            Self::Shell(line) => f.write_str(&line.replace('\n', "; ")),
            Self::Exec { machines, line, .. } => write!(f, "{} in {machines}", line.replace('\n', " ")),
        }
    }
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.times > 1 {
            write!(f, "{} × ", self.times)?;
        }
        self.command.fmt(f)
    }
}

/// What the commands of a run need.
#[derive(Clone)]
pub(super) struct Commands {
    pub(super) runner: Runner,
    pub(super) shell: Option<Shell>,
    pub(super) client: Client,
    pub(super) seed: u64,
}

/// When a command of the user is killed.
#[derive(Debug, Clone)]
pub(super) enum TimeLimit {
    Fixed(Duration),
    /// [`GRACE`] after the end of the load.
    AfterLoad(RunClock),
}

impl TimeLimit {
    async fn expired(&self) {
        match self {
            Self::Fixed(timeout) => tokio::time::sleep(*timeout).await,
            Self::AfterLoad(clock) => tokio::time::sleep_until(clock.began + clock.end().await + GRACE).await,
        }
    }
}

/// How a step has ended.
#[derive(Debug, Default)]
pub(super) struct StepResult {
    /// How it differs from what the scenario expects.
    pub(super) problem: Option<String>,
    pub(super) output: String,
    pub(super) is_killed: bool,
}

impl Commands {
    /// Runs the command of a step as often as the step says, until all have ended. The first failure cancels the others.
    /// `default_limit` applies if the step sets none.
    pub(super) async fn run_step(self, step: Step, default_limit: TimeLimit) -> StepResult {
        let limit = step.killed_after.or(step.within).map_or(default_limit, TimeLimit::Fixed);
        let mut running = JoinSet::new();
        for number in 1..=step.times {
            let commands = self.clone();
            let step = step.clone();
            let limit = limit.clone();
            running.spawn(async move {
                let mut output = String::new();
                (commands.run(&step, number, &limit, &mut output).await, output)
            });
        }
        let mut all = StepResult::default();
        while all.problem.is_none()
            && let Some(ended) = running.join_next().await
        {
            let (result, output) =
                ended.unwrap_or_else(|error| (Err(CommandError::Io(error.into())), String::new()));
            if matches!(result, Err(CommandError::TimedOut)) && step.killed_after.is_some() {
                all.is_killed = true;
            } else {
                all.problem = problem(result, &output, step.fails_with.as_deref());
            }
            all.output += &output;
        }
        all
    }

    async fn run(
        &self,
        step: &Step,
        number: u32,
        limit: &TimeLimit,
        output: &mut String,
    ) -> Result<(), CommandError> {
        let numbered = |text: &String| text.replace("{n}", &number.to_string());
        // `{n}` can be part of a script, as in `${n}`.
        let own_text = |text: &String| if step.times > 1 { numbered(text) } else { text.clone() };
        let client = &self.client;
        let words = match &step.command {
            Command::Shell(line) => {
                let shell =
                    self.shell.as_ref().ok_or(ChaosError::Invalid("this run has no access to the host"))?;
                return shell.run(&own_text(line), limit.expired(), output).await;
            }
            Command::Exec { machines, words, .. } => {
                let rng = Seed::new(self.seed).child(&format!("step {number} at {:?}", step.at));
                let words: Vec<String> = words.iter().map(own_text).collect();
                return own_command::exec(client, machines, &words, limit.expired(), rng, output).await;
            }
            Command::Other(words) => words.iter().map(numbered).collect(),
            Command::Deploy { app } => vec!["deploy".into(), app.to_string()],
            Command::Machines { verb, app, region } => {
                let machines = client.with_timeout(CALL_TIMEOUT).seen_machines().await?;
                let is_selected = |machine: &&SeenMachineJson| {
                    machine.app.as_ref() == Some(app) && region.is_none_or(|region| region == machine.region)
                };
                let ids: Vec<String> =
                    machines.iter().filter(is_selected).map(|machine| machine.id.to_string()).collect();
                if ids.is_empty() {
                    return Err(CommandError::Refused(no_machines(
                        app,
                        region.map(|region| region.to_string()),
                    )));
                }
                let mut words = vec!["machines".into(), verb.clone(), "--app".into(), app.to_string()];
                words.extend((verb == "destroy").then(|| "--force".into()));
                words.extend(ids);
                words
            }
        };
        // Dropping the future cancels the command.
        let cancellation = CancellationToken::new();
        let cancelled = cancellation.clone();
        let _cancels_on_drop = cancellation.drop_guard();
        let runner = self.runner.clone();
        let running = spawn_blocking(move || runner(&words, cancelled));
        // A command of `skein` has timeouts of its own.
        let ended = tokio::time::timeout(step.killed_after.unwrap_or(Duration::MAX), running).await;
        ended
            .map_err(|_| CommandError::TimedOut)?
            .map_err(std::io::Error::from)?
            .map_err(CommandError::Refused)
    }
}

/// Compares the result of a command with what the scenario expects.
fn problem(result: Result<(), CommandError>, output: &str, fails_with: Option<&str>) -> Option<String> {
    match (result, fails_with) {
        (Ok(()), None) => None,
        (Ok(()), Some(_)) => Some("it succeeded".into()),
        (Err(CommandError::Exit(_)), Some(words)) if output.contains(words) => None,
        (Err(error), Some(words)) if error.to_string().contains(words) => None,
        (Err(error), _) => Some(error.to_string()),
    }
}

fn no_machines(app: &AppName, region: Option<String>) -> String {
    let place = region.map(|region| format!(" in {region}")).unwrap_or_default();
    format!("{app} has no Machine{place}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::StepRole;

    #[test]
    fn command_that_must_fail_is_judged_by_its_error() {
        let refused = || Err(CommandError::Refused("there is no node nrt".to_owned()));
        assert_eq!(problem(refused(), "", Some("no node nrt")), None);
        assert_eq!(problem(refused(), "", Some("drain it first")).unwrap(), "there is no node nrt");
        assert_eq!(problem(refused(), "", None).unwrap(), "there is no node nrt");
        assert_eq!(problem(Ok(()), "", Some("no node")).unwrap(), "it succeeded");
        assert_eq!(problem(Ok(()), "", None), None);
        assert_eq!(problem(Err(CommandError::Exit(1)), "it is read-only", Some("read-only")), None);
        assert!(problem(Err(CommandError::TimedOut), "it is read-only", Some("read-only")).is_some());
    }

    #[tokio::test]
    async fn command_is_run_several_times_with_its_number() {
        let (ran, numbers) = std::sync::mpsc::channel();
        let runner: Runner = Arc::new(move |words, _| ran.send(words[1].clone()).map_err(|e| e.to_string()));
        let words = ["apps", "a{n}"].map(str::to_owned).to_vec();
        let step = Step { times: 3, ..Step::new(StepRole::Step, Command::Other(words)) };
        let client = Client::internal("", "");
        let commands = Commands { runner, shell: None, client, seed: 1 };
        assert_eq!(commands.run_step(step, TimeLimit::Fixed(TIMEOUT)).await.problem, None);
        let mut numbers: Vec<String> = numbers.try_iter().collect();
        numbers.sort_unstable();
        assert_eq!(numbers, ["a1", "a2", "a3"]);
    }
}
