//! Decides whether and when an actor that has ended is started again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The maximum rate of restarts, and the wait before each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartLimit {
    /// The maximum number of restarts within [`Self::within`].
    pub restarts: u32,
    /// The time window for [`Self::restarts`].
    pub within: Duration,
    /// The wait before the first restart in a window. It doubles with each further restart.
    pub first_wait: Duration,
    pub max_wait: Duration,
}

impl Default for RestartLimit {
    /// At most five restarts per minute, with a wait of 10 ms before the first and of 5 s at most.
    fn default() -> Self {
        Self {
            restarts: 5,
            within: Duration::from_secs(60),
            first_wait: Duration::from_millis(10),
            max_wait: Duration::from_secs(5),
        }
    }
}

/// The intended lifetime of a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartPolicy {
    /// The child lives as long as its supervisor. It is restarted whenever it ends.
    Permanent,
    /// The child lives until its work is done. It is restarted only after a failure.
    Transient,
}

/// The reason why a child ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The child stopped itself or was asked to stop.
    Finished,
    /// The child panicked or returned an error.
    Failed,
}

/// The decision about a child that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the child after a wait.
    Restart { after: Duration },
    /// Do not restart the child, because its work is done.
    Ignore,
    /// Do not restart the child, because it has reached the maximum rate of restarts. The supervisor must
    /// react.
    LimitReached,
}

/// The recent restarts of one child.
#[derive(Debug, Clone)]
pub struct Restarts {
    limit: RestartLimit,
    policy: RestartPolicy,
    /// The times of the restarts within the window, the oldest first.
    recent: VecDeque<Instant>,
}

impl Restarts {
    /// Returns a history without restarts.
    pub fn new(policy: RestartPolicy, limit: RestartLimit) -> Self {
        Self { limit, policy, recent: VecDeque::new() }
    }

    /// Decides about a child that ended at `now`, and records a restart.
    pub fn on_exit(&mut self, now: Instant, reason: ExitReason) -> RestartDecision {
        if self.policy == RestartPolicy::Transient && reason == ExitReason::Finished {
            return RestartDecision::Ignore;
        }
        let RestartLimit { restarts, within, first_wait, max_wait } = self.limit;
        while self.recent.front().is_some_and(|at| now.saturating_duration_since(*at) >= within) {
            self.recent.pop_front();
        }
        let recent_restarts = self.recent.len() as u32;
        if recent_restarts >= restarts {
            return RestartDecision::LimitReached;
        }
        self.recent.push_back(now);
        RestartDecision::Restart {
            after: first_wait.saturating_mul(1 << recent_restarts.min(16)).min(max_wait),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[expect(clippy::disallowed_methods, reason = "only differences count, and there is no other instant")]
    fn base() -> Instant {
        Instant::now()
    }

    #[test]
    fn transient_child_is_restarted_only_after_a_failure() {
        let mut restarts = Restarts::new(RestartPolicy::Transient, RestartLimit::default());
        assert_eq!(restarts.on_exit(base(), ExitReason::Finished), RestartDecision::Ignore);
        assert!(matches!(restarts.on_exit(base(), ExitReason::Failed), RestartDecision::Restart { .. }));
    }

    #[test]
    fn permanent_child_is_restarted_after_any_end() {
        let mut restarts = Restarts::new(RestartPolicy::Permanent, RestartLimit::default());
        assert!(matches!(restarts.on_exit(base(), ExitReason::Finished), RestartDecision::Restart { .. }));
    }

    proptest! {
        #[test]
        fn restarts_and_waits_stay_within_their_limits(
            gaps in proptest::collection::vec(0u64..30_000, 1..100), limit in 0u32..8,
        ) {
            let restart_limit = RestartLimit { restarts: limit, ..RestartLimit::default() };
            let mut restarts = Restarts::new(RestartPolicy::Permanent, restart_limit);
            let mut now = base();
            let mut restarted_at: Vec<Instant> = Vec::new();
            for gap in gaps {
                now += Duration::from_millis(gap);
                let recent = restarted_at.iter().filter(|at| now - **at < restart_limit.within);
                let recent = recent.count() as u32;
                match restarts.on_exit(now, ExitReason::Failed) {
                    RestartDecision::Restart { after } => {
                        prop_assert!(recent < limit);
                        prop_assert!(after >= restart_limit.first_wait && after <= restart_limit.max_wait);
                        restarted_at.push(now);
                    }
                    RestartDecision::LimitReached => prop_assert_eq!(recent, limit),
                    RestartDecision::Ignore => prop_assert!(false, "a failure is never ignored"),
                }
            }
        }

        #[test]
        fn restart_limit_resets_after_a_window_without_failures(limit in 1u32..8) {
            let restart_limit = RestartLimit { restarts: limit, ..RestartLimit::default() };
            let mut restarts = Restarts::new(RestartPolicy::Permanent, restart_limit);
            let start = base();
            for _ in 0..=limit { restarts.on_exit(start, ExitReason::Failed); }
            prop_assert_eq!(
                restarts.on_exit(start + restart_limit.within, ExitReason::Failed),
                RestartDecision::Restart { after: restart_limit.first_wait }
            );
        }
    }
}
