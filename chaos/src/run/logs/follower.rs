//! Collects the logs of the apps while a run lasts.
//!
//! A node keeps only the last 1,000 lines of a Machine, and none of a destroyed one. At the end of a run, those of its
//! failures would often be gone.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures_util::future::join_all;
use skein_api_client::{CallError, Client};
use skein_api_types::LogLineJson;
use skein_model::{AppName, NodeName};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{TIMEOUT, is_shown, plain, read, text};
use crate::record::{LogEntry, RunLogs, RunRecord};
use crate::run::pace::Pace;
use crate::run::{RunError, target};
use crate::scenario::Scenario;
use crate::verdict::{judge, needs_logs, shown_lines};

/// The logs are read less often than the nodes are observed: once a second in a small cluster.
const OBSERVATIONS_PER_READ: u32 = 4;
/// The number of apps whose logs are collected.
const MAX_APPS: usize = 16;
/// The memory for the lines of one app. The oldest ones make room.
const MAX_BYTES: usize = 16 << 20;

/// Dropping it ends the collection.
pub(in crate::run) struct Follower {
    stop: CancellationToken,
    task: JoinSet<Collected>,
}

impl Follower {
    /// Follows the apps of the scenario, and then any others of the cluster, on which those may depend.
    pub(in crate::run) async fn start(
        client: &Client,
        scenario: &Scenario,
        pace: Pace,
    ) -> Result<Self, RunError> {
        // The sample app logs so little that the nodes keep all of it.
        let interval = if target::has_own_apps(client).await? {
            pace.observation_interval * OBSERVATIONS_PER_READ
        } else {
            Duration::MAX
        };
        let mut collected = Collected::default();
        let tested = scenario.clients().map(|(app, _)| app);
        collected.add_apps(tested.chain(scenario.apps.iter().map(|app| &app.name)).cloned());

        let stop = CancellationToken::new();
        let mut task = JoinSet::new();
        task.spawn(follow(client.clone(), collected, interval, stop.clone()));
        Ok(Self { stop, task })
    }

    /// Adds the lines that the findings of a run show. `began_us` is the beginning of its load.
    pub(in crate::run) async fn add_to(self, record: &mut RunRecord, began_us: u64) {
        if !record.verdicts.survived.iter().any(needs_logs) {
            return;
        }

        self.stop.cancel();
        for collected in self.task.join_all().await {
            let RunLogs { lines, gaps } = collected.into_logs((began_us / 1_000).cast_signed());
            record.logs = Some(RunLogs { lines: shown_lines(&record.verdicts.survived, &lines), gaps });
        }
        record.verdicts = judge(record);
    }
}

/// Reads after each interval, and once more after `stop`.
async fn follow(
    client: Client,
    mut collected: Collected,
    interval: Duration,
    stop: CancellationToken,
) -> Collected {
    loop {
        let is_last = stop.run_until_cancelled(tokio::time::sleep(interval)).await.is_none();
        collected.read_new_lines(&client).await;
        if is_last {
            return collected;
        }
    }
}

#[derive(Default)]
struct Collected {
    apps: BTreeMap<AppName, AppLog>,
    has_omitted_apps: bool,
    /// Why the latest attempt to list the apps has failed.
    error: Option<CallError>,
}

#[derive(Default)]
struct AppLog {
    lines: VecDeque<LogLineJson>,
    bytes: usize,
    has_dropped_lines: bool,
    /// The number of the last line from each node. A node that was unreachable continues from there.
    last_numbers: BTreeMap<NodeName, u64>,
    /// Why the latest read has failed.
    error: Option<CallError>,
}

impl Collected {
    fn add_apps(&mut self, apps: impl Iterator<Item = AppName>) {
        for app in apps {
            if self.apps.len() < MAX_APPS {
                self.apps.entry(app).or_default();
            } else if !self.apps.contains_key(&app) {
                self.has_omitted_apps = true;
            }
        }
    }

    async fn read_new_lines(&mut self, client: &Client) {
        // A step may have deployed another app.
        let machines = client.with_timeout(TIMEOUT).seen_machines().await;
        self.error = machines
            .map(|machines| self.add_apps(machines.into_iter().filter_map(|machine| machine.app)))
            .err();

        let reads = self.apps.iter_mut().map(|(app, log)| async move {
            let lines = read(client, app, &log.last_numbers).await;
            log.error = lines.map(|lines| log.add_lines(lines)).err();
        });
        join_all(reads).await;
    }

    /// All lines, with their times since `began_ms`.
    fn into_logs(self, began_ms: i64) -> RunLogs {
        let mut logs = RunLogs::default();
        logs.gaps.extend(self.error.map(|error| plain(&format!("the apps can't be listed: {error}"))));
        if self.has_omitted_apps {
            logs.gaps.push(format!("only the logs of {MAX_APPS} apps were read"));
        }

        for (app, log) in self.apps {
            logs.gaps
                .extend(log.error.map(|error| plain(&format!("the log of {app} can't be read: {error}"))));
            if log.has_dropped_lines {
                logs.gaps
                    .push(format!("only the last {} MiB of the log of {app} were kept", MAX_BYTES >> 20));
            }
            for line in log.lines {
                let Some(written_ms) = unix_ms(&line.timestamp) else {
                    logs.gaps
                        .push(plain(&format!("the log of {app} has the invalid time {}", line.timestamp)));
                    break;
                };
                logs.lines.push(LogEntry {
                    at_ms: written_ms - began_ms,
                    app: app.clone(),
                    text: text(&line),
                });
            }
        }

        logs.lines.sort_by_key(|line| line.at_ms);
        logs
    }
}

impl AppLog {
    fn add_lines(&mut self, lines: Vec<LogLineJson>) {
        let size = |line: &LogLineJson| size_of::<LogLineJson>() + line.message.len();
        for line in lines {
            let last_number = self.last_numbers.entry(line.node.clone()).or_default();
            *last_number = line.number.max(*last_number);
            if is_shown(&line) {
                self.bytes += size(&line);
                self.lines.push_back(line);
            }
        }

        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= size(&oldest);
            self.has_dropped_lines = true;
        }
    }
}

/// The milliseconds since 1970 of a time in UTC (RFC 3339), as nodes write it.
fn unix_ms(timestamp: &str) -> Option<i64> {
    let time = OffsetDateTime::parse(timestamp, &Rfc3339).ok()?;
    Some(time.unix_timestamp() * 1_000 + i64::from(time.millisecond()))
}

#[cfg(test)]
mod tests {
    use super::super::tests::line;
    use super::*;

    #[test]
    fn time_of_a_line_is_read() {
        assert_eq!(unix_ms("1970-01-01T00:00:00Z"), Some(0));
        assert_eq!(unix_ms("2024-02-29T23:59:59.5Z"), Some(1_709_251_199_500));
        assert_eq!(unix_ms("2024-03-01T00:00:00.025Z"), Some(1_709_251_200_025));
        assert_eq!(unix_ms("yesterday"), None);
    }

    #[test]
    fn oldest_lines_make_room_and_the_record_says_so() {
        let long = "a".repeat(MAX_BYTES / 2);
        let mut log = AppLog::default();
        log.add_lines(vec![line(1, "stdout", &long), line(2, "stdout", &long)]);
        log.add_lines(vec![line(3, "stderr", "last"), line(4, "proxy", "PR01")]);
        assert_eq!(Vec::from_iter(log.last_numbers.values()), [&4]);

        let collected = Collected { apps: [("shop".parse().unwrap(), log)].into(), ..Collected::default() };
        let logs = collected.into_logs(unix_ms("2026-01-01T00:00:02Z").unwrap());

        assert_eq!(Vec::from_iter(logs.lines.iter().map(|line| line.at_ms)), [-500, -500]);
        assert!(logs.lines[1].text.ends_with("lhr last"), "{logs:?}");
        assert_eq!(logs.gaps, ["only the last 16 MiB of the log of shop were kept"]);
    }
}
