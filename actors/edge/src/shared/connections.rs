//! The open connections of one connection handler.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::shared::drain::Drain;

/// The client connections that one thread serves. Threads share none of these fields, so that they do not contend
/// for their locks.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub(crate) tasks: TaskTracker,
    pub(crate) drain: Drain,
    /// Closes all connections at once. It is cancelled when their handler ends.
    pub(crate) force_close: CancellationToken,
}
