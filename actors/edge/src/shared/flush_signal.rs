//! Signals that hyper has written all buffered bytes of a client's connection.
//!
//! When a response body fails, hyper discards its write buffer, which may still hold the response's head. A
//! client that has received no byte of a response may send its request again, although the app has processed
//! it. So a body delays its error until the bytes before it are written.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

/// Counts flushes of one connection while a response body waits for one.
#[derive(Debug, Default)]
pub(crate) struct FlushSignal {
    is_awaited: AtomicBool,
    flushes: AtomicU64,
    waiting: Mutex<Vec<Waker>>,
}

impl FlushSignal {
    pub(crate) fn record_flush(&self) {
        if self.is_awaited.load(Ordering::Relaxed) {
            self.is_awaited.store(false, Ordering::Relaxed);
            self.flushes.fetch_add(1, Ordering::Release);
            let waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
            waiting.into_iter().for_each(Waker::wake);
        }
    }

    /// Waits for the next flush after the first call. `since` stores the count at the first call, and must
    /// start as `None`.
    pub(crate) fn poll_flushed(&self, since: &mut Option<u64>, cx: &Context<'_>) -> Poll<()> {
        let flushes = self.flushes.load(Ordering::Acquire);
        if *since.get_or_insert(flushes) < flushes {
            return Poll::Ready(());
        }
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).push(cx.waker().clone());
        self.is_awaited.store(true, Ordering::Relaxed);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_before_the_first_poll_does_not_count() {
        let signal = FlushSignal::default();
        let cx = Context::from_waker(Waker::noop());
        signal.record_flush();
        let mut since = None;
        assert_eq!(signal.poll_flushed(&mut since, &cx), Poll::Pending);
        assert_eq!(signal.poll_flushed(&mut since, &cx), Poll::Pending);
        signal.record_flush();
        assert_eq!(signal.poll_flushed(&mut since, &cx), Poll::Ready(()));
    }
}
