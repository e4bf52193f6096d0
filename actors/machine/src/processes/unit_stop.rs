//! What systemd runs to stop the unit for Machines, after their node has ended.

use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::ProcResult;
use procfs::process::{Process, all_processes};

use super::cgroups::is_in_units;

/// The hidden subcommand. Its argument is the name of the unit.
pub const SUBCOMMAND: &str = "stop-machines";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lets each machine-init carry out the stop sequence of its Machine, and waits for their ends.
pub fn stop_machines(unit: &str) -> ProcResult<()> {
    let is_init =
        |process: &Process| process.stat().is_ok_and(|stat| stat.comm == "machine-init" && stat.state != 'Z');
    let inits = || {
        let inits = all_processes()?.flatten().filter(is_init).map(|process| process.pid);
        ProcResult::Ok(inits.filter(|pid| is_in_units(*pid, unit)))
    };
    for pid in inits()? {
        match kill(Pid::from_raw(pid), Signal::SIGTERM) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => return Err(std::io::Error::from(error).into()),
        }
    }
    while inits()?.next().is_some() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
