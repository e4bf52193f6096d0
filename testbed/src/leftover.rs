//! Handles the nodes of a launcher that was killed. Each of them ends when its standard input closes.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_api_types::RunningNodeJson;
use tokio::time::Instant;

use crate::home::ClusterDir;
use crate::starter::POLL_INTERVAL;

/// The time that these nodes have to end by themselves.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until no node of an earlier launcher of `dir` runs. Nodes that do not end in time are killed.
pub(crate) async fn wait(dir: &ClusterDir) {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let running: Vec<Pid> = dir.node_dirs().iter().filter_map(|node| running_node(node)).collect();
        if running.is_empty() {
            return;
        }
        if Instant::now() >= deadline {
            for pid in running {
                let _already_gone = kill(pid, Signal::SIGKILL);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn running_node(node_dir: &std::path::Path) -> Option<Pid> {
    let bytes = std::fs::read(node_dir.join("bound.json")).ok()?;
    let bound: RunningNodeJson = serde_json::from_slice(&bytes).ok()?;
    let pid = Pid::from_raw(i32::try_from(bound.pid).ok()?);
    is_node(pid, &node_dir.join("node.toml")).then_some(pid)
}

/// Whether the process `pid` is the node with this configuration. The system can reuse process ids.
#[cfg(target_os = "linux")]
fn is_node(pid: Pid, config: &std::path::Path) -> bool {
    use std::os::unix::ffi::OsStrExt as _;
    // The file is empty for a process that has ended and was not waited for.
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).any(|argument| argument == config.as_os_str().as_bytes())
}

/// On systems where the arguments of a process cannot be read, the node counts as ended, so that no other
/// process is killed by mistake.
#[cfg(not(target_os = "linux"))]
fn is_node(_pid: Pid, _config: &std::path::Path) -> bool {
    false
}
