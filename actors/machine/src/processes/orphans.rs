//! Kills the processes of Machines whose machine-init (the parent of a Machine's processes) was killed.
//!
//! The children of a machine-init die with it (a parent-death signal), but the processes that they started
//! get another parent. They are found by the Machine's id in the environment with which they were started,
//! which the kernel shows in `/proc`.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skein_model::MachineId;

use super::listing::processes_of;

/// How long processes may take to end after SIGKILL, which they do not see while they hang in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Kills every process of these Machines until none is left, and returns how many there were. Blocks.
pub(crate) fn kill_all(machines: &BTreeSet<MachineId>) -> usize {
    let mut killed = BTreeSet::new();
    let mut waited = Duration::ZERO;
    let mut pause = Duration::from_millis(1);
    while !machines.is_empty() && waited < KILL_TIMEOUT {
        let found = processes_of(machines);
        if found.is_empty() {
            break;
        }
        for pid in found {
            // Fails if the process has ended by itself.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            killed.insert(pid);
        }
        std::thread::sleep(pause);
        waited += pause;
        pause = (pause * 2).min(Duration::from_millis(50));
    }
    killed.len()
}
