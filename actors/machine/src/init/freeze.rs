//! Stops the processes of a Machine, which keep their memory: by the freezer of its control group, which they can't
//! notice, or else by signals.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use skein_clock as clock;

use super::descendants::{self, ObservedProcess, Process};

/// The number of consecutive scans that must find all processes stopped. During the first scan, a process
/// that was stopped late may have resumed a process that was scanned early. During the second scan, no
/// process runs that could do that.
const STOPPED_SCANS: u32 = 2;

/// The first and the longest pause between two looks at processes that are told to stop.
const FIRST_PAUSE: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// After this time, a process that is neither frozen nor runnable counts as waiting in the kernel.
const KERNEL_WAIT: Duration = Duration::from_millis(100);

/// The freezer of a Machine's control group (`cgroup.freeze` in the kernel's `cgroup-v2.rst`).
#[derive(Debug)]
pub(super) struct GroupFreezer {
    freeze: File,
    events: File,
    is_frozen: bool,
}

impl GroupFreezer {
    /// `None` before Linux 5.2. A group that an earlier run has left frozen is thawed.
    pub(super) fn open(group: &Path) -> io::Result<Option<Self>> {
        let freeze = match File::options().write(true).open(group.join("cgroup.freeze")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            freeze => freeze?,
        };
        let mut freezer = Self { freeze, events: File::open(group.join("cgroup.events"))?, is_frozen: true };
        freezer.thaw()?;
        Ok(Some(freezer))
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// Returns whether no process runs. If some still do after `timeout`, all are thawed.
    pub(super) fn freeze(&mut self, timeout: Duration) -> io::Result<bool> {
        let began = clock::now();
        self.freeze.write_all_at(b"1", 0)?;
        self.is_frozen = true;
        let mut pause = FIRST_PAUSE;
        loop {
            let mut events = [0; 256];
            let length = self.events.read_at(&mut events, 0)?;
            let waited = clock::now() - began;
            // A process that waits for a frozen FUSE daemon stays in the kernel, and freezes before it leaves that.
            let all_wait =
                || descendants::descendants_of(Pid::this()).iter().all(|process| process.state != 'R');
            if events[..length].split(|byte| *byte == b'\n').any(|line| line == b"frozen 1")
                || (waited >= KERNEL_WAIT && all_wait())
            {
                return Ok(true);
            }
            if waited >= timeout {
                return self.thaw().map(|()| false);
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    pub(super) fn thaw(&mut self) -> io::Result<()> {
        if self.is_frozen {
            self.freeze.write_all_at(b"0", 0)?;
            self.is_frozen = false;
        }
        Ok(())
    }
}

/// The processes that were stopped by signals, parents before their children.
#[derive(Debug, Default)]
pub(super) struct Frozen(Vec<Process>);

impl Frozen {
    /// Sends SIGSTOP to all descendants until none of them runs. `None` if some still run after `timeout`:
    /// then all are resumed.
    pub(super) fn freeze_all(timeout: Duration) -> Option<Self> {
        let began = clock::now();
        let mut frozen = Self::default();
        let mut stopped_scans = 0;
        let mut pause = FIRST_PAUSE;
        loop {
            let next = frozen.next_to_stop(&descendants::descendants_of(Pid::this()));
            stopped_scans = if next.is_empty() { stopped_scans + 1 } else { 0 };
            if stopped_scans == STOPPED_SCANS {
                return Some(frozen);
            }
            for process in next {
                // This fails if the process has ended, or if this user may not send it signals. In the second
                // case the process keeps running until the timeout.
                if descendants::signal(process, Signal::SIGSTOP).is_ok() && !frozen.0.contains(&process) {
                    frozen.0.push(process);
                    pause = FIRST_PAUSE;
                }
            }
            if clock::now() - began >= timeout {
                frozen.thaw();
                return None;
            }
            if stopped_scans == 0 {
                std::thread::sleep(pause);
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        }
    }

    /// The processes that run while their parents do not. `su` and `runuser` stop themselves when they see their child
    /// stop, and would do so after the thaw.
    fn next_to_stop(&self, observed: &[ObservedProcess]) -> Vec<Process> {
        let known: BTreeSet<&Process> = self.0.iter().collect();
        let is_running = |observed: &&ObservedProcess| match observed.state {
            'T' | 't' => false,
            // The process hangs in the kernel, as during a vfork whose child is stopped, or only its first
            // thread has ended. If it got SIGSTOP, it stops before it runs code of its own.
            'D' | 'Z' | 'X' => !known.contains(&observed.process),
            _ => true,
        };
        let running: Vec<_> = observed.iter().filter(is_running).collect();
        let pids: BTreeSet<Pid> = running.iter().map(|observed| observed.process.pid()).collect();
        running
            .iter()
            .filter(|observed| !pids.contains(&observed.parent()))
            .map(|observed| observed.process)
            .collect()
    }

    /// Resumes the processes. Children go first, so that a shell finds none of its jobs stopped.
    pub(super) fn thaw(self) {
        for process in self.0.into_iter().rev() {
            // Fails if the process was killed in the meantime.
            let _ = descendants::signal(process, Signal::SIGCONT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_that_are_stopped_or_hang_in_the_kernel_are_not_waited_for() {
        let observed = |pid: i32, state: char| ObservedProcess::for_test(pid, state);
        let first_scan =
            [observed(1, 'S'), observed(2, 'T'), observed(3, 'D'), observed(4, 'R'), observed(5, 'Z')];
        let running = Frozen::default().next_to_stop(&first_scan);
        assert_eq!(
            running,
            [first_scan[0], first_scan[2], first_scan[3], first_scan[4]].map(|observed| observed.process)
        );
        let frozen = Frozen(running);
        let second_scan =
            [observed(1, 'T'), observed(2, 'T'), observed(3, 'D'), observed(4, 'R'), observed(5, 'Z')];
        assert_eq!(
            frozen.next_to_stop(&second_scan),
            [second_scan[3].process],
            "a process that still runs is signalled again"
        );
        let third_scan = [second_scan[0], observed(6, 'T'), observed(7, 'S')];
        assert_eq!(frozen.next_to_stop(&third_scan), [third_scan[2].process], "a new process is found");
    }

    #[test]
    fn child_is_stopped_only_after_its_parent_has_stopped() {
        let family = |parent_state| {
            [ObservedProcess::for_test(1, parent_state), ObservedProcess::for_test(2, 'S').with_parent(1)]
        };
        let [parent, child] = family('S').map(|observed| observed.process);
        assert_eq!(Frozen::default().next_to_stop(&family('S')), [parent]);
        assert_eq!(Frozen(vec![parent]).next_to_stop(&family('R')), [parent], "the signal is on its way");
        assert_eq!(Frozen(vec![parent]).next_to_stop(&family('T')), [child]);
    }
}
