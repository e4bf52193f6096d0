//! Starts the daemon of a testbed in the background, and waits until the cluster is ready.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_model::AppName;
use skein_testbed::ClusterDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};

use super::args::ClusterArgs;
use super::descriptors;
use super::report::{Message, Reporter};
use crate::out::{self, note};
use crate::signals::{End, Signals};

/// What a daemon has to do. It reads this from its standard input, because options can contain secrets, and every user of
/// the host can see its arguments.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) options: ClusterArgs,
    /// The command of the app's Machines.
    pub(super) command: Vec<String>,
    /// Whether the testbed ends with the process that has started the daemon.
    pub(super) ends_with_parent: bool,
}

impl Order {
    /// Runs in the daemon: reads what the parent process has sent.
    pub(super) fn read() -> anyhow::Result<Self> {
        serde_json::from_slice(std::io::read_to_string(std::io::stdin())?.as_bytes())
            .context("read the options that the parent sends")
    }
}

pub(super) enum Started {
    Ready(Box<ClusterJson>, Option<AppName>),
    /// The cluster runs, but an app has failed for this reason.
    Unready(String),
    /// A signal has come, and the daemon has ended.
    Interrupted(End),
}

pub(super) struct Daemon(Child);

impl Daemon {
    /// Starts the daemon and prints its messages.
    pub(super) async fn start(
        order: &Order,
        dir: &ClusterDir,
        signals: &mut Signals,
    ) -> anyhow::Result<Started> {
        if let Some(pid) = dir.holder() {
            return Err(skein_testbed::LockError::Held { name: dir.name().clone(), pid }.into());
        }
        let order = serde_json::to_vec(order).context("pass the options on")?;
        dir.create()?;
        let log_path = dir.daemon_log();
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path);
        let log = log.with_context(|| format!("open {}", log_path.display()))?;
        descriptors::close_all_on_exec().context("keep the caller's open files from the daemon")?;
        let mut command = Command::new(std::env::current_exe().context("find this binary")?);
        command.args(["up", "--daemon", "--name", dir.name().as_str()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut daemon = Self(command.spawn().context("start the daemon")?);
        let mut input = daemon.0.stdin.take().context("invariant: its input is piped")?;
        // An error means that the daemon has ended, which `follow` reports.
        let _ended = input.write_all(&order).await;
        // The daemon reads until the end of its input.
        drop(input);
        tokio::select! {
            started = daemon.follow(&log_path) => started,
            end = signals.next() => {
                if let Some(pid) = daemon.0.id().and_then(|pid| i32::try_from(pid).ok()) {
                    // The process has not been reaped yet, so the id still belongs to it.
                    let _already_gone = kill(Pid::from_raw(pid), Signal::SIGTERM);
                }
                daemon.0.wait().await.context("wait for the daemon")?;
                Ok(Started::Interrupted(end))
            }
        }
    }

    async fn follow(&mut self, log: &Path) -> anyhow::Result<Started> {
        let mut lines =
            BufReader::new(self.0.stdout.take().context("invariant: its output is piped")?).lines();
        while let Some(line) = lines.next_line().await.context("read from the daemon")? {
            match serde_json::from_slice(line.as_bytes())
                .with_context(|| format!("the daemon printed an unexpected line: {line:?}"))?
            {
                Message::Line(line) => note(&line),
                Message::Ready(cluster, app) => return Ok(Started::Ready(cluster, app)),
                Message::Unready(error) => return Ok(Started::Unready(error)),
                Message::Failed(error) => {
                    self.0.wait().await.context("wait for the daemon")?;
                    bail!("{error}");
                }
            }
        }
        let status = self.0.wait().await.context("wait for the daemon")?;
        bail!("the daemon ended before the cluster was ready ({status}); see {}", log.display())
    }
}

/// Runs in the daemon: leaves the caller's session, and creates the reporter that writes messages to standard output.
pub(super) fn reporter(order: &Order) -> anyhow::Result<Reporter> {
    nix::unistd::setsid().context("leave the caller's session")?;
    if order.ends_with_parent {
        // A parent that has ended before this is noticed at the first message to it.
        nix::sys::prctl::set_pdeathsig(Signal::SIGTERM).context("follow the caller")?;
    }
    let reporter = Reporter::Parent { parent_state: Arc::default() };
    let parent = reporter.clone();
    out::set_note_listener(move |line| parent.send(&Message::Line(line.to_owned())));
    Ok(reporter)
}
