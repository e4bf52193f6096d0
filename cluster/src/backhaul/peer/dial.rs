//! Dials a peer, keeps it connected, and sends streams and messages to it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use skein_model::wire::{Frame, Open};
use skein_model::{AppId, Random};
use skein_progress as progress;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::{Peer, preferred};
use crate::backhaul::close_codes::{NOT_A_MEMBER, REPLACED};
use crate::backhaul::compression;
use crate::backhaul::congestion::Liveness;
use crate::backhaul::conn::Conn;
use crate::backhaul::counters::count;
use crate::backhaul::datagram::{Datagram, HALF_HEADER_LENGTH, HEADER_LENGTH};
use crate::backhaul::parts::BackhaulParts;
use crate::backhaul::share::Priority;
use crate::backhaul::stream::{FrameStream, StreamError};
use crate::backhaul::streams::InFlight;
use crate::backhaul::{OpenError, halves, serve};
use crate::identity::certificate_name;
use skein_clock as clock;
use skein_entropy::Entropy;

/// The number of gossip messages that are kept while the peer is being dialled.
const MAX_QUEUED_GOSSIP: usize = 2;
/// The bytes that a datagram takes on the link besides its content, about.
const DATAGRAM_OVERHEAD: usize = 32;
/// How long the node with the higher number waits for the other node to dial first.
const FIRST_DIAL_DELAY: Duration = Duration::from_millis(500);
/// The first pause before [`Peer::reconnect`] connects again. The pause doubles after each connection or
/// failed dial that lasted less than [`MAX_PAUSE`], up to `MAX_PAUSE`, and is shortened by a random part of
/// up to half.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause before [`Peer::reconnect`] connects again.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How often a stream that waits for a stalled connection checks it.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(50);

impl Peer {
    /// Adds a connection whose certificate proves that the other end is this peer, and serves it
    /// until it ends.
    pub(in crate::backhaul) fn add_connection(
        self: &Arc<Self>,
        shared: &Arc<BackhaulParts>,
        conn: Arc<Conn>,
    ) {
        let was_stalled = self.status.is_stalled(clock::now());
        Liveness::attach(&conn.connection, &self.status);
        self.with_conns(|conns| {
            // A node dials only when it has no connection, so an older connection dialled by the
            // same node is dead, and so is one that has stalled.
            for older in conns.iter().filter(|older| was_stalled || older.dialled_by == conn.dialled_by) {
                older.connection.close(REPLACED, b"a newer connection took its place");
            }
            conns.push(Arc::clone(&conn));
            self.current.store(preferred(conns));
        });
        self.status.connections.fetch_add(1, Ordering::Relaxed);
        self.status.detector.record_message(clock::now());
        self.status.restart_until_ms.store(0, Ordering::Relaxed);
        self.status.leaving_until_ms.store(0, Ordering::Relaxed);
        self.changed.notify_waiters();
        for message in self.take_queued_gossip() {
            self.send_gossip(shared, message);
        }
        let peer = Arc::clone(self);
        let task_shared = Arc::clone(shared);
        shared.spawn_on(&shared.cores.current_core(), async move {
            let reason = tokio::select! {
                biased;
                reason = serve::serve_connection(&task_shared, &peer, &conn) => reason,
                never = send_credits(&conn) => match never {},
            };
            task_shared.record_close(peer.number, &reason);
            if peer.remove_connection(&conn) {
                count(&task_shared.counters.lost_connections);
                tracing::info!(peer = %peer.label(), %reason, "backhaul connection lost");
            } else {
                tracing::debug!(peer = %peer.label(), %reason, "spare backhaul connection ended");
            }
        });
    }

    /// Opens a stream on the current connection. Dials if there is none. `app` is that of a request.
    pub(in crate::backhaul) async fn open(
        self: &Arc<Self>,
        shared: &Arc<BackhaulParts>,
        app: Option<AppId>,
    ) -> Result<FrameStream, OpenError> {
        let now = clock::now();
        if app.is_some() {
            self.status.record_use(now);
        }
        self.status.detector.message_sent(now);
        if self.status.is_stalled(now) {
            Box::pin(self.await_recovery(shared.config.dial_timeout)).await?;
        }

        let mut may_retry = true;
        loop {
            let conn = match self.current.load_full() {
                Some(conn) => conn,
                // Boxed: this future is large, and most streams find a connection.
                None => Box::pin(self.connect(shared)).await?,
            };
            if app.is_some_and(|app| conn.streams.is_full_for(app)) {
                count(&self.status.refused_requests);
                return Err(OpenError::Full(self.label()));
            }
            let in_flight = InFlight::new(&conn.streams);
            if app.is_none() {
                // The peer is probed only while such a stream is open.
                self.status.in_use.notify_one();
            }
            match conn.connection.open_bi().await {
                Ok(halves) => {
                    in_flight.record_wait(clock::now() - now);
                    let mut stream =
                        FrameStream::new(self.number, halves, Arc::clone(&self.status), in_flight);
                    stream.send.set_app(app);
                    return Ok(stream);
                }
                // The connection was already dead. Nothing was sent, so one retry on another
                // connection is safe.
                Err(_) if std::mem::take(&mut may_retry) => self.stop_using(&conn),
                Err(error) => return Err(StreamError::Lost(error.to_string()).into()),
            }
        }
    }

    /// Waits until a stalled connection answers or ends. A new connection would replace it, and end its streams.
    async fn await_recovery(&self, timeout: Duration) -> Result<(), OpenError> {
        let deadline = clock::now() + timeout;
        while self.is_connected() && self.status.is_stalled(clock::now()) {
            if clock::now() >= deadline {
                return Err(OpenError::Unreachable {
                    node: self.label(),
                    reason: "no answer in time".into(),
                });
            }
            tokio::time::sleep(RECOVERY_INTERVAL).await;
        }
        Ok(())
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
                        return Err(OpenError::Unreachable { node: self.label(), reason });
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
        let peer = Arc::clone(self);
        let task_shared = Arc::clone(shared);
        shared.spawn_on(shared.cores.next(), async move {
            let result = tokio::select! {
                result = peer.dial_once(&task_shared) => result,
                () = peer.stop.cancelled() => Err("it is no longer a member".into()),
            };
            if let Err(reason) = &result {
                count(&task_shared.counters.failed_dials);
                tracing::debug!(peer = %peer.label(), %reason, "backhaul dial failed");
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
            .connect_with(shared.quic.load().client(address), address, &name)
            .map_err(|error| error.to_string())?;
        let connection = tokio::time::timeout(shared.config.dial_timeout, connecting)
            .await
            .map_err(|_| format!("no answer from {address} in time"))?
            .map_err(|error| error.to_string())?;
        let peer_identity = serve::identity(&connection).map_err(|error| error.to_string())?;
        let expected = self.registered_key_hash();
        if peer_identity.number != self.number || expected.is_some_and(|hash| hash != peer_identity.key_hash)
        {
            connection.close(NOT_A_MEMBER, b"another key than the cluster store's");
            serve::record_refusal(shared, address, "it answers with another key than the cluster store's");
            return Err("it answers with another key than the cluster store's".into());
        }
        let conn = Conn::new(
            connection,
            peer_identity.key_hash,
            shared.identity.number(),
            &shared.config,
            &shared.spare_window,
        );
        self.add_connection(shared, Arc::new(conn));
        Ok(())
    }

    /// Keeps a connection open until the peer is removed from the cluster or `cancel` is cancelled.
    pub(in crate::backhaul) async fn keep_connected(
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

    /// Connects to the peer again whenever a connection is needed and there is none.
    async fn reconnect(self: &Arc<Self>, shared: &Arc<BackhaulParts>) -> Infallible {
        let mut entropy = Entropy::default();
        self.until_needed(shared).await;
        if shared.identity.number() > self.number {
            let changed = self.changed.notified();
            if self.current.load().is_none() {
                // The timeout is the usual case when the peer is dead.
                let _ = tokio::time::timeout(FIRST_DIAL_DELAY, changed).await;
            }
        }
        let mut pause = MIN_PAUSE;
        loop {
            self.until_needed(shared).await;
            let began = clock::now();
            let connecting = async {
                // For a stalled connection, the wait takes the place of a dial.
                self.await_recovery(shared.config.dial_timeout)
                    .await
                    .inspect_err(|_| count(&shared.counters.failed_dials))?;
                self.connect(shared).await
            };
            if progress::attempt("connect", connecting).await.is_ok() {
                self.until_unusable().await;
            }
            // The pause also grows for a peer that accepts connections and closes them at once.
            let duration = clock::now().saturating_duration_since(began);
            pause = if duration > MAX_PAUSE { MIN_PAUSE } else { (pause * 2).min(MAX_PAUSE) };
            tokio::time::sleep(pause.mul_f64(0.5 + entropy.fraction() / 2.0)).await;
        }
    }

    /// With connections on demand, waits until the peer owes an answer or restarts. It then gets no requests, so nothing
    /// else would find out that it is back. Gossip finds that out for a dead peer.
    async fn until_needed(&self, shared: &BackhaulParts) {
        let mut is_on_demand = shared.connects_on_demand.subscribe();
        let mut dials = self.dials.subscribe();
        loop {
            let changed = self.changed.notified();
            let is_restarting = self.status.restart_until_ms.load(Ordering::Relaxed) > 0;
            let is_awaited = self.status.detector.is_waiting() || is_restarting;
            if !*is_on_demand.borrow_and_update() || (is_awaited && !self.is_dead.load(Ordering::Relaxed)) {
                return;
            }
            // The senders live as long as `self` and `shared`.
            tokio::select! {
                () = changed => {}
                _ = dials.changed() => {}
                _ = is_on_demand.changed() => {}
            }
        }
    }

    async fn until_unusable(&self) {
        loop {
            let changed = self.changed.notified();
            if self.current.load().is_none() || self.status.is_stalled(clock::now()) {
                return;
            }
            changed.await;
        }
    }

    /// Implements `Backhaul::send_gossip`.
    pub(in crate::backhaul) fn send_gossip(self: &Arc<Self>, shared: &Arc<BackhaulParts>, message: Bytes) {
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
        if self.status.is_stalled(clock::now()) {
            return count(&shared.counters.gossip_dropped);
        }
        conn.streams.record_use();
        let should_compress = conn.reads_compressed_gossip && !fits(&conn, &message);
        let compressed = should_compress.then(|| compression::compress(&message)).flatten();
        let is_compressed = compressed.is_some();
        let message = compressed.map_or(message, Bytes::from);
        let datagram = if is_compressed { Datagram::CompressedGossip } else { Datagram::Gossip };
        if fits(&conn, &message) && conn.connection.send_datagram(datagram(message.clone()).encode()).is_ok()
        {
            return;
        }
        let Ok(permit) = Arc::clone(&self.gossip_streams).try_acquire_owned() else {
            count(&shared.counters.gossip_dropped);
            return;
        };
        let open = if is_compressed { Open::CompressedGossip } else { Open::Gossip };
        // Gossip repeats its messages, so the loss of one does no harm.
        shared.spawn(send_on_stream(conn, open(message.to_vec()), permit));
    }

    /// Implements `Backhaul::send_udp`.
    pub(in crate::backhaul) fn send_udp(
        self: &Arc<Self>,
        shared: &Arc<BackhaulParts>,
        message: Bytes,
    ) -> bool {
        let Some(conn) = self.current.load_full() else {
            self.dial(shared);
            return false;
        };
        let now = clock::now();
        self.status.record_use(now);
        conn.streams.record_use();
        if self.status.is_stalled(now)
            || !conn.udp_share.take(
                message.len() + DATAGRAM_OVERHEAD,
                conn.streams.rate.bytes_per_second(),
                now,
            )
        {
            return false;
        }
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
    send_message(&conn, message).await;
}

async fn send_credits(conn: &Conn) -> Infallible {
    match &conn.streams.credits {
        Some(credits) => loop {
            send_message(conn, Open::Credits(credits.next_unsent().await)).await;
        },
        None => std::future::pending().await,
    }
}

async fn send_message(conn: &Conn, message: Open) {
    if let Ok(mut stream) = conn.connection.open_uni().await {
        let _ = stream.set_priority(Priority::Message as i32);
        let mut bytes = Vec::new();
        // `encode` returns only the content of data frames separately.
        let _none = Frame::Open(message).encode(&mut bytes);
        if stream.write_chunk(bytes.into()).await.is_ok() {
            let _ = stream.finish();
        }
    }
}
