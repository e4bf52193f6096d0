//! Restart policy: decides whether and when to restart a process that exited.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skein_model::machine::RestartPolicy;

/// The time window in which restarts are counted.
pub const WINDOW: Duration = Duration::from_secs(300);
/// The default limit for restarts within [`WINDOW`].
pub const DEFAULT_RETRIES: u32 = 10;
/// The delay before the first restart. It doubles with each restart, up to [`MAX_WAIT`].
pub const FIRST_WAIT: Duration = Duration::from_millis(100);
/// The longest delay before a restart.
pub const MAX_WAIT: Duration = Duration::from_secs(30);

/// The number of the signal SIGKILL, which a process cannot handle.
pub const SIGKILL: i32 = 9;

/// How a process exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
    /// Killed by the kernel because memory ran out.
    OutOfMemory,
}

impl Exit {
    /// Whether the exit code is 0.
    pub fn is_success(self) -> bool {
        self == Self::Code(0)
    }

    /// The signal that killed the process.
    pub fn signal(self) -> Option<i32> {
        match self {
            Self::Code(_) => None,
            Self::Signal(signal) => Some(signal),
            Self::OutOfMemory => Some(SIGKILL),
        }
    }

    /// The exit code as a shell reports it: 128 plus the signal number for a process that was killed.
    pub fn shell_code(self) -> i32 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal,
            Self::OutOfMemory => 128 + SIGKILL,
        }
    }
}

/// The action after an exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Restart the process after a delay.
    Restart { after: Duration },
    /// Leave the process stopped, as its policy requires.
    Stay,
    /// Leave the process stopped, because it reached the limit for restarts.
    GiveUp,
}

/// The recent restarts of one process.
#[derive(Debug, Clone, Default)]
pub struct History(VecDeque<Instant>);

impl History {
    /// The number of restarts in the window that ends at `now`.
    pub fn restarts(&self, now: Instant) -> u32 {
        self.0.iter().filter(|at| now.saturating_duration_since(**at) < WINDOW).count() as u32
    }

    /// Records a restart at `now`, if there were fewer than `limit` within the window. The delay doubles with
    /// each restart in the window.
    pub fn restart(&mut self, now: Instant, limit: u32) -> Decision {
        while self.0.front().is_some_and(|at| now.saturating_duration_since(*at) >= WINDOW) {
            self.0.pop_front();
        }
        let recent_restarts = self.0.len() as u32;
        if recent_restarts >= limit {
            return Decision::GiveUp;
        }
        self.0.push_back(now);
        let after = FIRST_WAIT.saturating_mul(1 << recent_restarts.min(16)).min(MAX_WAIT);
        Decision::Restart { after }
    }
}

/// Decides after a process exited by itself.
pub fn on_exit(
    now: Instant,
    history: &mut History,
    policy: RestartPolicy,
    max_retries: u32,
    exit: Exit,
) -> Decision {
    match policy {
        RestartPolicy::No => Decision::Stay,
        RestartPolicy::OnFailure if exit.is_success() => Decision::Stay,
        RestartPolicy::OnFailure | RestartPolicy::Always => history.restart(now, max_retries),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skein_testing as testing;

    use super::*;

    #[test]
    fn policy_and_exit_code_decide_the_restart() {
        let decision = |policy, exit| on_exit(testing::instant(), &mut History::default(), policy, 10, exit);
        assert_eq!(decision(RestartPolicy::OnFailure, Exit::Code(0)), Decision::Stay);
        assert!(matches!(decision(RestartPolicy::OnFailure, Exit::Code(1)), Decision::Restart { .. }));
        assert!(matches!(decision(RestartPolicy::OnFailure, Exit::Signal(9)), Decision::Restart { .. }));
        assert!(matches!(decision(RestartPolicy::Always, Exit::Code(0)), Decision::Restart { .. }));
        assert_eq!(decision(RestartPolicy::No, Exit::Code(1)), Decision::Stay);
    }

    proptest! {
        #[test]
        fn restarts_stay_within_the_limit(gaps in proptest::collection::vec(0u64..120, 1..80), limit in 0u32..12) {
            let mut history = History::default();
            let mut now = testing::instant();
            let mut restarts = Vec::new();
            for gap in gaps {
                now += Duration::from_secs(gap);
                if let Decision::Restart { after } = history.restart(now, limit) {
                    prop_assert!((FIRST_WAIT..=MAX_WAIT).contains(&after));
                    restarts.push(now);
                }
                let recent = restarts.iter().filter(|at| now - **at < WINDOW).count() as u32;
                prop_assert!(recent <= limit);
                prop_assert_eq!(history.restarts(now), recent);
            }
        }
    }
}
