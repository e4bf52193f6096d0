//! Opens a shell in a Machine, by `skein ssh console`.

use std::process::Stdio;

use anyhow::{Context as _, bail};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use skein_model::{AppName, MachineId};
use tokio::process::Command;

use crate::ctx::Ctx;

/// Runs the shell on the terminal until it ends. Nothing else may read keys at that time.
///
/// # Errors
/// When the shell can't be opened. A shell that ends with an exit code other than 0 is no error.
pub(super) async fn run(ctx: &Ctx, app: &AppName, machine: MachineId) -> anyhow::Result<()> {
    let settings = tcgetattr(rustix::stdio::stdin()).context("read the settings of the terminal")?;
    // Declared before the process, so that it is dropped after it: a killed process can't restore the settings.
    let _restore = RestoreTerminal(settings);
    let mut command = Command::new(std::env::current_exe().context("find this binary")?);
    if let Some(cluster) = &ctx.cluster {
        command.args(["--cluster", cluster]);
    }
    command.args(["ssh", "console", "-a", app.as_str(), "--machine", &machine.to_string()]);
    let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().context("start the shell")?;
    let messages = child.wait_with_output().await.context("wait for the shell")?.stderr;
    match String::from_utf8_lossy(&messages).lines().find_map(|line| line.strip_prefix("error: ")) {
        Some(error) => bail!("{error}"),
        None => Ok(()),
    }
}

/// Restores the settings of the terminal when it is dropped.
struct RestoreTerminal(Termios);

impl Drop for RestoreTerminal {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &self.0);
    }
}
