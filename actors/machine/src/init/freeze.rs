//! Suspends a Machine: stops all descendants of this process, which keep their memory.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::descendants::{self, ObservedProcess, Process};

/// The number of consecutive scans that must find all processes stopped. During the first scan, a process
/// that was stopped late may have resumed a process that was scanned early. During the second scan, no
/// process runs that could do that.
const STOPPED_SCANS: u32 = 2;

/// The processes that were stopped, parents before their children.
#[derive(Debug, Default)]
pub(super) struct Frozen(Vec<Process>);

impl Frozen {
    /// Sends SIGSTOP to all descendants until none of them runs. `None` if some still run after `timeout`:
    /// then all are resumed.
    pub(super) fn freeze_all(timeout: Duration) -> Option<Self> {
        let mut frozen = Self::default();
        let mut stopped_scans = 0;
        let mut waited = Duration::ZERO;
        let mut pause = Duration::from_micros(100);
        loop {
            let running = frozen.still_running(&descendants::descendants_of(Pid::this()));
            stopped_scans = if running.is_empty() { stopped_scans + 1 } else { 0 };
            if stopped_scans == STOPPED_SCANS {
                return Some(frozen);
            }
            for process in running {
                // This fails if the process has ended, or if this user may not send it signals. In the second
                // case the process keeps running until the timeout.
                if descendants::signal(process, Signal::SIGSTOP).is_ok() && !frozen.0.contains(&process) {
                    frozen.0.push(process);
                }
            }
            if waited >= timeout {
                frozen.thaw();
                return None;
            }
            if stopped_scans == 0 {
                std::thread::sleep(pause);
                waited += pause;
                pause = (pause * 2).min(Duration::from_millis(20));
            }
        }
    }

    /// The processes that are not stopped.
    fn still_running(&self, observed: &[ObservedProcess]) -> Vec<Process> {
        let known: BTreeSet<&Process> = self.0.iter().collect();
        let is_running = |observed: &&ObservedProcess| match observed.state {
            'T' | 't' => false,
            // The process hangs in the kernel, as during a vfork whose child is stopped, or only its first
            // thread has ended. If it got SIGSTOP, it stops before it runs code of its own.
            'D' | 'Z' | 'X' => !known.contains(&observed.process),
            _ => true,
        };
        observed.iter().filter(is_running).map(|observed| observed.process).collect()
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
        let running = Frozen::default().still_running(&first_scan);
        assert_eq!(
            running,
            [first_scan[0], first_scan[2], first_scan[3], first_scan[4]].map(|observed| observed.process)
        );
        let frozen = Frozen(running);
        let second_scan =
            [observed(1, 'T'), observed(2, 'T'), observed(3, 'D'), observed(4, 'R'), observed(5, 'Z')];
        assert_eq!(
            frozen.still_running(&second_scan),
            [second_scan[3].process],
            "a process that still runs is signalled again"
        );
        let third_scan = [second_scan[0], observed(6, 'T'), observed(7, 'S')];
        assert_eq!(frozen.still_running(&third_scan), [third_scan[2].process], "a new process is found");
    }
}
