//! How much a link may lose without a queue before it slows down.
//!
//! Such loss is random, or that of a policer, where every tolerated loss is at the cost of TCP beside the link. So a link
//! tolerates less where it needs less, on a short path, and where the loss has looked like that of a policer.

use std::time::{Duration, Instant};

/// The share of the bytes that may be lost.
const TOLERATED_LOSS: f64 = 0.05;
/// The bytes that may be lost beyond that share, by chance or in a burst: 48 packets.
const TOLERATED_BURST: f64 = 70_000.0;
/// Below this round trip both shrink in proportion. A small window fills a short path, and grows back quickly.
const LONG_PATH: Duration = Duration::from_millis(60);
/// A policer drops nothing while it has tokens, and then all that exceeds its rate. It is assumed if the excess loss
/// has grown by this share of the acknowledged bytes.
const STEEP_LOSS: f64 = 0.1;
/// The share of [`TOLERATED_BURST`] that is left at a policer.
const BURST_AT_POLICER: f64 = 0.125;
/// How long a policer is assumed after its last sign.
const POLICER_MEMORY: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(super) struct LossAllowance {
    /// The share of the tolerated loss and burst that this path gets.
    scale: f64,
    /// The bytes that were lately lost beyond the tolerated share.
    excess: f64,
    /// The bytes that were acknowledged since there was no excess.
    acknowledged: f64,
    policed_until: Option<Instant>,
}

impl LossAllowance {
    pub(super) fn new() -> Self {
        Self { scale: 1.0, excess: 0.0, acknowledged: 0.0, policed_until: None }
    }

    /// A link that hardly uses its window overruns nothing, and gets the whole allowance on any path.
    pub(super) fn set_path(&mut self, rtt: Duration, is_hardly_used: bool) {
        self.scale = if is_hardly_used { 1.0 } else { rtt.div_duration_f64(LONG_PATH).min(1.0) };
    }

    pub(super) fn record_acknowledged(&mut self, bytes: u64) {
        self.acknowledged += bytes as f64;
        self.excess -= bytes as f64 * TOLERATED_LOSS * self.scale;
        if self.excess <= 0.0 {
            self.renew();
        }
    }

    /// Returns whether the allowance is spent.
    pub(super) fn record_lost(&mut self, now: Instant, bytes: u64) -> bool {
        self.excess += bytes as f64;
        let is_policed = self.policed_until.is_some_and(|until| now < until);
        let burst = TOLERATED_BURST * self.scale * if is_policed { BURST_AT_POLICER } else { 1.0 };
        let is_spent = self.excess > burst;
        // Random loss often spends a small allowance steeply, so that proves no policer.
        if is_spent && !is_policed && self.excess > self.acknowledged * STEEP_LOSS {
            self.policed_until = Some(now + POLICER_MEMORY);
        }
        is_spent
    }

    /// Called when the link has slowed down.
    pub(super) fn renew(&mut self) {
        self.excess = 0.0;
        self.acknowledged = 0.0;
    }
}
