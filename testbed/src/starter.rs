//! Starts the process of a node, and waits until it has reported its addresses.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::RunningNodeJson;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::TestbedError;
use crate::node::{Node, NodeToml, ProcessState};
use crate::priority::LowPriority;
use crate::process::Processes;
use crate::spec::NodeSpec;
use crate::task::blocking;

/// The time that a node has from its start until its API listens.
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Receives one line for each step of the launch.
#[derive(Clone)]
pub struct Progress(Arc<dyn Fn(&str) + Send + Sync>);

impl Progress {
    /// Passes each line to `f`.
    pub fn new(f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(f))
    }

    /// Reports a step.
    pub fn print_line(&self, line: &str) {
        blocking(|| (self.0)(line));
    }
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Progress")
    }
}

pub(crate) fn write_toml(
    path: &Path,
    config: Result<toml::Table, toml::ser::Error>,
) -> Result<(), TestbedError> {
    let config = config.map_err(std::io::Error::other);
    config
        .and_then(|config| crate::home::replace(path, config.to_string().as_bytes()))
        .map_err(TestbedError::io(format!("write {}", path.display())))
}

pub(crate) fn config_path(node: &Node) -> PathBuf {
    node.dir.join("node.toml")
}

fn config_path_before_upgrade(node: &Node) -> PathBuf {
    node.dir.join("node-before-upgrade.toml")
}

fn bound_path(node: &Node) -> PathBuf {
    node.dir.join("bound.json")
}

/// A node that was started and has not reported its addresses yet.
pub(crate) struct StartedProcess {
    started_at: Instant,
    process_state: watch::Receiver<ProcessState>,
}

/// Starts nodes.
#[derive(Debug)]
pub(crate) struct Starter {
    pub(crate) processes: Processes,
    pub(crate) exe: PathBuf,
    pub(crate) upgrade_from: Option<PathBuf>,
    pub(crate) prepare: fn(&mut Command),
    pub(crate) low_priority: LowPriority,
    pub(crate) progress: Progress,
}

impl Starter {
    /// Writes the node's configuration into its directory, which is created if it does not exist.
    pub(crate) fn write_config(&self, node: &Node, config: &NodeToml) -> Result<(), TestbedError> {
        std::fs::create_dir_all(&node.dir)
            .map_err(TestbedError::io(format!("make {}", node.dir.display())))?;
        if self.upgrade_from.is_some() {
            write_toml(&config_path_before_upgrade(node), config.for_first_release())?;
        }
        write_toml(&config_path(node), toml::Table::try_from(config))
    }

    /// The binary and the configuration for the next start of `node`.
    fn program_and_config(&self, node: &Node) -> (&Path, PathBuf) {
        match &self.upgrade_from {
            Some(earlier) if node.view().incarnation == 0 => (earlier, config_path_before_upgrade(node)),
            Some(_) | None => (&self.exe, config_path(node)),
        }
    }

    /// Starts `node`. Returns its addresses once its API listens.
    pub(crate) async fn start(&self, node: &Node) -> Result<RunningNodeJson, TestbedError> {
        let started = self.begin(node)?;
        self.wait_for_addresses(node, started).await
    }

    /// As [`Self::start`], but never with the binary of an earlier version.
    pub(crate) async fn start_current_program(&self, node: &Node) -> Result<RunningNodeJson, TestbedError> {
        let started = blocking(|| self.spawn(node, &self.exe, config_path(node)))?;
        self.wait_for_addresses(node, started).await
    }

    pub(crate) fn begin(&self, node: &Node) -> Result<StartedProcess, TestbedError> {
        let (program, config) = self.program_and_config(node);
        blocking(|| self.spawn(node, program, config))
    }

    fn spawn(&self, node: &Node, program: &Path, config: PathBuf) -> Result<StartedProcess, TestbedError> {
        let started_at = Instant::now();
        let bound_path = bound_path(node);
        // Remove the addresses of an earlier start.
        match std::fs::remove_file(&bound_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(TestbedError::io(format!("remove {}", bound_path.display()))(error));
            }
            _ => {}
        }
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(node.log());
        let log = log.map_err(TestbedError::io(format!("open {}", node.log().display())))?;
        let errors = log.try_clone().map_err(TestbedError::io("share a log"))?;
        let mut command = Command::new(program);
        command.args(["node", "run", "--config"]).arg(config).stdout(log).stderr(errors);
        (self.prepare)(&mut command);
        let process = self.processes.spawn(&mut command);
        let process = process.map_err(TestbedError::io(format!("run {}", program.display())))?;
        if let Some(steps) = self.low_priority.steps_of(&node.spec.name)
            && let Err(error) = process.lower_priority(steps)
        {
            tracing::warn!(%error, node = %node.spec.name, "the node keeps the priority of the cluster store's voters");
        }
        let process_state = process.process_state();
        node.with(|state| {
            state.process = Some(process);
            state.bound = None;
            state.ready = false;
            state.incarnation += 1;
        });
        Ok(StartedProcess { started_at, process_state })
    }

    pub(crate) async fn wait_for_addresses(
        &self,
        node: &Node,
        started: StartedProcess,
    ) -> Result<RunningNodeJson, TestbedError> {
        let StartedProcess { started_at, mut process_state } = started;
        let bound_path = bound_path(node);
        let bound = loop {
            if let Some(bound) = read_bound(&bound_path).await? {
                break bound;
            }
            if let ProcessState::Exited(how) = &*process_state.borrow() {
                return Err(self.startup_error(node, how.clone()));
            }
            if started_at.elapsed() > START_TIMEOUT {
                let what = format!("node {} does not answer", node.spec.name);
                let status = format!("no {}; its log: {}", bound_path.display(), node.log().display());
                return Err(TestbedError::Timeout { what, waited: START_TIMEOUT, status });
            }
            // Wakes when the process ends, or when it is time to check for the file again.
            let _changed_or_late = tokio::time::timeout(POLL_INTERVAL, process_state.changed()).await;
        };
        node.with(|state| state.bound = Some(bound.clone()));
        let NodeSpec { name, region } = &node.spec;
        let elapsed_ms = started_at.elapsed().as_millis();
        self.progress.print_line(&format!(
            "node {name} in {region} started in {elapsed_ms} ms, process {}",
            bound.pid
        ));
        Ok(bound)
    }

    pub(crate) fn startup_error(&self, node: &Node, how: String) -> TestbedError {
        TestbedError::Died { node: node.spec.name.clone(), how, log: node.log(), tail: tail(&node.log()) }
    }
}

async fn read_bound(path: &PathBuf) -> Result<Option<RunningNodeJson>, TestbedError> {
    let read = || TestbedError::io(format!("read {}", path.display()));
    match tokio::fs::read(path).await {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| read()(error.into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(read()(error)),
    }
}

/// Returns the last lines of a log.
fn tail(path: &PathBuf) -> String {
    const LINES: usize = 15;
    let text = match std::fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => return format!("  (it can't be read: {error})"),
    };
    let lines: Vec<&str> = text.lines().collect();
    if lines.is_empty() {
        return "  (it is empty)".into();
    }
    let last_lines = lines[lines.len().saturating_sub(LINES)..].iter();
    last_lines.map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}
