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
//! test is unanswered. The test can be a long poll too, so further ones follow. A request that can be hedged risks only a
//! delay, and is the next test after [`FIRST_EJECTION`], then after twice the time, up to [`STALL_EJECTION`]. Any other
//! request may be lost, and is the next test after twice the whole silence, up to [`MAX_TRIAL_PAUSE`].
//!
//! Until the Machine has answered [`MIN_RESPONSES`] requests, its usual response time is unknown. Unless [`MIN_WAITING`]
//! requests were given up, the Machine is then only *silent*: other Machines of its region are preferred, but it is not
//! ejected.
//!
//! A response, or the next change of the Machine's state or health, ends the ejection.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::retry::Repetition;

/// How long the first failure to connect, or the first unanswered test, ejects a Machine.
pub const FIRST_EJECTION: Duration = Duration::from_secs(1);
/// The longest ejection after failures to connect.
pub const MAX_EJECTION: Duration = Duration::from_secs(30);
/// The shortest time without a response that counts as a stall.
pub const STALL: Duration = Duration::from_millis(750);
/// The longest time for which a stalled Machine stays ejected before the next request tests it.
pub const STALL_EJECTION: Duration = Duration::from_secs(5);
/// The same for requests that can't be hedged.
pub const MAX_TRIAL_PAUSE: Duration = Duration::from_secs(120);
/// The minimum number of waiting requests for a stall.
pub const MIN_WAITING: u32 = 2;
/// Number of responses after which the usual response time is known.
pub const MIN_RESPONSES: u32 = 16;
/// A silence is unusual if it is longer than the usual response time multiplied by this factor.
const UNUSUAL_FACTOR: u64 = 10;

/// One edge's observations of one Machine.
///
/// Times are in milliseconds of the edge's monotonic clock; 0 means never. `state_ms` is the time of the
/// Machine's last change of state or health. Failures and ejections from before that time no longer count.
/// The usual response time is kept.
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
    /// The same for requests that can't be hedged.
    next_trial_ms: AtomicU64,
    /// When the oldest request was sent that was unanswered at the first test, or given up before it.
    stalled_since_ms: AtomicU64,
    /// Number of consecutive failures to connect.
    failures: AtomicU32,
}

impl Outlier {
    pub fn record_request(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        if self.needs_test(state_ms, now_ms) && now_ms >= self.next_test_ms.load(Ordering::Relaxed) {
            let pause = doubled(self.tests.fetch_add(1, Ordering::Relaxed)).min(STALL_EJECTION);
            self.tested_ms.store(now_ms, Ordering::Relaxed);
            self.next_test_ms.store(now_ms + pause.as_millis() as u64, Ordering::Relaxed);

            let stalled_ms = now_ms.saturating_sub(self.note_stall());
            let trial_pause = Duration::from_millis(stalled_ms * 2).clamp(pause, MAX_TRIAL_PAUSE);
            self.next_trial_ms.store(now_ms + trial_pause.as_millis() as u64, Ordering::Relaxed);
        }
        self.begin_wait(now_ms);
    }

    /// Records that a request that was sent at `sent_ms` waits for its client's body, and not for the Machine. A call of
    /// [`Self::begin_wait`] has to precede its end.
    pub fn pause_wait(&self, sent_ms: u64) {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        if self.tested_ms.load(Ordering::Relaxed) == sent_ms {
            self.next_test_ms.store(0, Ordering::Relaxed);
            self.next_trial_ms.store(0, Ordering::Relaxed);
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

    /// Records that a request ended for a reason that says nothing about the Machine's responses, such as a lost link.
    pub fn record_unrelated_failure(&self, now_ms: u64) {
        self.end_wait(now_ms, false);
    }

    /// Records that the client of a request that was sent at `sent_ms` disconnected before the response.
    pub fn record_client_disconnect(&self, now_ms: u64, sent_ms: u64) {
        let since = self.silent_since_ms.load(Ordering::Relaxed).max(sent_ms);
        self.end_wait(now_ms, self.is_unusual(now_ms.saturating_sub(since)));
    }

    fn end_wait(&self, now_ms: u64, was_overdue: bool) {
        if was_overdue {
            self.abandoned.fetch_add(1, Ordering::Relaxed);
            self.note_stall();
            // The client's next request must not be the next test.
            if self.tests.load(Ordering::Relaxed) > 0 {
                self.next_test_ms.store(now_ms + STALL_EJECTION.as_millis() as u64, Ordering::Relaxed);
            }
        }
        self.waiting.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns when the stall began. Unlike `silent_since_ms`, that outlasts times without waiting requests.
    fn note_stall(&self) -> u64 {
        if self.stalled_since_ms.load(Ordering::Relaxed) == 0 {
            self.stalled_since_ms.store(self.silent_since_ms.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        self.stalled_since_ms.load(Ordering::Relaxed)
    }

    /// Records that a connection to the Machine failed.
    pub fn record_connect_failure(&self, state_ms: u64, now_ms: u64) {
        self.reset_on_new_state(state_ms);
        // Connections that fail together count once.
        if now_ms < self.ejected_until_ms.load(Ordering::Relaxed) {
            return;
        }
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        let ejection = doubled(failures).min(MAX_EJECTION);
        self.ejected_until_ms.fetch_max(now_ms + ejection.as_millis() as u64, Ordering::Relaxed);
    }

    pub fn is_ejected(&self, state_ms: u64, now_ms: u64, repetition: Repetition) -> bool {
        if self.state_ms.load(Ordering::Relaxed) != state_ms {
            return false;
        }
        if self.ejected_until_ms.load(Ordering::Relaxed) > now_ms {
            return true;
        }
        let is_probed =
            self.failures.load(Ordering::Relaxed) != 0 && self.waiting.load(Ordering::Relaxed) != 0;
        (is_probed && self.silence_ms(now_ms) < STALL_EJECTION.as_millis() as u64)
            || self.is_stalled(now_ms, repetition)
    }

    /// Whether the Machine is suspected, and has not answered a recent test.
    pub fn is_silent(&self, state_ms: u64, now_ms: u64, repetition: Repetition) -> bool {
        self.state_ms.load(Ordering::Relaxed) == state_ms && self.has_overdue_responses(now_ms, repetition)
    }

    /// Whether a request that is sent now counts as a test that may be hedged. A Machine that has never responded may
    /// only be slow, so the requests between its tests do not.
    pub fn is_test(&self, state_ms: u64, now_ms: u64) -> bool {
        self.needs_test(state_ms, now_ms)
            && (self.responses.load(Ordering::Relaxed) > 0
                || now_ms >= self.next_test_ms.load(Ordering::Relaxed))
    }

    fn needs_test(&self, state_ms: u64, now_ms: u64) -> bool {
        // A client that has given up may be repeating its request.
        self.state_ms.load(Ordering::Relaxed) == state_ms
            && (self.is_suspected(now_ms) || self.abandoned.load(Ordering::Relaxed) > 0)
    }

    /// Whether the Machine has answered nothing at all since a test was sent at `sent_ms`, and that is unusually long.
    pub fn has_failed_test(&self, sent_ms: u64, now_ms: u64) -> bool {
        // A response ends the stall.
        (1..=sent_ms).contains(&self.stalled_since_ms.load(Ordering::Relaxed))
            && self.is_unusual(now_ms.saturating_sub(sent_ms))
    }

    pub fn usual_response_time(&self) -> Duration {
        Duration::from_millis(self.usual_ms.load(Ordering::Relaxed))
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
        self.stalled_since_ms.store(0, Ordering::Relaxed);
        self.next_trial_ms.store(0, Ordering::Relaxed);
        self.next_test_ms.store(0, Ordering::Relaxed);
        self.ejected_until_ms.store(0, Ordering::Relaxed);
    }

    fn is_stalled(&self, now_ms: u64, repetition: Repetition) -> bool {
        let is_certain = self.responses.load(Ordering::Relaxed) >= MIN_RESPONSES
            || self.abandoned.load(Ordering::Relaxed) >= MIN_WAITING;
        is_certain && self.has_overdue_responses(now_ms, repetition)
    }

    fn has_overdue_responses(&self, now_ms: u64, repetition: Repetition) -> bool {
        let is_tested = now_ms < self.next_test_ms.load(Ordering::Relaxed)
            || (repetition != Repetition::Concurrent && now_ms < self.next_trial_ms.load(Ordering::Relaxed));
        is_tested && self.is_suspected(now_ms)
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
mod tests;
