//! Simulated latencies and network faults of the links between nodes: decides what happens to each packet.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::random::Random;

/// The maximum delay that a rate limit may add. Further packets are dropped, as in a router with a full buffer.
const MAX_BACKLOG: Duration = Duration::from_millis(250);

/// The faults for packets that are sent to one other node. Each direction of a link has its own rule, which the
/// sending node applies. The default rule changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkRule {
    /// Delay of each packet, in microseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub delay_us: u64,
    /// Largest additional delay, in microseconds. The actual one is uniformly distributed.
    #[serde(skip_serializing_if = "is_zero")]
    pub jitter_us: u64,
    /// Share of packets dropped, 0 to 1.
    #[serde(skip_serializing_if = "is_zero_share")]
    pub loss: f64,
    /// The mean number of packets that are lost in a row. With 0 or 1, each packet is lost by itself.
    #[serde(skip_serializing_if = "is_zero")]
    pub loss_burst: u64,
    /// Share of packets sent twice, 0 to 1.
    #[serde(skip_serializing_if = "is_zero_share")]
    pub duplicate: f64,
    /// Share of packets sent without the delay, and so before earlier packets, 0 to 1.
    #[serde(skip_serializing_if = "is_zero_share")]
    pub reorder: f64,
    /// Bandwidth in bytes per second; 0 is unlimited.
    #[serde(skip_serializing_if = "is_zero")]
    pub rate: u64,
    /// Drops all packets.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}
fn is_zero_share(value: &f64) -> bool {
    *value == 0.0
}

/// What happens to one packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketVerdict {
    Drop,
    /// The packet is sent `copies` times, after `delay`.
    Send {
        /// How long the packet is held back.
        delay: Duration,
        /// 1, or 2 for a duplicated packet.
        copies: u8,
    },
}

impl LinkRule {
    /// Whether the rule changes nothing.
    pub fn is_noop(&self) -> bool {
        *self == Self::default()
    }

    /// Combines two rules, such as the simulated latency of a link and additional faults.
    pub fn plus(&self, other: &Self) -> Self {
        let either = |a: f64, b: f64| 1.0 - (1.0 - a) * (1.0 - b);
        let rate = match (self.rate, other.rate) {
            (0, rate) | (rate, 0) => rate,
            (a, b) => a.min(b),
        };
        Self {
            delay_us: self.delay_us.saturating_add(other.delay_us),
            jitter_us: self.jitter_us.saturating_add(other.jitter_us),
            loss: either(self.loss, other.loss),
            loss_burst: self.loss_burst.max(other.loss_burst),
            duplicate: either(self.duplicate, other.duplicate),
            reorder: either(self.reorder, other.reorder),
            rate,
            cut: self.cut || other.cut,
        }
    }

    /// The rule for the packet after one that was lost, or was not. Losses then come in bursts, and keep their share
    /// (Gilbert's model).
    pub fn after(&self, was_lost: bool) -> Self {
        let ends = 1.0 / self.loss_burst.max(1) as f64;
        // At a high share, independent losses make longer bursts than that.
        if ends >= 1.0 - self.loss {
            return *self;
        }
        Self { loss: if was_lost { 1.0 - ends } else { ends * self.loss / (1.0 - self.loss) }, ..*self }
    }

    /// Decides what happens to the next packet. The caller has to apply `rate`, because only the caller knows how many
    /// bytes are queued for the link.
    pub fn verdict(&self, rng: &mut impl Random) -> PacketVerdict {
        if self.cut || (self.loss > 0.0 && rng.fraction() < self.loss) {
            return PacketVerdict::Drop;
        }
        let copies = 1 + u8::from(self.duplicate > 0.0 && rng.fraction() < self.duplicate);
        if self.reorder > 0.0 && rng.fraction() < self.reorder {
            return PacketVerdict::Send { delay: Duration::ZERO, copies };
        }
        let jitter = if self.jitter_us > 0 { (rng.fraction() * self.jitter_us as f64) as u64 } else { 0 };
        PacketVerdict::Send { delay: Duration::from_micros(self.delay_us.saturating_add(jitter)), copies }
    }
}

/// What one direction of a link remembers of its earlier packets.
#[derive(Debug, Clone, Copy)]
pub struct LinkState {
    /// The time at which the last packet that was not reordered is due. Jitter alone does not reorder packets.
    last_due: Instant,
    /// The time at which a rate-limited link can send the next packet.
    free_at: Instant,
    /// Whether the last packet was lost.
    was_lost: bool,
}

/// When and how a packet is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Departure {
    pub due: Instant,
    /// 1, or 2 for a duplicated packet.
    pub copies: u8,
    /// Whether it waits for earlier packets because of a rate limit.
    pub is_throttled: bool,
    pub is_reordered: bool,
}

impl LinkState {
    pub fn new(now: Instant) -> Self {
        Self { last_due: now, free_at: now, was_lost: false }
    }

    /// Applies `rule` to the next packet, of `size` bytes. Returns `None` if the packet is dropped.
    pub fn schedule(
        &mut self,
        rule: &LinkRule,
        size: usize,
        now: Instant,
        rng: &mut impl Random,
    ) -> Option<Departure> {
        let verdict = rule.after(self.was_lost).verdict(rng);
        self.was_lost = verdict == PacketVerdict::Drop;
        let PacketVerdict::Send { delay, copies } = verdict else { return None };
        let mut due = now + delay;
        let is_throttled = rule.rate > 0 && self.free_at > now;
        if rule.rate > 0 {
            let free_at = self.free_at.max(now);
            if free_at - now > MAX_BACKLOG {
                return None;
            }
            self.free_at = free_at + Duration::from_secs_f64(size as f64 / rule.rate as f64);
            due += self.free_at - now;
        }
        // The verdict on a packet that overtakes others has no delay.
        let is_reordered = rule.reorder > 0.0 && delay.is_zero() && rule.delay_us + rule.jitter_us > 0;
        if !is_reordered {
            due = due.max(self.last_due);
            self.last_due = due;
        }
        Some(Departure { due, copies, is_throttled, is_reordered })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Seed;

    #[test]
    fn bursts_have_their_length_and_keep_the_share_of_losses() {
        let rule = LinkRule { loss: 0.1, loss_burst: 8, ..LinkRule::default() };
        let mut rng = Seed::new(1);
        let next = |was_lost: &bool| Some(rule.after(*was_lost).verdict(&mut rng) == PacketVerdict::Drop);
        let lost: Vec<_> = std::iter::successors(Some(false), next).take(100_000).collect();
        let bursts: Vec<_> =
            lost.split(|lost| !lost).map(<[bool]>::len).filter(|length| *length > 0).collect();
        assert!((9_000..11_000).contains(&bursts.iter().sum::<usize>()));
        assert!((1_100..1_400).contains(&bursts.len()));
    }

    #[test]
    fn default_rule_sends_every_packet_at_once() {
        let mut rng = Seed::new(1);
        for _ in 0..100 {
            let expected = PacketVerdict::Send { delay: Duration::ZERO, copies: 1 };
            assert_eq!(LinkRule::default().verdict(&mut rng), expected);
        }
    }

    #[test]
    fn loss_drops_its_share_and_cut_drops_every_packet() {
        let mut rng = Seed::new(2);
        let lossy = LinkRule { loss: 0.1, ..LinkRule::default() };
        let dropped = (0..10_000).filter(|_| lossy.verdict(&mut rng) == PacketVerdict::Drop).count();
        assert!((800..1_200).contains(&dropped), "{dropped}");
        let cut = LinkRule { cut: true, ..LinkRule::default() };
        assert_eq!(cut.verdict(&mut rng), PacketVerdict::Drop);
    }

    #[test]
    fn combined_rule_has_the_delays_and_faults_of_both() {
        let distance = LinkRule { delay_us: 40_000, ..LinkRule::default() };
        let chaos = LinkRule { delay_us: 5_000, loss: 0.5, rate: 10, ..LinkRule::default() };
        let both = distance.plus(&chaos);
        assert_eq!((both.delay_us, both.loss, both.rate), (45_000, 0.5, 10));
        assert_eq!(distance.plus(&LinkRule::default()), distance);
    }
}
