//! Stream windows that grow with the round trip.
//!
//! quinn gives all streams of a connection one fixed window. A large one would let each paused download fill that much
//! memory, and a small one limits a download to one window for each round trip. So QUIC's window is large, and senders
//! keep to a smaller one: the receiver sends them credits, the offsets up to which they may write. A stream that ends
//! before its first credit, as most do, takes no lock here.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use quinn::{SendStream, StreamId};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The window with which each stream begins, in bytes. Both ends rely on this number.
pub(super) const FIRST_WINDOW: u32 = 1 << 20;
/// The largest window. quinn closes a connection when lost packets leave more than 1,024 gaps in one stream, which at
/// this size takes the sudden loss of every fifth packet.
pub(super) const MAX_WINDOW: u32 = 8 << 20;
/// The number of credits for each window that is read.
const CREDITS_PER_WINDOW: u32 = 16;
/// A window doubles if it is read within this number of round trips. On a lossy link, retransmissions take two of them.
const GROWTH_ROUND_TRIPS: u32 = 4;
/// The most bytes that all windows of a node have beyond their first size. With the unread streams they fit into the window of
/// a connection.
const MAX_SPARE: u64 = 128 << 20;

/// The bytes by which the windows of a node may grow together: at most a sixteenth of the host's memory.
pub(super) fn spare_bytes() -> usize {
    let memory = nix::sys::sysinfo::sysinfo().map_or(0, |system| system.ram_total());
    (memory / 16).min(MAX_SPARE) as usize
}

/// The credits of one connection, by the ids of its streams.
#[derive(Debug)]
pub(super) struct Credits {
    /// One permit for each of the node's [`spare_bytes`].
    spare: Arc<Semaphore>,
    /// The offsets up to which this node may write, each with the task that waits for more.
    received: Mutex<BTreeMap<u64, (u64, Option<Waker>)>>,
    unsent: Mutex<BTreeMap<u64, u64>>,
    has_unsent: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Credits {
    pub(super) fn new(spare: Arc<Semaphore>) -> Self {
        Self { spare, received: Mutex::default(), unsent: Mutex::default(), has_unsent: Notify::new() }
    }

    /// Takes credits of the peer. They may arrive in any order, and after the end of their streams.
    pub(super) fn receive(&self, credits: &[(u64, u64)]) {
        let mut received = lock(&self.received);
        for (stream, offset) in credits {
            if let Some((limit, waiting)) = received.get_mut(stream) {
                *limit = (*limit).max(*offset);
                waiting.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    /// Waits for credits that the peer has to get.
    pub(super) async fn next_unsent(&self) -> Vec<(u64, u64)> {
        self.has_unsent.notified().await;
        std::mem::take(&mut *lock(&self.unsent)).into_iter().collect()
    }
}

/// How much of a stream was read, and how much more the peer may send.
#[derive(Debug, Default)]
pub(super) struct ReceiveWindow {
    read: u64,
    /// The value of `read` at the last credit.
    credited: u64,
    /// When the window that is being read began, and the value of `read` then.
    began: Option<(Instant, u64)>,
    /// The bytes by which the window has grown.
    grown: Option<OwnedSemaphorePermit>,
}

impl ReceiveWindow {
    fn size(&self) -> u32 {
        FIRST_WINDOW + self.grown.as_ref().map_or(0, |grown| grown.num_permits() as u32)
    }

    /// Records a read, and queues a credit if one is due.
    pub(super) fn record(
        &mut self,
        length: usize,
        stream: StreamId,
        credits: &Credits,
        now_and_rtt: impl FnOnce() -> (Instant, Duration),
    ) {
        // Most streams end before their first credit, and need no clock.
        if !self.is_credit_due(length) {
            self.read += length as u64;
            return;
        }

        let (now, rtt) = now_and_rtt();
        if let Some(offset) = self.advance(length, &credits.spare, now, rtt) {
            lock(&credits.unsent).insert(stream.into(), offset);
            credits.has_unsent.notify_one();
        }
    }

    fn is_credit_due(&self, length: usize) -> bool {
        self.read + length as u64 - self.credited >= u64::from(self.size() / CREDITS_PER_WINDOW)
    }

    fn advance(&mut self, length: usize, spare: &Arc<Semaphore>, now: Instant, rtt: Duration) -> Option<u64> {
        let size = self.size();
        let is_due = self.is_credit_due(length);
        self.read += length as u64;
        if !is_due {
            return None;
        }
        let (began_at, began_read) = *self.began.get_or_insert((now, 0));
        if self.read - began_read >= u64::from(size) {
            self.began = Some((now, self.read));
            if now - began_at < rtt * GROWTH_ROUND_TRIPS
                && size < MAX_WINDOW
                && let Ok(mut more) = Arc::clone(spare).try_acquire_many_owned(size)
            {
                self.grown.take().into_iter().for_each(|earlier| more.merge(earlier));
                self.grown = Some(more);
            }
        }
        self.credited = self.read;
        Some(self.read + u64::from(self.size()))
    }
}

/// How much more may be written to a stream.
#[derive(Debug)]
pub(super) struct SendWindow {
    written: u64,
    limit: u64,
    entry: Option<Box<Entry>>,
}

/// Keeps a stream in [`Credits::received`].
struct Entry {
    credits: Arc<Credits>,
    stream: u64,
    /// Completes when no more credits will come: the peer has stopped reading, or the connection is lost.
    stopped: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.credits.received).remove(&self.stream);
    }
}

impl Default for SendWindow {
    fn default() -> Self {
        // The stream needs its entry before the peer can have read enough for a credit.
        Self { written: 0, limit: u64::from(FIRST_WINDOW / CREDITS_PER_WINDOW) - 1, entry: None }
    }
}

impl SendWindow {
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn has_room(&self, length: usize) -> bool {
        length as u64 <= self.limit - self.written
    }

    pub(super) fn record(&mut self, length: usize) {
        self.written += length as u64;
    }

    /// Waits until bytes may be written, or a write would fail, and returns their number. A peer of an earlier version
    /// has no `credits`.
    pub(super) fn poll_room(
        &mut self,
        cx: &mut Context<'_>,
        stream: &SendStream,
        credits: Option<&Arc<Credits>>,
    ) -> Poll<usize> {
        if self.written == self.limit {
            self.limit = credits.map_or(u64::MAX, |credits| self.next_limit(cx, stream, credits));
        }
        match self.limit - self.written {
            0 => Poll::Pending,
            room => Poll::Ready(usize::try_from(room).unwrap_or(usize::MAX)),
        }
    }

    fn next_limit(&mut self, cx: &mut Context<'_>, stream: &SendStream, credits: &Arc<Credits>) -> u64 {
        let entry = self.entry.get_or_insert_with(|| {
            let stopped = stream.stopped();
            // The next write reports the reason.
            let stopped = Box::pin(async move { drop(stopped.await) });
            Box::new(Entry { credits: Arc::clone(credits), stream: stream.id().into(), stopped })
        });
        let mut received = lock(&credits.received);
        let (limit, waiting) = received.entry(entry.stream).or_insert((FIRST_WINDOW.into(), None));
        if *limit > self.written {
            return *limit;
        }
        *waiting = Some(cx.waker().clone());
        drop(received);
        if entry.stopped.as_mut().poll(cx).is_ready() { u64::MAX } else { self.written }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_clock as clock;

    const RTT: Duration = Duration::from_millis(150);

    /// Reads 32 MiB, in pieces of 64 KiB with this pause between them.
    fn read(spare: &Arc<Semaphore>, pause: Duration) -> ReceiveWindow {
        let mut window = ReceiveWindow::default();
        let start = clock::now();
        let mut credit = u64::from(FIRST_WINDOW);
        for piece in 0..512 {
            credit = window.advance(64 << 10, spare, start + pause * piece, RTT).unwrap_or(credit);
            assert!((window.read + 1..=window.read + u64::from(window.size())).contains(&credit));
        }
        window
    }

    #[test]
    fn window_grows_only_for_a_fast_reader() {
        let spare = Arc::new(Semaphore::new(MAX_SPARE as usize));
        assert_eq!(read(&spare, Duration::from_millis(1)).size(), MAX_WINDOW);
        assert_eq!(read(&spare, Duration::from_millis(20)).size(), 2 * FIRST_WINDOW);
        assert_eq!(read(&spare, Duration::from_millis(100)).size(), FIRST_WINDOW);
    }

    #[test]
    fn windows_share_the_spare_memory_and_return_it() {
        let spare = Arc::new(Semaphore::new(8 << 20));
        let windows = [(); 3].map(|()| read(&spare, Duration::ZERO));
        assert_eq!(windows.each_ref().map(|window| window.size() >> 20), [8, 2, 1]);
        drop(windows);
        assert_eq!(spare.available_permits(), 8 << 20);
    }
}
