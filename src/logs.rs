//! `skein logs`: shows the output of an app's Machines, and what has happened to them and to its requests.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use skein_api_client::{CallError, Client};
use skein_api_types::LogLineJson;
use skein_model::{AppName, MachineId, NodeName};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out;

/// The interval between requests for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The arguments of `skein logs`.
#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    app: AppArg,
    /// Only the logs of this Machine
    #[arg(short, long, value_name = "ID", visible_alias = "instance")]
    machine: Option<MachineId>,
    /// Only the logs of Machines in this region
    #[arg(short, long)]
    region: Option<String>,
    /// Prints new lines as they arrive
    #[arg(short, long)]
    follow: bool,
    /// Exits after the existing lines, which is the default
    #[arg(short, long, conflicts_with = "follow")]
    no_tail: bool,
    /// Adds starts, exits, checks and the proxy's errors, which is the default without --json
    #[arg(long)]
    events: bool,
    /// Shows only what the app has written
    #[arg(long, conflicts_with = "events")]
    no_events: bool,
}

pub(crate) async fn run(args: LogsArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let LogsArgs { app, machine, region, follow, no_tail: _, events, no_events } = args;
    let mut reader = LogReader::new(ctx.client()?, &app.name()?, machine, region.as_deref());
    // Programs that read the JSON expect only lines of the app.
    if no_events || (ctx.json && !events) {
        reader = reader.without_events();
    }
    loop {
        for line in reader.next().await? {
            let is_open =
                if ctx.json { out::json_of_many(&line)? } else { out::data_of_many(&format_line(&line))? };
            if !is_open {
                return Ok(());
            }
        }
        if !follow {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the log lines of an app, each exactly once.
pub(crate) struct LogReader {
    client: Client,
    app: AppName,
    machine: Option<MachineId>,
    region: Option<String>,
    with_events: bool,
    /// The number of the last line that was read from each node.
    last_numbers: BTreeMap<NodeName, u64>,
}

impl LogReader {
    /// Creates a reader that begins with the oldest stored lines.
    pub(crate) fn new(
        client: Client,
        app: &AppName,
        machine: Option<MachineId>,
        region: Option<&str>,
    ) -> Self {
        Self {
            client,
            app: app.clone(),
            machine,
            region: region.map(str::to_owned),
            with_events: true,
            last_numbers: BTreeMap::new(),
        }
    }

    pub(crate) fn without_events(self) -> Self {
        Self { with_events: false, ..self }
    }

    /// Returns the lines since the last call, in order of time.
    pub(crate) async fn next(&mut self) -> Result<Vec<LogLineJson>, CallError> {
        let lines = self
            .client
            .logs(&self.app, self.machine, self.region.as_deref(), &self.last_numbers, self.with_events)
            .await?;
        for line in &lines {
            let last_number = self.last_numbers.entry(line.node.clone()).or_default();
            *last_number = line.number.max(*last_number);
        }
        Ok(lines)
    }

    /// Prints new lines to stderr until the future is dropped. Retries if the cluster does not answer.
    pub(crate) async fn follow(mut self) {
        loop {
            match self.next().await {
                Ok(lines) => lines.iter().for_each(|line| out::announce(&format_line(line))),
                Err(error) => tracing::debug!(%error, "no log lines"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Formats a line as `fly logs` does.
fn format_line(line: &LogLineJson) -> String {
    let LogLineJson { timestamp, region, message, .. } = line;
    format!("{timestamp} {} {region} {message}", line.author())
}
