//! Rules for retries after a failed attempt.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::code::ErrorCode;
use skein_model::wire::{RefuseReason, Refused};

/// The maximum number of failed attempts for one request, without refusals before admission. After that, the
/// client gets error PR03. A replay starts the count again.
pub const MAX_ATTEMPTS: u32 = 90;

/// When a request may be sent a second time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Repetition {
    /// Perhaps never: it is not idempotent, or it has a body, which may outgrow its buffer.
    Unsafe,
    #[default]
    AfterFailure,
    /// Also while its first attempt waits: it is a GET or HEAD without a body or an upgrade.
    Concurrent,
}

/// How an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// The worker or an intermediate node refused the request. Nothing reached the app.
    Refused(RefuseReason),
    /// The worker's node could not be reached. Nothing reached the app.
    Unreachable,
    /// The attempt was interrupted.
    Broken {
        code: ErrorCode,
        /// Whether any byte of the request may have reached the app.
        reached_app: bool,
    },
}

impl Failure {
    /// The error code for the client if the request is not retried.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Refused(reason) => refusal_code(reason),
            Self::Unreachable => ErrorCode::PU03,
            Self::Broken { code, .. } => code,
        }
    }
}

/// The next action after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Try another Machine.
    Retry,
    /// Respond to the client with this error code.
    Answer(ErrorCode),
}

/// The state of a request after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempted {
    /// Number of failed attempts, without refusals before admission.
    pub attempts: u32,
    /// Whether the method is idempotent (RFC 9110 section 9.2.2).
    pub idempotent: bool,
    /// Whether the part of the body that was sent can be sent again.
    pub replayable: bool,
    pub left: Duration,
}

/// Whether a Machine received the request but sent nothing for the app's idle timeout. Such a request is not
/// retried: the client would have to wait for another full timeout at each Machine.
pub fn is_idle_timeout(failure: Failure) -> bool {
    matches!(failure, Failure::Broken { code: ErrorCode::PC05, reached_app: true })
}

/// Decides whether to retry after a failure. A request that may have reached the app is retried only if its
/// method is idempotent and the failure is not an idle timeout. A request whose body cannot be sent again is
/// not retried.
pub fn after_failure(failure: Failure, so_far: Attempted) -> Next {
    let code = failure.code();
    let reached = matches!(failure, Failure::Broken { reached_app: true, .. });
    if so_far.left.is_zero()
        || !so_far.replayable
        || is_idle_timeout(failure)
        || (reached && !so_far.idempotent)
    {
        return Next::Answer(code);
    }
    if so_far.attempts >= MAX_ATTEMPTS {
        return Next::Answer(ErrorCode::PR03);
    }
    Next::Retry
}

/// Whether the request was refused before admission, by the worker or an intermediate node, without contact
/// to the Machine. Such a refusal counts neither towards [`MAX_ATTEMPTS`] nor towards the app's retry budget,
/// since it causes no load on the app. A request that was forwarded too often is an error between nodes,
/// which does count.
pub fn is_before_admission(failure: Failure) -> bool {
    match failure {
        Failure::Refused(RefuseReason::Connect(_) | RefuseReason::Hops) => false,
        Failure::Refused(_) => true,
        Failure::Unreachable | Failure::Broken { .. } => false,
    }
}

/// The error code for the client if the request is not retried after a refusal.
pub fn refusal_code(reason: RefuseReason) -> ErrorCode {
    match reason {
        RefuseReason::Full => ErrorCode::PR04,
        RefuseReason::Stopped | RefuseReason::Unhealthy | RefuseReason::Cordoned | RefuseReason::Draining => {
            ErrorCode::PR01
        }
        RefuseReason::Unknown => ErrorCode::PR02,
        RefuseReason::NoService => ErrorCode::PR01,
        RefuseReason::Connect(code) => code,
        RefuseReason::LinkFull => ErrorCode::PL03,
        RefuseReason::Hops => ErrorCode::PR03,
        RefuseReason::Unreachable => ErrorCode::PU03,
    }
}

/// A refusal has the code `PM11` if the Machine stopped less than this time ago, in milliseconds.
pub const RECENT_STOP_MS: u64 = 5 * 60_000;

/// The error code of a worker's refusal in the logs and traces of an attempt. `PM11` "informs the proxy about
/// the stopped state of the machine, and instructs the edge to forward the request to another machine".
pub fn refused_code(refused: &Refused) -> ErrorCode {
    let recent = refused.reason == RefuseReason::Stopped && refused.age_ms < RECENT_STOP_MS;
    if recent { ErrorCode::PM11 } else { refusal_code(refused.reason) }
}

/// Whether a method is idempotent (RFC 9110 section 9.2.2).
pub fn is_idempotent(method: &http::Method) -> bool {
    method.is_idempotent()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn so_far() -> Attempted {
        Attempted { attempts: 1, idempotent: false, replayable: true, left: Duration::from_secs(30) }
    }

    const BROKEN: Failure = Failure::Broken { code: ErrorCode::PU02, reached_app: true };

    #[test]
    fn only_idempotent_requests_are_retried_after_reaching_the_app() {
        assert_eq!(after_failure(BROKEN, so_far()), Next::Answer(ErrorCode::PU02));
        assert_eq!(after_failure(BROKEN, Attempted { idempotent: true, ..so_far() }), Next::Retry);
        let before = Failure::Broken { code: ErrorCode::PC01, reached_app: false };
        assert_eq!(after_failure(before, so_far()), Next::Retry);
        assert_eq!(after_failure(Failure::Refused(RefuseReason::Full), so_far()), Next::Retry);
    }

    #[test]
    fn request_is_not_retried_after_an_idle_timeout() {
        let idempotent_request = Attempted { idempotent: true, ..so_far() };
        let broken = |reached_app| Failure::Broken { code: ErrorCode::PC05, reached_app };
        assert_eq!(after_failure(broken(true), idempotent_request), Next::Answer(ErrorCode::PC05));
        assert_eq!(after_failure(broken(false), idempotent_request), Next::Retry, "no connection was made");
    }

    #[test]
    fn refusal_by_a_recently_stopped_machine_has_code_pm11() {
        let refused = |reason, age_ms| refused_code(&Refused { reason, age_ms, load: 0 });
        assert_eq!(refused(RefuseReason::Stopped, RECENT_STOP_MS - 1), ErrorCode::PM11);
        assert_eq!(refused(RefuseReason::Stopped, RECENT_STOP_MS), ErrorCode::PR01);
        assert_eq!(refused(RefuseReason::Full, 0), ErrorCode::PR04);
    }

    #[test]
    fn request_fails_after_the_maximum_number_of_attempts() {
        let exhausted = Attempted { attempts: MAX_ATTEMPTS, idempotent: true, ..so_far() };
        assert_eq!(after_failure(BROKEN, exhausted), Next::Answer(ErrorCode::PR03));
    }

    proptest! {
        #[test]
        fn request_is_not_retried_without_time_or_body(attempts in 0u32..100, idempotent: bool, timed_out: bool) {
            let left = if timed_out { Duration::ZERO } else { Duration::from_secs(1) };
            let so_far = Attempted { attempts, idempotent, replayable: timed_out, left };
            prop_assert!(matches!(after_failure(BROKEN, so_far), Next::Answer(_)));
        }
    }
}
