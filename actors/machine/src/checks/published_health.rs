//! Limits how often changes in the health of a Machine are published to other nodes. Does no I/O.
//!
//! The node's own proxy always uses the latest results of the checks. Two published changes are at least
//! [`MIN_DELAY`] apart. The delay of a recovery doubles with each recovery, up to [`MAX_DELAY`], until the
//! Machine has been healthy for [`RECOVERY_RESET`]. A Machine whose health keeps changing therefore counts as
//! unhealthy most of the time, and causes at most four changes a minute in the long run.
//!
//! If an edge sends a request to a Machine that has become unhealthy, the Machine's node refuses the request,
//! and the edge tries another Machine.

use std::time::{Duration, Instant};

/// The least time between two published changes.
pub(crate) const MIN_DELAY: Duration = Duration::from_secs(1);
/// The longest delay of a recovery.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(30);
/// After this time in good health, earlier recoveries no longer count.
pub(crate) const RECOVERY_RESET: Duration = Duration::from_secs(60);

/// The health of one run, as other nodes know it.
#[derive(Debug, Clone)]
pub(crate) struct PublishedHealth {
    is_healthy: bool,
    /// When it was published; `None` for the initial value.
    since: Option<Instant>,
    /// How often a recovery was published since the run was last healthy for [`RECOVERY_RESET`]. The first
    /// time that the run became healthy does not count.
    recoveries: u32,
}

impl PublishedHealth {
    pub(crate) fn new(healthy: bool) -> Self {
        Self { is_healthy: healthy, since: None, recoveries: 0 }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.is_healthy
    }

    /// Takes the present health, and returns whether the published one changes with it.
    pub(crate) fn observe(&mut self, now: Instant, healthy: bool) -> bool {
        if healthy == self.is_healthy || self.due().is_some_and(|at| now < at) {
            return false;
        }
        if healthy && self.since.is_some() {
            self.recoveries += 1;
        }
        if !healthy && self.since.is_some_and(|since| now.saturating_duration_since(since) >= RECOVERY_RESET)
        {
            self.recoveries = 0;
        }
        self.is_healthy = healthy;
        self.since = Some(now);
        true
    }

    /// When the next change may be published; `None` if that is at once.
    fn due(&self) -> Option<Instant> {
        let delay = match self.is_healthy {
            true => MIN_DELAY,
            false => MIN_DELAY.saturating_mul(1 << self.recoveries.min(16)).min(MAX_DELAY),
        };
        self.since.map(|since| since + delay)
    }

    /// When to call [`Self::observe`] again, if the present health is not published yet.
    pub(crate) fn next_observation(&self, healthy: bool) -> Option<Instant> {
        if healthy == self.is_healthy { None } else { self.due() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn now() -> Instant {
        skein_clock::now()
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn start_failure_and_first_recovery_are_published_at_once() {
        let start = now();
        let mut health = PublishedHealth::new(false);
        assert!(health.observe(start, true), "the first healthy state");
        assert!(health.observe(start + s(5), false));
        assert!(health.observe(start + s(9), true));
        assert!(health.is_healthy());
    }

    #[test]
    fn flapping_machine_is_published_with_growing_delays() {
        let start = now();
        let mut health = PublishedHealth::new(false);
        health.observe(start, true);
        let mut published_at = Vec::new();
        for second in 1..=3600 {
            if health.observe(start + s(second), second % 2 == 0) {
                published_at.push(second);
            }
        }
        assert_eq!(
            published_at[..8],
            [1, 2, 3, 6, 7, 12, 13, 22],
            "a failure is published after a second, a recovery after a growing delay"
        );
        let in_the_last_minutes = published_at.iter().filter(|second| **second > 3000).count();
        assert!(in_the_last_minutes <= 40, "at most four changes a minute: {in_the_last_minutes}");
        // After a minute without a failure, earlier recoveries no longer count.
        let recovered_at = start + s(3600) + MAX_DELAY;
        health.observe(recovered_at, true);
        assert!(health.observe(recovered_at + RECOVERY_RESET, false));
        assert!(health.observe(recovered_at + RECOVERY_RESET + MIN_DELAY, true));
    }

    proptest! {
        #[test]
        fn stable_health_is_published_and_changes_are_rate_limited(
            flips in proptest::collection::vec((1u64..5000, any::<bool>()), 1..200),
        ) {
            let mut at = now();
            let mut health = PublishedHealth::new(false);
            let mut last = None::<Instant>;
            for (ms, healthy) in flips {
                at += Duration::from_millis(ms);
                if health.observe(at, healthy) {
                    prop_assert!(last.is_none_or(|last| at - last >= MIN_DELAY));
                    last = Some(at);
                }
                if let Some(next_observation) = health.next_observation(healthy) {
                    let mut later_health = health.clone();
                    prop_assert!(next_observation <= at + MAX_DELAY);
                    let is_published = later_health.observe(next_observation.max(at), healthy);
                    prop_assert!(is_published, "the change is published at the announced time");
                }
            }
        }
    }
}
