//! Limits the unread streams of a connection: streams whose data the peer does not read, for
//! example because a client has paused its download.
//!
//! Each unread stream fills its own flow control window, and together they would fill the window of
//! the connection, which blocks all other streams. When the limit is exceeded, the stream that has
//! been blocked for the longest time is reset.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

/// How long a write must be blocked before its stream counts as unread.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

/// The unread streams of a connection, oldest first.
#[derive(Debug)]
pub(super) struct Unread {
    limit: usize,
    streams: Mutex<Streams>,
}

#[derive(Debug, Default)]
struct Streams {
    next_number: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

/// Registers an unread stream until it is dropped.
struct UnreadGuard<'u> {
    unread: &'u Unread,
    number: u64,
}

impl Drop for UnreadGuard<'_> {
    fn drop(&mut self) {
        self.unread.with_streams(|streams| streams.waiting.remove(&self.number));
    }
}

impl Unread {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), streams: Mutex::default() }
    }

    fn with_streams<T>(&self, change: impl FnOnce(&mut Streams) -> T) -> T {
        change(&mut self.streams.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Runs beside a blocked write. Returns when the stream has to be reset.
    pub(super) async fn until_reset_needed(&self) {
        tokio::time::sleep(BLOCKED_AFTER).await;
        let reset_needed = Arc::new(Notify::new());
        let (number, oldest) = self.with_streams(|streams| {
            let number = streams.next_number;
            streams.next_number += 1;
            streams.waiting.insert(number, Arc::clone(&reset_needed));
            let is_full = streams.waiting.len() > self.limit;
            (number, is_full.then(|| streams.waiting.pop_first()).flatten())
        });
        let _guard = UnreadGuard { unread: self, number };
        if let Some((_, oldest)) = oldest {
            oldest.notify_one();
        }
        reset_needed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn oldest_unread_stream_is_reset_above_the_limit() {
        let unread = Arc::new(Unread::new(2));
        let mut tasks = tokio::task::JoinSet::new();
        let mut wait = || {
            let unread = Arc::clone(&unread);
            tasks.spawn(async move { unread.until_reset_needed().await })
        };
        let first = wait();
        let second = wait();
        tokio::time::sleep(BLOCKED_AFTER * 3).await;
        assert!(!first.is_finished() && !second.is_finished());
        let third = wait();
        tokio::time::sleep(BLOCKED_AFTER * 3).await;
        assert!(first.is_finished() && !second.is_finished() && !third.is_finished());
        // A stream that the peer reads again does not count.
        second.abort();
        let fourth = wait();
        tokio::time::sleep(BLOCKED_AFTER * 3).await;
        assert!(!third.is_finished() && !fourth.is_finished());
    }
}
