//! The retry budget of an app at one edge: retries are limited to a fifth of its requests, but at least [`MIN_RETRIES`]
//! are allowed. Retries after a failed replay count as well. A failure costs nothing when no Machine is left to try, or
//! when the request returns to the Machine that asked for the replay.
//!
//! The budget covers the last [`WINDOW`] seconds, with one bucket per second. The buckets are atomics, so that no
//! request takes a lock. When a new second begins, a few requests may not be counted.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The length of the window, in seconds.
pub const WINDOW: usize = 10;
/// The number of retries that are allowed in each window, even if there are few requests.
pub const MIN_RETRIES: u32 = 10;
/// One retry is allowed for each group of this many requests.
pub const REQUESTS_PER_RETRY: u32 = 5;

/// The requests and retries of one app at one edge during the last seconds.
#[derive(Debug, Default)]
pub struct RetryBudget([Bucket; WINDOW]);

#[derive(Debug, Default)]
struct Bucket {
    /// The second that the bucket counts, plus one; 0 means unused.
    second: AtomicU64,
    requests: AtomicU32,
    retries: AtomicU32,
}

impl RetryBudget {
    /// Counts a request or a raw TCP connection that arrived at `now_ms` of the edge's monotonic clock.
    pub fn record_request(&self, now_ms: u64) {
        self.bucket(now_ms).requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes a retry out of the budget. Returns `false` when the budget is used up.
    pub fn try_retry(&self, now_ms: u64) -> bool {
        let current = self.bucket(now_ms);
        let oldest = (now_ms / 1_000 + 2).saturating_sub(WINDOW as u64);
        let mut requests = 0u32;
        let mut retries = 0u32;
        for bucket in self.0.iter().filter(|bucket| bucket.second.load(Ordering::Relaxed) >= oldest) {
            requests = requests.saturating_add(bucket.requests.load(Ordering::Relaxed));
            retries = retries.saturating_add(bucket.retries.load(Ordering::Relaxed));
        }
        let allowed = retries < MIN_RETRIES.max(requests / REQUESTS_PER_RETRY);
        if allowed {
            current.retries.fetch_add(1, Ordering::Relaxed);
        }
        allowed
    }

    fn bucket(&self, now_ms: u64) -> &Bucket {
        let second = now_ms / 1_000 + 1;
        let bucket = &self.0[(second % WINDOW as u64) as usize];
        let stored = bucket.second.load(Ordering::Relaxed);
        if stored != second
            && bucket.second.compare_exchange(stored, second, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            bucket.requests.store(0, Ordering::Relaxed);
            bucket.retries.store(0, Ordering::Relaxed);
        }
        bucket
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_allowed_retries(budget: &RetryBudget, now_ms: u64) -> u32 {
        (0..10_000).take_while(|_| budget.try_retry(now_ms)).count() as u32
    }

    #[test]
    fn ten_retries_or_a_fifth_of_the_requests_are_allowed() {
        let quiet = RetryBudget::default();
        assert_eq!(count_allowed_retries(&quiet, 0), MIN_RETRIES);
        assert!(!quiet.try_retry(9_999), "the window is ten seconds");
        assert_eq!(count_allowed_retries(&quiet, 10_000), MIN_RETRIES);
        let busy = RetryBudget::default();
        for n in 0..1_000 {
            busy.record_request(n);
        }
        assert_eq!(count_allowed_retries(&busy, 1_500), 200);
        busy.record_request(1_600);
        assert!(!busy.try_retry(1_700));
    }

    #[test]
    fn requests_before_the_window_do_not_count() {
        let budget = RetryBudget::default();
        for _ in 0..1_000 {
            budget.record_request(500);
        }
        assert_eq!(count_allowed_retries(&budget, 9_500), 200, "the requests are still in the window");
        let budget = RetryBudget::default();
        for _ in 0..1_000 {
            budget.record_request(500);
        }
        assert_eq!(count_allowed_retries(&budget, 10_500), MIN_RETRIES);
        assert_eq!(
            count_allowed_retries(&budget, 3_600_000),
            MIN_RETRIES,
            "also after a long time without requests"
        );
    }
}
