//! A peer: its connections, and which of them is used for sending.
//!
//! Both nodes may dial at the same time. Both then keep both connections and send on the connection
//! that the node with the lower number dialled; the other connection finishes its streams and times
//! out. Any later connection replaces the older ones, because the peer dials only after it
//! restarted or lost its connection.

mod dial;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use quinn::{ConnectionError, VarInt};
use skein_model::{NodeLabel, NodeNumber, RegionCode};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::close_codes::{NOT_A_MEMBER, REMOVED, REPLACED};
use super::conn::Conn;
use super::peers::PeerStatus;
use super::{LinkTraffic, PeerRecord};
use skein_clock as clock;

/// The number of gossip messages that may be in flight to a peer on streams. Further messages
/// are dropped.
const MAX_GOSSIP_STREAMS: usize = 8;
/// The maximum number of datagrams of UDP services that are sent to a peer on streams at the same time.
/// Further ones are dropped.
const MAX_UDP_STREAMS: usize = 64;
/// Two connections that were established within this time, plus a round trip, count as dialled
/// simultaneously.
const MAX_DIAL_GAP: Duration = Duration::from_secs(1);

pub(super) struct Peer {
    pub(super) number: NodeNumber,
    pub(super) status: Arc<PeerStatus>,
    /// `None` until the cluster store lists the peer; until then it is known only from its certificate.
    record: ArcSwapOption<PeerRecord>,
    /// The connection that new streams and datagrams use.
    current: ArcSwapOption<Conn>,
    conns: Mutex<Vec<Arc<Conn>>>,
    /// The number of finished dials, and the error of the last dial.
    dials: watch::Sender<(u64, Option<String>)>,
    dialling: AtomicBool,
    /// Whether gossip considers the peer dead. Only set with connections on demand.
    is_dead: AtomicBool,
    /// Notified when a connection is added, removed or stalled, and when `is_dead` changes.
    pub(super) changed: Notify,
    queued_gossip: Mutex<VecDeque<Bytes>>,
    gossip_streams: Arc<Semaphore>,
    udp_streams: Arc<Semaphore>,
    /// The number of datagrams of UDP services that were sent in halves.
    split_datagrams: AtomicU32,
    stop: CancellationToken,
}

impl Peer {
    pub(super) fn new(number: NodeNumber, status: Arc<PeerStatus>, stop: &CancellationToken) -> Self {
        Self {
            number,
            status,
            record: ArcSwapOption::empty(),
            current: ArcSwapOption::empty(),
            conns: Mutex::new(Vec::new()),
            dials: watch::channel((0, None)).0,
            dialling: AtomicBool::new(false),
            is_dead: AtomicBool::new(false),
            changed: Notify::new(),
            queued_gossip: Mutex::new(VecDeque::new()),
            gossip_streams: Arc::new(Semaphore::new(MAX_GOSSIP_STREAMS)),
            udp_streams: Arc::new(Semaphore::new(MAX_UDP_STREAMS)),
            split_datagrams: AtomicU32::new(0),
            stop: stop.child_token(),
        }
    }

    pub(super) fn is_registered(&self) -> bool {
        self.record.load().is_some()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.current.load().is_some()
    }

    /// Implements `Backhaul::set_dead`.
    pub(super) fn set_dead(&self, is_dead: bool) {
        if self.is_dead.swap(is_dead, Ordering::Relaxed) == is_dead {
            return;
        }
        match (is_dead, self.is_connected()) {
            // Probes find out what has become of the connection. Otherwise it would fail after the peer's return.
            (true, true) => {
                self.status.detector.message_sent(clock::now());
                self.status.record_use(clock::now());
            }
            (false, false) => self.status.detector.stop_waiting(),
            (true, false) | (false, true) => {}
        }
        self.changed.notify_waiters();
    }

    pub(super) fn traffic(&self) -> Option<LinkTraffic> {
        let stats = self.current.load_full()?.connection.stats();
        Some(LinkTraffic {
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
        })
    }

    pub(super) fn label(&self) -> NodeLabel {
        NodeLabel::new(self.number, self.record.load().as_ref().map(|record| &record.name))
    }

    /// The peer's region according to the cluster store.
    pub(super) fn region(&self) -> Option<RegionCode> {
        self.record.load().as_ref().map(|record| record.region)
    }

    /// The SHA-256 of the peer's public key according to the cluster store.
    pub(super) fn registered_key_hash(&self) -> Option<[u8; 32]> {
        self.record.load().as_ref().map(|record| record.key_hash)
    }

    /// Stores the record from the cluster store and closes connections with another key. Returns whether
    /// this is the first record of the peer.
    pub(super) fn register(&self, record: PeerRecord) -> bool {
        let key_hash = record.key_hash;
        let address = record.addr;
        let before = self.record.swap(Some(Arc::new(record)));
        let is_first = before.is_none();
        if before.is_some_and(|before| before.addr != address) && self.status.is_stalled(clock::now()) {
            for conn in self.conns() {
                conn.connection.close(REPLACED, b"the peer has moved");
            }
        }
        self.close_where(NOT_A_MEMBER, |conn| conn.key_hash != key_hash);
        is_first
    }

    /// Closes all connections because the node is no longer a member.
    pub(super) fn remove(&self) {
        self.stop.cancel();
        self.close_where(REMOVED, |_| true);
    }

    pub(super) fn close_where(&self, code: VarInt, should_close: impl Fn(&Conn) -> bool) {
        for conn in self.conns().iter().filter(|conn| should_close(conn)) {
            conn.connection.close(code, b"no longer a member with this key");
        }
    }

    pub(super) fn conns(&self) -> Vec<Arc<Conn>> {
        self.with_conns(|conns| conns.clone())
    }

    fn with_conns<R>(&self, change: impl FnOnce(&mut Vec<Arc<Conn>>) -> R) -> R {
        change(&mut self.conns.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn is_current(&self, conn: &Conn) -> bool {
        self.current.load().as_ref().is_some_and(|current| current.id() == conn.id())
    }

    /// Stops or resumes the use of a connection for sending. It is not closed, since the peer may just be opening a stream.
    pub(super) fn set_retired(&self, conn: &Conn, is_retired: bool) {
        if conn.is_retired.load(Ordering::Relaxed) == is_retired {
            return;
        }

        conn.is_retired.store(is_retired, Ordering::Relaxed);
        self.with_conns(|conns| self.current.store(preferred(conns)));
        self.changed.notify_waiters();
    }

    /// Removes a connection. Returns whether it was the connection used for sending.
    fn remove_connection(&self, removed: &Conn) -> bool {
        let was_current = self.with_conns(|conns| {
            let was_current = self.is_current(removed);
            conns.retain(|conn| conn.id() != removed.id());
            self.select_without(conns, removed);
            was_current
        });
        self.status.connections.fetch_sub(1, Ordering::Relaxed);
        self.changed.notify_waiters();
        was_current
    }

    /// Stops using a broken connection before the task that serves it has ended.
    fn stop_using(&self, broken: &Conn) {
        self.with_conns(|conns| self.select_without(conns, broken));
    }

    /// Selects the connection for sending again, after `removed` has ended or failed.
    fn select_without(&self, conns: &[Arc<Conn>], removed: &Conn) {
        if removed.connection.close_reason() == Some(ConnectionError::Reset) {
            // The peer restarted, so a connection that was dialled at the same time is dead too.
            for other in conns.iter().filter(|conn| dialled_simultaneously(conn, removed)) {
                other.connection.close(REPLACED, b"the peer restarted");
            }
        }
        self.current.store(preferred(conns));
    }
}

/// Returns the connection to use for sending: the newest, or, of two that were dialled
/// simultaneously, the connection dialled by the lower number.
fn preferred(conns: &[Arc<Conn>]) -> Option<Arc<Conn>> {
    let usable = conns
        .iter()
        .filter(|conn| conn.connection.close_reason().is_none() && !conn.is_retired.load(Ordering::Relaxed));
    usable.cloned().reduce(|older, newer| {
        let lower = older.dialled_by < newer.dialled_by;
        if lower && dialled_simultaneously(&older, &newer) { older } else { newer }
    })
}

fn dialled_simultaneously(a: &Conn, b: &Conn) -> bool {
    let difference = a.since.max(b.since).saturating_duration_since(a.since.min(b.since));
    difference < MAX_DIAL_GAP + a.connection.rtt()
}
