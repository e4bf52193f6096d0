//! Describes the exit of a process, for people and as an event of the API.

use serde_json::{Value, json};

use crate::restart::Exit;

/// Describes an exit. `last_output` is the reason from the standard error of the process.
pub(super) fn describe(exit: Option<Exit>, last_output: &str) -> String {
    let detail = if last_output.is_empty() {
        "see its log".to_owned()
    } else {
        format!("it last wrote: {last_output}")
    };
    match exit {
        Some(Exit::Code(code)) => format!("its process exited with code {code}; {detail}"),
        Some(Exit::Signal(signal)) => format!("its process was killed by signal {signal}; {detail}"),
        Some(Exit::OutOfMemory) => format!("the kernel killed its process because memory ran out; {detail}"),
        None => "its machine-init ended without reporting an exit status".into(),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ExitContext {
    /// The Machine was being stopped, by a call or by the shutdown of its node.
    pub(super) requested_stop: bool,
    pub(super) restarting: bool,
    /// Restarts after unexpected exits within the last five minutes, including one that follows this exit.
    pub(super) restarts: u32,
}

/// The field `request` of an exit event in the Machines API.
pub(super) fn exit_event(exit: Option<Exit>, last_output: &str, context: ExitContext) -> Value {
    let ExitContext { requested_stop, restarting, restarts } = context;
    let failed = exit.is_none_or(|exit| !exit.is_success() && !requested_stop);
    let code = exit.map_or(-1, Exit::shell_code);
    let signal = exit.and_then(Exit::signal).unwrap_or(-1);
    json!({"restart_count": restarts, "exit_event": {
        "requested_stop": requested_stop, "restarting": restarting, "exit_code": code, "signal": signal,
        "guest_exit_code": code, "guest_signal": signal, "oom_killed": exit == Some(Exit::OutOfMemory),
        "error": if failed { describe(exit, last_output) } else { String::new() },
    }})
}
