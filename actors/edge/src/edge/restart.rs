//! Leaves the clients to the next process of the node. Unlike in a drain, the Machines take requests until the end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Edge, ListenerKey};
use crate::shared::drain::{Drain, DrainEpoch};

/// A client that uses its connection within this time is told to close it, and so can't lose a race against the close.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// The time for the last requests. New clients wait meanwhile.
const LAST_REQUESTS_TIME: Duration = Duration::from_secs(2);
/// How often the hand-over checks for open requests. It polls, because the hot path does not signal their end.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

type Epochs = Vec<Arc<DrainEpoch>>;

#[derive(Clone, Copy)]
struct Deadlines {
    idle: Instant,
    busy: Instant,
}

impl Deadlines {
    fn after(timeout: Duration) -> Self {
        let now = Instant::now();
        Self { idle: now + IDLE_TIME.min(timeout / 2), busy: now + timeout }
    }

    /// Returns whether the connections became quiet in time.
    async fn wait(self, epochs: &Epochs) -> bool {
        let is_quiet = || epochs.iter().all(|epoch| epoch.is_quiet());
        until(self.idle, is_quiet).await;
        epochs.iter().for_each(|epoch| epoch.close_idle.cancel());
        until(self.busy, is_quiet).await
    }
}

async fn until(deadline: Instant, is_met: impl Fn() -> bool) -> bool {
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if is_met() {
            return true;
        }
    }
    is_met()
}

impl Edge {
    /// Serves everybody until the requests that are in flight have ended, for at most `timeout`, and then until `announce`
    /// has stopped those of other nodes. Then it accepts no more clients, and finishes the last requests.
    ///
    /// Lasting streams are left to [`Self::shutdown`], because requests may need them, such as those to a database.
    pub async fn hand_over(&self, timeout: Duration, announce: impl Future<Output = ()>) {
        let state = &self.0.state;
        state.backhaul.track_deliveries();
        self.disable_keep_alive();
        let first = self.epochs(Drain::end_keep_alive);
        // What has outlasted a long wait is a stream of an unknown kind, for which no client should wait.
        let is_overdue = !Deadlines::after(timeout).wait(&first).await && timeout >= LAST_REQUESTS_TIME;
        let awaited = |mut epochs: Epochs| {
            epochs.retain(|epoch| !is_overdue || !first.iter().any(|overdue| Arc::ptr_eq(overdue, epoch)));
            epochs
        };
        announce.await;

        let deadlines = Deadlines::after(LAST_REQUESTS_TIME);
        self.stop_public_listeners().await;
        deadlines.wait(&awaited(self.epochs(Drain::end_keep_alive))).await;
        // Until here Machines could call other apps, as those requests may have needed.
        state.accepting.send_replace(false);
        let is_quiet = deadlines.wait(&awaited(self.epochs(Drain::epochs))).await;
        if !until(deadlines.busy, || state.backhaul.is_all_delivered()).await || !is_quiet || is_overdue {
            tracing::warn!("some requests did not end in time, and are cut by the restart");
        }
    }

    fn epochs(&self, of: fn(&Drain) -> Epochs) -> Epochs {
        let of_clients = self.0.handlers.iter().flat_map(|handler| of(&handler.connections.borrow().drain));
        of_clients.chain(of(&self.0.state.drain)).collect()
    }

    async fn stop_public_listeners(&self) {
        self.0.state.is_handing_over.store(true, Ordering::Release);
        let mut listeners = self.0.listeners.lock().await;
        listeners.is_shutting_down = true;
        let public = listeners.open.extract_if(.., |key, _| !matches!(key, ListenerKey::WithProxyHeader(_)));
        for closed in Vec::from_iter(public.map(|(_, listener)| listener.close())) {
            closed.await;
        }
    }
}
