//! Outlier ejection: an edge (the proxy that clients connect to) avoids a Machine that accepts no connections or sends
//! no responses.
//!
//! An ejected Machine is avoided, not excluded: a request still goes there if no other Machine can take it.
//!
//! *Connections.* The first failure to connect ejects the Machine for [`FIRST_EJECTION`]. Each further
//! failure doubles the time, up to [`MAX_EJECTION`]. After that, a single request tries the Machine while
//! others avoid it, for at most [`STALL_EJECTION`]. Otherwise a burst of requests would fail and use up the
//! app's retry budget.
//!
//! *Responses.* A Machine stalls when at least [`MIN_WAITING`] requests wait and it has sent no response for
//! [`STALL`] and for ten times its usual response time. Until the Machine has answered [`MIN_RESPONSES`] requests,
//! its usual response time is unknown. The Machine is then only *silent*: other Machines of its region are
//! preferred, but it is not ejected. Clients that disconnected after such a silence count as waiting until the
//! Machine responds, or only for [`STALL_EJECTION`] while no other request waits. A client that repeats its
//! request therefore reaches the silent Machine at most twice.
//!
//! A response, or the next change of the Machine's state, ends the ejection.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// How long the first failure to connect ejects a Machine.
pub const FIRST_EJECTION: Duration = Duration::from_secs(1);
/// The longest ejection after failures to connect.
pub const MAX_EJECTION: Duration = Duration::from_secs(30);
/// The shortest time without a response that counts as a stall.
pub const STALL: Duration = Duration::from_millis(750);
/// How long a stalled Machine stays ejected before the next request tries it.
pub const STALL_EJECTION: Duration = Duration::from_secs(5);
/// The minimum number of waiting requests for a stall.
pub const MIN_WAITING: u32 = 2;
/// Number of responses after which the usual response time is known.
pub const MIN_RESPONSES: u32 = 16;
/// A silence is unusual if it is longer than the usual response time multiplied by this factor.
const UNUSUAL_FACTOR: u64 = 10;

/// One edge's observations of one Machine.
///
/// Times are in milliseconds of the edge's monotonic clock; 0 means never. `state_ms` is the time of the
/// Machine's last change of state. Failures and ejections from before that time no longer count. The usual
/// response time is kept.
#[derive(Debug, Default)]
pub struct Outlier {
    state_ms: AtomicU64,
    /// Number of requests without a response.
    waiting: AtomicU32,
    /// The time of the last response, or of the first request after a time without waiting requests.
    silent_since_ms: AtomicU64,
    /// The usual response time: an exponential moving average.
    usual_ms: AtomicU64,
    /// Number of responses, up to [`MIN_RESPONSES`].
    responses: AtomicU32,
    ejected_until_ms: AtomicU64,
    /// Number of clients that disconnected after an unusual silence, since the last response.
    abandoned: AtomicU32,
    /// When the last of these clients disconnected.
    abandoned_ms: AtomicU64,
    /// Number of consecutive failures to connect.
    failures: AtomicU32,
}

impl Outlier {
    pub fn record_request(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        if self.waiting.fetch_add(1, Ordering::AcqRel) == 0 {
            self.silent_since_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Records that the Machine responded to a request after `took_ms`.
    pub fn record_response(&self, now_ms: u64, took_ms: u64) {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        self.silent_since_ms.store(now_ms, Ordering::Relaxed);
        let usual = self.usual_ms.load(Ordering::Relaxed);
        // The new response time has a weight of 1/8. If two responses arrive at the same time, one may be
        // lost.
        let next = (usual * 7 + took_ms).div_ceil(8);
        if next != usual {
            self.usual_ms.store(next, Ordering::Relaxed);
        }
        let responses = self.responses.load(Ordering::Relaxed);
        if responses < MIN_RESPONSES {
            self.responses.store(responses + 1, Ordering::Relaxed);
        }
        // Load first: a store on every request would take the cache line from other cores.
        let is_clean = self.abandoned.load(Ordering::Relaxed) == 0
            && self.ejected_until_ms.load(Ordering::Relaxed) == 0
            && self.failures.load(Ordering::Relaxed) == 0;
        if !is_clean {
            self.reset();
        }
    }

    /// Records that a request ended without a response.
    pub fn record_missing_response(&self, now_ms: u64) {
        if self.is_stalled(now_ms) {
            // Keep the Machine ejected after the waiting requests have timed out.
            self.ejected_until_ms.fetch_max(now_ms + STALL_EJECTION.as_millis() as u64, Ordering::Relaxed);
        }
        self.waiting.fetch_sub(1, Ordering::AcqRel);
    }

    /// Records that the client of a request that was sent at `sent_ms` disconnected before the response.
    pub fn record_client_disconnect(&self, now_ms: u64, sent_ms: u64) {
        let since = self.silent_since_ms.load(Ordering::Relaxed).max(sent_ms);
        if self.is_unusual(now_ms.saturating_sub(since)) {
            self.abandoned_ms.store(now_ms, Ordering::Relaxed);
            self.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        self.record_missing_response(now_ms);
    }

    /// Records that a connection to the Machine failed.
    pub fn record_connect_failure(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        let ejection =
            FIRST_EJECTION.saturating_mul(1u32.checked_shl(failures).unwrap_or(u32::MAX)).min(MAX_EJECTION);
        self.ejected_until_ms.fetch_max(now_ms + ejection.as_millis() as u64, Ordering::Relaxed);
    }

    pub fn is_ejected(&self, state_ms: u64, now_ms: u64) -> bool {
        if self.state_ms.load(Ordering::Relaxed) != state_ms {
            return false;
        }
        if self.ejected_until_ms.load(Ordering::Relaxed) > now_ms {
            return true;
        }
        let is_probed =
            self.failures.load(Ordering::Relaxed) != 0 && self.waiting.load(Ordering::Relaxed) != 0;
        (is_probed && self.silence_ms(now_ms) < STALL_EJECTION.as_millis() as u64) || self.is_stalled(now_ms)
    }

    /// Whether requests to the Machine are unanswered for an unusually long time, or clients recently gave up after
    /// such a time.
    pub fn is_silent(&self, state_ms: u64, now_ms: u64) -> bool {
        self.state_ms.load(Ordering::Relaxed) == state_ms && self.has_overdue_responses(now_ms)
    }

    /// Discards failures and ejections from before the Machine's last change of state.
    fn reset_on_new_state(&self, state_ms: u64) {
        if self.state_ms.load(Ordering::Relaxed) != state_ms {
            self.state_ms.store(state_ms, Ordering::Relaxed);
            self.reset();
        }
    }

    fn reset(&self) {
        self.failures.store(0, Ordering::Relaxed);
        self.abandoned.store(0, Ordering::Relaxed);
        self.ejected_until_ms.store(0, Ordering::Relaxed);
    }

    fn is_stalled(&self, now_ms: u64) -> bool {
        self.responses.load(Ordering::Relaxed) >= MIN_RESPONSES && self.has_overdue_responses(now_ms)
    }

    fn has_overdue_responses(&self, now_ms: u64) -> bool {
        let waiting = self.waiting.load(Ordering::Relaxed);
        let abandoned = self.abandoned.load(Ordering::Relaxed);
        if abandoned == 0 {
            return waiting >= MIN_WAITING && self.is_unusual(self.silence_ms(now_ms));
        }
        let since = now_ms.saturating_sub(self.abandoned_ms.load(Ordering::Relaxed));
        if abandoned >= MIN_WAITING && since < STALL_EJECTION.as_millis() as u64 {
            return true;
        }
        waiting > 0
            && waiting.saturating_add(abandoned) >= MIN_WAITING
            && self.is_unusual(self.silence_ms(now_ms))
    }

    fn silence_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.silent_since_ms.load(Ordering::Relaxed))
    }

    fn is_unusual(&self, silence_ms: u64) -> bool {
        let usual = self.usual_ms.load(Ordering::Relaxed);
        silence_ms > (STALL.as_millis() as u64).max(usual * UNUSUAL_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the Machine's current state began.
    const STATE_MS: u64 = 1;

    /// A Machine with a known usual response time of 1 ms.
    fn machine_with_known_response_time() -> Outlier {
        let machine = Outlier::default();
        for now in 0..u64::from(MIN_RESPONSES) {
            machine.record_request(STATE_MS, now);
            machine.record_response(now, 1);
        }
        machine
    }

    #[test]
    fn ejection_time_doubles_with_each_failure_to_connect() {
        let machine = Outlier::default();
        assert!(!machine.is_ejected(STATE_MS, 1));
        machine.record_connect_failure(STATE_MS, 1_000);
        assert!(machine.is_ejected(STATE_MS, 1_999) && !machine.is_ejected(STATE_MS, 2_000));
        machine.record_connect_failure(STATE_MS, 2_000);
        assert!(machine.is_ejected(STATE_MS, 3_999) && !machine.is_ejected(STATE_MS, 4_000));
        for _ in 0..40 {
            machine.record_connect_failure(STATE_MS, 5_000);
        }
        assert!(
            machine.is_ejected(STATE_MS, 34_999) && !machine.is_ejected(STATE_MS, 35_000),
            "never longer than {MAX_EJECTION:?}"
        );
        machine.record_request(STATE_MS, 35_000);
        machine.record_response(35_001, 1);
        machine.record_connect_failure(STATE_MS, 36_000);
        assert!(
            machine.is_ejected(STATE_MS, 36_999) && !machine.is_ejected(STATE_MS, 37_000),
            "a response resets the number of failures"
        );
    }

    #[test]
    fn change_of_state_ends_the_ejection() {
        let machine = Outlier::default();
        machine.record_connect_failure(STATE_MS, 1_000);
        machine.record_connect_failure(STATE_MS, 1_000);
        assert!(machine.is_ejected(STATE_MS, 2_500) && !machine.is_ejected(STATE_MS + 1, 2_500));
        machine.record_connect_failure(STATE_MS + 1, 3_000);
        assert!(!machine.is_ejected(STATE_MS + 1, 4_000), "it is the first failure of this state");
    }

    #[test]
    fn single_request_probes_a_machine_after_its_ejection() {
        let machine = Outlier::default();
        machine.record_request(STATE_MS, 500);
        machine.record_request(STATE_MS, 500);
        assert!(!machine.is_ejected(STATE_MS, 501), "no connection has failed yet");
        machine.record_missing_response(600);
        machine.record_missing_response(600);
        machine.record_connect_failure(STATE_MS, 1_000);
        assert!(!machine.is_ejected(STATE_MS, 2_000), "the next request may probe the Machine");
        machine.record_request(STATE_MS, 2_000);
        assert!(
            machine.is_ejected(STATE_MS, 2_000) && machine.is_ejected(STATE_MS, 6_999),
            "other requests avoid the Machine during the probe"
        );
        assert!(!machine.is_ejected(STATE_MS, 7_000), "the request may be a slow one");
        machine.record_connect_failure(STATE_MS, 7_000);
        machine.record_missing_response(7_000);
        assert!(machine.is_ejected(STATE_MS, 8_999) && !machine.is_ejected(STATE_MS, 9_000));
        machine.record_request(STATE_MS, 9_000);
        machine.record_response(9_001, 1);
        machine.record_request(STATE_MS, 9_001);
        assert!(!machine.is_ejected(STATE_MS, 9_001), "the Machine responded");
    }

    #[test]
    fn stalled_machine_is_ejected_and_tried_again_later() {
        let machine = machine_with_known_response_time();
        machine.record_request(STATE_MS, 1_000);
        assert!(!machine.is_ejected(STATE_MS, 9_000), "a single request may be a slow one");
        machine.record_request(STATE_MS, 1_100);
        assert!(!machine.is_ejected(STATE_MS, 1_750) && machine.is_ejected(STATE_MS, 1_751));
        machine.record_missing_response(2_000);
        machine.record_missing_response(2_000);
        assert!(
            machine.is_ejected(STATE_MS, 6_999) && !machine.is_ejected(STATE_MS, 7_000),
            "a later request probes the Machine"
        );
        machine.record_request(STATE_MS, 7_000);
        machine.record_request(STATE_MS, 7_000);
        machine.record_response(7_010, 10);
        assert!(
            !machine.is_ejected(STATE_MS, 7_700) && !machine.is_ejected(STATE_MS, 20_000),
            "a single request waits"
        );
    }

    #[test]
    fn checking_for_an_ejection_does_not_change_the_state() {
        let machine = machine_with_known_response_time();
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 1_000);
        assert!(machine.is_ejected(STATE_MS, 5_000));
        machine.record_response(5_001, 4_000);
        assert!(!machine.is_ejected(STATE_MS, 5_002), "the response ended the ejection");
    }

    #[test]
    fn machine_is_silent_after_two_client_timeouts() {
        let machine = Outlier::default();
        let client_disconnects = |sent: u64, after: u64| {
            machine.record_request(STATE_MS, sent);
            machine.record_client_disconnect(sent + after, sent);
        };
        client_disconnects(1_000, 400);
        client_disconnects(2_000, 400);
        client_disconnects(3_000, 400);
        assert!(!machine.is_silent(STATE_MS, 3_400), "the silences were short");
        client_disconnects(4_000, 3_000);
        assert!(!machine.is_silent(STATE_MS, 8_000), "the request may have been a slow one");
        machine.record_request(STATE_MS, 8_000);
        assert!(
            !machine.is_silent(STATE_MS, 8_700) && machine.is_silent(STATE_MS, 8_751),
            "the next request gets no response either"
        );
        machine.record_client_disconnect(11_000, 8_000);
        assert!(
            machine.is_silent(STATE_MS, 15_999) && !machine.is_silent(STATE_MS, 16_000),
            "a later request probes the Machine"
        );
        assert!(!machine.is_ejected(STATE_MS, 12_000), "its usual response time is not known");
        machine.record_request(STATE_MS, 16_000);
        assert!(!machine.is_silent(STATE_MS, 16_700) && machine.is_silent(STATE_MS, 16_751));
        machine.record_response(16_800, 800);
        assert!(!machine.is_silent(STATE_MS, 16_800) && !machine.is_silent(STATE_MS, 60_000));
        // Other requests were answered meanwhile.
        machine.record_request(STATE_MS, 20_000);
        machine.record_request(STATE_MS, 20_000);
        machine.record_response(20_500, 500);
        machine.record_client_disconnect(21_000, 20_000);
        assert_eq!(machine.abandoned.load(Ordering::Relaxed), 0, "500 ms of silence");
    }

    #[test]
    fn machine_without_a_usual_response_time_is_silent_and_not_ejected() {
        let machine = Outlier::default();
        for now in 1..u64::from(MIN_RESPONSES) {
            machine.record_request(STATE_MS, now);
            machine.record_response(now, 1);
        }
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 1_000);
        assert!(
            !machine.is_ejected(STATE_MS, 60_000) && machine.is_silent(STATE_MS, 60_000),
            "its requests may take long"
        );
        machine.record_response(60_000, 59_000);
        assert!(!machine.is_ejected(STATE_MS, 60_100) && !machine.is_silent(STATE_MS, 60_100));
    }

    #[test]
    fn slow_machine_is_ejected_only_after_an_unusual_silence() {
        let machine = Outlier::default();
        for now in (0..20).map(|n| n * 10_000) {
            machine.record_request(STATE_MS, now);
            machine.record_response(now + 5_000, 5_000);
        }
        machine.record_request(STATE_MS, 300_000);
        machine.record_request(STATE_MS, 300_000);
        assert!(!machine.is_ejected(STATE_MS, 330_000), "its usual response takes 5 s");
        assert!(machine.is_ejected(STATE_MS, 360_000));
    }
}
