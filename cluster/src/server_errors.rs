//! Tells the checks of a Machine that it has answered a request with a status of 5xx.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

/// The number of such responses.
#[derive(Debug, Default)]
pub struct ServerErrors {
    count: AtomicU64,
    /// `notify` takes a lock, so only the first error after a check has begun to wait uses it.
    is_awaited: AtomicBool,
    notify: Notify,
}

impl ServerErrors {
    pub fn record(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        if self.is_awaited.swap(false, Ordering::SeqCst) {
            self.notify.notify_waiters();
        }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Waits until [`Self::count`] exceeds `seen`.
    pub async fn until_more_than(&self, seen: u64) {
        loop {
            let notified = self.notify.notified();
            self.is_awaited.store(true, Ordering::SeqCst);
            if self.count() > seen {
                return;
            }
            notified.await;
        }
    }
}
