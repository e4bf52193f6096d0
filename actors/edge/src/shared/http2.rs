//! The limits of HTTP/2 connections from clients, and the tasks of their streams.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::TokioTimer;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Limits of an HTTP/2 connection from a client. A connection uses at most `connection_window` bytes of
/// memory for requests, and `send_buffer` and two heads for each of its streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Http2Limits {
    /// The maximum number of concurrent requests: 100. Further requests are refused (REFUSED_STREAM).
    pub streams: u32,
    /// The maximum number of unread bytes of one request's body: 256 KiB.
    pub stream_window: u32,
    /// The maximum number of unread bytes of all request bodies together: 25 MiB, which is the sum of all
    /// stream windows. With a smaller window, bodies that apps read slowly would block the other streams.
    pub connection_window: u32,
    /// The maximum number of bytes of one response that are buffered for the client: 64 KiB.
    pub send_buffer: usize,
    /// How long a client may be silent before it gets a PING: 20 s.
    pub ping_after: Duration,
    /// How long the client may take to answer the PING: 20 s.
    pub ping_timeout: Duration,
    /// The maximum number of requests that the client resets before they are processed: 20. More of them end
    /// the connection (CVE-2023-44487).
    pub unseen_resets: usize,
    /// The maximum number of requests that are reset for protocol errors: 100. More of them end the
    /// connection.
    pub faulty_resets: usize,
}

impl Default for Http2Limits {
    fn default() -> Self {
        Self {
            streams: 100,
            stream_window: 256 << 10,
            connection_window: 100 * (256 << 10),
            send_buffer: 64 << 10,
            ping_after: Duration::from_secs(20),
            ping_timeout: Duration::from_secs(20),
            unseen_resets: 20,
            faulty_resets: 100,
        }
    }
}

impl Http2Limits {
    /// A connection builder with these limits, for heads of at most `max_head` bytes.
    pub(crate) fn server(&self, max_head: usize, streams: Streams) -> Builder<Streams> {
        let mut builder = Builder::new(streams);
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.streams)
            .max_header_list_size(u32::try_from(max_head).unwrap_or(u32::MAX))
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window)
            .max_send_buf_size(self.send_buffer)
            .keep_alive_interval(self.ping_after)
            .keep_alive_timeout(self.ping_timeout)
            .max_pending_accept_reset_streams(self.unseen_resets)
            .max_local_error_reset_streams(self.faulty_resets);
        builder
    }
}

/// Runs the tasks of a connection's streams, and stops them when the connection ends.
#[derive(Debug, Clone)]
pub(crate) struct Streams {
    tasks: TaskTracker,
    ended: CancellationToken,
}

impl Streams {
    /// Creates the executor, and a guard that stops its tasks when it is dropped.
    pub(crate) fn new() -> (Self, DropGuard) {
        let ended = CancellationToken::new();
        (Self { tasks: TaskTracker::new(), ended: ended.clone() }, ended.drop_guard())
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let ended = self.ended.clone();
        // Boxed: the task would keep room for it twice, and is copied several times before it runs.
        let stream = Box::pin(stream);
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = stream => {}
            }
        });
    }
}

/// Gives each value an allocation of its own. A connection keeps the values of its responses in its HPACK table, where each
/// would hold on to the whole buffer into which its response was read.
pub(crate) fn copy_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(mut copy) = HeaderValue::from_bytes(value.as_bytes()) {
            copy.set_sensitive(value.is_sensitive());
            *value = copy;
        }
    }
}

/// The protocol error for which this edge ended a client's HTTP/2 connection, if that is the cause of
/// `error`.
pub(crate) fn fault(error: &hyper::Error) -> Option<h2::Reason> {
    let error = std::error::Error::source(error)?.downcast_ref::<h2::Error>()?;
    error.reason().filter(|reason| error.is_library() && *reason != h2::Reason::NO_ERROR)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn copied_values_do_not_keep_the_buffer_of_their_response() {
        let buffer = Bytes::from(b"a=1b=2".to_vec());
        let mut headers = HeaderMap::new();
        for range in [0..3, 3..6] {
            headers.append("set-cookie", HeaderValue::from_maybe_shared(buffer.slice(range)).unwrap());
        }
        assert!(!buffer.is_unique());

        copy_values(&mut headers);

        assert!(buffer.is_unique());
        assert_eq!(headers.values().collect::<Vec<_>>(), ["a=1", "b=2"]);
    }
}
