//! `skein machines exec`: runs a command in a running Machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use skein_api_types::machines::{ExecResponse, MachineExec};
use skein_machine::MAX_EXEC_OUTPUT;
use skein_model::AppName;
use skein_model::machine::GoDuration;

use super::list::app_of;
use crate::ctx::Ctx;
use crate::out;

/// The arguments of `skein machines exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// The Machine's id
    id: String,
    /// The app [default: found by the Machine's id]
    #[arg(short, long)]
    app: Option<AppName>,
    /// The command's time limit, at most 60s; the command is killed after it
    #[arg(long, default_value = "60s")]
    timeout: GoDuration,
    /// The command's standard input
    #[arg(long, default_value = "", hide_default_value = true)]
    stdin: String,
    /// The command
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// The message for users when a part of the output is missing.
fn truncation_note(response: &ExecResponse) -> Option<String> {
    let outputs = match (response.stdout_truncated, response.stderr_truncated) {
        (false, false) => return None,
        (true, false) => "stdout",
        (false, true) => "stderr",
        (true, true) => "stdout and to stderr",
    };
    let limit = MAX_EXEC_OUTPUT >> 10;
    Some(format!("the command wrote more than {limit} KiB to {outputs}; the rest is missing"))
}

/// Runs `skein machines exec`. Returns the command's exit code, or 0 with `--json` if the command ran.
pub(crate) async fn exec(args: ExecArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let ExecArgs { id, app, timeout, stdin, command } = args;
    let client = ctx.client()?;
    let app = app_of(&client, &id, app.as_ref()).await?;
    // The API takes whole seconds, and 0 would mean its greatest timeout.
    let seconds = timeout.0.max(Duration::from_secs(1)).as_secs();
    let request = MachineExec { command, stdin, timeout: seconds, ..MachineExec::default() };
    let response = client.exec(&app, &id, &request).await.with_context(|| format!("exec {id}"))?;
    let exit_code = if ctx.json {
        out::json(&response)?;
        ExitCode::SUCCESS
    } else {
        out::relay(response.stdout.as_bytes(), response.stderr.as_bytes())?;
        ExitCode::from(u8::try_from(response.exit_code).unwrap_or(1))
    };
    if let Some(note) = truncation_note(&response) {
        out::note(&note);
    }
    Ok(exit_code)
}
