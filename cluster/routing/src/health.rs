//! Decides when a Machine's check is probed, and when edges learn of its result, so that the Machine is refused for no
//! longer than it is unwell.
//!
//! A recovery is published at once. To limit gossip, a failure is published no sooner than [`FAILURE_DELAY`] after the
//! last recovery. Meanwhile the Machine's node refuses its requests, and their edges try other Machines.

use std::time::{Duration, Instant};

/// The pause after the first failed probe of a check.
pub const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The pause after each further one.
pub const FAILING_INTERVAL: Duration = Duration::from_secs(1);
/// The least time from a published recovery to the next published failure.
pub const FAILURE_DELAY: Duration = Duration::from_secs(2);

/// The time until the next probe of a check that decides routing, whose last `failures` probes have failed.
pub fn probe_pause(interval: Duration, failures: u32) -> Duration {
    match failures {
        0 => interval,
        1 => FIRST_PAUSE,
        _ => FAILING_INTERVAL,
    }
}

/// The health of one run of a Machine, as edges know it.
#[derive(Debug, Clone)]
pub struct PublishedHealth {
    is_healthy: bool,
    recovered_at: Option<Instant>,
}

impl PublishedHealth {
    pub fn new(is_healthy: bool) -> Self {
        Self { is_healthy, recovered_at: None }
    }

    pub fn is_healthy(&self) -> bool {
        self.is_healthy
    }

    /// Takes the present health, and returns whether the published one changes with it.
    pub fn observe(&mut self, now: Instant, is_healthy: bool) -> bool {
        if is_healthy == self.is_healthy || self.next_observation(is_healthy).is_some_and(|at| now < at) {
            return false;
        }
        *self = Self { is_healthy, recovered_at: is_healthy.then_some(now) };
        true
    }

    /// When to call [`Self::observe`] again, if the present health is a failure that is not published yet.
    pub fn next_observation(&self, is_healthy: bool) -> Option<Instant> {
        if is_healthy { None } else { Some(self.recovered_at? + FAILURE_DELAY) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        #[allow(clippy::disallowed_methods, reason = "any instant serves as the beginning")]
        fn recoveries_are_published_at_once_and_failures_at_a_limited_rate(
            results in proptest::collection::vec((1u64..3000, any::<bool>()), 1..200),
        ) {
            let mut now = Instant::now();
            let mut health = PublishedHealth::new(false);
            let mut last_failure = None::<Instant>;
            for (ms, is_healthy) in results {
                now += Duration::from_millis(ms);
                if health.observe(now, is_healthy) && !is_healthy {
                    prop_assert!(last_failure.replace(now).is_none_or(|last| now - last >= FAILURE_DELAY));
                }
                match health.next_observation(is_healthy) {
                    None => prop_assert_eq!(health.is_healthy(), is_healthy),
                    Some(at) => prop_assert!(at <= now + FAILURE_DELAY && health.clone().observe(at, false)),
                }
            }
        }
    }
}
