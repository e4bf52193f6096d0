//! Why a call on a Machine is refused, with the status that the API answers.

use std::time::Duration;

use skein_images::ImageError;
use skein_model::MachineId;
use skein_model::machine::MachineState;

/// A refusal of a call on Machines. Its text is the API's `error`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MachineError {
    /// The caller named a Machine that this node does not have (404).
    #[error("machine not found")]
    NotFound(MachineId),
    /// The caller's configuration can't be run (400).
    #[error("invalid machine config: {0}")]
    Invalid(String),
    /// The caller gave an argument beside the configuration that is not valid, such as a signal (400).
    #[error("{0}")]
    Argument(String),
    /// The caller chose something that only the operator may choose (403).
    #[error(
        "{0} is for the cluster's operator to choose; leave it out, or use a token for the whole cluster"
    )]
    Denied(&'static str),
    /// The organization tried to control a process with more rights than its own (403).
    #[error(
        "this Machine runs as a user that the operator chose, so an organization can't {0}; use a token for the \
         whole cluster, or update the Machine, which then runs as uid 65534"
    )]
    MoreRights(&'static str),
    /// The node has `host_processes = false` (403).
    #[error(
        "on this node organizations run only images, and none of the server's programs; deploy a Dockerfile or an image"
    )]
    ImagesOnly,
    /// The Machine, its volume or its node is in a state that does not allow the caller's request (412).
    #[error("failed_precondition: {0}")]
    Precondition(String),
    /// The volume can't be destroyed, because a Machine has it or it is being copied (412).
    #[error("{0}")]
    VolumeInUse(String),
    /// The app has static egress addresses, and the Machine can't get any of them (412).
    #[error("{0}")]
    NoEgressAddress(String),
    /// The configuration changed since the caller read it (409).
    #[error("aborted: the machine's current version is {current}, not {asked}; read it again")]
    Version {
        /// The version now.
        current: String,
        /// The version that the caller named.
        asked: String,
    },
    /// The wanted state was not reached in time (408).
    #[error("deadline_exceeded: machine failed to reach desired state, {wanted}, currently {current}")]
    Deadline {
        /// The states that were waited for.
        wanted: String,
        /// The state at the end.
        current: MachineState,
    },
    /// The caller's command can't be run in a Machine (400).
    #[error("{0}")]
    Command(String),
    /// A command took too long and was killed (408).
    #[error("deadline_exceeded: the command did not end within {} s and was killed", .0.as_secs())]
    ExecDeadline(Duration),
    /// The wanted state will not be reached without another call (412).
    #[error("failed_precondition: machine can't reach state {wanted}, it is {current}: {why}")]
    Unreachable {
        /// The states that were waited for.
        wanted: String,
        current: MachineState,
        /// The reason: the last error of the Machine, if it has one.
        why: String,
    },
    /// The node can't carry out the call now. For example, it could not write its store, lacks file
    /// descriptors, or is shutting down (503).
    #[error("unavailable: {0}")]
    Unavailable(String),
}

impl From<ImageError> for MachineError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::DiskFull | ImageError::Unavailable(_) | ImageError::Unresolved(_) => {
                Self::Unavailable(error.to_string())
            }
            ImageError::NotFound(reason)
            | ImageError::Invalid(reason)
            | ImageError::Mismatch(reason)
            | ImageError::Denied(reason)
            | ImageError::InUse(reason) => Self::Invalid(reason),
        }
    }
}

impl MachineError {
    /// The HTTP status of the API's answer.
    pub fn status(&self) -> u16 {
        match self {
            Self::NotFound(_) => 404,
            Self::Invalid(_) | Self::Argument(_) | Self::Command(_) => 400,
            Self::Denied(_) | Self::MoreRights(_) | Self::ImagesOnly => 403,
            Self::Precondition(_)
            | Self::VolumeInUse(_)
            | Self::NoEgressAddress(_)
            | Self::Unreachable { .. } => 412,
            Self::Version { .. } => 409,
            Self::Deadline { .. } | Self::ExecDeadline(_) => 408,
            Self::Unavailable(_) => 503,
        }
    }
}
