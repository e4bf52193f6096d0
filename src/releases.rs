//! `skein releases`: lists an app's releases, cancels one, and returns to an earlier one. Other commands begin releases through this.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use skein_api_client::{Call, CallError, Client};
use skein_api_types::releases::{Change, ReleaseJson, Strategy, Target};
use skein_model::AppName;
use skein_model::facts::ReleaseStatus;
use skein_releases::PULL_NOTE;
use tokio::time::{Instant, sleep};

use crate::app_arg::AppArg;
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::progress;

/// How long the API may be unreachable before the command gives up beginning or following a release.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// A conflict that comes this often without another release has another cause.
const MAX_CONFLICTS: u32 = 10;

/// The arguments of `skein releases`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ReleasesArgs {
    #[command(flatten)]
    app: AppArg,
    /// Also shows the image or the directory of each release
    #[arg(long)]
    image: bool,
    #[command(subcommand)]
    command: Option<ReleasesCommand>,
}

#[derive(Debug, Subcommand)]
enum ReleasesCommand {
    /// Deploys an earlier release again
    Rollback {
        /// The number of the release [default: the one before the current one]
        #[arg(value_parser = number)]
        number: Option<u32>,
        /// rolling, immediate, canary or bluegreen [default: that of the release's fly.toml]
        #[arg(long)]
        strategy: Option<Strategy>,
        /// Allows that the app is left without Machines or a volume unattached, and that other volumes replace those of
        /// the release that are gone
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        app: AppArg,
    },
    /// Ends the release that is under way, and undoes it
    Cancel {
        #[command(flatten)]
        app: AppArg,
    },
}

fn number(text: &str) -> Result<u32, &'static str> {
    text.trim_start_matches(['v', 'V'])
        .parse()
        .map_err(|_| "write a number of `skein releases`, such as 3 or v3")
}

pub(crate) async fn run(args: ReleasesArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    if let Some(ReleasesCommand::Cancel { app }) = args.command {
        let release = cancel(&client, &app.name()?).await?;
        return if ctx.json { out::json(&release) } else { Ok(()) };
    }
    if let Some(ReleasesCommand::Rollback { number, strategy, yes, app }) = args.command {
        let release = release(
            &client,
            &app.name()?,
            &Change::Rollback { to: number, strategy, may_replace_volumes: yes },
        )
        .await?;
        if release.source.starts_with('/') {
            out::note(&format!(
                "warning: {} runs in place, so only the configuration is restored; with --copy its files are too",
                release.source
            ));
        }
        return if ctx.json { out::json(&release) } else { Ok(()) };
    }
    let releases = client.releases(&args.app.name()?).await?;
    if ctx.json {
        return out::json(&releases);
    }
    let headings = ["VERSION", "STATUS", "DESCRIPTION", "USER", "DATE", "MACHINES", "IMAGE"];
    let mut table = Table::new(&headings[..headings.len() - usize::from(!args.image)]);
    for release in releases {
        let machines: u32 = release.counts.values().flat_map(|counts| counts.values()).sum();
        let version = format!("v{}", release.number);
        let status = status(&release);
        table.row([
            version,
            status,
            release.description,
            release.who,
            release.created_at,
            machines.to_string(),
            release.source,
        ]);
    }
    table.print()
}

fn status(release: &ReleaseJson) -> String {
    let name = match release.status {
        ReleaseStatus::Preparing | ReleaseStatus::Running => "running",
        ReleaseStatus::RollingBack => "rolling back",
        ReleaseStatus::Complete if release.is_partial && release.is_current => "partial, current",
        ReleaseStatus::Complete if release.is_partial => "partial",
        ReleaseStatus::Complete if release.is_current => "complete, current",
        ReleaseStatus::Complete => "complete",
        ReleaseStatus::RolledBack => "failed, undone",
        ReleaseStatus::Failed => "failed",
    };
    let nodes: std::collections::BTreeSet<_> = release.behind.values().map(|node| node.as_str()).collect();
    if nodes.is_empty() {
        name.to_owned()
    } else {
        format!("{name}, not yet on {}", Vec::from_iter(nodes).join(" "))
    }
}

/// What the app should run now.
pub(crate) async fn current_target(client: &Client, app: &AppName) -> anyhow::Result<Target> {
    let current = client.releases(app).await?.into_iter().find(|release| release.is_current);
    let current = current.with_context(|| format!("{app} has no complete release; deploy it first"))?;
    Ok(client.release_target(app, current.number).await?)
}

async fn under_way(client: &Client, app: &AppName) -> Result<Option<u32>, CallError> {
    let releases = retry_unanswered(|| client.releases(app)).await?;
    Ok(releases.first().filter(|latest| !latest.status.has_ended()).map(|latest| latest.number))
}

async fn cancel(client: &Client, app: &AppName) -> anyhow::Result<ReleaseJson> {
    ensure!(
        client.status().await?.has_rollouts,
        "a release can be cancelled only once every node is upgraded"
    );
    let number =
        under_way(client, app).await?.with_context(|| format!("no release of {app} is under way"))?;
    retry_unanswered(|| client.cancel_release(app, number)).await?;
    let release = follow_with_progress(client, app, number).await?;
    let outcome = release.error.as_deref().unwrap_or_default();
    ensure!(
        release.status == ReleaseStatus::RolledBack,
        "release v{number} has ended, but is not undone: {outcome}"
    );
    out::note(&format!("release v{number} has ended: {outcome}"));
    Ok(release)
}

/// Returns whether a release was under way.
pub(crate) async fn wait_for_other(client: &Client, app: &AppName) -> anyhow::Result<bool> {
    let Some(number) = under_way(client, app).await? else { return Ok(false) };
    out::note(&format!(
        "waiting for release v{number}, which is under way; `skein releases cancel -a {app}` ends it"
    ));
    follow(client, app, number, &|_| {}).await.map(|_| true)
}

/// Begins a release once no other is under way.
pub(crate) async fn begin(client: &Client, app: &AppName, change: &Change) -> anyhow::Result<ReleaseJson> {
    let call_id = fastrand::u64(..);
    let mut conflicts = 0;
    let release = loop {
        match retry_unanswered(|| client.begin_release(app, change, call_id)).await {
            Err(CallError::Refused { status: 409, .. }) if conflicts < MAX_CONFLICTS => {}
            begun => break begun?,
        }
        if !wait_for_other(client, app).await? {
            conflicts += 1;
            sleep(RETRY_PAUSE).await;
        }
    };
    out::note(&format!("release v{} has begun; it continues even if you press Ctrl-C", release.number));
    Ok(release)
}

/// Begins a release, and prints its steps until it has ended.
pub(crate) async fn release(client: &Client, app: &AppName, change: &Change) -> anyhow::Result<ReleaseJson> {
    until_complete(client, app, begin(client, app, change).await?.number).await
}

/// Prints the steps of a release that has begun, and fails if it does.
pub(crate) async fn until_complete(
    client: &Client,
    app: &AppName,
    number: u32,
) -> anyhow::Result<ReleaseJson> {
    let release = follow_with_progress(client, app, number).await?;
    if let Some(error) = &release.error {
        bail!("release v{number} has failed: {error}");
    }
    Ok(release)
}

/// Repeats a call whose node has died, until another node takes it. That may need a new leader of the cluster store.
async fn retry_unanswered<T: Send + 'static>(call: impl Fn() -> Call<T>) -> Result<T, CallError> {
    let mut deadline = None;
    loop {
        let result = call().await;
        let is_transient = match &result {
            Err(CallError::Unreachable { .. } | CallError::Refused { status: 502, .. }) => true,
            // As the first answer, 503 is a refusal with a reason, such as a full disk.
            Err(CallError::Refused { status: 503, .. }) => deadline.is_some(),
            Ok(_) | Err(_) => false,
        };
        let begin_waiting = || {
            out::note(&format!("the cluster does not answer; trying again for {} s", PATIENCE.as_secs()));
            Instant::now() + PATIENCE
        };
        if !is_transient || *deadline.get_or_insert_with(begin_waiting) < Instant::now() {
            return result;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Prints the steps of a release. At a terminal, a bar replaces the lines about nodes that get the image.
async fn follow_with_progress(client: &Client, app: &AppName, number: u32) -> anyhow::Result<ReleaseJson> {
    let is_pulling = AtomicBool::new(false);
    let show = |line: &str| {
        if progress::has_bars() && line.starts_with(PULL_NOTE) {
            is_pulling.store(true, Ordering::Relaxed);
        } else {
            progress::note(line);
        }
    };
    // The list of Machines asks all their nodes, so it is read only during a transfer.
    let pull = || async {
        if !is_pulling.swap(false, Ordering::Relaxed) {
            return Ok(None);
        }
        let pull = client.machines(app).await?.machines.into_iter().find_map(|machine| machine.pull);
        is_pulling.fetch_or(pull.is_some(), Ordering::Relaxed);
        Ok(pull)
    };
    progress::while_pulling("a node", follow(client, app, number, &show), pull).await
}

async fn follow(
    client: &Client,
    app: &AppName,
    number: u32,
    show: &(dyn Fn(&str) + Sync),
) -> anyhow::Result<ReleaseJson> {
    let mut known_lines = 0;
    let mut last_answer = Instant::now();
    loop {
        match client.release(app, number, known_lines).await {
            Ok(release) => {
                release.log.iter().skip(known_lines).for_each(|line| show(line));
                known_lines = known_lines.max(release.log.len());
                last_answer = Instant::now();
                if release.status.has_ended() {
                    return Ok(release);
                }
            }
            // Another node of a testbed may not know the release yet.
            Err(error) if last_answer.elapsed() < PATIENCE && error.status() != Some(401) => {
                sleep(RETRY_PAUSE).await
            }
            Err(error) => {
                return Err(error)
                    .context(format!("release v{number} goes on; `skein releases -a {app}` shows its end"));
            }
        }
    }
}
