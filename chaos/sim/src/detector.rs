//! The failure detector of chitchat. A node is considered dead when its last heartbeat is older than
//! [`THRESHOLD`] times the mean interval between its heartbeats.
//!
//! chitchat keeps the last [`HEARTBEAT_WINDOW`] intervals. The model keeps only their number and sum, and a new
//! interval replaces an average one when the window is full.

use skein_cluster::gossip::HEARTBEAT_WINDOW;

use crate::schedule::{Micros, SECOND};

/// chitchat's `phi_threshold`.
pub const THRESHOLD: f64 = 8.0;
/// Longer intervals are ignored: chitchat's `max_interval`.
const MAX_INTERVAL: Micros = 10 * SECOND;
/// The weight of the assumed mean, as a number of intervals.
const PRIOR_WEIGHT: f64 = 5.0;

/// The heartbeat statistics of one node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Heartbeats {
    count: f64,
    /// The sum of the intervals, in microseconds.
    sum: f64,
    last: Option<Micros>,
    live: bool,
}

impl Heartbeats {
    pub fn record(&mut self, now: Micros) {
        if let Some(last) = self.last.replace(now)
            && now - last <= MAX_INTERVAL
        {
            if self.count >= HEARTBEAT_WINDOW as f64 {
                self.sum -= self.sum / self.count;
                self.count -= 1.0;
            }
            self.sum += (now - last) as f64;
            self.count += 1.0;
        }
    }

    /// Decides whether the node is alive. `prior` is the mean interval that is assumed at the start, in
    /// microseconds. If the node is considered dead, its intervals are discarded.
    pub fn update_liveness(&mut self, now: Micros, prior: Micros) -> bool {
        self.live = self.phi(now, prior).is_some_and(|phi| phi <= THRESHOLD);
        if !self.live {
            self.count = 0.0;
            self.sum = 0.0;
        }
        self.live
    }

    /// Returns the last result of [`Self::update_liveness`].
    pub fn is_live(&self) -> bool {
        self.live
    }

    fn phi(&self, now: Micros, prior: Micros) -> Option<f64> {
        let last = self.last.filter(|_| self.count > 0.0)?;
        let mean = (self.sum + PRIOR_WEIGHT * prior as f64) / (self.count + PRIOR_WEIGHT);
        Some((now - last) as f64 / mean)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_alive_until_eight_heartbeat_intervals_are_missed() {
        let prior = SECOND / 2;
        let mut beats = Heartbeats::default();
        assert!(!beats.update_liveness(0, prior));
        beats.record(0);
        assert!(!beats.update_liveness(1, prior), "a single heartbeat can be an old one");
        for beat in 1..=100 {
            beats.record(beat * SECOND / 2);
        }
        let last = 50 * SECOND;
        assert!(beats.update_liveness(last + 4 * SECOND, prior));
        assert!(!beats.update_liveness(last + 4 * SECOND + 1, prior));
        assert!(!beats.update_liveness(last + 5 * SECOND, prior), "the earlier intervals were discarded");
        beats.record(last + 6 * SECOND);
        assert!(beats.update_liveness(last + 6 * SECOND, prior));
    }
}
