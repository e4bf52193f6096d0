//! Decides when a Machine's check is probed, and when edges learn of its result, so that the Machine is refused for no
//! longer than it is unwell.
//!
//! A Machine whose check passes again is on *probation*: it takes requests, but edges prefer all others. So an app's only
//! Machine returns with its first pass, and one that fails most of its probes stays out beside a healthy one.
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
/// The least time between two probes that responses with a status of 5xx cause.
pub const TRIGGER_INTERVAL: Duration = Duration::from_secs(1);
/// The number of passes in a row that end a probation. Each relapse doubles it, up to [`LONGEST_PROBATION`].
const FIRST_PROBATION: u32 = 5;
const LONGEST_PROBATION: u32 = 20;
/// The pause between the first passes of a probation. Later ones are [`FAILING_INTERVAL`] apart.
const PROBATION_PAUSE: Duration = Duration::from_millis(100);
/// A failure is a relapse until this many probes have passed after the probation.
const RELAPSE_PROBES: u32 = 2;

/// The latest probes of a check that decides routing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeHistory {
    /// The number of probes that have failed in a row.
    failures: u32,
    /// The number of probes that have passed in a row.
    passes: u32,
    /// The number of passes that end the probation; 0 until a probe fails after another has passed.
    probation: u32,
}

impl ProbeHistory {
    pub fn record_pass(&mut self) {
        self.failures = 0;
        self.passes = self.passes.saturating_add(1);
    }

    pub fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
        match std::mem::take(&mut self.passes) {
            // The app is still starting, or its outage goes on.
            0 => {}
            passes if passes < self.probation + RELAPSE_PROBES => {
                self.probation = (self.probation * 2).clamp(FIRST_PROBATION, LONGEST_PROBATION);
            }
            _ => self.probation = FIRST_PROBATION,
        }
    }

    pub fn is_on_probation(&self) -> bool {
        self.passes < self.probation
    }

    /// The time until the next probe of a check with this interval.
    pub fn pause(&self, interval: Duration) -> Duration {
        match self.failures {
            0 if !self.is_on_probation() => interval,
            0 if self.passes < FIRST_PROBATION => PROBATION_PAUSE,
            1 => FIRST_PAUSE,
            _ => FAILING_INTERVAL,
        }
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

    /// The history after these probes: `+` passes, and `-` fails.
    fn after(probes: &str) -> ProbeHistory {
        let mut history = ProbeHistory::default();
        for probe in probes.chars() {
            if probe == '+' { history.record_pass() } else { history.record_failure() }
        }
        history
    }

    #[test]
    fn five_passes_end_the_probation_after_an_outage() {
        assert!(after("+-------++++").is_on_probation());
        assert!(!after("+-------+++++").is_on_probation());
        assert!(!after("----+").is_on_probation(), "failures during the start do not count");
    }

    #[test]
    fn relapses_lengthen_the_probation_until_the_check_is_steady() {
        let flapping = "+---".repeat(100);
        assert!(after(&(flapping.clone() + &"+".repeat(19))).is_on_probation());
        assert!(!after(&(flapping.clone() + &"+".repeat(20))).is_on_probation());
        assert!(!after(&(flapping + &"+".repeat(22) + "-+++++")).is_on_probation());
    }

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
