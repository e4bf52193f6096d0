//! Failure detection for peers: measures round-trip times and reports peers that do not respond as suspect.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::id::NodeNumber;

/// A peer in use is suspect after it has been silent for this time plus one round trip.
pub const SILENCE: Duration = Duration::from_millis(750);

/// An acknowledgement is overdue after a round trip and this time, or a quarter of the round trip if that is more.
const OVERDUE_MARGIN: Duration = Duration::from_millis(10);

/// After an intermediate node failed to reach a peer, no request is relayed for this time. Then a single
/// request tries again.
pub const RELAY_RETRY: Duration = Duration::from_millis(250);

/// Whether a peer is suspect. `waiting` is the age of the oldest message without a response, `heard` is the
/// time since the last message from the peer, and `rtt` is the round-trip time.
///
/// A peer without unanswered messages is never suspect, since silence on an idle link is normal.
pub fn is_suspect(waiting: Option<Duration>, heard: Duration, rtt: Duration) -> bool {
    let bound = SILENCE + rtt;
    waiting.is_some_and(|waiting| waiting > bound) && heard > bound
}

/// Data about peers that routing decisions need. Implementations use atomics and take no lock.
pub trait Proximity {
    /// The measured round-trip time to a node. It is zero for the own node, and an estimate from the distance
    /// between the regions before the first measurement.
    fn rtt(&self, node: NodeNumber) -> Duration;
    fn suspect(&self, node: NodeNumber) -> bool;
    /// Whether the node's process ends, and the next one is expected in a moment. It is then suspect too.
    fn is_restarting(&self, _node: NodeNumber) -> bool {
        false
    }
    /// How long an acknowledgement of the node has been overdue.
    fn overdue_for(&self, _node: NodeNumber) -> Option<Duration> {
        None
    }
    /// Whether the node drains before a restart. It still serves, but may cut a request that begins now.
    fn is_leaving(&self, _node: NodeNumber) -> bool {
        false
    }
    /// Whether an intermediate node may be able to reach the node. False for a short time after a failure.
    fn has_relay(&self, _node: NodeNumber) -> bool {
        true
    }
}

/// The round-trip time is the minimum of this many samples, since load on a host delays some samples but
/// not all.
const SAMPLES: usize = 4;
/// A peer counts as continuously in use if the time between two uses is at most this, in microseconds.
const IN_USE_US: u64 = 200_000;

/// Detects whether one peer is suspect. The transport records what it sends and hears, and routing decisions
/// read the result without a lock.
// Times are in microseconds since `epoch`, plus one; 0 means never.
#[derive(Debug)]
pub struct SuspicionDetector {
    epoch: Instant,
    heard: AtomicU64,
    /// When the oldest unanswered message was sent; 0 if there is none.
    unanswered_since: AtomicU64,
    used: AtomicU64,
    /// When the peer last answered after it had been suspect.
    recovered: AtomicU64,
    /// In microseconds; 0 before the first measurement.
    rtt: AtomicU64,
    estimated_rtt: AtomicU64,
    /// Measurements below this count as this.
    least_rtt: AtomicU64,
    /// When an intermediate node last failed to relay, or when it was last tried after a failure; 0
    /// if relaying is assumed to work.
    relay_failed_at: AtomicU64,
    samples: [AtomicU64; SAMPLES],
    next_sample: AtomicUsize,
}

impl SuspicionDetector {
    /// Creates the detector for a peer that has not been heard yet. All later times must be after `epoch`.
    /// `estimated_rtt` is the round-trip time until the first measurement.
    pub fn new(epoch: Instant, estimated_rtt: Duration) -> Self {
        Self {
            epoch,
            heard: AtomicU64::new(0),
            unanswered_since: AtomicU64::new(0),
            used: AtomicU64::new(0),
            recovered: AtomicU64::new(0),
            rtt: AtomicU64::new(0),
            estimated_rtt: AtomicU64::new(estimated_rtt.as_micros() as u64),
            least_rtt: AtomicU64::new(0),
            relay_failed_at: AtomicU64::new(0),
            samples: std::array::from_fn(|_| AtomicU64::new(u64::MAX)),
            next_sample: AtomicUsize::new(0),
        }
    }

    fn stamp(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.epoch).as_micros() as u64 + 1
    }

    fn since(&self, stamp: u64, now: Instant) -> Option<Duration> {
        let stamp = stamp.checked_sub(1)?;
        Some(now.saturating_duration_since(self.epoch + Duration::from_micros(stamp)))
    }

    /// Replaces the estimate of the round-trip time.
    pub fn set_estimated_rtt(&self, rtt: Duration) {
        self.estimated_rtt.store(rtt.as_micros() as u64, Ordering::Relaxed);
    }

    pub fn set_least_rtt(&self, rtt: Duration) {
        self.least_rtt.store(rtt.as_micros() as u64, Ordering::Relaxed);
    }

    /// Records a message by which the peer shows that it receives this node's packets, such as an acknowledgement. Other
    /// messages also arrive over a link that is cut in one direction.
    pub fn record_message(&self, now: Instant) {
        let since = self.unanswered_since.load(Ordering::Relaxed);
        if self.since(since, now).is_some_and(|waited| waited > SILENCE + self.rtt()) {
            self.recovered.store(self.stamp(now), Ordering::Relaxed);
        }
        self.heard.store(self.stamp(now), Ordering::Relaxed);
        self.unanswered_since.store(0, Ordering::Relaxed);
        self.relay_failed_at.store(0, Ordering::Relaxed);
    }

    /// Whether to relay: the last attempt did not fail, or [`RELAY_RETRY`] has passed since then.
    pub fn has_relay(&self, now: Instant) -> bool {
        self.since(self.relay_failed_at.load(Ordering::Relaxed), now).is_none_or(|ago| ago > RELAY_RETRY)
    }

    /// A request is sent through an intermediate node. If the last attempt failed, other requests wait for the
    /// result of this one.
    pub fn relay_started(&self, now: Instant) {
        if self.relay_failed_at.load(Ordering::Relaxed) != 0 {
            self.relay_ended(now, false);
        }
    }

    /// A relayed request has ended. `reached` tells whether the intermediate node reached the peer.
    pub fn relay_ended(&self, now: Instant, reached: bool) {
        self.relay_failed_at.store(if reached { 0 } else { self.stamp(now) }, Ordering::Relaxed);
    }

    /// A message was sent that a live peer answers within one round trip.
    pub fn message_sent(&self, now: Instant) {
        let stamp = self.stamp(now);
        // An older unanswered message keeps its time.
        let _older = self.unanswered_since.compare_exchange(0, stamp, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Forgets the messages that had no answer.
    pub fn stop_waiting(&self) {
        self.unanswered_since.store(0, Ordering::Relaxed);
    }

    /// Marks the peer as used. Returns whether the peer had been idle.
    pub fn mark_used(&self, now: Instant) -> bool {
        let stamp = self.stamp(now);
        let before = self.used.swap(stamp, Ordering::Relaxed);
        stamp.saturating_sub(before) > IN_USE_US
    }

    /// The time since the last use, or `None` if the peer was never used.
    pub fn used_ago(&self, now: Instant) -> Option<Duration> {
        self.since(self.used.load(Ordering::Relaxed), now)
    }

    /// The time since the last message from the peer, or `None` if there was none.
    pub fn heard_ago(&self, now: Instant) -> Option<Duration> {
        self.since(self.heard.load(Ordering::Relaxed), now)
    }

    /// Records the answer to a probe. One that has waited for the end of an outage says nothing about the round trip.
    pub fn record_probe(&self, sent: Instant, now: Instant) {
        self.record_message(now);
        if self.stamp(sent) >= self.recovered.load(Ordering::Relaxed) {
            self.record_rtt(now.saturating_duration_since(sent));
        }
    }

    /// Adds a measurement of the round-trip time.
    pub fn record_rtt(&self, rtt: Duration) {
        let slot = self.next_sample.fetch_add(1, Ordering::Relaxed) % SAMPLES;
        self.samples[slot].store((rtt.as_micros() as u64).max(1), Ordering::Relaxed);
        let minimum = self.samples.iter().map(|sample| sample.load(Ordering::Relaxed)).min();
        self.rtt.store(minimum.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether the round-trip time was measured.
    pub fn is_measured(&self) -> bool {
        self.rtt.load(Ordering::Relaxed) > 0
    }

    /// The round-trip time: the minimum of the last measurements, or the estimate.
    pub fn rtt(&self) -> Duration {
        let measured = self.rtt.load(Ordering::Relaxed);
        let micros = if measured == 0 { self.estimated_rtt.load(Ordering::Relaxed) } else { measured };
        Duration::from_micros(micros.max(self.least_rtt.load(Ordering::Relaxed)))
    }

    /// Whether the peer is suspect; see [`is_suspect`].
    pub fn is_suspect(&self, now: Instant) -> bool {
        let unanswered_for = self.since(self.unanswered_since.load(Ordering::Relaxed), now);
        is_suspect(unanswered_for, self.heard_ago(now).unwrap_or(Duration::MAX), self.rtt())
    }

    /// Whether a message to the peer has had no answer yet.
    pub fn is_waiting(&self) -> bool {
        self.unanswered_since.load(Ordering::Relaxed) != 0
    }

    /// How long the peer has been silent with an unanswered message; zero if there is none.
    pub fn silent_for(&self, now: Instant) -> Duration {
        let unanswered_for =
            self.since(self.unanswered_since.load(Ordering::Relaxed), now).unwrap_or_default();
        unanswered_for.min(self.heard_ago(now).unwrap_or(Duration::MAX))
    }

    /// How long an acknowledgement has been overdue. That is known long before the peer is suspect.
    pub fn overdue_for(&self, now: Instant) -> Option<Duration> {
        let rtt = self.rtt();
        self.silent_for(now).checked_sub(rtt + OVERDUE_MARGIN.max(rtt / 4))
    }

    /// The earliest time until the peer can become suspect, or `None` if the peer is suspect already.
    pub fn suspect_in(&self, now: Instant) -> Option<Duration> {
        if self.is_suspect(now) {
            return None;
        }
        let bound = SILENCE + self.rtt() + Duration::from_millis(1);
        let unanswered_for =
            self.since(self.unanswered_since.load(Ordering::Relaxed), now).unwrap_or_default();
        let heard = self.heard_ago(now).unwrap_or(bound);
        Some(bound.saturating_sub(unanswered_for.min(heard)).max(Duration::from_millis(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_suspect_only_if_silent_with_an_unanswered_message() {
        let rtt = Duration::from_millis(80);
        let long = Duration::from_secs(2);
        assert!(is_suspect(Some(long), long, rtt));
        assert!(!is_suspect(None, long, rtt), "silence on an idle link is normal");
        assert!(!is_suspect(Some(long), Duration::from_millis(10), rtt), "a message arrived recently");
        assert!(!is_suspect(Some(SILENCE + rtt), SILENCE + rtt, rtt), "the bound itself is allowed");
    }

    const MS: Duration = Duration::from_millis(1);

    fn detector() -> (SuspicionDetector, Instant) {
        let start = crate::testing::instant();
        (SuspicionDetector::new(start, 20 * MS), start)
    }

    #[test]
    fn suspect_peer_is_cleared_by_its_next_message() {
        let (detector, start) = detector();
        assert!(!detector.is_suspect(start + 5_000 * MS), "silence on an idle link is normal");
        detector.message_sent(start + 1_000 * MS);
        detector.message_sent(start + 1_500 * MS);
        assert!(!detector.is_suspect(start + 1_770 * MS));
        assert_eq!(detector.suspect_in(start + 1_770 * MS), Some(MS));
        assert!(detector.is_suspect(start + 1_771 * MS), "750 ms and a round trip after the oldest");
        assert_eq!(detector.suspect_in(start + 1_771 * MS), None);
        detector.record_message(start + 1_800 * MS);
        assert!(!detector.is_suspect(start + 9_000 * MS));
    }

    #[test]
    fn one_request_at_a_time_retries_a_failed_relay() {
        let (detector, start) = detector();
        detector.relay_started(start + MS);
        assert!(detector.has_relay(start + 2 * MS), "no relay has failed");
        detector.relay_ended(start + 3 * MS, false);
        assert!(!detector.has_relay(start + 4 * MS));
        let later = start + 4 * MS + RELAY_RETRY;
        assert!(detector.has_relay(later));
        detector.relay_started(later);
        assert!(!detector.has_relay(later + MS), "a request is trying the relay");
        detector.relay_ended(later + 2 * MS, true);
        assert!(detector.has_relay(later + 3 * MS));
        detector.relay_ended(later + 4 * MS, false);
        detector.record_message(later + 5 * MS);
        assert!(detector.has_relay(later + 6 * MS), "the peer responded directly");
    }

    #[test]
    fn round_trip_is_the_minimum_of_recent_samples() {
        let (detector, _) = detector();
        assert_eq!(detector.rtt(), 20 * MS);
        detector.record_rtt(80 * MS);
        detector.record_rtt(300 * MS);
        assert_eq!(detector.rtt(), 80 * MS);
        for _ in 0..SAMPLES {
            detector.record_rtt(120 * MS);
        }
        assert_eq!(detector.rtt(), 120 * MS, "a change of the path shows after {SAMPLES} samples");
    }

    #[test]
    fn acknowledgement_is_overdue_soon_after_a_round_trip() {
        let (detector, start) = detector();
        assert_eq!(detector.overdue_for(start + 900 * MS), None, "nothing was sent");
        detector.message_sent(start + 1_000 * MS);
        assert_eq!(detector.overdue_for(start + 1_029 * MS), None);
        assert_eq!(detector.overdue_for(start + 1_035 * MS), Some(5 * MS));
    }

    #[test]
    fn probes_that_waited_for_a_paused_peer_measure_nothing() {
        let (detector, start) = detector();
        detector.message_sent(start);
        for probe in 0..8 {
            detector.record_probe(start + probe * 250 * MS, start + 2_000 * MS);
        }
        assert_eq!(detector.rtt(), 20 * MS);
        detector.record_probe(start + 2_000 * MS, start + 2_900 * MS);
        assert_eq!(detector.rtt(), 900 * MS, "a link that has become slow is measured");
    }
}
