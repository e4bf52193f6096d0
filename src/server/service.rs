//! Starts and stops the node of a server. Runs in the helper.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_api_client::Client;
use skein_api_types::RunningNodeJson;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::files::remove;
use super::protocol::{BINARY, CONFIG, LOG, UNIT};
use super::units::{has_systemd, systemctl};
use crate::local_node::{BOUND, running};

/// A join can take a minute.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// A node has to keep running for this long after it was ready.
const TRIAL_TIME: Duration = Duration::from_secs(1);
/// As `TimeoutStopSec` of the unit.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(360);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Clients wait from the end of one process to the start of the next.
const END_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LOG_LINES: usize = 5;

pub(super) fn runs_this_binary(data_dir: &Path) -> anyhow::Result<bool> {
    let Some(node) = running(data_dir)? else { return Ok(false) };
    Ok(is_same_file(format!("/proc/{}/exe", node.pid), "/proc/self/exe"))
}

fn is_same_file(a: impl AsRef<Path>, b: impl AsRef<Path>) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    identity(a.as_ref()).is_some_and(|a| Some(a) == identity(b.as_ref()))
}

fn signal(data_dir: &Path, signal: Signal) -> anyhow::Result<()> {
    let Some(node) = running(data_dir)? else { return Ok(()) };
    match kill(Pid::from_raw(node.pid.try_into()?), signal) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).context("stop the node"),
    }
}

async fn until_ended(node: &RunningNodeJson) -> anyhow::Result<()> {
    // The process has its files and ports until its last thread has ended.
    let is_alive = || {
        let stat = procfs::process::Process::new(node.pid.cast_signed()).and_then(|process| process.stat());
        stat.is_ok_and(|stat| stat.state != 'Z' || stat.num_threads > 1)
    };
    let deadline = Instant::now() + STOP_TIMEOUT * 2;
    while is_alive() {
        ensure!(Instant::now() < deadline, "the node does not stop; its process is {}", node.pid);
        sleep(END_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Leaves the Machines running. The node is killed if it has not ended within `patience`.
pub(super) async fn stop(data_dir: &Path, patience: Duration) -> anyhow::Result<()> {
    let node = running(data_dir)?;
    let mut stopping = std::pin::pin!(async {
        if has_systemd() && Path::new(UNIT).exists() {
            spawn_blocking(|| systemctl(&["stop", "skein"])).await??;
        }
        signal(data_dir, Signal::SIGTERM)?;
        let Some(node) = &node else { return Ok(()) };
        until_ended(node).await
    });
    if let Ok(stopped) = timeout(patience, &mut stopping).await {
        return stopped;
    }
    signal(data_dir, Signal::SIGKILL)?;
    stopping.await
}

/// Stops the node and its Machines.
pub(super) async fn stop_for_good(data_dir: &Path) -> anyhow::Result<()> {
    signal(data_dir, Signal::SIGQUIT)?;
    stop(data_dir, STOP_TIMEOUT).await?;
    // The node may have ended earlier, and left them running.
    if has_systemd() {
        skein_machine::unit_stop::stop_machines("skein-machines.service").context("stop the Machines")?;
    }
    release_ports(data_dir)
}

/// Closes the sockets that are kept for a node that has ended.
pub(super) fn release_ports(data_dir: &Path) -> anyhow::Result<()> {
    socket_keeper::KeptSockets::take_over(data_dir).dismiss().context("close the ports of the node")
}

/// Starts the node, and waits until it is ready. After a failure it does not run.
pub(super) async fn start(data_dir: &Path) -> anyhow::Result<()> {
    remove(data_dir.join(BOUND))?;
    let mut child = (!has_systemd()).then(start_process).transpose()?;
    let starting = async {
        if child.is_none() {
            let started = timeout(READY_TIMEOUT, spawn_blocking(|| systemctl(&["start", "skein"]))).await;
            started.context("the node does not get ready")???;
        }
        let pid = until_ready(data_dir, child.as_mut()).await?;
        let deadline = Instant::now() + TRIAL_TIME;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            ensure!(running(data_dir)?.is_some_and(|node| node.pid == pid), "the node has ended");
        }
        Ok(())
    };
    let Err(error) = starting.await else { return Ok(()) };
    let log = log_end().unwrap_or_else(|error| format!("{error:#}"));
    stop(data_dir, TRIAL_TIME).await?;
    child.map_or(Ok(()), |mut child| child.kill().and_then(|()| child.wait()).map(drop))?;
    Err(error.context(format!("the node's log ends with:\n{log}\n")))
}

fn start_process() -> anyhow::Result<Child> {
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(LOG)
        .with_context(|| format!("open {LOG}"))?;
    let mut command = Command::new(BINARY);
    command.args(["node", "run", "--config", CONFIG]).current_dir("/").process_group(0);
    command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("start {BINARY}"))
}

/// Returns the id of the node's process.
pub(super) async fn until_ready(data_dir: &Path, mut child: Option<&mut Child>) -> anyhow::Result<u32> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut reason = "it does not serve its API".to_owned();
    while Instant::now() < deadline {
        if let Some(node) = running(data_dir)? {
            // The port of a node that has ended stays open for some seconds.
            match timeout(TRIAL_TIME, Client::internal(&node.api, "").ready()).await {
                Ok(Ok(())) => return Ok(node.pid),
                Ok(Err(error)) => reason = error.message(),
                Err(_) => reason = "its API does not answer".to_owned(),
            }
        }
        let has_ended = match &mut child {
            Some(child) => child.try_wait()?.is_some(),
            None => has_systemd() && systemctl(&["is-active", "skein"]).is_err(),
        };
        ensure!(!has_ended, "the node has ended");
        sleep(POLL_INTERVAL).await;
    }
    bail!(
        "the node is not ready after {} s: {reason}; `skein node check` tests its network",
        READY_TIMEOUT.as_secs()
    )
}

fn log_end() -> anyhow::Result<String> {
    let mut command = Command::new(if has_systemd() { "journalctl" } else { "tail" });
    command.args(["-n", &LOG_LINES.to_string()]).args(if has_systemd() {
        &["-t", "skein", "-o", "cat"][..]
    } else {
        &[LOG]
    });
    Ok(String::from_utf8_lossy(&command.output().context("read the log")?.stdout).trim().to_owned())
}
