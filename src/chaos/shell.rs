//! Runs a scenario's command on this host, in a process of its own that outlives all processes of the command.
//!
//! It inherits those that leave their parent or their session, and ends them all: when the command has ended, at a
//! signal, and when its stdin is closed, which also happens if `skein chaos run` is killed.

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::Instant;

use crate::runtime;
use crate::signals::Signals;

pub(crate) const SUBCOMMAND: &str = "scenario-command";
/// The time between SIGTERM and SIGKILL, in which a load generator can print its summary.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn main() -> anyhow::Result<ExitCode> {
    let line = std::env::args_os().nth(2).context("the command is missing")?;
    skein_testbed::adopt_orphans().context("become the parent of the command's processes")?;
    runtime::single_thread()?.block_on(async {
        let mut signals = Signals::new()?;
        let mut stdin = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        let mut command = Command::new("sh");
        command.arg("-c").arg(line).stdin(Stdio::null()).stderr(io::stdout()).process_group(0);
        let mut child = command.spawn().context("run sh")?;
        let group = Pid::from_raw(child.id().context("invariant: it was not waited for")?.cast_signed());
        let status = tokio::select! {
            status = child.wait() => Some(status?),
            _ = stdin.read_u8() => None,
            _ = signals.next() => None,
        };
        let mut deadline = Instant::now();
        // The id of the group is valid as long as its leader was not waited for.
        if status.is_none() && killpg(group, Signal::SIGTERM).is_ok() {
            deadline += TERMINATION_TIMEOUT;
        }
        skein_testbed::wait_for_orphans(deadline).await;
        let code = status.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
        Ok(code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)))
    })
}
