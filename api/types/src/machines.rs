//! The JSON types of calls about Machines. A Machine itself is a [`skein_model::machine::MachineJson`].

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::VersionId;
use skein_model::machine::{GoDuration, MachineConfig, MachineState};

/// A header of a list of Machines that may be incomplete. It has the names of the nodes whose Machines are unknown,
/// separated by commas.
pub const UNKNOWN_NODES: &str = "skein-unknown-nodes";
/// The `host_status` of a Machine or a volume whose node does not answer.
pub const UNREACHABLE: &str = "unreachable";

/// The request `CreateMachineRequest` of the Machines API.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateMachine {
    pub name: Option<String>,
    pub region: Option<String>,
    pub config: Option<MachineConfig>,
    pub skip_launch: bool,
    pub skip_service_registration: bool,
    pub lease_ttl: Option<u64>,
    /// The user that the Machine's processes run as. An extension of Skein, and only for operators.
    pub user: Option<String>,
    pub lsvd: bool,
    /// The id that a release has chosen. Other callers cannot choose one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skein_id: Option<skein_model::MachineId>,
}

/// The request that gives a Machine a new configuration.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateMachine {
    pub config: Option<MachineConfig>,
    pub region: Option<String>,
    pub skip_launch: bool,
    pub current_version: Option<String>,
    /// The user that the Machine's processes run as. Only an operator may change it.
    pub user: Option<String>,
    pub name: Option<String>,
    pub lease_ttl: Option<u64>,
    pub skip_service_registration: bool,
    /// Requests a volume that is kept in object storage (Fly.io's LSVD). Not supported: `true` is refused.
    pub lsvd: bool,
    /// The time that a release gives requests in flight. It is ignored for other callers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skein_drain: Option<GoDuration>,
}

/// The request that stops or restarts a Machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StopMachine {
    pub signal: Option<Signal>,
    pub timeout: Option<GoDuration>,
    /// The time that a release gives requests in flight. It is ignored for other callers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skein_drain: Option<GoDuration>,
}

/// A signal by name or number: the `kill` call of fly-go sends the number 9.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Signal {
    /// Such as 9.
    Number(u8),
    /// Such as `SIGKILL`.
    Name(String),
}

/// The request that sends a signal to a Machine's process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SendSignal {
    pub signal: Signal,
}

/// The request of `exec`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineExec {
    /// The older form of `command`: a line that is split into words as flyctl does.
    pub cmd: String,
    pub command: Vec<String>,
    pub stdin: String,
    /// The timeout in seconds; 0 means the greatest timeout.
    pub timeout: u64,
    pub container: String,
}

/// The result of `exec`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExecResponse {
    pub exit_code: i32,
    pub exit_signal: i32,
    pub stdout: String,
    pub stderr: String,
    /// Whether `stdout` is only the beginning of the output. This field and the next are extensions of Skein.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdout_truncated: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stderr_truncated: bool,
}

/// The state that a Machine has reached.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WaitResponse {
    pub ok: bool,
    pub state: MachineState,
    pub version: VersionId,
    pub event_id: String,
}

impl StopMachine {
    /// The requested signal. `None` means the signal in the Machine's configuration.
    pub fn signal(&self) -> Option<String> {
        self.signal.clone().map(Signal::text).filter(|signal| !signal.is_empty())
    }

    /// How long the process has to exit after the stop signal, before it gets SIGTERM and then SIGKILL. `None` means
    /// the timeout in the Machine's configuration. Go clients send `0s` for an unset field, so zero becomes `None`.
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout.map(|timeout| timeout.0).filter(|timeout| !timeout.is_zero())
    }
}

impl Signal {
    /// The name, or the number in decimal digits.
    pub fn text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Name(name) => name,
        }
    }
}
