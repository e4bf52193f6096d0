//! Repeats the probes of `[[ready]]` until they succeed.

use std::time::Duration;

use skein_api_client::Client;
use skein_faults::units::seconds;
use tokio::time::Instant;

use super::error::RunError;
use super::step::{Commands, TimeLimit};
use super::traffic::millis;
use super::{logs, target};
use crate::client::Browser;
use crate::scenario::{Command, Probe, Ready, ReadyRequest, Step, StepRole};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// How much of an answer an error quotes, in characters.
const QUOTED: usize = 300;
/// How many of the last lines of a command an error quotes.
const QUOTED_LINES: usize = 10;

impl std::fmt::Display for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Request(request) => write!(f, "`{}` of {}", request.template, request.app),
            Self::Command(command) => write!(f, "`{command}`"),
        }
    }
}

/// Returns how long it took until the probe succeeded.
///
/// # Errors
/// [`RunError::NotReady`] with the last failure, or another one if the app can get no requests.
pub(super) async fn wait(ready: &Ready, client: &Client, commands: &Commands) -> Result<Duration, RunError> {
    let began = Instant::now();
    let not_ready = |last| RunError::NotReady {
        probe: ready.probe.to_string(),
        within: seconds(millis(ready.within)),
        last,
    };

    match &ready.probe {
        Probe::Request(request) => {
            let targets = target::find_apps(client, &[(&request.app, &request.from)], &[]).await?;
            for region in &request.from {
                let endpoint = &targets.endpoints[&(request.app.clone(), *region)];
                let mut browser = Browser::new(1, *region, &[endpoint], ready.timeout)?;
                if let Some(last) =
                    repeat(ready, began, async || send(ready, request, &mut browser).await).await
                {
                    let log = logs::tail(client, &request.app).await.join("\n    ");
                    return Err(not_ready(format!(
                        "{last}\n  the end of the log of {}:\n    {log}",
                        request.app
                    )));
                }
            }
        }
        Probe::Command(command) => {
            if let Some(last) = repeat(ready, began, async || run(ready, command, commands).await).await {
                return Err(not_ready(last));
            }
        }
    }
    Ok(began.elapsed())
}

/// `attempt` returns what is wrong, or `None` after a success. So does this function, when the time is over.
async fn repeat(
    ready: &Ready,
    began: Instant,
    mut attempt: impl AsyncFnMut() -> Option<String>,
) -> Option<String> {
    while let Some(last) = attempt().await {
        if began.elapsed() >= ready.within {
            return Some(last);
        }
        tokio::time::sleep(PAUSE).await;
    }
    None
}

async fn send(ready: &Ready, request: &ReadyRequest, browser: &mut Browser) -> Option<String> {
    let region = browser.region;
    let answer = match browser.send_once(&request.template).await {
        Ok(answer) => answer,
        Err(problem) => return Some(format!("from {region}, it failed: {}", problem.text)),
    };

    let status = answer.status;
    let is_expected =
        if request.statuses.is_empty() { status < 400 } else { request.statuses.contains(&status) };
    if !is_expected || answer.is_of_proxy() {
        Some(format!("from {region}, it got {status}: {}", answer.quote(QUOTED)))
    } else if !answer.body.contains(&ready.answer_contains) {
        Some(format!(
            "from {region}, it got {status} without {:?}: {}",
            ready.answer_contains,
            answer.quote(QUOTED)
        ))
    } else {
        None
    }
}

async fn run(ready: &Ready, command: &Command, commands: &Commands) -> Option<String> {
    let step = Step { killed_after: Some(ready.timeout), ..Step::new(StepRole::Check, command.clone()) };
    let result = commands.clone().run_step(step, TimeLimit::Fixed(ready.timeout)).await;
    let problem = match result.problem {
        Some(problem) => problem,
        None if result.is_killed => {
            format!("it was killed after its `timeout` of {}", seconds(millis(ready.timeout)))
        }
        None if result.output.contains(&ready.answer_contains) => return None,
        None => format!("its output lacks {:?}", ready.answer_contains),
    };

    let mut lines: Vec<&str> = result.output.trim_end().lines().rev().take(QUOTED_LINES).collect();
    lines.push(&problem);
    lines.reverse();
    Some(lines.join("\n  "))
}
