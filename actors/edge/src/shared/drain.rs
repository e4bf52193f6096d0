//! Connection draining: the open connections are asked to end, waited for, and closed at a deadline. Each
//! drain starts a new [`DrainEpoch`], so that it affects only the connections that were open when it began.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use http::header::CONTENT_TYPE;
use http::{StatusCode, response};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How long a drain keeps idle connections open, but at most half of the drain's timeout. A busy client sends its
/// next request within this time and gets `Connection: close` with the response. If the connection were closed at
/// once, that request would fail with a connection reset.
const IDLE_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Counts open connections, so that a drain can end them and wait for them.
#[derive(Debug, Default)]
pub(crate) struct Drain(ArcSwap<Epochs>);

#[derive(Debug, Default)]
struct Epochs {
    current: Arc<DrainEpoch>,
    /// Earlier epochs that may still have open connections.
    previous: Vec<Arc<DrainEpoch>>,
}

/// The connections that were opened between two changes of the drain state, with the signals of the drain
/// that ends them.
#[derive(Debug, Default)]
pub(crate) struct DrainEpoch {
    /// Cancelled when each response must be the last of its connection.
    pub(crate) last_response: CancellationToken,
    /// Cancelled when a drain asks these connections to end. A drain that began before they were opened does not
    /// ask them, although `last_response` is then cancelled from the start.
    pub(crate) ending: CancellationToken,
    /// Cancelled when idle connections must close.
    pub(crate) close_idle: CancellationToken,
    /// Cancelled when all connections must close.
    pub(crate) close_all: CancellationToken,
    open: AtomicUsize,
    /// How many of the open ones carry a stream that has no foreseeable end.
    lasting: AtomicUsize,
    /// Each request and handshake has a clone.
    work: Work,
    changed: Notify,
}

/// Counts one connection or served request until it is dropped.
#[derive(Debug)]
pub(crate) struct DrainGuard {
    epoch: Arc<DrainEpoch>,
    is_lasting: AtomicBool,
}

/// Something that a restart waits for, until this is dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Work(Arc<()>);

/// Whether a response has no foreseeable end.
pub(crate) fn is_lasting(head: &response::Parts) -> bool {
    const EVENTS: &[u8] = b"text/event-stream";
    let kind = head.headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().get(..EVENTS.len()));
    head.status == StatusCode::SWITCHING_PROTOCOLS
        || kind.is_some_and(|kind| kind.eq_ignore_ascii_case(EVENTS))
}

impl Epochs {
    fn all(&self) -> Vec<Arc<DrainEpoch>> {
        self.previous.iter().chain([&self.current]).cloned().collect()
    }
}

impl DrainEpoch {
    fn open_count(&self) -> usize {
        self.open.load(Ordering::SeqCst)
    }

    /// Whether nothing but lasting streams is left.
    pub(crate) fn is_quiet(&self) -> bool {
        Arc::strong_count(&self.work.0) == 1 && self.open_count() <= self.lasting.load(Ordering::SeqCst)
    }

    async fn wait_until_empty(&self) {
        loop {
            let changed = self.changed.notified();
            if self.open_count() == 0 {
                return;
            }
            changed.await;
        }
    }
}

impl Drain {
    /// Counts a connection or served request in the current epoch.
    pub(crate) fn enter(&self) -> DrainGuard {
        loop {
            let epoch = Arc::clone(&self.0.load().current);
            epoch.open.fetch_add(1, Ordering::SeqCst);
            let guard = DrainGuard { epoch, is_lasting: AtomicBool::new(false) };
            // A drain that began in the meantime may have counted the connections without this one.
            if Arc::ptr_eq(&guard.epoch, &self.0.load().current) {
                return guard;
            }
        }
    }

    pub(crate) fn begin_work(&self) -> Work {
        self.0.load().current.work.clone()
    }

    pub(crate) fn epochs(&self) -> Vec<Arc<DrainEpoch>> {
        self.0.load().all()
    }

    /// Makes each response the last of its connection, and returns the epochs of the connections that are open now.
    pub(crate) fn end_keep_alive(&self) -> Vec<Arc<DrainEpoch>> {
        let earlier = self.begin(true);
        earlier.iter().for_each(|epoch| epoch.last_response.cancel());
        earlier
    }

    /// The number of open connections and served requests in all epochs.
    pub(crate) fn open_count(&self) -> usize {
        self.0.load().all().iter().map(|epoch| epoch.open_count()).sum()
    }

    /// Asks the open connections to end. The future waits at most `timeout`, closes the remaining ones, and returns
    /// their number. Connections that are opened later get one response each, and the drain does not wait for
    /// them.
    pub(crate) fn end_connections(&self, timeout: Duration) -> impl Future<Output = usize> + use<> {
        let deadline = tokio::time::Instant::now() + timeout;
        let epochs = self.end_keep_alive();
        epochs.iter().for_each(|epoch| epoch.ending.cancel());
        async move {
            let mut empty = pin!(async {
                for epoch in &epochs {
                    epoch.wait_until_empty().await;
                }
            });
            if tokio::time::timeout(IDLE_GRACE_PERIOD.min(timeout / 2), empty.as_mut()).await.is_ok() {
                return 0;
            }
            epochs.iter().for_each(|epoch| epoch.close_idle.cancel());
            if tokio::time::timeout_at(deadline, empty).await.is_ok() {
                return 0;
            }
            let remaining = epochs.iter().map(|epoch| epoch.open_count()).sum();
            epochs.iter().for_each(|epoch| epoch.close_all.cancel());
            remaining
        }
    }

    /// With `false`, makes the next response of each connection its last one, and cuts none off. With `true`, ends
    /// that and a drain for connections that are opened from now on.
    pub(crate) fn set_keep_alive(&self, keeps_alive: bool) {
        if keeps_alive {
            self.begin(false);
        } else {
            self.end_keep_alive();
        }
    }

    /// Starts the next epoch, and returns the earlier ones. With `is_draining`, connections of the next epoch
    /// get only one response each.
    fn begin(&self, is_draining: bool) -> Vec<Arc<DrainEpoch>> {
        let previous = self.0.rcu(|epochs| {
            let current = DrainEpoch::default();
            if is_draining {
                current.last_response.cancel();
            }
            let open = epochs.previous.iter().filter(|epoch| epoch.open_count() > 0 || !epoch.is_quiet());
            Epochs { current: Arc::new(current), previous: open.chain([&epochs.current]).cloned().collect() }
        });
        previous.all()
    }
}

impl DrainGuard {
    pub(crate) fn epoch(&self) -> &Arc<DrainEpoch> {
        &self.epoch
    }

    pub(crate) fn begin_work(&self) -> Work {
        self.epoch.work.clone()
    }

    /// A restart does not wait for the end of this connection, but only for its [`Work`].
    pub(crate) fn mark_lasting(&self) {
        if !self.is_lasting.swap(true, Ordering::Relaxed) {
            self.epoch.lasting.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Whether the next response is the last one of its connection.
    pub(crate) fn is_last_response(&self) -> bool {
        self.epoch.last_response.is_cancelled()
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        if *self.is_lasting.get_mut() {
            self.epoch.lasting.fetch_sub(1, Ordering::SeqCst);
        }
        if self.epoch.open.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.epoch.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_all_earlier_connections_and_for_no_later_ones() {
        let drain = Drain::default();
        let first = drain.enter();
        let mut first_drain = pin!(drain.end_connections(TIMEOUT));
        assert!(poll_once(first_drain.as_mut()).await.is_none());
        let second = drain.enter();
        assert!(first.is_last_response() && second.is_last_response());
        assert!(first.epoch().ending.is_cancelled() && !second.epoch().ending.is_cancelled());
        let mut second_drain = pin!(drain.end_connections(TIMEOUT));
        assert!(poll_once(second_drain.as_mut()).await.is_none());
        assert!(second.epoch().ending.is_cancelled());
        drain.set_keep_alive(true);
        let third = drain.enter();
        assert!(!third.is_last_response() && second.is_last_response());
        assert_eq!(drain.open_count(), 3);
        drop(first);
        assert_eq!(first_drain.await, 0);
        assert!(poll_once(second_drain.as_mut()).await.is_none(), "the second connection is still open");
        drop(second);
        assert_eq!((second_drain.await, drain.open_count()), (0, 1));
        assert_eq!(drain.end_connections(TIMEOUT).await, 1);
        assert!(third.epoch().close_idle.is_cancelled() && third.epoch().close_all.is_cancelled());
    }

    async fn poll_once<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Option<T> {
        tokio::select! {
            biased;
            done = future => Some(done),
            () = std::future::ready(()) => None,
        }
    }
}
