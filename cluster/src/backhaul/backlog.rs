//! The requests and responses that wait for a link, and when there are too many to take another.
//!
//! Only streams of bulk priority count, so small requests on a link with room take no lock here. A stream counts while
//! its beginning or its end is undelivered. In between it is a download, which adapts to the link and fills no queue.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use skein_model::AppId;

/// The link is full if it needs longer than this for its backlog, and has done so for as long.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Fewer streams never fill a link, however large they are.
const MIN_STREAMS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    streams: AtomicUsize,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    bytes: u64,
    bytes_by_app: BTreeMap<AppId, u64>,
    /// Cleared only well below the limits, or a lasting overload would count as a new burst again and again.
    too_long_since: Option<Instant>,
}

/// Counts a stream until it is dropped.
#[derive(Debug)]
pub(super) struct BacklogEntry {
    backlog: Arc<Backlog>,
    app: AppId,
    bytes: u64,
}

impl Backlog {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(self: &Arc<Self>, app: AppId, bytes: u64) -> BacklogEntry {
        let mut waiting = self.waiting();
        waiting.bytes += bytes;
        *waiting.bytes_by_app.entry(app).or_default() += bytes;
        self.streams.fetch_add(1, Ordering::Relaxed);
        BacklogEntry { backlog: Arc::clone(self), app, bytes }
    }

    /// Whether a request for `app` has to be refused, at a rate in bytes per second. An app with much less than an even
    /// part of the backlog is not refused for what others send.
    pub(super) fn is_full_for(&self, app: AppId, rate: u64, now: Instant) -> bool {
        if self.streams.load(Ordering::Relaxed) < MIN_STREAMS {
            return false;
        }
        let mut waiting = self.waiting();
        let wait = Duration::from_secs_f64(waiting.bytes as f64 / rate as f64);
        if wait < MAX_WAIT / 2 {
            waiting.too_long_since = None;
        }
        if wait <= MAX_WAIT || now < *waiting.too_long_since.get_or_insert(now) + MAX_WAIT {
            return false;
        }
        let apps = waiting.bytes_by_app.len() as u64;
        waiting.bytes_by_app.get(&app).is_some_and(|bytes| bytes * apps >= waiting.bytes / 2)
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        let mut waiting = self.backlog.waiting();
        waiting.bytes -= self.bytes;
        let left = waiting.bytes_by_app.remove(&self.app).unwrap_or_default() - self.bytes;
        if left > 0 {
            waiting.bytes_by_app.insert(self.app, left);
        }
        if self.backlog.streams.fetch_sub(1, Ordering::Relaxed) <= MIN_STREAMS / 4 {
            waiting.too_long_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1_000_000;
    const BUSY: AppId = AppId(ulid::Ulid(1));
    const QUIET: AppId = AppId(ulid::Ulid(2));

    fn add(backlog: &Arc<Backlog>, app: AppId, streams: usize, bytes: u64) -> Vec<BacklogEntry> {
        (0..streams).map(|_| backlog.add(app, bytes)).collect()
    }

    #[test]
    fn lasting_backlog_refuses_only_the_app_that_makes_it() {
        let backlog = Arc::default();
        let start = skein_clock::now();
        for burst in [start, start + MAX_WAIT * 10] {
            let _quiet = add(&backlog, QUIET, 2, 30_000);
            let mut busy = add(&backlog, BUSY, 40, 30_000);
            assert!(!backlog.is_full_for(BUSY, RATE, burst));
            assert!(backlog.is_full_for(BUSY, RATE, burst + MAX_WAIT));
            assert!(!backlog.is_full_for(QUIET, RATE, burst + MAX_WAIT));
            busy.truncate(30);
            assert!(!backlog.is_full_for(BUSY, RATE, burst + MAX_WAIT));
        }
        assert!(backlog.waiting().bytes_by_app.is_empty());
    }

    #[test]
    fn few_large_responses_refuse_nothing() {
        let backlog = Arc::default();
        let start = skein_clock::now();
        let _large = add(&backlog, BUSY, MIN_STREAMS - 1, RATE);
        assert!(
            !backlog.is_full_for(BUSY, RATE, start) && !backlog.is_full_for(BUSY, RATE, start + MAX_WAIT)
        );
    }
}
