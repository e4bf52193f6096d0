//! Load as the worker (the node that runs the Machine) measures it: the limits of a service, the slots of a
//! Machine, and the load class in gossip.
//!
//! Edges, the proxies that clients connect to, send requests to the worker. Each admitted request holds a [`Permit`].
//! Dropping the permit frees the slot, including when the request's task is cancelled.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::id::NodeNumber;
use crate::slot_reservations::SlotReservations;

/// The soft and hard limit of a service, with defaults applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// From this number in flight on, other Machines are preferred. At least 1.
    pub soft: u32,
    /// Maximum number in flight, or `None` for no limit.
    pub hard: Option<u32>,
}

impl Limits {
    /// The limits of a configuration. The soft limit defaults to 20 and is never above the hard limit. A soft
    /// limit of 0 counts as 1, so that a Machine without load is not busy and can be stopped when idle. A
    /// hard limit of 0 means no limit, as in the platform's clients.
    pub fn new(soft: Option<u32>, hard: Option<u32>) -> Self {
        let hard = hard.filter(|hard| *hard > 0);
        let soft = soft.unwrap_or(20).max(1).min(hard.unwrap_or(u32::MAX));
        Self { soft, hard }
    }
}

/// The approximate load of a Machine, carried by gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoadClass {
    BelowSoft,
    /// At or above the soft limit, and below the hard limit.
    SoftToHard,
    AtHard,
}

impl LoadClass {
    /// The class after the load changed to `load`. The class rises immediately. It falls only when the load
    /// is a tenth of the limit (at least 1) below the limit, so that a load that fluctuates around a limit
    /// does not cause a gossip update with every request.
    pub fn next(self, load: u32, limits: Limits) -> Self {
        let class_of = |load: u32| match limits.hard {
            Some(hard) if load >= hard => Self::AtHard,
            _ if load >= limits.soft => Self::SoftToHard,
            _ => Self::BelowSoft,
        };
        let class = class_of(load);
        if class >= self {
            return class;
        }
        let limit = match self {
            Self::AtHard => limits.hard.unwrap_or(u32::MAX),
            Self::SoftToHard | Self::BelowSoft => limits.soft,
        };
        let margin = (limit / 10).max(1);
        if load.saturating_add(margin) <= limit { class } else { self }
    }
}

/// The slots of one service of one Machine: the number in flight, and the total number of admitted requests so far.
///
/// While no edge waits for a slot, taking a slot is one atomic operation. After an edge was refused,
/// [`SlotReservations`] decides, behind a mutex: a service at its limit is not a hot path.
#[derive(Default)]
pub struct Slots {
    /// The number in flight in the low 32 bits, and the total in the high 32 bits, so that one operation
    /// updates both.
    counts: AtomicU64,
    /// Whether `reservations` has waiting edges or offers.
    has_waiting_edges: AtomicBool,
    reservations: Mutex<SlotReservations>,
    on_free: OnceLock<OnFree>,
}

type OnFree = Box<dyn Fn() + Send + Sync>;

impl std::fmt::Debug for Slots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Slots").field("in_flight", &self.in_flight()).finish_non_exhaustive()
    }
}

/// Adds one to both halves of `counts`.
const TAKEN: u64 = (1 << 32) + 1;

/// One taken slot. Dropping the permit frees it.
#[derive(Debug)]
pub struct Permit(Arc<Slots>);

impl Slots {
    pub fn in_flight(&self) -> u32 {
        self.counts.load(Ordering::Relaxed) as u32
    }

    /// Total number of admitted requests, modulo 2³². An unchanged value means that no request was admitted.
    pub fn total_acquired(&self) -> u32 {
        (self.counts.load(Ordering::Relaxed) >> 32) as u32
    }

    /// Adds a datagram of a UDP service to the total. It takes no slot.
    pub fn count_datagram(&self) {
        self.counts.fetch_add(1 << 32, Ordering::Relaxed);
    }

    /// Takes a slot unless `hard` are taken: one compare-and-swap, so two requests never share the
    /// last slot.
    pub fn try_acquire(self: &Arc<Self>, hard: Option<u32>) -> Option<Permit> {
        let hard = hard.unwrap_or(u32::MAX);
        self.counts
            .try_update(Ordering::AcqRel, Ordering::Relaxed, |counts| {
                ((counts as u32) < hard).then(|| counts.wrapping_add(TAKEN))
            })
            .ok()
            .map(|_| Permit(Arc::clone(self)))
    }

    /// Takes a slot for a request of `edge`, unless all slots are taken or reserved for other edges. A
    /// refused edge is recorded as waiting.
    pub fn acquire_for_edge(
        self: &Arc<Self>,
        hard: Option<u32>,
        edge: NodeNumber,
        now: Instant,
    ) -> Option<Permit> {
        let Some(limit) = hard else { return self.try_acquire(None) };
        if !self.has_waiting_edges.load(Ordering::Acquire)
            && let Some(permit) = self.try_acquire(hard)
        {
            return Some(permit);
        }
        let mut reservations = self.reservations();
        let free = limit.saturating_sub(self.in_flight());
        let permit = if reservations.try_claim(edge, free, now) { self.try_acquire(hard) } else { None };
        if permit.is_none() {
            reservations.record_refusal(edge, now);
        }
        self.has_waiting_edges.store(!reservations.is_idle(), Ordering::Release);
        permit
    }

    /// Reserves free slots for waiting edges. Returns the edges to notify.
    pub fn offer(&self, hard: u32, now: Instant) -> Vec<NodeNumber> {
        let mut reservations = self.reservations();
        let notified = reservations.offer(hard.saturating_sub(self.in_flight()), now);
        self.has_waiting_edges.store(!reservations.is_idle(), Ordering::Release);
        notified
    }

    /// Records that the edge has no waiting requests any more.
    pub fn withdraw(&self, edge: NodeNumber) {
        let mut reservations = self.reservations();
        reservations.withdraw(edge);
        self.has_waiting_edges.store(!reservations.is_idle(), Ordering::Release);
    }

    /// Sets the callback for a freed slot while an edge waits. Only the first call has an effect. The
    /// callback must not block.
    pub fn on_free(&self, callback: impl FnOnce() -> OnFree) {
        self.on_free.get_or_init(callback);
    }

    fn reservations(&self) -> std::sync::MutexGuard<'_, SlotReservations> {
        self.reservations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Permit {
    /// Number of requests in flight at this service of the Machine, including this one.
    pub fn in_flight(&self) -> u32 {
        self.0.in_flight()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.counts.fetch_sub(1, Ordering::AcqRel);
        if self.0.has_waiting_edges.load(Ordering::Acquire)
            && let Some(callback) = self.0.on_free.get()
        {
            callback();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn soft_defaults_to_twenty_and_never_exceeds_hard() {
        assert_eq!(Limits::new(None, None), Limits { soft: 20, hard: None });
        assert_eq!(Limits::new(None, Some(5)), Limits { soft: 5, hard: Some(5) });
        assert_eq!(Limits::new(Some(30), Some(25)), Limits { soft: 25, hard: Some(25) });
        assert_eq!(Limits::new(Some(0), None), Limits { soft: 1, hard: None });
        assert_eq!(Limits::new(Some(9), Some(0)), Limits { soft: 9, hard: None });
        assert_eq!(LoadClass::BelowSoft.next(0, Limits::new(Some(0), None)), LoadClass::BelowSoft);
    }

    #[test]
    fn last_slot_is_taken_once_and_can_be_reused() {
        let slots = Arc::new(Slots::default());
        let first = slots.try_acquire(Some(1)).unwrap();
        assert!(slots.try_acquire(Some(1)).is_none());
        drop(first);
        assert!(slots.try_acquire(Some(1)).is_some());
        assert!(slots.try_acquire(Some(0)).is_none());
    }

    #[test]
    fn freed_slot_is_reserved_for_the_waiting_edge() {
        const HARD: Option<u32> = Some(1);
        let near = NodeNumber(1);
        let far = NodeNumber(2);
        let now = crate::testing::instant();
        let slots = Arc::new(Slots::default());
        let freed = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&freed);
        slots.on_free(|| {
            Box::new(move || {
                count.fetch_add(1, Ordering::Relaxed);
            })
        });
        let permit = slots.acquire_for_edge(HARD, near, now).unwrap();
        drop(permit);
        assert_eq!(freed.load(Ordering::Relaxed), 0, "no edge waits");
        let permit = slots.acquire_for_edge(HARD, near, now).unwrap();
        assert!(slots.acquire_for_edge(HARD, far, now).is_none());
        drop(permit);
        assert_eq!(freed.load(Ordering::Relaxed), 1);
        assert_eq!(slots.offer(1, now), [far]);
        assert!(slots.acquire_for_edge(HARD, near, now).is_none(), "the slot is reserved for the other edge");
        let permit = slots.acquire_for_edge(HARD, far, now).unwrap();
        drop(permit);
        slots.withdraw(far);
        slots.withdraw(near);
        assert_eq!(slots.offer(1, now), []);
        assert!(slots.acquire_for_edge(HARD, near, now).is_some());
    }

    #[test]
    fn total_includes_finished_requests() {
        let slots = Arc::new(Slots::default());
        let two = [slots.try_acquire(None), slots.try_acquire(None)];
        assert_eq!((slots.in_flight(), slots.total_acquired()), (2, 2));
        drop(two);
        assert_eq!((slots.in_flight(), slots.total_acquired()), (0, 2));
        assert!(slots.try_acquire(Some(0)).is_none());
        assert_eq!(slots.total_acquired(), 2, "a refused request is not counted");
        slots.counts.store(u64::from(u32::MAX) << 32, Ordering::Relaxed);
        let _one = slots.try_acquire(None);
        assert_eq!(
            (slots.in_flight(), slots.total_acquired()),
            (1, 0),
            "the total wraps around and leaves the number in flight unchanged"
        );
    }

    proptest! {
        #[test]
        fn load_class_rises_immediately(
            loads in proptest::collection::vec(0u32..60, 1..50), soft in 1u32..30, extra in 0u32..20,
        ) {
            let limits = Limits::new(Some(soft), Some(soft + extra));
            let mut class = LoadClass::BelowSoft;
            for load in loads {
                class = class.next(load, limits);
                if load >= soft + extra { prop_assert_eq!(class, LoadClass::AtHard); }
                else if load >= soft { prop_assert!(class >= LoadClass::SoftToHard); }
                if load == 0 && soft > 1 { prop_assert_eq!(class, LoadClass::BelowSoft); }
            }
        }
    }
}
