//! The bounds of `docs/concepts/failover.md`, for the checks and round trips of this simulation.

use std::time::Duration;

use super::case::{Case, Choice, Fault};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Trials become rarer until they are this far apart.
pub(super) const RAREST_TRIALS: Duration = Duration::from_secs(120);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bounds {
    /// Requests that begin within this time of the fault may fail.
    pub(super) detection: Duration,
    /// So may this many of the first requests, however long they take to come.
    pub(super) requests: usize,
    /// Whether further requests may fail, because only they can tell whether the Machine has recovered.
    pub(super) has_trials: bool,
    /// The time from the end of the fault to the return of the traffic.
    pub(super) recovery: Duration,
}

impl Bounds {
    pub(super) fn of(case: Case) -> Self {
        let is_udp = case.choice == Choice::Udp;
        let is_hedged = case.choice.is_http() && !case.is_post && case.choice != Choice::ReplayFallback;
        let by_check = CHECK_INTERVAL + CHECK_TIMEOUT + SECOND;
        let none = Self { recovery: 3 * SECOND, ..Self::default() };
        match case.fault {
            Fault::DeadNode | Fault::PausedNode | Fault::CutLink | Fault::CutToWorker | Fault::CutToEdge => {
                match (is_udp, case.is_post) {
                    (true, _) => Self { detection: 2 * SECOND, requests: 1, ..none },
                    (false, true) => Self { detection: SECOND / 10, requests: 1, ..none },
                    (false, false) => none,
                }
            }
            Fault::Crashes if is_udp => Self { detection: SECOND, ..none },
            Fault::RestartingNode | Fault::Crashes | Fault::Full => none,
            Fault::Refuses | Fault::FailsAllChecks if is_udp => Self { detection: by_check, ..none },
            Fault::Refuses if !case.has_check => Self { recovery: 31 * SECOND, ..none },
            Fault::Refuses | Fault::FailsAllChecks => none,
            Fault::Hangs if case.has_check && is_hedged => none,
            Fault::Hangs if case.has_check => Self { detection: by_check, ..none },
            Fault::Hangs if is_hedged => {
                Self { detection: SECOND, requests: 2, recovery: 6 * SECOND, ..none }
            }
            Fault::Hangs => Self {
                detection: SECOND,
                requests: 3,
                has_trials: true,
                recovery: RAREST_TRIALS.min(case.fault_time() * 2) + SECOND,
            },
            Fault::Answers500 => Self { detection: SECOND / 10, requests: 1, ..none },
            Fault::FailsMostChecks => Self { detection: by_check, recovery: 20 * SECOND, ..none },
            Fault::Autostopped => Self { detection: SECOND, requests: 2, ..Self::default() },
            Fault::LongPolls => Self::default(),
        }
    }
}
