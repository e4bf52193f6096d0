//! The inputs of the lifecycle, and the desired state.

use std::time::Duration;

use super::settings::Settings;
use crate::restart::Exit;

/// The state that a Machine has to reach. It is persisted, so it survives a restart of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Desired {
    /// Its process runs.
    Started,
    /// Its process is suspended. If that process is lost, the Machine counts as stopped.
    Suspended,
    /// It has no process.
    Stopped,
    /// It does not exist.
    Destroyed,
}

/// How a Machine is stopped. Settings that are `None` come from its configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StopOptions {
    /// The stop signal, as a number (2 for SIGINT).
    pub signal: Option<i32>,
    /// If the process still runs this long after the stop signal, it gets SIGTERM and then SIGKILL.
    pub timeout: Option<Duration>,
    /// How long to wait for requests in flight to finish before the stop signal is sent, if longer than `timeout`.
    pub drain: Option<Duration>,
    /// Sends SIGKILL at once.
    pub force: bool,
}

/// An input of the lifecycle state machine: a command, or an event of a run.
///
/// A run lasts from the start of the Machine's process to its exit. The `u64` in an event is the number of its run, so
/// that late events of an earlier run can be ignored.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Start the Machine: on an API call or autostart, after its creation, or after a restart of its node.
    Start(Source),
    Stop(Source, StopOptions),
    /// Stop the Machine and start it again.
    Restart(StopOptions),
    Suspend(Source),
    /// Take over the process of a suspended Machine after a restart of the node, if the process still exists.
    Reclaim,
    /// Take over the process of a Machine that was being stopped when the node ended, and stop it.
    FinishStop,
    /// Apply a new configuration.
    Update {
        /// The settings from the new configuration.
        settings: Settings,
        /// Whether to start the Machine after the update.
        launch: bool,
        /// As [`StopOptions::drain`].
        drain: Option<Duration>,
    },
    Destroy {
        /// Whether to kill a running process. If false, the command is refused for a running Machine.
        force: bool,
    },
    /// Send the process a signal.
    Signal(i32),
    /// The process has started, or was resumed.
    ProcessStarted(u64),
    /// The process accepts connections (`Ok`), or it did not begin to accept them in time (`Err`, with the reason).
    ListenResult(u64, Result<(), String>),
    Suspended(u64),
    /// Suspending failed for at least one process, so the others were resumed.
    SuspendFailed(u64),
    /// The process could not be started, and another try would not help.
    LaunchFailed(u64, String),
    /// The process has ended, and all its descendants are gone. The `String` is the reason for the exit, taken
    /// from the process's stderr; it may be empty.
    Ended(u64, Exit, String),
    /// The process is lost, and its exit status is unknown. Either `skein machine-init`, which owns the process, ended
    /// without reporting an exit, or the node restarted and found no process to take over.
    Lost(u64),
    /// No request is in flight.
    Idle(u64),
    /// The node shuts down. The Machine is stopped, and keeps its desired state.
    NodeShutdown,
    /// Time has passed.
    Tick,
}

/// The origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A call of the API.
    User,
    /// Autostart or autostop.
    Proxy,
    /// The node itself.
    Node,
}
