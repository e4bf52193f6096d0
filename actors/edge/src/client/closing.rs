//! Why the edge ends a client's HTTP connection.

use tokio_util::sync::CancellationToken;

use crate::client::connection::Connection;
use crate::shared::client_timeouts::Phase;
use crate::shared::http2;

/// The reason why the edge ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// The edge stops.
    Stopped,
    /// A drain closes the connection after the current requests.
    Drain,
    /// The client exceeded a timeout.
    Timeout(Phase),
}

/// Waits for a reason to end the connection. `draining` completes when a drain asks the connection to end. Without
/// `limits_heads`, received bytes do not count as the beginning of a head.
pub(super) async fn close_reason(
    connection: &Connection,
    stopped: &CancellationToken,
    draining: impl Future<Output = ()>,
    limits_heads: bool,
) -> CloseReason {
    tokio::select! {
        biased;
        () = stopped.cancelled() => CloseReason::Stopped,
        () = draining => CloseReason::Drain,
        phase = connection.timeouts.until_overdue(connection.limits(limits_heads)) => CloseReason::Timeout(phase),
    }
}

/// Waits until the connection must end even if a request is being served.
pub(super) async fn forced_close(connection: &Connection, stopped: &CancellationToken) {
    tokio::select! {
        () = stopped.cancelled() => {}
        () = connection.guard.epoch().close_all.cancelled() => {}
    }
}

/// Records the error with which hyper has ended a connection.
pub(super) fn report(connection: &Connection, error: &hyper::Error) {
    let fault = http2::fault(error);
    if error.is_parse() || fault.is_some() || connection.repeats_length() {
        connection.on_malformed(error, fault);
    } else {
        tracing::debug!(client = %connection.addresses.client, %error, "connection ended");
    }
}
