//! The processes of nodes. Each runs in its own process group and is watched through SIGCHLD. Signals are
//! sent only while the process id is known to be valid, and no process outlives the testbed.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::node::ProcessState;

#[derive(Debug)]
pub(crate) struct Processes {
    table: Arc<Mutex<Table>>,
    _watcher: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Table {
    live: BTreeMap<Pid, watch::Sender<ProcessState>>,
    is_closed: bool,
}

/// A process. If it still runs when this is dropped, it is killed and waited for.
#[derive(Debug)]
pub(crate) struct Process {
    pid: Pid,
    process_state: watch::Receiver<ProcessState>,
    table: Arc<Mutex<Table>>,
    /// The node ends when this pipe closes, which also happens if this process is killed.
    _stdin: Option<ChildStdin>,
}

fn with<T>(table: &Mutex<Table>, f: impl FnOnce(&mut Table) -> T) -> T {
    let mut guard: MutexGuard<'_, Table> = table.lock().unwrap_or_else(PoisonError::into_inner);
    f(&mut guard)
}

impl Processes {
    /// Starts to watch the child processes of this process.
    pub(crate) fn new() -> io::Result<Self> {
        let table = Arc::new(Mutex::new(Table::default()));
        let mut signals = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::child())?;
        let mut watcher = JoinSet::new();
        let watched_table = table.clone();
        watcher.spawn(async move {
            while signals.recv().await.is_some() {
                with(&watched_table, Table::update);
            }
        });
        Ok(Self { table, _watcher: watcher })
    }

    /// Leaves all other children of this process alone from now on. They may belong to the next testbed.
    pub(crate) fn close(&self) {
        with(&self.table, |table| table.is_closed = true);
    }

    /// Starts `command` with a pipe as its standard input.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<Process> {
        // The node gets a process group of its own: Ctrl-C in the terminal reaches only the launcher, which
        // then lets the nodes shut down.
        command.stdin(Stdio::piped()).process_group(0);
        with(&self.table, |table| {
            let mut child = command.spawn()?;
            let pid = Pid::from_raw(child.id() as i32);
            let (sender, process_state) = watch::channel(ProcessState::Running);
            table.live.insert(pid, sender);
            Ok(Process { pid, process_state, table: self.table.clone(), _stdin: child.stdin.take() })
        })
    }
}

impl Table {
    /// Updates the states of the processes. Called after each SIGCHLD.
    fn update(&mut self) {
        self.live.retain(|pid, process_state| {
            loop {
                let flags = WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED | WaitPidFlag::WCONTINUED;
                match waitpid(*pid, Some(flags)) {
                    Ok(WaitStatus::Stopped(..)) => drop(process_state.send_replace(ProcessState::Paused)),
                    Ok(WaitStatus::Continued(_)) => drop(process_state.send_replace(ProcessState::Running)),
                    Ok(status) => match describe_exit(status) {
                        Some(how) => {
                            process_state.send_replace(ProcessState::Exited(how));
                            return false;
                        }
                        None => return true,
                    },
                    Err(Errno::EINTR) => {}
                    Err(error) => {
                        process_state.send_replace(ProcessState::Exited(format!("was lost ({error})")));
                        return false;
                    }
                }
            }
        });
        if !self.is_closed {
            #[cfg(target_os = "linux")]
            orphans::reap(&self.live);
        }
    }
}

fn describe_exit(status: WaitStatus) -> Option<String> {
    match status {
        WaitStatus::Exited(_, code) => Some(format!("exited with status {code}")),
        WaitStatus::Signaled(_, signal, _) => Some(format!("was killed by {signal}")),
        WaitStatus::StillAlive | WaitStatus::Stopped(..) | WaitStatus::Continued(_) => None,
        #[cfg(target_os = "linux")]
        WaitStatus::PtraceEvent(..) | WaitStatus::PtraceSyscall(_) => None,
    }
}

impl Process {
    pub(crate) fn process_state(&self) -> watch::Receiver<ProcessState> {
        self.process_state.clone()
    }

    /// Lowers the priority of the process and its children, as `nice -n steps` would.
    pub(crate) fn lower_priority(&self, steps: i32) -> io::Result<()> {
        let own = rustix::process::getpriority_process(None)?;
        let group = rustix::process::Pid::from_raw(self.pid.as_raw()).ok_or(io::ErrorKind::InvalidInput)?;
        // As with a signal, the lock keeps the id from being used again.
        with(&self.table, |table| {
            if table.live.contains_key(&self.pid) {
                rustix::process::setpriority_pgrp(Some(group), own + steps)?;
            }
            Ok(())
        })
    }

    /// Sends a signal. Returns `false` if the process has ended.
    pub(crate) fn signal(&self, signal: Signal) -> bool {
        // The process cannot be waited for while the table is locked, so its id still refers to the same
        // process.
        with(&self.table, |table| table.live.contains_key(&self.pid) && kill(self.pid, signal).is_ok())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        with(&self.table, |table| {
            let Some(process_state) = table.live.remove(&self.pid) else { return };
            let _already_gone = kill(self.pid, Signal::SIGKILL);
            let how = loop {
                match waitpid(self.pid, None) {
                    Ok(status) => match describe_exit(status) {
                        Some(how) => break how,
                        None => continue,
                    },
                    Err(Errno::EINTR) => continue,
                    Err(error) => break format!("was lost ({error})"),
                }
            };
            process_state.send_replace(ProcessState::Exited(how));
        });
    }
}

/// Makes this process inherit the processes that killed nodes leave behind, so that it can wait for them.
/// Other child processes must stay in its process group. This works on Linux; on other systems the first
/// process of the system inherits them.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    orphans::adopt()?;
    Ok(())
}

/// Waits until this process has no child processes left. At the deadline the remaining ones are killed.
/// Does nothing on systems other than Linux, or if [`adopt_orphans`] was not called.
pub async fn wait_for_orphans(deadline: tokio::time::Instant) {
    #[cfg(target_os = "linux")]
    orphans::wait(deadline).await;
    #[cfg(not(target_os = "linux"))]
    let _unused = deadline;
}

#[cfg(target_os = "linux")]
mod orphans {
    use std::collections::BTreeMap;
    use std::io;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use nix::errno::Errno;
    use nix::sys::signal::{Signal, kill};
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
    use nix::unistd::{Pid, getpgid, getpgrp};

    /// Whether this process inherits orphaned processes. The kernel keeps this setting for each process.
    static ADOPTING: AtomicBool = AtomicBool::new(false);

    pub(super) fn adopt() -> io::Result<()> {
        nix::sys::prctl::set_child_subreaper(true)?;
        ADOPTING.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for the child processes that have ended, except for the nodes in `known`, and for those of this process
    /// group. Other code has started these, such as the builder of an image, and needs their exit status.
    pub(super) fn reap<T>(known: &BTreeMap<Pid, T>) {
        if !ADOPTING.load(Ordering::Relaxed) {
            return;
        }
        for pid in children() {
            if !known.contains_key(&pid) && getpgid(Some(pid)) != Ok(getpgrp()) {
                // The exit status of an orphan is not needed.
                let _status = waitpid(pid, Some(WaitPidFlag::WNOHANG));
            }
        }
    }

    /// Waits for all child processes that have ended. Returns `true` if none is left.
    fn reap_all() -> bool {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => return false,
                Ok(_) | Err(Errno::EINTR) => {}
                Err(_) => return true,
            }
        }
    }

    pub(super) async fn wait(deadline: tokio::time::Instant) {
        if !ADOPTING.load(Ordering::Relaxed) {
            return;
        }
        while !reap_all() {
            if tokio::time::Instant::now() >= deadline {
                for pid in children() {
                    let _already_gone = kill(pid, Signal::SIGKILL);
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn children() -> Vec<Pid> {
        let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let texts = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
        let pids = texts.flat_map(|text| {
            text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<i32>>()
        });
        pids.map(Pid::from_raw).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn wait_for_state(process: &Process, condition: impl Fn(&ProcessState) -> bool) -> ProcessState {
        let mut process_state = process.process_state();
        let reached = tokio::time::timeout(Duration::from_secs(30), process_state.wait_for(condition)).await;
        reached
            .expect("the process reaches the state within 30 s")
            .expect("the process is still watched")
            .clone()
    }

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn exit_status_is_reported() {
        let processes = Processes::new().unwrap();
        let process = processes.spawn(&mut shell("exit 7")).unwrap();
        let process_state =
            wait_for_state(&process, |process_state| matches!(process_state, ProcessState::Exited(_))).await;
        assert_eq!(process_state, ProcessState::Exited("exited with status 7".into()));
        assert!(!process.signal(Signal::SIGTERM));
    }

    #[tokio::test]
    async fn stopped_process_is_reported_as_paused_until_resumed() {
        let processes = Processes::new().unwrap();
        let process = processes.spawn(&mut shell("read line")).unwrap();
        assert!(process.signal(Signal::SIGSTOP));
        wait_for_state(&process, |process_state| *process_state == ProcessState::Paused).await;
        assert!(process.signal(Signal::SIGCONT));
        wait_for_state(&process, |process_state| *process_state == ProcessState::Running).await;
    }

    #[tokio::test]
    async fn lower_priority_reaches_only_that_process() {
        use rustix::process::getpriority_process;
        const LOWEST: i32 = 19;
        let priority_of =
            |process: &Process| getpriority_process(rustix::process::Pid::from_raw(process.pid.as_raw()));
        let own = getpriority_process(None).unwrap();
        let processes = Processes::new().unwrap();
        let [lowered, other] = [(); 2].map(|()| processes.spawn(&mut shell("read line")).unwrap());
        lowered.lower_priority(3).unwrap();
        assert_eq!(priority_of(&lowered), Ok(LOWEST.min(own + 3)));
        assert_eq!(priority_of(&other), Ok(own));
    }

    #[tokio::test]
    async fn dropped_process_is_killed() {
        let processes = Processes::new().unwrap();
        let process = processes.spawn(&mut shell("trap '' TERM; while :; do read line; done")).unwrap();
        let pid = process.pid;
        drop(process);
        assert_eq!(kill(pid, None), Err(Errno::ESRCH));
    }

    #[tokio::test]
    async fn unknown_command_is_an_error() {
        let processes = Processes::new().unwrap();
        assert!(processes.spawn(&mut Command::new("/nonexistent/skein")).is_err());
    }
}
