//! `skein machines exec`: runs a command in a running Machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use fly_toml::split_words;
use skein_api_types::machines::{ExecResponse, MachineExec};
use skein_machine::MAX_EXEC_OUTPUT;
use skein_model::machine::GoDuration;

use super::list::app_of;
use crate::app_arg::OptionalApp;
use crate::ctx::Ctx;
use crate::{out, period};

/// The arguments of `skein machines exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// The Machine's id
    id: String,
    #[command(flatten)]
    app: OptionalApp,
    /// The command's time limit, at most 60s; the command is killed after it
    #[arg(long, default_value = "60s", value_parser = period::duration)]
    timeout: GoDuration,
    /// The command's standard input
    #[arg(long, default_value = "", hide_default_value = true)]
    stdin: String,
    /// The command, as one argument
    #[arg(value_name = "LINE", conflicts_with = "command")]
    line: Option<String>,
    /// The command, word by word
    #[arg(last = true, required_unless_present = "line")]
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
    Some(format!(
        "the command wrote more than {limit} KiB to {outputs}; the rest is missing, and `skein ssh console -C` passes all"
    ))
}

/// Runs `skein machines exec`. Returns the command's exit code, or 0 with `--json` if the command ran.
pub(crate) async fn exec(args: ExecArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let ExecArgs { id, app, timeout, stdin, line, command } = args;
    let command = line.as_deref().map_or(Ok(command), split_words)?;
    let client = ctx.client()?;
    let app = app_of(&client, &id, app.name()?.as_ref()).await?;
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
