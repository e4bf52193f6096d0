//! Counts what happens on the backhaul.

use std::sync::atomic::{AtomicU64, Ordering};

use skein_clock as clock;

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(super) refused_connections: AtomicU64,
    pub(super) invalid_frames: AtomicU64,
    pub(super) failed_dials: AtomicU64,
    pub(super) lost_connections: AtomicU64,
    pub(super) gossip_dropped: AtomicU64,
    pub(crate) joined: AtomicU64,
    pub(crate) joins_refused: AtomicU64,
    /// The second (since 1970) in which a connection or a join was last refused.
    pub(super) last_refusal_second: AtomicU64,
}

impl Counters {
    /// Whether a refusal may be logged as a warning. At most one warning per second is allowed, so
    /// that unknown clients cannot fill the disk.
    pub(crate) fn may_log_refusal(&self) -> bool {
        let second = clock::unix_ms() / 1_000;
        self.last_refusal_second.swap(second, Ordering::Relaxed) != second
    }
}

pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
