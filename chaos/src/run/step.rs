//! Runs the commands of a scenario, as a user would.

use std::sync::Arc;
use std::time::Duration;

use skein_api_client::Client;
use skein_api_types::SeenMachineJson;
use skein_model::AppName;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::scenario::{Command, Step};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Runs the command of a step as often as the step says, until all have ended. The first failure cancels the
/// others.
///
/// # Errors
/// What the first command that did not do what the step expects has printed, or why it could not be run.
pub(super) async fn run_all(runner: Runner, client: Client, step: Step) -> Result<(), String> {
    let mut running = JoinSet::new();
    for number in 1..=step.times {
        running.spawn(run(runner.clone(), client.clone(), step.command.clone(), number));
    }
    let all = async {
        while let Some(ended) = running.join_next().await {
            judge(ended.unwrap_or_else(|error| Err(error.to_string())), step.fails_with.as_deref())?;
        }
        Ok(())
    };
    tokio::time::timeout(step.killed_after.unwrap_or(Duration::MAX), all).await.unwrap_or(Ok(()))
}

/// Compares the result of a command with what the scenario expects.
fn judge(result: Result<(), String>, fails_with: Option<&str>) -> Result<(), String> {
    match (result, fails_with) {
        (Ok(()), Some(_)) => Err("it succeeded".into()),
        (Err(error), Some(words)) if error.contains(words) => Ok(()),
        (result, _) => result,
    }
}

async fn run(runner: Runner, client: Client, command: Command, number: u32) -> Result<(), String> {
    let words = match &command {
        Command::Other(words) => words.iter().map(|word| word.replace("{n}", &number.to_string())).collect(),
        Command::Deploy { app } => vec!["deploy".into(), app.to_string()],
        Command::Machines { verb, app, region } => {
            let machines =
                client.with_timeout(CALL_TIMEOUT).seen_machines().await.map_err(|error| error.to_string())?;
            let is_selected = |machine: &&SeenMachineJson| {
                machine.app.as_ref() == Some(app) && region.is_none_or(|region| region == machine.region)
            };
            let ids: Vec<String> =
                machines.iter().filter(is_selected).map(|machine| machine.id.to_string()).collect();
            if ids.is_empty() {
                return Err(no_machines(app, region.map(|region| region.to_string())));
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
    let ended = spawn_blocking(move || runner(&words, cancelled)).await;
    ended.unwrap_or_else(|error| Err(error.to_string()))
}

fn no_machines(app: &AppName, region: Option<String>) -> String {
    let place = region.map(|region| format!(" in {region}")).unwrap_or_default();
    format!("{app} has no Machine{place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_must_fail_is_judged_by_its_error() {
        let refused = || Err("there is no node nrt".to_owned());
        assert_eq!(judge(refused(), Some("no node nrt")), Ok(()));
        assert_eq!(judge(refused(), Some("drain it first")), refused());
        assert_eq!(judge(refused(), None), refused());
        assert_eq!(judge(Ok(()), Some("no node")), Err("it succeeded".into()));
        assert_eq!(judge(Ok(()), None), Ok(()));
    }

    #[tokio::test]
    async fn command_is_run_several_times_with_its_number() {
        let (ran, numbers) = std::sync::mpsc::channel();
        let runner: Runner = Arc::new(move |words, _| ran.send(words[1].clone()).map_err(|e| e.to_string()));
        let words = ["apps", "a{n}"].map(str::to_owned).to_vec();
        let step = Step {
            at: Duration::ZERO,
            command: Command::Other(words),
            times: 3,
            fails_with: None,
            killed_after: None,
            within: None,
        };
        let client = Client::internal("", "");
        run_all(runner, client, step).await.unwrap();
        let mut numbers: Vec<String> = numbers.try_iter().collect();
        numbers.sort_unstable();
        assert_eq!(numbers, ["a1", "a2", "a3"]);
    }
}
