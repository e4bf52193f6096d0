//! Changes a server: installs the node, starts and stops it, and replaces its program. Runs in the helper.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_api_client::Client;
use skein_api_types::RunningNodeJson;
use skein_node::{NodeConfig, files};
use tokio::time::{Instant, sleep};

use super::protocol::{ACME_ROOT, CONFIG, DATA_DIR, LOG, PROGRAM, UNIT};

const UNIT_TEXT: &str = include_str!("../../docs/skein.service");
/// The program from before a change, until the node is ready with the new one.
const PREVIOUS: &str = "/usr/local/bin/.skein.previous";
/// The file in the data directory that names the node's process.
const BOUND: &str = "bound.json";
/// A join can take a minute.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// As `TimeoutStopSec` of the unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(360);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LOG_LINES: usize = 5;

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().context("run systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn write(path: &str, text: &str, mode: u32) -> anyhow::Result<()> {
    let (folder, temporary) = (Path::new(path).parent().unwrap_or(Path::new("/")), format!("{path}.new"));
    let write = || {
        fs::create_dir_all(folder)?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(folder)?.sync_all()
    };
    write().with_context(|| format!("write {path}"))
}

fn remove(path: impl AsRef<Path>) -> anyhow::Result<()> {
    folder_tree::remove(path.as_ref()).with_context(|| format!("remove {}", path.as_ref().display()))
}

/// The node's process, if it runs.
fn running(data_dir: &Path) -> anyhow::Result<Option<RunningNodeJson>> {
    // The id may belong to another process after a reboot.
    let is_node = |node: &RunningNodeJson| {
        fs::read(format!("/proc/{}/cmdline", node.pid))
            .is_ok_and(|line| line.windows(10).any(|words| words == b"\0node\0run\0"))
    };
    Ok(files::read(&data_dir.join(BOUND))?.filter(is_node))
}

pub(super) fn runs_this_program(data_dir: &Path) -> anyhow::Result<bool> {
    let Some(node) = running(data_dir)? else { return Ok(false) };
    Ok(is_same_file(format!("/proc/{}/exe", node.pid), "/proc/self/exe"))
}

fn is_same_file(a: impl AsRef<Path>, b: impl AsRef<Path>) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    identity(a.as_ref()).is_some_and(|a| Some(a) == identity(b.as_ref()))
}

/// Makes the helper's program the installed one.
fn install_program() -> anyhow::Result<()> {
    let install = || {
        let own = std::env::current_exe()?;
        File::open(&own)?.sync_all()?;
        folder_tree::remove(Path::new(PREVIOUS))?;
        if Path::new(PROGRAM).exists() {
            fs::hard_link(PROGRAM, PREVIOUS)?;
        }
        fs::rename(own, PROGRAM)?;
        File::open("/usr/local/bin")?.sync_all()
    };
    install().with_context(|| format!("install {PROGRAM}"))
}

fn restore_program() -> anyhow::Result<()> {
    match fs::rename(PREVIOUS, PROGRAM) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => remove(PROGRAM),
        // A rename between two names of one file leaves both.
        result => result.with_context(|| format!("put {PROGRAM} back")).and_then(|()| remove(PREVIOUS)),
    }
}

async fn stop(data_dir: &Path) -> anyhow::Result<()> {
    if has_systemd() && Path::new(UNIT).exists() {
        systemctl(&["stop", "skein"])?;
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    if let Some(node) = running(data_dir)? {
        kill(Pid::from_raw(node.pid.try_into()?), Signal::SIGTERM).context("stop the node")?;
        // The process has its files and ports until its last thread has ended.
        let threads = || fs::read_dir(format!("/proc/{}/task", node.pid)).map_or(0, Iterator::count);
        while running(data_dir)?.is_some() || threads() > 1 {
            ensure!(Instant::now() < deadline, "the node does not stop; its process is {}", node.pid);
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Starts the node, and waits until it is ready. After a failure it does not run.
async fn start(data_dir: &Path) -> anyhow::Result<()> {
    remove(data_dir.join(BOUND))?;
    let mut child = if has_systemd() { start_unit().map(|()| None)? } else { Some(start_process()?) };
    let Err(error) = until_ready(data_dir, child.as_mut()).await else { return Ok(()) };
    let error = error.context(format!(
        "the node's log ends with:\n{}\n",
        log_end().unwrap_or_else(|error| format!("{error:#}"))
    ));
    stop(data_dir).await?;
    child.map_or(Ok(()), |mut child| child.kill().and_then(|()| child.wait()).map(drop))?;
    Err(error)
}

fn start_unit() -> anyhow::Result<()> {
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "skein"])?;
    // After several failures systemd refuses further starts.
    if systemctl(&["is-failed", "skein"]).is_ok() {
        systemctl(&["reset-failed", "skein"])?;
    }
    systemctl(&["start", "skein"]).map(drop)
}

fn start_process() -> anyhow::Result<Child> {
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(LOG)
        .with_context(|| format!("open {LOG}"))?;
    let mut command = Command::new(PROGRAM);
    command.args(["node", "run", "--config", CONFIG]).current_dir("/").process_group(0);
    command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("start {PROGRAM}"))
}

async fn until_ready(data_dir: &Path, mut child: Option<&mut Child>) -> anyhow::Result<()> {
    let (deadline, mut reason) = (Instant::now() + READY_TIMEOUT, "it does not serve its API".to_owned());
    while Instant::now() < deadline {
        if let Some(node) = running(data_dir)? {
            match Client::internal(&node.api, "").ready().await {
                Ok(()) => return Ok(()),
                Err(error) => reason = error.message(),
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
        &["-u", "skein", "-o", "cat"][..]
    } else {
        &[LOG]
    });
    Ok(String::from_utf8_lossy(&command.output().context("read the log")?.stdout).trim().to_owned())
}

fn data_dir() -> anyhow::Result<PathBuf> {
    Ok(NodeConfig::load(Path::new(CONFIG))?.data_dir)
}

fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

pub(super) async fn install(config: &str, acme_root: Option<&str>) -> anyhow::Result<()> {
    let data_dir = Path::new(DATA_DIR);
    let (existed, before) = (data_dir.exists(), entries(data_dir)?);
    install_program()?;
    let installing = async {
        stop(data_dir).await?;
        acme_root.map(|pem| write(ACME_ROOT, pem, 0o644)).transpose()?;
        write(CONFIG, config, 0o600)?;
        has_systemd().then(|| write(UNIT, UNIT_TEXT, 0o644)).transpose()?;
        start(data_dir).await
    };
    let Err(error) = installing.await else { return remove(PREVIOUS) };
    let undo = || {
        if has_systemd() && Path::new(UNIT).exists() {
            systemctl(&["disable", "skein"])?;
            remove(UNIT)?;
            systemctl(&["daemon-reload"])?;
        }
        entries(data_dir)?.iter().filter(|entry| !before.contains(entry)).try_for_each(remove)?;
        [CONFIG, ACME_ROOT].into_iter().chain((!existed).then_some(DATA_DIR)).try_for_each(remove)?;
        restore_program()
    };
    Err(match undo() {
        Ok(()) => error.context("the set-up has failed and is undone"),
        Err(undoing) => error.context(format!("the set-up has failed and is not undone ({undoing:#})")),
    })
}

pub(super) async fn ensure_started(new_config: Option<&str>) -> anyhow::Result<()> {
    let data_dir = data_dir()?;
    if new_config.is_none() && running(&data_dir)?.is_some() {
        return until_ready(&data_dir, None).await;
    }
    stop(&data_dir).await?;
    new_config.map(|config| write(CONFIG, config, 0o600)).transpose()?;
    // The server may have lost its power between the files of the set-up.
    (has_systemd() && !Path::new(UNIT).exists()).then(|| write(UNIT, UNIT_TEXT, 0o644)).transpose()?;
    start(&data_dir).await
}

pub(super) async fn upgrade() -> anyhow::Result<()> {
    let data_dir = data_dir()?;
    install_program()?;
    let Err(error) = async {
        stop(&data_dir).await?;
        start(&data_dir).await
    }
    .await
    else {
        return remove(PREVIOUS);
    };
    Err(
        match async {
            restore_program()?;
            ensure_started(None).await
        }
        .await
        {
            Ok(()) => error.context("the new program has failed, and the earlier one runs again"),
            Err(again) => {
                error.context(format!("the new program has failed, and so has the earlier one ({again:#})"))
            }
        },
    )
}
