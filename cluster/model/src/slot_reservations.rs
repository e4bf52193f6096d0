//! Fair distribution of the free slots of a full Machine among edges.
//!
//! The worker has one [`SlotReservations`] for each service of a Machine. When a slot becomes free, the edge that has
//! waited longest is notified, and the slot is reserved for it for a short time. Otherwise a nearby edge
//! could take the slot before the notified edge responds. The order is fair between edges, not FIFO between
//! requests: each edge has one position, however many requests it has waiting.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::id::NodeNumber;

/// How long a free slot is reserved for a notified edge: enough for a round trip to the other side of the
/// world.
pub const RESERVATION: Duration = Duration::from_millis(400);
/// An edge that has not asked for a slot for this time is removed. A waiting edge asks every
/// `POLL_INTERVAL` of `skein-routing`.
pub const WAITING_EXPIRY: Duration = Duration::from_millis(1_000);

/// The edges that wait for a slot, and the reserved slots.
#[derive(Debug, Default)]
pub struct SlotReservations {
    /// Waiting edges in order, with the time when each last asked.
    waiting: VecDeque<(NodeNumber, Instant)>,
    /// Reserved slots, with the edge and the end of each reservation.
    offers: Vec<(NodeNumber, Instant)>,
}

impl SlotReservations {
    /// Whether no edge waits and no slot is reserved.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.offers.is_empty()
    }

    /// Returns whether an edge may take one of `free` slots, and uses up a reservation of the edge, if there
    /// is one.
    pub fn try_claim(&mut self, edge: NodeNumber, free: u32, now: Instant) -> bool {
        self.expire(now);
        if let Some(index) = self.offers.iter().position(|(to, _)| *to == edge) {
            if free > 0 {
                // Use the reservation that ends first.
                self.offers.remove(index);
            }
            return free > 0;
        }
        free as usize > self.offers.len()
    }

    /// Records that an edge was refused a slot. The edge is notified when its turn comes.
    pub fn record_refusal(&mut self, edge: NodeNumber, now: Instant) {
        match self.waiting.iter_mut().find(|(waiting, _)| *waiting == edge) {
            Some((_, last_asked)) => *last_asked = now,
            None => self.waiting.push_back((edge, now)),
        }
    }

    /// Reserves unreserved free slots for waiting edges, in order. Returns the edges to notify. A notified
    /// edge moves to the end, since it may have more waiting requests.
    pub fn offer(&mut self, free: u32, now: Instant) -> Vec<NodeNumber> {
        self.expire(now);
        let mut notified = Vec::new();
        let rounds = self.waiting.len();
        for _ in 0..rounds {
            if free as usize <= self.offers.len() {
                break;
            }
            let Some((edge, last_asked)) = self.waiting.pop_front() else { break };
            self.waiting.push_back((edge, last_asked));
            self.offers.push((edge, now + RESERVATION));
            notified.push(edge);
        }
        notified
    }

    /// Removes an edge that has no waiting requests, with its reservations.
    pub fn withdraw(&mut self, edge: NodeNumber) {
        self.waiting.retain(|(waiting, _)| *waiting != edge);
        self.offers.retain(|(to, _)| *to != edge);
    }

    fn expire(&mut self, now: Instant) {
        self.waiting.retain(|(_, last_asked)| now.saturating_duration_since(*last_asked) <= WAITING_EXPIRY);
        self.offers.retain(|(_, until)| *until > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: NodeNumber = NodeNumber(1);
    const FAR: NodeNumber = NodeNumber(2);
    const NEW: NodeNumber = NodeNumber(3);

    /// Returns the instant this many milliseconds after a fixed time.
    fn clock() -> impl Fn(u64) -> Instant {
        let epoch = crate::testing::instant();
        move |ms| epoch + Duration::from_millis(ms)
    }

    #[test]
    fn free_slot_is_reserved_for_the_next_edge() {
        let mut reservations = SlotReservations::default();
        let at = clock();
        assert!(reservations.try_claim(NEAR, 1, at(0)) && reservations.is_idle());
        reservations.record_refusal(FAR, at(0));
        reservations.record_refusal(NEAR, at(10));
        assert_eq!(reservations.offer(0, at(20)), [], "no slot is free");
        assert_eq!(reservations.offer(1, at(20)), [FAR]);
        assert!(!reservations.try_claim(NEAR, 1, at(30)), "the slot is reserved for another edge");
        assert!(!reservations.try_claim(NEW, 1, at(30)));
        assert!(reservations.try_claim(NEW, 2, at(30)), "a second slot is free");
        assert!(reservations.try_claim(FAR, 1, at(40)));
        assert_eq!(reservations.offer(1, at(50)), [NEAR], "the next edge in order");
        assert!(reservations.try_claim(NEAR, 1, at(60)));
        assert_eq!(reservations.offer(1, at(70)), [FAR], "edges that keep asking stay in order");
    }

    #[test]
    fn unused_reservations_and_inactive_edges_expire() {
        let mut reservations = SlotReservations::default();
        let at = clock();
        reservations.record_refusal(FAR, at(0));
        assert_eq!(reservations.offer(1, at(0)), [FAR]);
        assert!(!reservations.try_claim(NEAR, 1, at(0) + RESERVATION - Duration::from_millis(1)));
        assert!(reservations.try_claim(NEAR, 1, at(0) + RESERVATION));
        assert_eq!(reservations.offer(1, at(1) + WAITING_EXPIRY), [], "the edge stopped asking");
        assert!(reservations.is_idle());
        reservations.record_refusal(FAR, at(5_000));
        assert_eq!(reservations.offer(1, at(5_000)), [FAR]);
        reservations.withdraw(FAR);
        assert!(reservations.is_idle() && reservations.try_claim(NEAR, 1, at(5_000)));
    }

    #[test]
    fn edge_uses_its_oldest_reservation_first() {
        let mut reservations = SlotReservations::default();
        let at = clock();
        reservations.record_refusal(NEAR, at(0));
        reservations.record_refusal(FAR, at(0));
        assert_eq!(reservations.offer(2, at(0)), [NEAR, FAR]);
        assert_eq!(reservations.offer(3, at(300)), [NEAR]);
        assert_eq!(reservations.offer(4, at(300)), [FAR]);
        assert!(reservations.try_claim(NEAR, 4, at(310)) && reservations.try_claim(FAR, 3, at(310)));
        assert!(
            !reservations.try_claim(NEW, 2, at(0) + RESERVATION),
            "one slot is still reserved for each of the two edges"
        );
    }

    #[test]
    fn slots_are_shared_evenly_between_waiting_edges() {
        let mut reservations = SlotReservations::default();
        let at = clock();
        let mut slots_taken = [0; 3];
        for now in (0..300).map(at) {
            for edge in 1..=3 {
                reservations.record_refusal(NodeNumber(edge), now);
            }
            for edge in reservations.offer(1, now) {
                assert!(reservations.try_claim(edge, 1, now));
                slots_taken[edge.0 as usize - 1] += 1;
            }
        }
        assert_eq!(slots_taken, [100, 100, 100]);
    }
}
