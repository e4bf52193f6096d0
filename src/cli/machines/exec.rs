//! `skein machines exec`: runs a command in a running Machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use serde::{Deserialize, Serialize};
use skein_machine::MAX_EXEC_OUTPUT;
use skein_model::AppName;
use skein_model::machine::GoDuration;

use super::{app_of, path};
use crate::cli::ctx::Ctx;
use crate::cli::out;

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

#[derive(Debug, Serialize, Deserialize)]
struct ExecResponse {
    exit_code: i32,
    exit_signal: i32,
    stdout: String,
    stderr: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stdout_truncated: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stderr_truncated: bool,
}

impl ExecResponse {
    /// The message for users when a part of the output is missing.
    fn truncation_note(&self) -> Option<String> {
        let outputs = match (self.stdout_truncated, self.stderr_truncated) {
            (false, false) => return None,
            (true, false) => "stdout",
            (false, true) => "stderr",
            (true, true) => "stdout and to stderr",
        };
        let limit = MAX_EXEC_OUTPUT >> 10;
        Some(format!("the command wrote more than {limit} KiB to {outputs}; the rest is missing"))
    }
}

/// Runs `skein machines exec`. Returns the command's exit code, or 0 with `--json` if the command ran.
pub(crate) async fn exec(args: ExecArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let ExecArgs { id, app, timeout, stdin, command } = args;
    let client = ctx.client()?;
    let path = path(&app_of(&client, &id, app.as_ref()).await?, &id);
    // The API takes whole seconds, and 0 would mean its greatest timeout.
    let seconds = timeout.0.max(Duration::from_secs(1)).as_secs();
    let body = serde_json::json!({ "command": command, "stdin": stdin, "timeout": seconds });
    let response: ExecResponse =
        client.post(&format!("{path}/exec"), &body).await.with_context(|| format!("exec {id}"))?;
    let exit_code = if ctx.json {
        out::json(&response)?;
        ExitCode::SUCCESS
    } else {
        out::relay(response.stdout.as_bytes(), response.stderr.as_bytes())?;
        ExitCode::from(u8::try_from(response.exit_code).unwrap_or(1))
    };
    if let Some(note) = response.truncation_note() {
        out::note(&note);
    }
    Ok(exit_code)
}
