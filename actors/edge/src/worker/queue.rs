//! The queues of requests that wait for a Machine. [`skein_routing::queue`] decides the order. A lock is taken
//! only to wait or to wake a request; while the queues are empty, a request reads one atomic.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use skein_model::AppId;
use skein_routing::queue::{
    Bounds, HintResult, MachineFilter, POLL_INTERVAL, QueueFull, Queues, ServiceKey, Ticket,
};
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct Queue {
    queues: Mutex<Queues<Arc<Notify>>>,
    waiting: AtomicUsize,
}

/// A request's place in a queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct QueueGuard {
    queue: Arc<Queue>,
    service: ServiceKey,
    ticket: Ticket,
    wake: Arc<Notify>,
}

impl Queue {
    pub(crate) fn new(bounds: Bounds) -> Self {
        Self { queues: Mutex::new(Queues::new(bounds)), waiting: AtomicUsize::new(0) }
    }

    /// The number of queued requests.
    pub(crate) fn len(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Whether a queued request waits for the same capacity, so that a new request must queue behind it.
    pub(crate) fn has_waiting(&self, service: ServiceKey, filter: impl FnOnce() -> MachineFilter) -> bool {
        self.len() > 0 && self.lock().has_waiting(service, &filter())
    }

    /// Adds a request to its queue, behind those that arrived before it.
    pub(crate) fn join(
        self: &Arc<Self>,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
    ) -> Result<QueueGuard, QueueFull> {
        let wake = Arc::new(Notify::new());
        let mut queues = self.lock();
        let ticket = queues.join(service, filter, arrived_at, Arc::clone(&wake))?;
        self.waiting.store(queues.len(), Ordering::Relaxed);
        drop(queues);
        Ok(QueueGuard { queue: Arc::clone(self), service, ticket, wake })
    }

    /// Handles the message that a Machine has capacity again: wakes the first waiting request that can use the
    /// Machine, unless a request ahead of it is polling for the same capacity. Returns whether a request was waiting.
    pub(crate) fn on_capacity(
        &self,
        app: AppId,
        serves_port: impl Fn(u16) -> bool,
        accepts: impl Fn(&MachineFilter) -> bool,
    ) -> bool {
        if self.len() == 0 {
            return false;
        }
        let mut queues = self.lock();
        let ports = queues.ports(app).into_iter().filter(|number| serves_port(*number));
        let mut results = ports.map(|number| queues.on_free_slot((app, number), &accepts));
        match results.find(|result| !matches!(result, HintResult::NoWaiter)) {
            Some(HintResult::Next(wake)) => wake.notify_one(),
            Some(HintResult::AlreadyPolling) => {}
            Some(HintResult::NoWaiter) | None => return false,
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, Queues<Arc<Notify>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QueueGuard {
    /// Waits until the request may try again. `change` completes when a change may allow the first request to
    /// proceed.
    pub(crate) async fn wait_for_turn(&self, change: impl Future<Output = ()>) {
        let first = self.queue.lock().is_first(self.service, self.ticket);
        let next_check = async {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = change => {}
            }
        };
        tokio::select! {
            // A request is woken when it becomes the first, or when a Machine has capacity for it.
            () = self.wake.notified() => {}
            () = next_check, if first => if !self.queue.lock().begin_poll(self.service, self.ticket) {
                self.wake.notified().await;
            },
        }
    }

    /// Records that the request has found a Machine that may have capacity for more, and lets the next
    /// request try.
    pub(crate) fn on_more_slots(&self) {
        let next = self.queue.lock().on_more_slots(self.service, self.ticket);
        if let Some(next) = next {
            next.notify_one();
        }
    }

    /// Records that the request found no capacity and continues to wait for `filter`.
    pub(crate) fn keep_waiting(&self, filter: MachineFilter) {
        let next = self.queue.lock().keep_waiting(self.service, self.ticket, filter);
        if let Some(next) = next {
            next.notify_one();
        }
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        let mut queues = self.queue.lock();
        let next = queues.leave(self.service, self.ticket);
        self.queue.waiting.store(queues.len(), Ordering::Relaxed);
        drop(queues);
        if let Some(next) = next {
            next.notify_one();
        }
    }
}
