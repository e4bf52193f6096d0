//! Ends a testbed from another process, even if its daemon is paused, unresponsive or was killed.

use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_api_client::Client;
use skein_api_types::ClusterJson;
use tokio::time::Instant;

use crate::error::TestbedError;
use crate::home::ClusterDir;
use crate::leftover;
use crate::starter::POLL_INTERVAL;

/// The time that the daemon has to answer an API call before it gets a signal.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that the daemon has to end its nodes before it is killed. The nodes then end by themselves.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// The state in which the testbed was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownResult {
    Running,
    /// No daemon was running. The files and processes left by a killed daemon were removed.
    Leftovers,
    /// There was no testbed with this name.
    NotFound,
}

/// Ends the testbed in `dir`. Returns when none of its processes, ports, locks and files are left.
///
/// # Errors
/// If the directory cannot be locked, or files cannot be removed.
pub async fn end(dir: &ClusterDir) -> Result<DownResult, TestbedError> {
    if !dir.path().exists() {
        return Ok(DownResult::NotFound);
    }
    let mut result = DownResult::Leftovers;
    if let Some(pid) = dir.holder() {
        result = DownResult::Running;
        let pid = pid.map(Pid::from_raw);
        if !request_shutdown(dir).await {
            // A stopped process does not handle SIGTERM. Both signals fail if the process has already
            // ended.
            let _resumed = pid.map(|pid| kill(pid, Signal::SIGCONT));
            let _ended = pid.map(|pid| kill(pid, Signal::SIGTERM));
        }
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while dir.holder().is_some() || pid.is_some_and(is_running) {
            if Instant::now() >= deadline
                && let (Some(Some(holder)), Some(pid)) = (dir.holder(), pid)
                && holder == pid.as_raw()
            {
                let _already_gone = kill(pid, Signal::SIGKILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    leftover::wait(dir).await;
    if !dir.path().exists() {
        return Ok(result);
    }
    let lock = dir.lock()?;
    dir.remove(lock).map_err(TestbedError::io(format!("remove {}", dir.path().display())))?;
    Ok(result)
}

/// Ends the processes of the testbed in `dir`, and keeps its files. Returns `false` if there is no testbed that has been
/// ready.
///
/// # Errors
/// If the directory cannot be locked or written.
pub async fn stop(dir: &ClusterDir) -> Result<bool, TestbedError> {
    let failed = || TestbedError::io(format!("keep {}", dir.path().display()));
    let description = dir.read_description().map_err(failed())?;
    match &description {
        _ if dir.is_kept() => {}
        Some(cluster) => dir.keep(cluster).map_err(failed())?,
        None => return Ok(false),
    }
    if let Some(pid) = dir.holder() {
        let client = description.map(|ClusterJson { api, .. }| Client::internal(&api.url, &api.token));
        let is_stopping = match client {
            Some(client) => client.with_timeout(CALL_TIMEOUT).stop_testbed().await.is_ok(),
            None => false,
        };
        // The daemon of an earlier version would delete the files at any other signal. Its nodes end in order without it.
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT * u32::from(is_stopping);
        while let Some(holder) = dir.holder() {
            if let Some(pid) = pid.filter(|_| holder == pid && Instant::now() >= deadline) {
                let _already_gone = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let lock = dir.lock()?;
    leftover::wait(dir).await;
    dir.mark_stopped(&lock).map_err(failed())?;
    Ok(true)
}

/// Asks the daemon through its API to end the testbed. Returns `false` if the daemon cannot be reached.
async fn request_shutdown(dir: &ClusterDir) -> bool {
    let Ok(Some(ClusterJson { api, .. })) = dir.read_description() else { return false };
    Client::internal(&api.url, &api.token).with_timeout(CALL_TIMEOUT).end_testbed().await.is_ok()
}

/// Whether the process is running. A process that has ended but was not waited for by its parent (a zombie)
/// holds no resources, so it does not count.
fn is_running(pid: Pid) -> bool {
    if kill(pid, None) == Err(Errno::ESRCH) {
        return false;
    }
    let stat = procfs::process::Process::new(pid.as_raw()).and_then(|process| process.stat());
    !stat.is_ok_and(|stat| stat.state == 'Z')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::home::Home;

    fn dir(home: &tempfile::TempDir) -> ClusterDir {
        Home::new(home.path()).cluster(&"default".parse().unwrap())
    }

    #[tokio::test]
    async fn ending_an_unknown_testbed_succeeds() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(end(&dir(&home)).await.unwrap(), DownResult::NotFound);
    }

    #[tokio::test]
    async fn files_of_a_killed_daemon_are_removed() {
        let home = tempfile::tempdir().unwrap();
        let dir = dir(&home);
        drop(dir.lock().unwrap());
        let node = dir.node(&"iad-1".parse().unwrap());
        std::fs::create_dir_all(&node).unwrap();
        // The id belongs to a process that is not this node. It must be neither waited for nor killed.
        let bound = serde_json::json!({
            "name": "iad-1", "region": "iad", "pid": std::process::id(), "api": "http://127.0.0.1:1",
            "metrics": "http://127.0.0.1:1/metrics", "dns": null, "wireguard": null, "data_dir": node,
        });
        std::fs::write(node.join("bound.json"), bound.to_string()).unwrap();
        assert_eq!(end(&dir).await.unwrap(), DownResult::Leftovers);
        assert!(!dir.path().exists());
    }

    #[tokio::test]
    async fn unresponsive_daemon_is_ended_by_a_signal() {
        let home = tempfile::tempdir().unwrap();
        let dir = dir(&home);
        dir.create().unwrap();
        let lock = dir.path().join("lock");
        // A shell script that holds the lock like a daemon, and ends on SIGTERM.
        let script = "exec 9<>\"$0\"; flock -x 9; echo $$ > \"$0\"; echo held; while :; do read line; done";
        let mut shell = std::process::Command::new("/bin/bash");
        let piped = std::process::Stdio::piped;
        shell.args(["-c", script]).arg(&lock).stdin(piped()).stdout(piped());
        let mut child = shell.spawn().unwrap();
        let mut held = String::new();
        let mut output = std::io::BufReader::new(child.stdout.take().unwrap());
        std::io::BufRead::read_line(&mut output, &mut held).unwrap();
        let waiting = std::thread::spawn(move || child.wait().unwrap());
        assert_eq!(end(&dir).await.unwrap(), DownResult::Running);
        assert!(!waiting.join().unwrap().success());
        assert!(!dir.path().exists());
    }
}
