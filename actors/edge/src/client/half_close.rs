//! Tells an HTTP/1 client that has closed only its sending direction from one that is gone.
//!
//! Both send the same FIN. The first waits for its response, and the request of the second must be cancelled. They
//! differ only in what they do with data: a client that is gone answers with a reset. So the end of the stream is
//! hidden from hyper until the response is complete, and the connection is watched for a reset meanwhile.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use skein_splice::Stream;
use tokio::time::{Instant, Sleep, sleep};

/// The first byte of every response. It is sent ahead to provoke the reset, if the response has not begun.
pub(crate) const PROBE: &[u8] = b"H";

/// The first and the longest pause between two checks for a reset.
const CHECK_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(250));

/// A client that closes in the middle of a response cannot be probed. It counts as gone if nothing more is written for
/// this time, as when it leaves a quiet stream of events.
const UNPROBED_LIMIT: Duration = Duration::from_secs(1);

/// The state of a connection whose client has closed its direction during a request.
#[derive(Debug)]
pub(crate) struct HalfClosed {
    next_check: Pin<Box<Sleep>>,
    pause: Duration,
    /// When the client counts as gone; `None` once data was written.
    unprobed_until: Option<Instant>,
}

impl HalfClosed {
    pub(crate) fn new() -> Self {
        let pause = CHECK_PAUSES.0;
        let unprobed_until = Some(Instant::now() + UNPROBED_LIMIT);
        Self { next_check: Box::pin(sleep(pause)), pause, unprobed_until }
    }

    pub(crate) fn record_write(&mut self) {
        self.unprobed_until = None;
    }

    /// Completes when the client is gone, with the error of the connection if it has one.
    pub(crate) fn poll_gone(
        &mut self,
        stream: &mut impl Stream,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.next_check.as_mut().poll(cx));
            stream.check()?;
            if self.unprobed_until.is_some_and(|until| until <= Instant::now()) {
                return Poll::Ready(Ok(()));
            }
            self.pause = (self.pause * 2).min(CHECK_PAUSES.1);
            self.next_check.as_mut().reset(Instant::now() + self.pause);
        }
    }
}
