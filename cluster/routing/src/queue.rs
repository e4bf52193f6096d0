//! The queues of an edge (the proxy that clients connect to): requests that wait for a free slot at a Machine.
//!
//! Each service has one queue. The *filter* of a request is its [`MachineFilter`]: any Machine, a certain
//! Machine, certain regions, or all but some Machines. Requests with the same filter are served in the order
//! of arrival, and a new request waits behind them. A request that was allowed to try and found no free slot
//! keeps its position. The module has no timers and no I/O: it returns the waker of the request that may try
//! next.
//!
//! Invariants: at most [`Bounds`] requests wait. A request that has left the queue is never woken again. The
//! first request of each filter may always poll.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skein_model::id::{AppId, MachineId};
use skein_model::region::RegionCode;

use crate::balance::Constraint;

/// How often the first request of a filter polls by itself, since a hint of a free slot may be lost.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How many full Machines may refuse a request before it waits instead of trying another one that seems full. The
/// edge's view may be stale once or twice; further attempts cost the workers more than they help.
pub const MAX_REFUSALS_BY_FULL_MACHINES: u32 = 2;

/// The maximum number of waiting requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub service: usize,
    pub all: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { service: 1_000, all: 10_000 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many requests wait already")]
pub struct QueueFull;

/// The position of a request in the queue: the time of its arrival at the edge, and a number that orders equal times.
///
/// The order in which requests join would not do: one that a distant Machine has refused joins a round trip late.
pub type Ticket = (Instant, u64);

/// Identifies a service: an app and one of its public ports.
pub type ServiceKey = (AppId, u16);

/// The Machines that a waiting request can use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MachineFilter {
    machine: Option<MachineId>,
    regions: Vec<String>,
    excluded: Vec<MachineId>,
}

impl MachineFilter {
    /// The filter of a request with this constraint. Excluded Machines that only `refused` the request remain
    /// usable.
    pub fn new(constraint: &Constraint, refused: &[MachineId]) -> Self {
        let Constraint { machine, regions, exclude, .. } = constraint;
        let mut excluded: Vec<_> =
            exclude.iter().filter(|machine| !refused.contains(machine)).copied().collect();
        excluded.sort_unstable();
        Self { machine: *machine, regions: regions.clone(), excluded }
    }

    /// Whether the request can use a slot at this Machine. `within` tells whether a name (a region code or an
    /// alias) includes a region.
    pub fn takes(
        &self,
        machine: MachineId,
        region: RegionCode,
        within: impl Fn(&str, RegionCode) -> bool,
    ) -> bool {
        self.machine.is_none_or(|wanted| wanted == machine)
            && !self.excluded.contains(&machine)
            && (self.regions.is_empty() || self.regions.iter().any(|name| within(name, region)))
    }
}

/// The effect of a hint that a slot is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HintResult<W> {
    /// No request waits for the slot, except requests that are already trying.
    NoWaiter,
    /// A request that is polling by itself gets the slot, since it is ahead of the other waiting requests.
    AlreadyPolling,
    /// This request may try now.
    Next(W),
}

#[derive(Debug)]
struct Waiter<W> {
    /// The Machines that the request can use.
    filter: MachineFilter,
    waker: W,
    /// Whether the request was allowed to try and has not reported the result yet.
    trying: bool,
    /// The value of [`ServiceQueue::departures`] when the request was last allowed to try.
    departures_at_try: Option<u64>,
    /// Whether the request is polling by itself and no hint of a free slot has arrived since the poll began.
    is_polling: bool,
    /// Whether such a hint arrived since the poll began. The poll may have been too early to find the slot.
    is_hinted: bool,
}

#[derive(Debug)]
struct ServiceQueue<W> {
    waiting: BTreeMap<Ticket, Waiter<W>>,
    /// Number of waiting requests for each filter.
    counts: BTreeMap<MachineFilter, usize>,
    /// Number of requests that have left the queue.
    departures: u64,
}

impl<W: Clone> ServiceQueue<W> {
    fn first(&self, filter: &MachineFilter) -> Option<Ticket> {
        self.waiting.iter().find(|(_, waiter)| waiter.filter == *filter).map(|(ticket, _)| *ticket)
    }

    /// Allows the first idle request for which `useful` holds to try, and returns its waker.
    fn wake(&mut self, useful: impl Fn(&MachineFilter) -> bool) -> Option<W> {
        let idle = |waiter: &&mut Waiter<W>| !waiter.trying && useful(&waiter.filter);
        let mut line = self.waiting.values_mut();
        let next = line.find(idle)?;
        next.trying = true;
        next.departures_at_try = Some(self.departures);
        Some(next.waker.clone())
    }

    fn on_free_slot(&mut self, useful: impl Fn(&MachineFilter) -> bool) -> HintResult<W> {
        let waits = |waiter: &Waiter<W>| !waiter.trying && useful(&waiter.filter);
        let Some(next) = self.waiting.iter().find(|(_, waiter)| waits(waiter)).map(|(ticket, _)| *ticket)
        else {
            return HintResult::NoWaiter;
        };
        let polls = |waiter: &&mut Waiter<W>| waiter.is_polling && useful(&waiter.filter);
        if let Some(first) = self.waiting.range_mut(..next).map(|(_, waiter)| waiter).find(polls) {
            first.is_polling = false;
            first.is_hinted = true;
            return HintResult::AlreadyPolling;
        }
        self.wake(useful).map_or(HintResult::NoWaiter, HintResult::Next)
    }
}

impl<W> ServiceQueue<W> {
    fn decrement_count(&mut self, filter: &MachineFilter) {
        if let Some(count) = self.counts.get_mut(filter) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(filter);
            }
        }
    }
}

/// All queues of an edge. `W` is the waker of a request.
#[derive(Debug)]
pub struct Queues<W> {
    bounds: Bounds,
    joined: u64,
    waiting: usize,
    services: BTreeMap<ServiceKey, ServiceQueue<W>>,
}

impl<W: Clone> Queues<W> {
    pub fn new(bounds: Bounds) -> Self {
        Self { bounds, joined: 0, waiting: 0, services: BTreeMap::new() }
    }

    /// Number of waiting requests in all queues.
    pub fn len(&self) -> usize {
        self.waiting
    }

    /// Whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    pub fn waiting(&self, service: ServiceKey) -> usize {
        self.services.get(&service).map_or(0, |queue| queue.waiting.len())
    }

    /// The ports of an app for which requests wait.
    pub fn ports(&self, app: AppId) -> Vec<u16> {
        self.services.range((app, 0)..=(app, u16::MAX)).map(|((_, port), _)| *port).collect()
    }

    /// Whether requests with the same filter are waiting. A new request must then wait behind them.
    pub fn has_waiting(&self, service: ServiceKey, filter: &MachineFilter) -> bool {
        self.services.get(&service).is_some_and(|queue| queue.counts.contains_key(filter))
    }

    /// Adds a request behind those that arrived before it.
    ///
    /// # Errors
    /// [`QueueFull`] if the limit for the service or for the edge is reached.
    pub fn join(
        &mut self,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
        waker: W,
    ) -> Result<Ticket, QueueFull> {
        if self.waiting >= self.bounds.all || self.waiting(service) >= self.bounds.service {
            return Err(QueueFull);
        }
        let queue = self.services.entry(service).or_insert_with(|| ServiceQueue {
            waiting: BTreeMap::new(),
            counts: BTreeMap::new(),
            departures: 0,
        });
        let ticket = (arrived_at, self.joined);
        self.joined += 1;
        self.waiting += 1;
        *queue.counts.entry(filter.clone()).or_default() += 1;
        queue.waiting.insert(
            ticket,
            Waiter {
                filter,
                waker,
                trying: false,
                departures_at_try: None,
                is_polling: false,
                is_hinted: false,
            },
        );
        Ok(ticket)
    }

    /// Handles a hint that a slot may be free for requests whose filter is `useful`. A request that is
    /// polling by itself takes precedence: if the next request were allowed to try in parallel, it could
    /// overtake the polling request.
    pub fn on_free_slot(
        &mut self,
        service: ServiceKey,
        useful: impl Fn(&MachineFilter) -> bool,
    ) -> HintResult<W> {
        self.services.get_mut(&service).map_or(HintResult::NoWaiter, |queue| queue.on_free_slot(useful))
    }

    /// Whether this request is the first of its filter, so that it polls every [`POLL_INTERVAL`].
    pub fn is_first(&self, service: ServiceKey, ticket: Ticket) -> bool {
        self.services.get(&service).is_some_and(|queue| {
            queue.waiting.get(&ticket).is_some_and(|waiter| queue.first(&waiter.filter) == Some(ticket))
        })
    }

    /// Starts a poll, if this request is still the first of its filter. An earlier request may have changed
    /// to the same filter.
    pub fn begin_poll(&mut self, service: ServiceKey, ticket: Ticket) -> bool {
        let first = self.is_first(service, ticket);
        if let Some(queue) = self.services.get_mut(&service).filter(|_| first)
            && let Some(waiter) = queue.waiting.get_mut(&ticket)
        {
            waiter.trying = true;
            waiter.departures_at_try = Some(queue.departures);
            waiter.is_polling = true;
        }
        first
    }

    /// Called when the request goes to a Machine that appears to have more than one free slot. The next
    /// request with the same filter may then try immediately, instead of after this request's admission. It
    /// is not woken if it already found no free slot and no request has left the queue since.
    ///
    /// This fills a newly started Machine within one round trip, however many requests wait, or within two if
    /// the requests had tried too early.
    pub fn on_more_slots(&mut self, service: ServiceKey, ticket: Ticket) -> Option<W> {
        let queue = self.services.get_mut(&service)?;
        let filter = queue.waiting.get(&ticket)?.filter.clone();
        let idle = queue.waiting.values().find(|waiter| !waiter.trying && waiter.filter == filter)?;
        if idle.departures_at_try == Some(queue.departures) {
            None
        } else {
            queue.wake(|other| *other == filter)
        }
    }

    /// Called when the request found no free slot. It keeps its position, with a new `filter`, since a
    /// Machine may have failed the request meanwhile. If the filter changed, the next request with the former
    /// filter may try. Otherwise, if a hint arrived during the poll, the first request with the same filter
    /// may try, which is usually this request.
    pub fn keep_waiting(&mut self, service: ServiceKey, ticket: Ticket, filter: MachineFilter) -> Option<W> {
        let queue = self.services.get_mut(&service)?;
        let waiter = queue.waiting.get_mut(&ticket)?;
        let is_hinted = std::mem::take(&mut waiter.is_hinted);
        waiter.trying = false;
        waiter.is_polling = false;
        if waiter.filter == filter {
            return if is_hinted { queue.wake(|other| *other == filter) } else { None };
        }
        let before = std::mem::replace(&mut waiter.filter, filter.clone());
        *queue.counts.entry(filter).or_default() += 1;
        queue.decrement_count(&before);
        queue.wake(|other| *other == before)
    }

    /// Removes a request that was admitted or gave up. The next request with the same filter may try: there
    /// may be more free slots, and the queue needs a new first request that polls.
    pub fn leave(&mut self, service: ServiceKey, ticket: Ticket) -> Option<W> {
        let queue = self.services.get_mut(&service)?;
        let Waiter { filter, .. } = queue.waiting.remove(&ticket)?;
        self.waiting -= 1;
        queue.departures += 1;
        // No hint has announced a slot for this try, so it counts as a poll, which no later request may overtake.
        if let Some(next) =
            queue.waiting.values_mut().find(|waiter| !waiter.trying && waiter.filter == filter)
        {
            next.is_polling = true;
        }
        let next = queue.wake(|other| *other == filter);
        queue.decrement_count(&filter);
        if queue.waiting.is_empty() {
            self.services.remove(&service);
        }
        next
    }
}

#[cfg(test)]
mod tests;
