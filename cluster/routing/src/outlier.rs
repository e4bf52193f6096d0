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
//! *Responses.* A Machine is suspected when at least [`MIN_WAITING`] requests wait and it has sent no response for
//! [`STALL`] and for ten times its usual response time. A request whose body still arrives does not wait, and one that
//! was given up after such a silence counts until the Machine responds.
//!
//! The waiting requests may be long polls, so the next request tests the Machine, and others avoid it only while the
//! test is unanswered. The test can be a long poll too. Another one follows after [`FIRST_EJECTION`], and each further
//! one after twice the time, up to [`STALL_EJECTION`].
//!
//! Until the Machine has answered [`MIN_RESPONSES`] requests, its usual response time is unknown. The Machine is then
//! only *silent*: other Machines of its region are preferred, but it is not ejected.
//!
//! A response, or the next change of the Machine's state, ends the ejection.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// How long the first failure to connect, or the first unanswered test, ejects a Machine.
pub const FIRST_EJECTION: Duration = Duration::from_secs(1);
/// The longest ejection after failures to connect.
pub const MAX_EJECTION: Duration = Duration::from_secs(30);
/// The shortest time without a response that counts as a stall.
pub const STALL: Duration = Duration::from_millis(750);
/// The longest time for which a stalled Machine stays ejected before the next request tests it.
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
    /// Number of requests that were given up after an unusual silence, since the last response.
    abandoned: AtomicU32,
    /// Number of requests that have tested the Machine since the last response.
    tests: AtomicU32,
    /// When the last of them was sent.
    tested_ms: AtomicU64,
    /// Until this time, requests avoid the Machine if it is suspected.
    next_test_ms: AtomicU64,
    /// Number of consecutive failures to connect.
    failures: AtomicU32,
}

impl Outlier {
    pub fn record_request(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        // A client that has given up may be repeating its request.
        let is_test = self.is_suspected(now_ms) || self.abandoned.load(Ordering::Relaxed) > 0;
        if is_test && now_ms >= self.next_test_ms.load(Ordering::Relaxed) {
            let pause = doubled(self.tests.fetch_add(1, Ordering::Relaxed)).min(STALL_EJECTION);
            self.tested_ms.store(now_ms, Ordering::Relaxed);
            self.next_test_ms.store(now_ms + pause.as_millis() as u64, Ordering::Relaxed);
        }
        self.begin_wait(now_ms);
    }

    /// Records that a request that was sent at `sent_ms` waits for its client's body, and not for the Machine. A call of
    /// [`Self::begin_wait`] has to precede its end.
    pub fn pause_wait(&self, sent_ms: u64) {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        if self.tested_ms.load(Ordering::Relaxed) == sent_ms {
            self.next_test_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Records that a request waits for the Machine from now on.
    pub fn begin_wait(&self, now_ms: u64) {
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
            && self.tests.load(Ordering::Relaxed) == 0
            && self.ejected_until_ms.load(Ordering::Relaxed) == 0
            && self.failures.load(Ordering::Relaxed) == 0;
        if !is_clean {
            self.reset();
        }
    }

    /// Records that a request ended without a response.
    pub fn record_missing_response(&self, now_ms: u64) {
        self.end_wait(now_ms, self.is_suspected(now_ms));
    }

    /// Records that the client of a request that was sent at `sent_ms` disconnected before the response.
    pub fn record_client_disconnect(&self, now_ms: u64, sent_ms: u64) {
        let since = self.silent_since_ms.load(Ordering::Relaxed).max(sent_ms);
        self.end_wait(now_ms, self.is_unusual(now_ms.saturating_sub(since)));
    }

    fn end_wait(&self, now_ms: u64, was_overdue: bool) {
        if was_overdue {
            self.abandoned.fetch_add(1, Ordering::Relaxed);
            // The client's next request must not be the next test.
            if self.tests.load(Ordering::Relaxed) > 0 {
                self.next_test_ms.store(now_ms + STALL_EJECTION.as_millis() as u64, Ordering::Relaxed);
            }
        }
        self.waiting.fetch_sub(1, Ordering::AcqRel);
    }

    /// Records that a connection to the Machine failed.
    pub fn record_connect_failure(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        let ejection = doubled(failures).min(MAX_EJECTION);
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

    /// Whether the Machine is suspected, and has not answered a recent test.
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
        self.tests.store(0, Ordering::Relaxed);
        self.next_test_ms.store(0, Ordering::Relaxed);
        self.ejected_until_ms.store(0, Ordering::Relaxed);
    }

    fn is_stalled(&self, now_ms: u64) -> bool {
        self.responses.load(Ordering::Relaxed) >= MIN_RESPONSES && self.has_overdue_responses(now_ms)
    }

    fn has_overdue_responses(&self, now_ms: u64) -> bool {
        now_ms < self.next_test_ms.load(Ordering::Relaxed) && self.is_suspected(now_ms)
    }

    fn is_suspected(&self, now_ms: u64) -> bool {
        let abandoned = self.abandoned.load(Ordering::Relaxed);
        let unanswered = self.waiting.load(Ordering::Relaxed).saturating_add(abandoned);
        abandoned >= MIN_WAITING || (unanswered >= MIN_WAITING && self.is_unusual(self.silence_ms(now_ms)))
    }

    fn silence_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.silent_since_ms.load(Ordering::Relaxed))
    }

    fn is_unusual(&self, silence_ms: u64) -> bool {
        let usual = self.usual_ms.load(Ordering::Relaxed);
        silence_ms > (STALL.as_millis() as u64).max(usual * UNUSUAL_FACTOR)
    }
}

/// [`FIRST_EJECTION`], doubled this many times.
fn doubled(times: u32) -> Duration {
    FIRST_EJECTION.saturating_mul(1u32.checked_shl(times).unwrap_or(u32::MAX))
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
    fn machine_that_hangs_gets_only_its_tests() {
        let machine = machine_with_known_response_time();
        let mut sent = Vec::new();
        for now in (1_000..20_000).step_by(500) {
            if !machine.is_ejected(STATE_MS, now) {
                machine.record_request(STATE_MS, now);
                sent.push(now);
            }
        }
        assert_eq!(sent, [1_000, 1_500, 2_000, 3_000, 5_000, 9_000, 14_000, 19_000]);
        sent.iter().for_each(|_| machine.record_missing_response(20_000));
        assert!(machine.is_ejected(STATE_MS, 24_999) && !machine.is_ejected(STATE_MS, 25_000));
        machine.record_request(STATE_MS, 25_000);
        assert!(machine.is_ejected(STATE_MS, 25_000), "requests that have timed out still count");
        machine.record_response(25_010, 10);
        assert!(!machine.is_ejected(STATE_MS, 25_010));
    }

    #[test]
    fn machine_with_long_polls_gets_each_ordinary_request() {
        let machine = machine_with_known_response_time();
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 1_000);
        for now in [3_000, 3_002, 9_000, 60_000] {
            assert!(!machine.is_ejected(STATE_MS, now) && !machine.is_silent(STATE_MS, now));
            machine.record_request(STATE_MS, now);
            machine.record_response(now + 1, 1);
        }
    }

    #[test]
    fn upload_neither_waits_nor_tests() {
        let machine = machine_with_known_response_time();
        let upload = |now| {
            machine.record_request(STATE_MS, now);
            machine.pause_wait(now);
        };
        upload(1_000);
        upload(1_000);
        assert!(!machine.is_suspected(9_000));
        machine.begin_wait(9_000);
        machine.begin_wait(9_000);
        assert!(!machine.is_suspected(9_750) && machine.is_suspected(9_751));
        upload(10_000);
        assert!(!machine.is_ejected(STATE_MS, 10_001));
    }

    #[test]
    fn checking_for_an_ejection_does_not_change_the_state() {
        let machine = machine_with_known_response_time();
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 1_000);
        machine.record_request(STATE_MS, 5_000);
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
        assert!(machine.is_silent(STATE_MS, 16_000), "other requests avoid the Machine during the test");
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
        machine.record_request(STATE_MS, 60_000);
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
        machine.record_request(STATE_MS, 330_000);
        assert!(!machine.is_ejected(STATE_MS, 330_000), "its usual response takes 5 s");
        machine.record_request(STATE_MS, 360_000);
        assert!(machine.is_ejected(STATE_MS, 360_000));
    }
}
