//! The steps that a run goes through within a state of the Machine.

use std::time::{Duration, Instant};

/// The next step after the run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterRun {
    Stop,
    Start,
    Destroy,
}

/// The step that a run has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    NoRun,
    /// There is no run. The next run starts at that time.
    Backoff(Instant),
    /// The process starts or runs.
    Running,
    /// Before a suspension: requests in flight may end until that time.
    DrainingToSuspend {
        until: Instant,
    },
    /// The suspension was ordered. `then_resume` if a start was asked for after that.
    Suspending {
        then_resume: bool,
    },
    Suspended,
    /// The resumption was ordered.
    Resuming,
    /// Before a stop: requests in flight may end until that time. Then the process gets `signal`.
    Draining {
        until: Instant,
        signal: i32,
        timeout: Duration,
    },
    /// The process got the first signal.
    Signalled {
        until: Instant,
    },
    /// The process got SIGTERM.
    Terminated {
        until: Instant,
    },
    /// All processes got SIGKILL.
    Killed,
}

impl Phase {
    /// Whether the run is being stopped.
    pub(super) fn is_ending(self) -> bool {
        match self {
            Self::Draining { .. } | Self::Signalled { .. } | Self::Terminated { .. } | Self::Killed => true,
            Self::NoRun
            | Self::Backoff(_)
            | Self::Running
            | Self::DrainingToSuspend { .. }
            | Self::Suspending { .. }
            | Self::Suspended
            | Self::Resuming => false,
        }
    }
}
