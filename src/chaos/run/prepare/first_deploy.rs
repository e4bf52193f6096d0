//! Explains a deploy before a run, if it takes long or fails.
//!
//! The messages of the deploy may be muted, and the logs end with the run's cluster. So the explanation comes from the
//! log of the release, which has the output of the release command and of each Machine that is not healthy.

use std::time::Duration;

use anyhow::anyhow;
use skein_api_client::{CallError, Client};
use skein_api_types::releases::ReleaseJson;
use skein_model::AppName;
use skein_releases::OUTPUT_INDENT;

use super::waits;

/// How many lines of output an error has, and how many a message about a wait.
const LINES_IN_ERROR: usize = 20;
const LINES_IN_WAIT: usize = 3;

/// Awaits the deploy of `app`. Its error ends with the app's last output.
pub(super) async fn follow(
    client: &Client,
    app: &AppName,
    deploy: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let Err(error) = waits::telling(deploy, async |waited| tell(client, app, waited).await).await else {
        return Ok(());
    };

    let lines = match release(client, app).await {
        Ok(Some(release)) => last_output(&release.log),
        Ok(None) => Vec::new(),
        Err(cause) => vec![format!("the output of {app} can't be read: {cause}")],
    };
    let error = if lines.is_empty() { error } else { anyhow!("{error:#}\n  {}", lines.join("\n  ")) };
    Err(error.context(format!("deploy {app}")))
}

async fn tell(client: &Client, app: &AppName, waited: Duration) {
    match release(client, app).await {
        Ok(None) => waits::tell(&format!("the image of {app} to be built, pulled or uploaded"), waited, &[]),
        Ok(Some(release)) => {
            let what = if release.status.has_ended() {
                format!("the Machines of {app} to accept requests")
            } else {
                format!("the deploy of {app}")
            };
            waits::tell(&what, waited, &last_step(&release.log, LINES_IN_WAIT));
        }
        Err(error) => waits::tell(&format!("the cluster, which does not answer: {error}"), waited, &[]),
    }
}

/// The app's release with its whole log; `None` before it has begun. The app is new, so it has no earlier one.
async fn release(client: &Client, app: &AppName) -> Result<Option<ReleaseJson>, CallError> {
    let releases = client.releases(app).optional().await?.unwrap_or_default();
    let Some(latest) = releases.first() else { return Ok(None) };
    client.release(app, latest.number, 0).await.map(Some)
}

/// The last step of a release's log, and at most `most` of the last lines of its output.
fn last_step(log: &[String], most: usize) -> Vec<String> {
    let Some(step) = log.iter().rposition(|line| !line.starts_with(OUTPUT_INDENT)) else { return Vec::new() };
    let output = &log[step + 1..];
    [&log[step..=step], &output[output.len().saturating_sub(most)..]].concat()
}

/// The last step that has output, with the end of that output.
fn last_output(log: &[String]) -> Vec<String> {
    match log.iter().rposition(|line| line.starts_with(OUTPUT_INDENT)) {
        Some(last) => last_step(&log[..=last], LINES_IN_ERROR),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(text: &str) -> Vec<String> {
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn error_has_the_last_output_although_further_steps_follow_it() {
        let failed =
            log("release command: migrate\n  done\nthe last output of Machine 1:\n  no port\nit has failed");

        assert_eq!(last_output(&failed), ["the last output of Machine 1:", "  no port"]);
        assert!(last_output(&log("release command: migrate\nit has failed")).is_empty());
    }

    #[test]
    fn wait_shows_the_current_step_and_the_end_of_its_output() {
        let migrating = log("a note\nrelease command: migrate\n  one\n  two\n  three");
        let starting = log("release command: migrate\n  done\nwaiting up to 300 s for Machine 1");

        assert_eq!(last_step(&migrating, 2), ["release command: migrate", "  two", "  three"]);
        assert_eq!(last_step(&starting, 2), ["waiting up to 300 s for Machine 1"]);
    }
}
