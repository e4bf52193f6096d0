//! The errors of request and response bodies.

use bytes::Bytes;
use http_body::{Body as _, Frame};
use hyper::body::Incoming;

/// The reason why a body is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The client disconnected, violated the protocol, or sent no data for too long.
    #[error("the client's body ended too early")]
    Client,
    /// The Machine, or the node that sends the body over the backhaul, ended the body early.
    #[error("the Machine's body ended too early")]
    Upstream,
    /// The Machine sent no data for longer than the app's `idle_timeout`.
    #[error("the Machine sent nothing of the body within `idle_timeout`")]
    Idle,
    #[error("the body could not be compressed")]
    Encoder,
    #[error("the body could not be read from its file")]
    Spool,
    /// This reader is not the current one any more, for example because another attempt reads the body.
    #[error("another attempt took over")]
    Superseded,
}

/// Converts a frame of an HTTP/2 body, and reports an end without END_STREAM as the error `truncated`. Such a
/// stream was reset and the body is incomplete, but hyper treats a reset with NO_ERROR as a regular end.
pub(crate) fn check_end(
    frame: Option<Result<Frame<Bytes>, hyper::Error>>,
    incoming: &Incoming,
    truncated: BodyError,
) -> Option<Result<Frame<Bytes>, BodyError>> {
    match frame {
        None if !incoming.is_end_stream() => Some(Err(truncated)),
        frame => frame.map(|frame| frame.map_err(|_| truncated)),
    }
}
