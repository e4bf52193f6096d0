//! The signals that end a command in the foreground.

use std::process::ExitCode;

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Why the testbed or another command in the foreground ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// `skein down` was called, or the waiting parent process is gone.
    Requested,
    Signal(u8),
    /// The app did not start. The cluster kept running for inspection until it was stopped.
    Failed,
}

impl End {
    /// Ctrl-C.
    pub(crate) const INTERRUPTED: Self = Self::Signal(2);

    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Requested => 0,
            Self::Signal(number) => 128 + number,
            Self::Failed => 1,
        }
    }
}

impl From<End> for ExitCode {
    fn from(end: End) -> Self {
        end.code().into()
    }
}

/// The signals that end a command. Without a handler, they would end the process before it has cleaned up.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let signal = |kind| signal(kind).context("listen for signals");
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    pub(crate) async fn next(&mut self) -> End {
        tokio::select! {
            _ = self.interrupt.recv() => End::INTERRUPTED,
            _ = self.terminate.recv() => End::Signal(15),
            _ = self.hangup.recv() => End::Signal(1),
        }
    }
}
