//! The queue of requests at an edge. It wraps the production's [`Queues`] for the virtual clock, where the
//! production's edge uses a lock and wakers.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use skein_routing::queue::{Bounds, HintResult, MachineFilter, QueueFull, Queues, ServiceKey, Ticket};

use crate::schedule::{Micros, SECOND};

/// Small limits, so that runs reach them.
pub const BOUNDS: Bounds = Bounds { service: 12, all: 20 };
/// The longest time that a request waits in the queue.
pub const TIMEOUT: Micros = 3 * SECOND;

/// All queues of an edge, and the requests that were woken and have not been resumed.
#[derive(Debug)]
pub struct Queue {
    queues: RefCell<Queues<u64>>,
    woken: RefCell<Vec<u64>>,
}

/// A request's place in a queue. Dropping it removes the request from the queue.
#[derive(Debug)]
pub struct QueueGuard {
    queue: Rc<Queue>,
    service: ServiceKey,
    ticket: Ticket,
}

impl Queue {
    pub fn new(bounds: Bounds) -> Self {
        Self { queues: RefCell::new(Queues::new(bounds)), woken: RefCell::default() }
    }

    /// Whether a request already waits for the same Machines. If so, a new request must join the queue
    /// behind it.
    pub fn has_waiting(&self, service: ServiceKey, filter: &MachineFilter) -> bool {
        self.queues.borrow().has_waiting(service, filter)
    }

    /// Adds a request to its queue, behind those that arrived before it.
    pub fn join(
        self: &Rc<Self>,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
        request: u64,
    ) -> Result<QueueGuard, QueueFull> {
        let ticket = self.queues.borrow_mut().join(service, filter, arrived_at, request)?;
        Ok(QueueGuard { queue: Rc::clone(self), service, ticket })
    }

    /// Wakes the first request that can use newly freed capacity. Returns whether there was one.
    pub fn on_free_slot(&self, service: ServiceKey, useful: impl Fn(&MachineFilter) -> bool) -> bool {
        match self.queues.borrow_mut().on_free_slot(service, useful) {
            HintResult::NoWaiter => return false,
            HintResult::AlreadyPolling => {}
            HintResult::Next(woken) => self.woken.borrow_mut().push(woken),
        }
        true
    }

    /// Removes and returns the requests that were woken since the last call.
    pub fn take_woken(&self) -> Vec<u64> {
        std::mem::take(&mut self.woken.borrow_mut())
    }
}

impl QueueGuard {
    /// Whether the request is the first in its queue and therefore polls.
    pub fn is_first(&self) -> bool {
        self.queue.queues.borrow().is_first(self.service, self.ticket)
    }

    /// Marks the request as trying again, if it is still the first in its queue. Returns whether it is.
    pub fn begin_poll(&self) -> bool {
        self.queue.queues.borrow_mut().begin_poll(self.service, self.ticket)
    }

    /// Records that the request goes to a Machine. The next request is woken, because there may be more
    /// capacity.
    pub fn on_more_slots(&self) {
        let next = self.queue.queues.borrow_mut().on_more_slots(self.service, self.ticket);
        self.queue.woken.borrow_mut().extend(next);
    }

    /// Records that the request found no capacity and continues to wait for `filter`.
    pub fn keep_waiting(&self, filter: MachineFilter) {
        let next = self.queue.queues.borrow_mut().keep_waiting(self.service, self.ticket, filter);
        self.queue.woken.borrow_mut().extend(next);
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        let next = self.queue.queues.borrow_mut().leave(self.service, self.ticket);
        self.queue.woken.borrow_mut().extend(next);
    }
}
