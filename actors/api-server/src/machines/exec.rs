//! Runs commands in a running Machine.

use std::time::Duration;

use axum::response::Response;
use fly_toml::split_words;
use skein_api_types::machines::{ExecResponse, MachineExec};
use skein_control::machines::LocalMachine;
use skein_machine::privileged::Author;
use skein_machine::{Exec, Executed, MAX_EXEC_TIMEOUT};

use crate::auth::Caller;
use crate::body::{JsonBody, ok};
use crate::error::ApiError;

fn requested_exec(body: MachineExec, author: Author) -> Result<Exec, ApiError> {
    let bad = |text: String| ApiError::bad_request(text);
    if !body.container.is_empty() {
        return Err(bad("container: Machines here have none; leave it out".into()));
    }
    let command = match (body.command.is_empty(), body.cmd.is_empty()) {
        (false, true) => body.command,
        (true, false) => split_words(&body.cmd).map_err(|error| bad(format!("cmd: {error}")))?,
        (true, true) => return Err(bad("command is needed: a list of words".into())),
        (false, false) => return Err(bad("both cmd and command are given; leave cmd out".into())),
    };
    let timeout = match body.timeout {
        0 => MAX_EXEC_TIMEOUT,
        seconds => Duration::from_secs(seconds),
    };
    if timeout > MAX_EXEC_TIMEOUT {
        return Err(bad(format!("timeout is at most {} seconds", MAX_EXEC_TIMEOUT.as_secs())));
    }
    Ok(Exec { command, stdin: body.stdin.into_bytes(), timeout, author })
}

fn response(executed: Executed) -> ExecResponse {
    let Executed { exit, stdout, stderr, stdout_truncated, stderr_truncated } = executed;
    let exit_code = exit.shell_code();
    let exit_signal = exit.signal().unwrap_or(0);
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let stdout = text(stdout);
    let stderr = text(stderr);
    ExecResponse { exit_code, exit_signal, stdout, stderr, stdout_truncated, stderr_truncated }
}

pub(super) async fn exec(
    caller: Caller,
    target: LocalMachine,
    JsonBody(body): JsonBody<MachineExec>,
) -> Result<Response, ApiError> {
    let output = target.exec(requested_exec(body, caller.author())?).await?;
    Ok(ok(&response(output)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: serde_json::Value) -> Result<Exec, ApiError> {
        requested_exec(serde_json::from_value(body).unwrap(), Author::Operator)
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
