//! What the streams of one connection share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use skein_model::AppId;
use tokio_util::task::TaskTracker;

use super::backlog::Backlog;
use super::congestion::SendRate;
use super::share::Share;
use super::unread::Unread;
use super::window::Credits;
use skein_clock as clock;

#[derive(Debug)]
pub(super) struct Streams {
    /// The number of open streams, whichever node opened them.
    pub(super) count: AtomicUsize,
    /// Whether the connection has carried more than probes since this was last cleared.
    pub(super) was_used: AtomicBool,
    /// Beyond this number, streams are left to the queries between nodes.
    max_requests: usize,
    pub(super) unread: Unread,
    /// `None` if the peer is of an earlier version.
    pub(super) credits: Option<Arc<Credits>>,
    pub(super) rate: Arc<SendRate>,
    pub(super) small_share: Share,
    pub(super) backlog: Arc<Backlog>,
    /// The tasks that wait for the delivery of finished streams. They end with the connection at the latest.
    pub(super) deliveries: TaskTracker,
    /// Those of them for requests and responses. It is closed when the node is about to end, and then counts small ones too.
    pub(super) undelivered: TaskTracker,
}

impl Streams {
    pub(super) fn new(
        max_streams: u32,
        unread: Unread,
        credits: Option<Arc<Credits>>,
        rate: Arc<SendRate>,
    ) -> Arc<Self> {
        Arc::new(Self {
            count: AtomicUsize::new(0),
            was_used: AtomicBool::new(false),
            max_requests: max_streams as usize / 4 * 3,
            unread,
            credits,
            rate,
            small_share: Share::new(clock::now()),
            backlog: Arc::default(),
            deliveries: TaskTracker::new(),
            undelivered: TaskTracker::new(),
        })
    }

    /// Keeps a connection on demand open.
    pub(super) fn record_use(&self) {
        // Load first: a store for each stream would dirty the cache line.
        if !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the link has no room for another request of `app`.
    pub(super) fn is_full_for(&self, app: AppId) -> bool {
        self.count.load(Ordering::Relaxed) > self.max_requests
            || (self.rate.is_used()
                && self.backlog.is_full_for(app, self.rate.bytes_per_second(), clock::now()))
    }
}

/// Counts a stream as open until both halves are dropped.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) streams: Arc<Streams>,
    waited_us: AtomicU64,
}

impl InFlight {
    pub(super) fn new(streams: &Arc<Streams>) -> Arc<Self> {
        streams.count.fetch_add(1, Ordering::Relaxed);
        streams.record_use();
        Arc::new(Self { streams: Arc::clone(streams), waited_us: AtomicU64::new(0) })
    }

    pub(super) fn record_wait(&self, time: Duration) {
        self.waited_us.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.streams.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The time that a stream has certainly waited for its link: to be opened, and for the rest of frames that had begun to
/// arrive. The peer writes whole frames, so a slow app or client adds nothing.
#[derive(Debug)]
pub struct LinkWait(pub(super) Arc<InFlight>);

impl LinkWait {
    pub fn so_far(&self) -> Duration {
        Duration::from_micros(self.0.waited_us.load(Ordering::Relaxed))
    }
}
