//! Runs commands in a running Machine.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use fly_toml::split_words;
use serde::{Deserialize, Serialize};
use skein_machine::privileged::Author;
use skein_machine::{Exec, Executed, MAX_EXEC_TIMEOUT};

use super::create::author;
use super::owner::TargetMachine;
use crate::ApiState;
use crate::auth::Caller;
use crate::body::{JsonBody, ok};
use crate::error::ApiError;

/// The request of `exec`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct MachineExec {
    /// The older form of `command`: a line that is split into words as flyctl does.
    cmd: String,
    command: Vec<String>,
    stdin: String,
    /// The timeout in seconds; 0 means the greatest timeout.
    timeout: u64,
    container: String,
}

#[derive(Debug, Serialize)]
struct ExecResponse {
    exit_code: i32,
    exit_signal: i32,
    stdout: String,
    stderr: String,
    /// Whether `stdout` is only the beginning of the output. This member and the next are extensions of Skein.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stdout_truncated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stderr_truncated: bool,
}

impl MachineExec {
    fn parse(self, author: Author) -> Result<Exec, ApiError> {
        let bad = |text: String| ApiError::bad_request(text);
        if !self.container.is_empty() {
            return Err(bad("container: Machines here have none; leave it out".into()));
        }
        let command = match (self.command.is_empty(), self.cmd.is_empty()) {
            (false, true) => self.command,
            (true, false) => split_words(&self.cmd).map_err(|error| bad(format!("cmd: {error}")))?,
            (true, true) => return Err(bad("command is needed: a list of words".into())),
            (false, false) => return Err(bad("both cmd and command are given; leave cmd out".into())),
        };
        let timeout = match self.timeout {
            0 => MAX_EXEC_TIMEOUT,
            seconds => Duration::from_secs(seconds),
        };
        if timeout > MAX_EXEC_TIMEOUT {
            return Err(bad(format!("timeout is at most {} seconds", MAX_EXEC_TIMEOUT.as_secs())));
        }
        Ok(Exec { command, stdin: self.stdin.into_bytes(), timeout, author })
    }
}

impl From<Executed> for ExecResponse {
    fn from(executed: Executed) -> Self {
        let Executed { exit, stdout, stderr, stdout_truncated, stderr_truncated } = executed;
        let (exit_code, exit_signal) = (exit.shell_code(), exit.signal().unwrap_or(0));
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let (stdout, stderr) = (text(stdout), text(stderr));
        Self { exit_code, exit_signal, stdout, stderr, stdout_truncated, stderr_truncated }
    }
}

pub(super) async fn exec(
    State(state): State<ApiState>,
    caller: Caller,
    target: TargetMachine,
    JsonBody(body): JsonBody<MachineExec>,
) -> Result<Response, ApiError> {
    // No lease is checked: a command does not change the Machine's configuration, and clients send no nonce here, even
    // if they hold the lease.
    let output = state.node().machines.exec(target.id, body.parse(author(caller))?).await?;
    Ok(ok(&ExecResponse::from(output)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: serde_json::Value) -> Result<Exec, ApiError> {
        serde_json::from_value::<MachineExec>(body).unwrap().parse(Author::Operator)
    }

    #[test]
    fn command_is_a_list_or_a_line_and_ambiguous_requests_are_refused() {
        let words = |body| parse(body).unwrap().command;
        assert_eq!(words(serde_json::json!({"command": ["ls", "a b"]})), ["ls", "a b"]);
        assert_eq!(words(serde_json::json!({"cmd": "ls 'a b' $HOME"})), ["ls", "a b", "$HOME"]);
        assert_eq!(parse(serde_json::json!({"cmd": "ls", "timeout": 5})).unwrap().timeout.as_secs(), 5);
        assert_eq!(parse(serde_json::json!({"cmd": "ls"})).unwrap().timeout, MAX_EXEC_TIMEOUT);
        for bad in [
            serde_json::json!({}),
            serde_json::json!({"cmd": "ls", "command": ["ls"]}),
            serde_json::json!({"cmd": "ls 'a"}),
            serde_json::json!({"cmd": "ls", "timeout": 61}),
            serde_json::json!({"cmd": "ls", "container": "x"}),
        ] {
            assert!(parse(bad.clone()).is_err(), "{bad}");
        }
    }
}
