//! The signals that end a command in the foreground.

use std::process::ExitCode;

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Why the testbed or another command in the foreground ended.
pub(crate) enum End {
    /// `skein down` was called, or the waiting parent process is gone.
    Requested,
    Signal(u8),
    /// The app did not start. The cluster kept running for inspection until it was stopped.
    Failed,
}

impl From<End> for ExitCode {
    fn from(end: End) -> Self {
        match end {
            End::Requested => Self::SUCCESS,
            End::Signal(number) => Self::from(128 + number),
            End::Failed => Self::FAILURE,
        }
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
            _ = self.interrupt.recv() => End::Signal(2),
            _ = self.terminate.recv() => End::Signal(15),
            _ = self.hangup.recv() => End::Signal(1),
        }
    }
}
