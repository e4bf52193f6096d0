//! A peer: its connections, the dialling, and the gossip that waits for a connection.
//!
//! Both nodes may dial at the same time. Both then keep both connections and send on the connection
//! that the node with the lower number dialled; the other connection finishes its streams and times
//! out. Any later connection replaces the older ones, because the peer dials only after it
//! restarted or lost its connection.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use quinn::{ConnectionError, PathStats, VarInt};
use skein_model::wire::{Frame, Open};
use skein_model::{NodeNumber, Random, RegionCode};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::conn::Conn;
use super::datagram::{Datagram, HALF_HEADER_LENGTH, HEADER_LENGTH};
use super::peers::PeerStatus;
use super::stream::{FrameStream, InFlight, StreamError};
use super::{BackhaulParts, OpenError, PeerRecord, REMOVED, REPLACED, count, halves, serve};
use crate::clock;
use crate::entropy::Entropy;
use crate::identity::certificate_name;

/// The number of gossip messages that are kept while the peer is being dialled.
const MAX_QUEUED_GOSSIP: usize = 2;
/// The number of gossip messages that may be in flight to a peer on streams. Further messages
/// are dropped.
const MAX_GOSSIP_STREAMS: usize = 8;
/// The maximum number of datagrams of UDP services that are sent to a peer on streams at the same time.
/// Further ones are dropped.
const MAX_UDP_STREAMS: usize = 64;
/// Two connections that were established within this time, plus a round trip, count as dialled
/// simultaneously.
const MAX_DIAL_GAP: Duration = Duration::from_secs(1);
/// How long the node with the higher number waits for the other node to dial first.
const FIRST_DIAL_DELAY: Duration = Duration::from_millis(500);
/// The first pause before [`Peer::reconnect`] connects again. The pause doubles after each connection or
/// failed dial that lasted less than [`MAX_PAUSE`], up to `MAX_PAUSE`, and is shortened by a random part of
/// up to half.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause before [`Peer::reconnect`] connects again.
const MAX_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Peer {
    pub(super) number: NodeNumber,
    pub(super) status: Arc<PeerStatus>,
    /// `None` until the registry lists the peer; until then it is known only from its certificate.
    record: ArcSwapOption<PeerRecord>,
    /// The connection that new streams and datagrams use.
    current: ArcSwapOption<Conn>,
    conns: Mutex<Vec<Arc<Conn>>>,
    /// The number of finished dials, and the error of the last dial.
    dials: watch::Sender<(u64, Option<String>)>,
    dialling: AtomicBool,
    /// Notified when a connection is added or removed.
    changed: Notify,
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

    /// The packet counts of the connection that is used for sending.
    pub(super) fn path_stats(&self) -> Option<PathStats> {
        Some(self.current.load_full()?.connection.stats().path)
    }

    /// The peer's region according to the registry.
    pub(super) fn region(&self) -> Option<RegionCode> {
        self.record.load().as_ref().map(|record| record.region)
    }

    /// The SHA-256 of the peer's public key according to the registry.
    pub(super) fn registered_key_hash(&self) -> Option<[u8; 32]> {
        self.record.load().as_ref().map(|record| record.key_hash)
    }

    /// Stores the record from the registry and closes connections with another key. Returns whether
    /// this is the first record of the peer.
    pub(super) fn register(&self, record: PeerRecord) -> bool {
        let key_hash = record.key_hash;
        let is_first = self.record.swap(Some(Arc::new(record))).is_none();
        self.close_where(super::NOT_A_MEMBER, |conn| conn.key_hash != key_hash);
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

    /// Adds a connection whose certificate proves that the other end is this peer, and serves it
    /// until it ends.
    pub(super) fn add_connection(self: &Arc<Self>, shared: &Arc<BackhaulParts>, conn: Arc<Conn>) {
        self.with_conns(|conns| {
            // A node dials only when it has no connection, so an older connection dialled by the
            // same node is dead.
            for older in conns.iter().filter(|older| older.dialled_by == conn.dialled_by) {
                older.connection.close(REPLACED, b"a newer connection took its place");
            }
            conns.push(Arc::clone(&conn));
            self.current.store(preferred(conns));
        });
        self.status.connections.fetch_add(1, Ordering::Relaxed);
        self.status.detector.record_message(clock::now());
        self.changed.notify_waiters();
        for message in self.take_queued_gossip() {
            self.send_gossip(shared, message);
        }
        let (peer, task_shared) = (Arc::clone(self), Arc::clone(shared));
        shared.spawn_on(&shared.cores.current_core(), async move {
            let reason = serve::serve_connection(&task_shared, &peer, &conn).await;
            if serve::is_removal(&reason, task_shared.identity.number()) {
                task_shared.record_removal_refusal();
            }
            if peer.remove_connection(&conn) {
                count(&task_shared.counters.lost_connections);
                tracing::info!(peer = %peer.number, %reason, "backhaul connection lost");
            } else {
                tracing::debug!(peer = %peer.number, %reason, "spare backhaul connection ended");
            }
        });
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

    /// Opens a stream on the current connection. Dials if there is none.
    pub(super) async fn open(
        self: &Arc<Self>,
        shared: &Arc<BackhaulParts>,
    ) -> Result<FrameStream, OpenError> {
        let now = clock::now();
        self.status.record_use(now);
        self.status.detector.message_sent(now);
        let mut may_retry = true;
        loop {
            let conn = self.connect(shared).await?;
            let in_flight = InFlight::new(&conn.streams);
            match conn.connection.open_bi().await {
                Ok(halves) => {
                    return Ok(FrameStream::new(self.number, halves, Arc::clone(&self.status), in_flight));
                }
                // The connection was already dead. Nothing was sent, so one retry on another
                // connection is safe.
                Err(_) if std::mem::take(&mut may_retry) => self.stop_using(&conn),
                Err(error) => return Err(StreamError::Lost(error.to_string()).into()),
            }
        }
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

    async fn connect(self: &Arc<Self>, shared: &Arc<BackhaulParts>) -> Result<Arc<Conn>, OpenError> {
        if let Some(conn) = self.current.load_full() {
            return Ok(conn);
        }
        let mut dials = self.dials.subscribe();
        let before = dials.borrow_and_update().0;
        loop {
            let changed = self.changed.notified();
            if let Some(conn) = self.current.load_full() {
                return Ok(conn);
            }
            self.dial(shared);
            tokio::select! {
                () = changed => {}
                () = self.stop.cancelled() => return Err(OpenError::Unknown(self.number)),
                _ = dials.changed() => {
                    let (finished, error) = dials.borrow_and_update().clone();
                    if let Some(reason) = error.filter(|_| finished > before) {
                        if self.current.load().is_some() {
                            continue;
                        }
                        return Err(OpenError::Unreachable { node: self.number, reason });
                    }
                }
            }
        }
    }

    /// Starts a dial unless a dial is in progress.
    fn dial(self: &Arc<Self>, shared: &Arc<BackhaulParts>) {
        if self.dialling.swap(true, Ordering::AcqRel) {
            return;
        }
        let (peer, task_shared) = (Arc::clone(self), Arc::clone(shared));
        shared.spawn_on(shared.cores.next(), async move {
            let result = tokio::select! {
                result = peer.dial_once(&task_shared) => result,
                () = peer.stop.cancelled() => Err("it is no longer a member".into()),
            };
            if let Err(reason) = &result {
                count(&task_shared.counters.failed_dials);
                tracing::debug!(peer = %peer.number, %reason, "backhaul dial failed");
            }
            peer.dialling.store(false, Ordering::Release);
            peer.dials.send_modify(|(finished, error)| {
                *finished += 1;
                *error = result.err();
            });
        });
    }

    async fn dial_once(self: &Arc<Self>, shared: &Arc<BackhaulParts>) -> Result<(), String> {
        let address = self.record.load_full().ok_or("its address is not known yet")?.addr;
        self.status.detector.message_sent(clock::now());
        let name = certificate_name(self.number);
        let connecting = shared
            .endpoint
            .connect_with(shared.client.clone(), address, &name)
            .map_err(|error| error.to_string())?;
        let connection = tokio::time::timeout(shared.config.dial_timeout, connecting)
            .await
            .map_err(|_| format!("no answer from {address} in time"))?
            .map_err(|error| error.to_string())?;
        let peer_identity = serve::identity(&connection).map_err(|error| error.to_string())?;
        let expected = self.registered_key_hash();
        if peer_identity.number != self.number || expected.is_some_and(|hash| hash != peer_identity.key_hash)
        {
            connection.close(super::NOT_A_MEMBER, b"another key than the registry's");
            serve::record_refusal(shared, address, "it answers with another key than the registry's");
            return Err("it answers with another key than the registry's".into());
        }
        let conn = Conn::new(connection, peer_identity.key_hash, shared.identity.number(), &shared.config);
        self.add_connection(shared, Arc::new(conn));
        Ok(())
    }

    /// Keeps a connection open until the peer is removed from the cluster or `cancel` is cancelled.
    pub(super) async fn keep_connected(
        self: Arc<Self>,
        shared: Arc<BackhaulParts>,
        cancel: CancellationToken,
    ) -> Result<(), String> {
        tokio::select! {
            () = self.stop.cancelled() => Ok(()),
            () = cancel.cancelled() => Ok(()),
            never = self.reconnect(&shared) => match never {},
        }
    }

    /// Connects to the peer again whenever there is no connection.
    async fn reconnect(self: &Arc<Self>, shared: &Arc<BackhaulParts>) -> Infallible {
        let mut entropy = Entropy::default();
        if shared.identity.number() > self.number {
            let changed = self.changed.notified();
            if self.current.load().is_none() {
                // The timeout is the usual case when the peer is dead.
                let _ = tokio::time::timeout(FIRST_DIAL_DELAY, changed).await;
            }
        }
        let mut pause = MIN_PAUSE;
        loop {
            let began = clock::now();
            if self.connect(shared).await.is_ok() {
                self.until_disconnected().await;
            }
            // The pause also grows for a peer that accepts connections and closes them at once.
            let duration = clock::now().saturating_duration_since(began);
            pause = if duration > MAX_PAUSE { MIN_PAUSE } else { (pause * 2).min(MAX_PAUSE) };
            tokio::time::sleep(pause.mul_f64(0.5 + entropy.fraction() / 2.0)).await;
        }
    }

    async fn until_disconnected(&self) {
        loop {
            let changed = self.changed.notified();
            if self.current.load().is_none() {
                return;
            }
            changed.await;
        }
    }

    /// Implements [`super::Backhaul::send_gossip`].
    pub(super) fn send_gossip(self: &Arc<Self>, shared: &Arc<BackhaulParts>, message: Bytes) {
        let Some(conn) = self.current.load_full() else {
            let mut queued_gossip = self.queued_gossip.lock().unwrap_or_else(PoisonError::into_inner);
            queued_gossip.push_back(message);
            if queued_gossip.len() > MAX_QUEUED_GOSSIP {
                queued_gossip.pop_front();
                count(&shared.counters.gossip_dropped);
            }
            drop(queued_gossip);
            self.dial(shared);
            return;
        };
        if fits(&conn, &message)
            && conn.connection.send_datagram(Datagram::Gossip(message.clone()).encode()).is_ok()
        {
            return;
        }
        let Ok(permit) = Arc::clone(&self.gossip_streams).try_acquire_owned() else {
            count(&shared.counters.gossip_dropped);
            return;
        };
        // Gossip repeats its messages, so the loss of one does no harm.
        shared.spawn(send_on_stream(conn, Open::Gossip(message.to_vec()), permit));
    }

    /// Implements [`super::Backhaul::send_udp`].
    pub(super) fn send_udp(self: &Arc<Self>, shared: &Arc<BackhaulParts>, message: Bytes) -> bool {
        let Some(conn) = self.current.load_full() else {
            self.dial(shared);
            return false;
        };
        self.status.record_use(clock::now());
        if fits(&conn, &message) {
            return conn.connection.send_datagram(Datagram::Udp(message).encode()).is_ok();
        }
        let half_length = HALF_HEADER_LENGTH + message.len().div_ceil(2);
        if conn.connection.max_datagram_size().is_some_and(|max| half_length <= max) {
            let number = self.split_datagrams.fetch_add(1, Ordering::Relaxed);
            let send = |half| conn.connection.send_datagram(Datagram::UdpHalf(half).encode()).is_ok();
            return halves::split(message, number).into_iter().all(send);
        }
        let Ok(permit) = Arc::clone(&self.udp_streams).try_acquire_owned() else { return false };
        shared.spawn(send_on_stream(conn, Open::Udp(message.to_vec()), permit));
        true
    }

    fn take_queued_gossip(&self) -> VecDeque<Bytes> {
        std::mem::take(&mut *self.queued_gossip.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Whether a message fits into a datagram of the connection.
fn fits(conn: &Conn, message: &Bytes) -> bool {
    conn.connection.max_datagram_size().is_some_and(|max| HEADER_LENGTH + message.len() <= max)
}

/// Sends a message on a stream of its own. It is lost if the connection fails, as a datagram would be.
async fn send_on_stream(conn: Arc<Conn>, message: Open, permit: OwnedSemaphorePermit) {
    let _permit = permit;
    if let Ok(mut stream) = conn.connection.open_uni().await {
        let _ = stream.set_priority(2);
        let mut bytes = Vec::new();
        // `encode` returns only the content of data frames separately.
        let _none = Frame::Open(message).encode(&mut bytes);
        if stream.write_chunk(bytes.into()).await.is_ok() {
            let _ = stream.finish();
        }
    }
}

/// Returns the connection to use for sending: the newest, or, of two that were dialled
/// simultaneously, the connection dialled by the lower number.
fn preferred(conns: &[Arc<Conn>]) -> Option<Arc<Conn>> {
    let alive = conns.iter().filter(|conn| conn.connection.close_reason().is_none());
    alive.cloned().reduce(|older, newer| {
        let lower = older.dialled_by < newer.dialled_by;
        if lower && dialled_simultaneously(&older, &newer) { older } else { newer }
    })
}

fn dialled_simultaneously(a: &Conn, b: &Conn) -> bool {
    let difference = a.since.max(b.since).saturating_duration_since(a.since.min(b.since));
    difference < MAX_DIAL_GAP + a.connection.rtt()
}
