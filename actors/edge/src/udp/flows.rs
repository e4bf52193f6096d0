//! The table of UDP flows. The edge stores the chosen Machine of each flow in it. If the Machine has no
//! network of its own, its node stores the socket through which it sends the flow's datagrams to the Machine.
//!
//! A flow is *answered* once its Machine has responded. Unanswered flows are limited separately and give way to
//! new ones, so a flood of datagrams from invented addresses ends no flow that is in use.

use std::num::NonZeroUsize;

use lru::LruCache;
use skein_model::udp::FlowKey;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The maximum number of flows without a response.
    pub unanswered: NonZeroUsize,
    /// The maximum number of flows with a response.
    pub answered: NonZeroUsize,
    /// A flow ends after this time without a datagram, in milliseconds.
    pub idle_ms: u64,
}

/// The flows, each with a value of type `T`, in the order of their last datagrams.
#[derive(Debug)]
pub(crate) struct Flows<T> {
    limits: Limits,
    unanswered: LruCache<FlowKey, Flow<T>>,
    answered: LruCache<FlowKey, Flow<T>>,
}

#[derive(Debug)]
struct Flow<T> {
    value: T,
    /// The time of the last datagram in either direction.
    last_datagram_ms: u64,
}

impl<T> Flows<T> {
    /// Creates an empty table.
    pub(crate) fn new(limits: Limits) -> Self {
        // The caches grow with their contents instead of reserving memory for their limit.
        let unanswered = LruCache::unbounded();
        let answered = LruCache::unbounded();
        Self { limits, unanswered, answered }
    }

    /// Records a datagram of a flow: restarts the flow's idle time and returns its value. `None` if there is
    /// no such flow.
    pub(crate) fn record_datagram(&mut self, key: &FlowKey, now_ms: u64) -> Option<&mut T> {
        let flow = match self.answered.get_mut(key) {
            Some(flow) => flow,
            None => self.unanswered.get_mut(key)?,
        };
        flow.last_datagram_ms = now_ms;
        Some(&mut flow.value)
    }

    pub(crate) fn peek(&self, key: &FlowKey) -> Option<&T> {
        self.answered.peek(key).or_else(|| self.unanswered.peek(key)).map(|flow| &flow.value)
    }

    /// Adds a flow, or replaces it. Returns whether another flow had to end for it.
    pub(crate) fn insert(&mut self, key: FlowKey, value: T, now_ms: u64) -> bool {
        self.answered.pop(&key);
        self.unanswered.push(key, Flow { value, last_datagram_ms: now_ms });
        let exceeds_limit = self.unanswered.len() > self.limits.unanswered.get();
        if exceeds_limit {
            self.unanswered.pop_lru();
        }
        exceeds_limit
    }

    /// Records a response of the flow's Machine, and returns the flow's value. `None` if there is no such flow.
    pub(crate) fn record_response(&mut self, key: &FlowKey, now_ms: u64) -> Option<&mut T> {
        if let Some(flow) = self.unanswered.pop(key) {
            if self.answered.len() >= self.limits.answered.get() {
                self.end_idle(now_ms);
            }
            // Without room among the answered flows, the flow stays among those that give way.
            let has_room = self.answered.len() < self.limits.answered.get();
            let flows = if has_room { &mut self.answered } else { &mut self.unanswered };
            flows.push(*key, flow);
        }
        self.record_datagram(key, now_ms)
    }

    pub(crate) fn remove(&mut self, key: &FlowKey) {
        self.answered.pop(key);
        self.unanswered.pop(key);
    }

    /// Removes the flows that were idle for too long.
    pub(crate) fn end_idle(&mut self, now_ms: u64) {
        let idle_ms = self.limits.idle_ms;
        for flows in [&mut self.answered, &mut self.unanswered] {
            while flows.peek_lru().is_some_and(|(_, flow)| flow.last_datagram_ms + idle_ms <= now_ms) {
                flows.pop_lru();
            }
        }
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.answered.iter_mut().chain(self.unanswered.iter_mut()).map(|(_, flow)| &mut flow.value)
    }

    pub(crate) fn len(&self) -> usize {
        self.answered.len() + self.unanswered.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        unanswered: NonZeroUsize::new(3).unwrap(),
        answered: NonZeroUsize::new(2).unwrap(),
        idle_ms: 1_000,
    };

    fn key(port: u16) -> FlowKey {
        let client = ([192, 0, 2, 1], port).into();
        FlowKey { client, public: "203.0.113.2:53".parse().unwrap() }
    }

    #[test]
    fn flood_ends_only_unanswered_flows() {
        let mut flows = Flows::new(LIMITS);
        flows.insert(key(1), 1, 0);
        assert_eq!(flows.record_response(&key(1), 1).copied(), Some(1));
        assert!((2..5).all(|port| !flows.insert(key(port), port, 2)));
        assert!((5..100).all(|port| flows.insert(key(port), port, 2)));
        assert_eq!((flows.len(), flows.record_datagram(&key(1), 3).copied()), (4, Some(1)));
        assert_eq!(flows.record_datagram(&key(2), 3), None);
    }

    #[test]
    fn active_flow_never_expires() {
        let mut flows = Flows::new(LIMITS);
        flows.insert(key(1), 1, 0);
        flows.insert(key(2), 2, 0);
        for now_ms in (0..5_000).step_by(900) {
            assert!(flows.record_datagram(&key(1), now_ms).is_some());
            flows.end_idle(now_ms);
        }
        assert_eq!((flows.len(), flows.record_datagram(&key(2), 5_000)), (1, None));
    }

    #[test]
    fn answered_flow_without_room_stays_usable() {
        let mut flows = Flows::new(LIMITS);
        for port in 1..4 {
            flows.insert(key(port), port, 0);
            assert_eq!(flows.record_response(&key(port), 0).copied(), Some(port));
        }
        assert_eq!((flows.answered.len(), flows.unanswered.len()), (2, 1));
        assert_eq!(flows.record_response(&key(9), 0), None, "a response without a flow");
        flows.remove(&key(1));
        assert_eq!(flows.len(), 2);
    }
}
