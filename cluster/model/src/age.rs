//! The age of a node's data: the time since the node last confirmed it.
//!
//! Each heartbeat or change from a node confirms everything that the node published before. A record that
//! never changes is therefore as fresh as the node's last heartbeat. Cluster views share the cell that holds this
//! time, so a heartbeat does not need a new cluster view.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The highest age of fresh data. Older data is used only if no fresh data is available.
pub const MAX_FRESH_AGE: Duration = Duration::from_secs(5);

/// When a node's data was last confirmed, on the local monotonic clock.
#[derive(Debug, Default)]
pub struct Confirmed {
    /// Milliseconds; 0 means never.
    at_ms: AtomicU64,
}

impl Confirmed {
    /// Creates a cell that was confirmed at `now_ms`.
    pub fn at(now_ms: u64) -> Self {
        Self { at_ms: AtomicU64::new(now_ms) }
    }

    /// Records a heartbeat or change from the node. A time before the last confirmation has no effect.
    pub fn confirm(&self, now_ms: u64) {
        self.at_ms.fetch_max(now_ms, Ordering::Relaxed);
    }

    /// The time since the last confirmation; [`Duration::MAX`] if there was none.
    pub fn age(&self, now_ms: u64) -> Duration {
        match self.at_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            at => Duration::from_millis(now_ms.saturating_sub(at)),
        }
    }

    /// Whether the data is older than [`MAX_FRESH_AGE`].
    pub fn is_old(&self, now_ms: u64) -> bool {
        self.age(now_ms) > MAX_FRESH_AGE
    }
}

/// Two cells are equal when they hold the same time.
impl PartialEq for Confirmed {
    fn eq(&self, other: &Self) -> bool {
        self.at_ms.load(Ordering::Relaxed) == other.at_ms.load(Ordering::Relaxed)
    }
}
impl Eq for Confirmed {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_counts_from_the_latest_confirmation() {
        let confirmed = Confirmed::default();
        assert!(confirmed.is_old(1) && confirmed.age(1) == Duration::MAX, "never confirmed");
        confirmed.confirm(1_000);
        assert_eq!(confirmed.age(4_000), Duration::from_secs(3));
        confirmed.confirm(500);
        assert_eq!(confirmed.age(4_000), Duration::from_secs(3), "an older time has no effect");
        assert!(!confirmed.is_old(6_000) && confirmed.is_old(6_001));
        assert_eq!(confirmed.age(900), Duration::ZERO);
    }
}
