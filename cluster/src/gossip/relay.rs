//! Decides when a node may relay changes again.

use std::time::Duration;

use tokio::time::Instant;

use super::push::slowdown;

/// The minimum time between two rounds of relays. When many nodes start together, changes arrive
/// every few milliseconds, and one round relays them all.
const PAUSE: Duration = Duration::from_millis(100);
/// The same for a node that has just started in a large cluster.
const PAUSE_OF_START: Duration = Duration::from_millis(300);
/// While changes keep coming, a large cluster as a whole makes one round in this time, before [`slowdown`].
const TIME_PER_NODE: Duration = Duration::from_millis(10);
/// The further rounds that a node may make at the short pause, such as for the steps of a Machine's start.
const BURST: u32 = 4;

#[derive(Debug)]
pub(super) struct Relay {
    /// Whether changes have arrived since the last round.
    pub(super) is_due: bool,
    /// The earliest time of the next round.
    pub(super) next: Instant,
    /// When the earlier rounds would have ended at the slow pace of a large cluster.
    paid_until: Instant,
    /// Changes have kept coming for longer than a burst. That counts as a flood until this time.
    flood_until: Instant,
    /// Whether the node has relayed in a flood or in its start since its last regular round.
    pub(super) replaces_regular_round: bool,
}

impl Relay {
    pub(super) fn new(now: Instant) -> Self {
        Self { is_due: false, next: now, paid_until: now, flood_until: now, replaces_regular_round: false }
    }

    /// Whether the next round has to wait for longer than the usual pause.
    pub(super) fn is_held_back(&self, now: Instant) -> bool {
        self.next > now + PAUSE
    }

    pub(super) fn is_in_flood(&self, now: Instant) -> bool {
        now < self.flood_until
    }

    pub(super) fn record_round(&mut self, now: Instant) {
        self.is_due = false;
        self.next = now + PAUSE;
    }

    pub(super) fn record_round_of_start(&mut self, now: Instant, nodes: usize) {
        self.record_round(now);
        self.next = now + PAUSE_OF_START.mul_f64(slowdown(nodes));
        self.replaces_regular_round = true;
    }

    /// Records a round in a large cluster of so many nodes.
    pub(super) fn record_round_of_many(&mut self, now: Instant, nodes: usize) {
        self.record_round(now);
        let slow_pause = (TIME_PER_NODE * nodes as u32).mul_f64(slowdown(nodes));
        self.paid_until = self.paid_until.max(now) + slow_pause;
        self.next = now + (self.paid_until - now).saturating_sub(slow_pause * BURST).max(PAUSE);
        if self.is_held_back(now) {
            self.flood_until = self.next + slow_pause;
            self.replaces_regular_round = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_changes_are_relayed_quickly_and_a_flood_once_a_second_among_a_hundred_nodes() {
        let mut relay = Relay::new(Instant::now());
        let mut pause_after = |quiet| {
            let now = relay.next + quiet;
            relay.record_round_of_many(now, 100);
            (relay.next - now).as_millis()
        };
        let pauses = [Duration::ZERO; 7].map(&mut pause_after);
        assert_eq!(pauses, [100, 100, 100, 100, 600, 1_000, 1_000]);
        assert_eq!(pause_after(Duration::from_secs(5)), 100);
    }

    #[test]
    fn flood_begins_after_a_burst_and_ends_when_a_round_is_not_needed() {
        let mut relay = Relay::new(Instant::now());
        let floods = [(); 6].map(|()| {
            relay.record_round_of_many(relay.next, 100);
            (relay.is_in_flood(relay.next), relay.replaces_regular_round)
        });

        assert_eq!(floods[..4], [(false, false); 4]);
        assert_eq!(floods[4..], [(true, true); 2]);
        assert!(!relay.is_in_flood(relay.next + Duration::from_secs(1)));
    }
}
