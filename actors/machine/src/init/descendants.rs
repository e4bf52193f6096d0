//! Finds and signals all descendants of this process.
//!
//! machine-init is a subreaper: a process whose parent has ended becomes its child, even in another session
//! or process group. So all processes of a Machine are its descendants.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// A process. The start time tells it from a later process with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Process {
    pid: i32,
    /// When it was started, in ticks of the kernel.
    started: u64,
}

impl Process {
    pub(super) fn pid(self) -> Pid {
        Pid::from_raw(self.pid)
    }

    pub(super) fn is_running(self) -> bool {
        ObservedProcess::read(self.pid)
            .is_some_and(|observed| observed.process == self && observed.state != 'Z')
    }

    /// The status of a process that has ended, until its parent has taken it.
    pub(super) fn unreaped_status(self) -> Option<ExitStatus> {
        let stat = procfs::process::Process::new(self.pid).ok()?.stat().ok()?;
        let is_zombie = stat.starttime == self.started && stat.state == 'Z';
        if is_zombie { stat.exit_code.map(ExitStatus::from_raw) } else { None }
    }
}

/// A process, with its state at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ObservedProcess {
    pub(super) process: Process,
    /// The letter of the kernel for the state; `T` means stopped.
    pub(super) state: char,
    parent: i32,
}

impl ObservedProcess {
    /// Returns `None` if the process has ended.
    fn of(process: &procfs::process::Process) -> Option<Self> {
        let stat = process.stat().ok()?;
        Some(Self {
            process: Process { pid: stat.pid, started: stat.starttime },
            state: stat.state,
            parent: stat.ppid,
        })
    }

    pub(super) fn is_child_of(&self, parent: Process) -> bool {
        self.parent == parent.pid
    }

    pub(super) fn parent(&self) -> Pid {
        Pid::from_raw(self.parent)
    }

    #[cfg(test)]
    pub(super) fn with_parent(self, parent: i32) -> Self {
        Self { parent, ..self }
    }

    #[cfg(test)]
    pub(super) fn for_test(pid: i32, state: char) -> Self {
        Self { process: Process { pid, started: 1 }, state, parent: 0 }
    }

    fn read(pid: i32) -> Option<Self> {
        Self::of(&procfs::process::Process::new(pid).ok()?)
    }
}

/// The descendants of `root`, parents before their children. A process that ends in the meantime may be
/// missing, or still be listed.
pub(super) fn descendants_of(root: Pid) -> Vec<ObservedProcess> {
    let mut children: BTreeMap<i32, Vec<ObservedProcess>> = BTreeMap::new();
    for process in procfs::process::all_processes().into_iter().flatten().flatten() {
        if let Some(observed) = ObservedProcess::of(&process) {
            children.entry(observed.parent).or_default().push(observed);
        }
    }
    let mut found = Vec::new();
    let mut next = vec![root.as_raw()];
    while let Some(parent) = next.pop() {
        // `remove`: each process is visited once, so a tree that changed while it was read ends too.
        for child in children.remove(&parent).unwrap_or_default() {
            found.push(child);
            next.push(child.process.pid);
        }
    }
    found
}

/// Signals a process, and never a later one with the same id.
///
/// # Errors
/// The error of the kernel, if the process has ended or belongs to another user.
pub(super) fn signal(process: Process, signal: Signal) -> io::Result<()> {
    #[allow(unsafe_code, reason = "the call takes no pointer")]
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, process.pid, 0) };
    if fd < 0 {
        let error = Errno::last();
        // The kernel or a sandbox may not have the call. Then the check and the signal are not atomic.
        let is_same_process = error != Errno::ESRCH
            && ObservedProcess::read(process.pid).map(|observed| observed.process) == Some(process);
        return if is_same_process {
            Ok(kill(Pid::from_raw(process.pid), signal)?)
        } else {
            Err(Errno::ESRCH.into())
        };
    }
    #[allow(unsafe_code, reason = "the kernel just gave the descriptor, which has no other owner")]
    let fd = unsafe { OwnedFd::from_raw_fd(fd as i32) };
    // From here on the descriptor refers to the process that has the id now, even if that ends.
    if ObservedProcess::read(process.pid).map(|observed| observed.process) != Some(process) {
        return Err(Errno::ESRCH.into());
    }
    let no_info = std::ptr::null::<libc::siginfo_t>();
    #[allow(unsafe_code, reason = "a null pointer means the usual origin of a signal")]
    let result =
        unsafe { libc::syscall(libc::SYS_pidfd_send_signal, fd.as_raw_fd(), signal as i32, no_info, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Leaves out the processes that have ended, or belong to another user.
pub(super) fn signal_all(processes: &[Process], number: Signal) {
    for process in processes {
        let _ = signal(*process, number);
    }
}

/// Kills all descendants of this process, and passes the ends of children to `reaped`. Returns whether all
/// are gone after `timeout`: a process that hangs in the kernel does not see SIGKILL.
pub(super) fn kill_all(timeout: Duration, mut reaped: impl FnMut(Pid, WaitStatus)) -> bool {
    let mut waited = Duration::ZERO;
    let mut pause = Duration::from_millis(1);
    loop {
        for observed in descendants_of(Pid::this()) {
            // Fails if the process has ended, or belongs to another user.
            let _ = signal(observed.process, Signal::SIGKILL);
        }
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => break,
                Ok(status) => {
                    if let Some(pid) = status.pid() {
                        reaped(pid, status);
                    }
                }
                Err(Errno::EINTR) => {}
                // ECHILD: no child is left, and so no descendant.
                Err(_) => return true,
            }
        }
        if waited >= timeout {
            return false;
        }
        std::thread::sleep(pause);
        waited += pause;
        pause = (pause * 2).min(Duration::from_millis(50));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_whose_name_is_cut_within_a_letter_is_found() {
        let observe = || {
            nix::sys::prctl::set_name(c"обработчик").unwrap();
            ObservedProcess::read(nix::unistd::gettid().as_raw())
        };
        assert_eq!(std::thread::spawn(observe).join().unwrap().map(|observed| observed.state), Some('R'));
    }

    #[test]
    fn process_name_may_contain_any_characters() {
        let observe = || {
            let read = || ObservedProcess::read(nix::unistd::gettid().as_raw()).unwrap();
            let expected = read();
            assert_eq!(expected.parent, nix::unistd::getppid().as_raw());
            for name in [c"sh", c"a) 9 (b", c"a b\n", c""] {
                nix::sys::prctl::set_name(name).unwrap();
                assert_eq!(read(), expected, "{name:?}");
            }
        };
        std::thread::spawn(observe).join().unwrap();
    }

    #[test]
    fn reused_pid_is_not_signalled() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let process = ObservedProcess::read(child.id() as i32).unwrap().process;
        let other = Process { started: process.started + 1, ..process };
        assert_eq!(signal(other, Signal::SIGKILL).unwrap_err().raw_os_error(), Some(libc::ESRCH));
        assert!(child.try_wait().unwrap().is_none());
        signal(process, Signal::SIGKILL).unwrap();
        child.wait().unwrap();
    }
}
