//! Sends invalidations of replay cache entries to the other edges. Each node with pending invalidations has
//! one task, which sends all of them together, at most once per [`SEND_INTERVAL`], so a slow node delays no
//! other and an app can cause only bounded traffic. After [`MAX_ATTEMPTS`] failed attempts the message is
//! dropped, and the node keeps its entries until they expire.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Backhaul;
use skein_model::wire::{Invalidation, Query, Route};
use skein_model::{AppId, NodeNumber};
use skein_routing::replay::cache::invalidation::Outbox;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

/// The interval between two messages to one node.
const SEND_INTERVAL: Duration = Duration::from_millis(50);
const ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of attempts per message.
const MAX_ATTEMPTS: u32 = 3;
/// The maximum number of messages in flight at the same time.
const MAX_IN_FLIGHT: usize = 32;

/// The other edges.
#[derive(Debug)]
pub(crate) struct Edges {
    node: NodeNumber,
    reader: ClusterViewReader,
    backhaul: Backhaul,
    tasks: TaskTracker,
    /// The pending invalidations of each node. Each entry has a task that sends them.
    outboxes: Mutex<BTreeMap<NodeNumber, Outbox>>,
    in_flight: Semaphore,
    /// The number of messages that were not delivered.
    undelivered: AtomicU64,
}

impl Edges {
    pub(crate) fn new(
        node: NodeNumber,
        reader: ClusterViewReader,
        backhaul: Backhaul,
        tasks: TaskTracker,
    ) -> Self {
        let outboxes = Mutex::default();
        let in_flight = Semaphore::new(MAX_IN_FLIGHT);
        Self { node, reader, backhaul, tasks, outboxes, in_flight, undelivered: AtomicU64::new(0) }
    }

    /// The number of messages that were not delivered.
    pub(crate) fn undelivered(&self) -> &AtomicU64 {
        &self.undelivered
    }

    /// Sends an invalidation of an app's route to all live nodes.
    pub(crate) fn invalidate(self: &Arc<Self>, app: AppId, route: &Arc<Route>) {
        let cluster_view = self.reader.load();
        let others = cluster_view.nodes.iter().filter(|(number, node)| node.alive && **number != self.node);
        let mut without_task = Vec::new();
        let mut outboxes = self.outboxes();
        for number in others.map(|(number, _)| *number) {
            let outbox = outboxes.entry(number).or_insert_with(|| {
                without_task.push(number);
                Outbox::default()
            });
            outbox.add(app, Arc::clone(route));
        }
        drop(outboxes);
        for number in without_task {
            self.tasks.spawn(Arc::clone(self).send_pending(number));
        }
    }

    fn outboxes(&self) -> MutexGuard<'_, BTreeMap<NodeNumber, Outbox>> {
        self.outboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the pending invalidations of a node, and removes the node's entry if there are none.
    fn take(&self, node: NodeNumber) -> Option<Vec<Invalidation>> {
        let mut outboxes = self.outboxes();
        let outbox = outboxes.get_mut(&node).filter(|outbox| !outbox.is_empty());
        let message = outbox.map(Outbox::take);
        if message.is_none() {
            outboxes.remove(&node);
        }
        message
    }

    async fn send_pending(self: Arc<Self>, node: NodeNumber) {
        let mut failures = 0;
        while let Some(message) = self.take(node) {
            let next = tokio::time::Instant::now() + SEND_INTERVAL;
            match self.send(node, message.clone()).await {
                Ok(()) => failures = 0,
                Err(error) if failures + 1 < MAX_ATTEMPTS => {
                    failures += 1;
                    tracing::debug!(%node, error, "dropping cached replays at a node failed; it is retried");
                    if let Some(outbox) = self.outboxes().get_mut(&node) {
                        outbox.put_back(message);
                    }
                }
                Err(error) => {
                    failures = 0;
                    self.undelivered.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(%node, error, "dropping cached replays at a node failed");
                }
            }
            tokio::time::sleep_until(next).await;
        }
    }

    async fn send(&self, node: NodeNumber, message: Vec<Invalidation>) -> Result<(), String> {
        // The semaphore is never closed.
        let _permit = self.in_flight.acquire().await.map_err(|error| error.to_string())?;
        let answer = self.backhaul.ask(node, Query::InvalidateReplays(message), ACK_TIMEOUT).await;
        answer.map(drop).map_err(|error| error.to_string())
    }
}
