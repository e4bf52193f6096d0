//! Which traffic goes first on a link.
//!
//! quinn sends datagrams before streams, and streams strictly by priority. Streams of one priority take turns, packet by
//! packet. So what apps can send ahead of others is limited to a [`Share`] of the link.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// Large bodies, images and backups, and small streams beyond their share.
    Bulk = -1,
    /// Streams of up to [`SMALL_BYTES`]. Every stream begins so.
    Small = 0,
    /// Short queries between nodes, and refusals.
    Control = 1,
    /// Gossip and credits.
    Message = 2,
}

pub(super) const SMALL_BYTES: usize = 64 << 10;
/// Small streams and the datagrams of UDP services get this much each, which leaves a fifth for bulk.
const SHARE: f64 = 0.4;
/// The bytes that may be sent at once after a pause. They leave room for probes and gossip in the queue of datagrams.
const BURST_BYTES: u64 = 192 << 10;

/// A token bucket that fills at a share of the link's rate.
#[derive(Debug)]
pub(super) struct Share {
    epoch: Instant,
    bytes: AtomicU64,
    /// In nanoseconds since `epoch`.
    filled_at: AtomicU64,
}

impl Share {
    pub(super) fn new(epoch: Instant) -> Self {
        Self { epoch, bytes: AtomicU64::new(BURST_BYTES), filled_at: AtomicU64::new(0) }
    }

    /// Takes `bytes` if the share has room. `rate` is that of the link, in bytes per second.
    pub(super) fn take(&self, bytes: usize, rate: u64, now: Instant) -> bool {
        let now = now.saturating_duration_since(self.epoch).as_nanos() as u64;
        let elapsed = now.saturating_sub(self.filled_at.fetch_max(now, Ordering::Relaxed));
        let earned = (elapsed as f64 / 1e9 * rate as f64 * SHARE).round() as u64;
        let filled = |left: u64| left.saturating_add(earned).min(BURST_BYTES);
        let after = |left| filled(left).checked_sub(bytes as u64);
        let before = self
            .bytes
            .update(Ordering::Relaxed, Ordering::Relaxed, |left| after(left).unwrap_or(filled(left)));
        after(before).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn share_allows_a_burst_and_then_its_part_of_the_rate() {
        let start = skein_clock::now();
        let share = Share::new(start);
        let taken = |ms| {
            let now = start + Duration::from_millis(ms);
            (0..1_000).filter(|_| share.take(1_024, 1_024_000, now)).count()
        };
        assert_eq!([0, 100, 200, 60_000].map(taken), [192, 40, 40, 192]);
    }
}
