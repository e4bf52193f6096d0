//! Accepts and authenticates incoming connections, and handles their streams and datagrams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, Incoming, RecvStream, SendStream, VarInt};
use rustls_pki_types::CertificateDer;
use skein_model::wire::{ALPN, CREDITS_ALPN, Frame, JOIN_ALPNS, Open, RefuseReason, ZSTD_ALPN};

use super::close_codes::{NOT_A_MEMBER, OWN_IDENTITY, PEER_TIMED_OUT};
use super::compression;
use super::conn::{Conn, Probes};
use super::counters::count;
use super::datagram::Datagram;
use super::halves::WaitingHalves;
use super::parts::{Backhaul, BackhaulParts};
use super::peer::Peer;
use super::stream::{FrameReceiver, FrameStream, INVALID_FRAME, NO_FIRST_FRAME};
use super::stream_limit::{StreamLimit, initial_streams};
use super::streams::InFlight;
use super::unverified::{UnverifiedLimit, Verdict};
use super::{ask, endpoint, tls};
use crate::identity::{PeerIdentity, UnreadableCertificate};
use crate::join;
use crate::link::canonical;
use skein_clock as clock;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the first frame of a stream. It is long because the frame may need many
/// retransmissions on a bad link.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Accepts connections until the endpoint closes.
pub(super) async fn accept(shared: Arc<BackhaulParts>) {
    let limit = UnverifiedLimit::default();
    while let Some(incoming) = shared.endpoint.accept().await {
        let from = canonical(incoming.remote_address());
        let is_node = shared.addresses.load().contains(&from);
        match limit.admit(from, is_node, incoming.remote_address_validated()) {
            Verdict::Accept(permit) => {
                let task_shared = Arc::clone(&shared);
                shared.spawn_on(shared.cores.next(), async move {
                    admit(&task_shared, incoming).await;
                    drop(permit);
                });
            }
            Verdict::ValidateAddress => {
                // This fails only for an address that is already validated.
                let _ = incoming.retry();
            }
            Verdict::Refuse => {
                incoming.refuse();
                record_refusal(&shared, from, "too many connections are not authenticated yet");
            }
        }
    }
}

/// Completes the handshake of an incoming connection. Adds the connection of a member to its peer, and answers a node
/// that wants to join.
async fn admit(shared: &Arc<BackhaulParts>, incoming: Incoming) {
    let from = incoming.remote_address();
    let Ok(connecting) = incoming.accept_with(shared.quic.load().server(from)) else { return };
    let connection = match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(ConnectionError::TransportError(error))) => {
            return record_refusal(shared, from, &format!("the handshake failed: {error}"));
        }
        // The peer gave up or stalled before it proved or claimed an identity, so this does not
        // count as a refusal.
        Ok(Err(_)) | Err(_) => return,
    };
    let protocol = tls::protocol(&connection);
    let join_protocol = JOIN_ALPNS.iter().find(|(_, name)| protocol.as_deref() == Some(*name));
    if let Some((format_level, _)) = join_protocol {
        if let Some(handlers) = shared.handlers().await {
            join::answer(connection, *format_level, &*handlers.join_policy, &shared.counters).await;
        }
        return;
    }
    match protocol.as_deref() {
        Some(ALPN | CREDITS_ALPN | ZSTD_ALPN) if is_own_identity(shared, &connection) => {
            shared.duplicate_caller.send_replace(Some(canonical(from)));
            let is_serving = u8::from(*shared.serving.borrow());
            connection.close(OWN_IDENTITY, &[&shared.process_id[..], &[is_serving]].concat());
            record_refusal(
                shared,
                from,
                "it proves this node's own identity: a copy of its data directory, or itself",
            );
        }
        Some(ALPN | CREDITS_ALPN | ZSTD_ALPN) => match verify_member(shared, &connection) {
            Ok(peer_identity) => {
                endpoint::apply_member_limits(&connection, &shared.config);
                let conn = Conn::new(
                    connection,
                    peer_identity.key_hash,
                    peer_identity.number,
                    &shared.config,
                    &shared.spare_window,
                );
                tracing::debug!(peer = %peer_identity.number, %from, "backhaul connection accepted");
                shared.get_or_add_peer(peer_identity.number).add_connection(shared, Arc::new(conn));
            }
            Err((code, reason)) => {
                connection.close(code, reason.as_bytes());
                record_refusal(shared, from, &reason);
            }
        },
        Some(_) | None => {
            connection.close(NOT_A_MEMBER, b"unknown protocol");
            record_refusal(shared, from, "it supports no protocol version of this node");
        }
    }
}

fn is_own_identity(shared: &BackhaulParts, connection: &Connection) -> bool {
    identity(connection).is_ok_and(|peer_identity| peer_identity.key_hash == shared.identity.key_hash())
}

/// Returns the identity of the peer if it is an accepted member, otherwise the code and reason for
/// closing the connection.
fn verify_member(shared: &BackhaulParts, connection: &Connection) -> Result<PeerIdentity, (VarInt, String)> {
    let refused = |reason: String| Err((NOT_A_MEMBER, reason));
    let peer_identity = identity(connection).map_err(|error| (NOT_A_MEMBER, error.to_string()))?;
    if peer_identity.number == shared.identity.number() {
        return refused(format!("it claims to be node {}, which is this node", peer_identity.number));
    }
    if shared.fenced.load().contains(&peer_identity.key_hash) {
        return Err(shared.witness.load().refuse(peer_identity.number));
    }
    let registered_hash =
        shared.peers.load().get(&peer_identity.number).and_then(|peer| peer.registered_key_hash());
    if registered_hash.is_some_and(|hash| hash != peer_identity.key_hash) {
        return refused(format!("node {} has another key in the cluster store", peer_identity.number));
    }
    Ok(peer_identity)
}

/// Returns the identity in the peer's certificate. TLS has already verified the chain.
pub(super) fn identity(connection: &Connection) -> Result<PeerIdentity, UnreadableCertificate> {
    let chain = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'_>>>().ok());
    let certificate = chain.as_ref().and_then(|chain| chain.first());
    PeerIdentity::of_verified(certificate.ok_or(UnreadableCertificate::Missing)?)
}

/// Counts and logs a refused connection.
pub(super) fn record_refusal(shared: &BackhaulParts, from: SocketAddr, reason: &str) {
    count(&shared.counters.refused_connections);
    let refused_connections = shared.counters.refused_connections.load(Ordering::Relaxed);
    if shared.counters.may_log_refusal() {
        tracing::warn!(%from, %reason, refused_connections, "backhaul connection refused");
    } else {
        tracing::debug!(%from, %reason, refused_connections, "backhaul connection refused");
    }
}

/// Serves a connection until it ends. Returns the reason of the end.
pub(super) async fn serve_connection(
    shared: &Arc<BackhaulParts>,
    peer: &Arc<Peer>,
    conn: &Arc<Conn>,
) -> ConnectionError {
    let connection = &conn.connection;
    let status = &peer.status;
    let is_on_demand = *shared.connects_on_demand.borrow();
    let mut probes = Probes::new(is_on_demand, clock::now());
    let mut udp_halves = WaitingHalves::default();
    let limit = |initial| StreamLimit::new(initial, shared.config.streams, clock::now());
    let initial_streams = initial_streams(&shared.config, is_on_demand);
    connection.set_max_concurrent_bi_streams(initial_streams.into());
    let mut stream_limit = limit(initial_streams);
    let mut message_limit = limit(endpoint::MESSAGE_STREAMS);
    let sleep = tokio::time::sleep_until(clock::now().into());
    tokio::pin!(sleep);
    let mut used_at = clock::now();
    loop {
        if probes.is_on_demand() && !*shared.connects_on_demand.borrow() {
            probes.end_on_demand();
        }
        let intervals = (shared.config.probe_busy, shared.probe_idle());
        let now = clock::now();
        if !probes.is_on_demand() || conn.take_use() {
            used_at = now;
        }
        // Only probes can end the wait for a peer that owes an answer.
        let is_unused = now - used_at >= shared.config.retire_after;
        if !is_unused || !status.detector.is_waiting() {
            peer.set_retired(conn, is_unused);
        }

        let changed = peer.changed.notified();
        let is_current = peer.is_current(conn);
        let due = probes.next_due(conn, is_current, status, intervals, now);
        if due.is_some() && status.detector.silent_for(now) > shared.config.silence_timeout {
            connection.close(PEER_TIMED_OUT, b"no answer");
            return ConnectionError::TimedOut;
        }
        if due.is_some_and(|due| due <= now) {
            probes.send(conn, status, now);
            if status.is_stalled(now) {
                peer.changed.notify_waiters();
            }
            continue;
        }
        // If no probe is due, check again after the idle interval whether probes are needed.
        let next_check = due.unwrap_or(now + intervals.1).into();
        if due.is_some_and(|_| sleep.deadline() != next_check) || sleep.is_elapsed() {
            sleep.as_mut().reset(next_check);
        }
        let event = tokio::select! {
            datagram = connection.read_datagram() => datagram.map(Event::Datagram),
            stream = connection.accept_bi() => stream.map(Event::Stream),
            stream = connection.accept_uni() => stream.map(Event::Message),
            () = status.in_use.notified(), if is_current => {
                if !peer.is_current(conn) {
                    // The notification is for the connection that has taken the place of this one.
                    status.in_use.notify_one();
                }
                Ok(Event::Tick)
            }
            () = changed, if !is_current => Ok(Event::Tick),
            () = &mut sleep => Ok(Event::Tick),
        };
        match event {
            Ok(Event::Tick) => continue,
            Ok(Event::Datagram(bytes)) => {
                handle_datagram(shared, peer, conn, (&mut probes, &mut udp_halves), bytes);
            }
            Ok(Event::Stream(halves)) => {
                let guard = InFlight::new(&conn.streams);
                let open = conn.streams.count.load(Ordering::Relaxed);
                if let Some(allowed) = stream_limit.on_stream(open, status.detector.rtt(), now) {
                    connection.set_max_concurrent_bi_streams(allowed.into());
                }
                let stream = FrameStream::new(peer.number, halves, Arc::clone(status), guard);
                shared.spawn_stream(handle_stream(Arc::clone(shared), stream));
            }
            Ok(Event::Message(recv_stream)) => {
                if let Some(allowed) = message_limit.on_stream(0, status.detector.rtt(), now) {
                    connection.set_max_concurrent_uni_streams(allowed.into());
                }
                let guard = InFlight::new(&conn.streams);
                let receiver = FrameReceiver::new(recv_stream, Arc::clone(status), guard);
                shared.spawn_stream(handle_message(Arc::clone(shared), Arc::clone(peer), receiver));
            }
            Err(error) => return error,
        }
        // Load first: most events are not the first one, and a store would dirty the cache line.
        if !conn.accepted.load(Ordering::Relaxed) {
            conn.accepted.store(true, Ordering::Relaxed);
        }
    }
}

enum Event {
    Tick,
    Datagram(Bytes),
    Stream((SendStream, RecvStream)),
    Message(RecvStream),
}

fn handle_datagram(
    shared: &BackhaulParts,
    peer: &Peer,
    conn: &Conn,
    (probes, udp_halves): (&mut Probes, &mut WaitingHalves),
    bytes: Bytes,
) {
    let udp = |message| {
        if let Some(handlers) = shared.handlers.get() {
            handlers.inbound.udp(peer.number, message);
        }
    };
    let datagram = Datagram::decode(bytes);
    if !matches!(datagram, Some(Datagram::Ping(_) | Datagram::Pong(_))) {
        conn.streams.record_use();
    }
    match datagram {
        Some(Datagram::Ping(number)) => {
            // This fails only if the connection is lost.
            let _ = conn.connection.send_datagram(Datagram::Pong(number).encode());
        }
        Some(Datagram::Pong(number)) => probes.record_answer(number, &peer.status, clock::now()),
        Some(Datagram::Gossip(message)) => {
            if let Some(handlers) = shared.handlers.get() {
                handlers.inbound.gossip(peer.number, message);
            }
        }
        Some(Datagram::CompressedGossip(compressed)) => {
            if let Some(handlers) = shared.handlers.get()
                && let Some(message) = decompress_gossip(shared, &compressed)
            {
                handlers.inbound.gossip(peer.number, message);
            }
        }
        Some(Datagram::Udp(message)) => udp(message),
        Some(Datagram::UdpHalf(half)) => {
            if let Some(message) = udp_halves.join(half) {
                udp(message);
            }
        }
        None => {
            count(&shared.counters.invalid_frames);
            tracing::debug!(peer = %peer.number, "datagram of an unknown kind");
        }
    }
}

fn decompress_gossip(shared: &BackhaulParts, compressed: &[u8]) -> Option<Bytes> {
    let message = compression::decompress(compressed);
    if message.is_none() {
        count(&shared.counters.invalid_frames);
    }
    message.map(Bytes::from)
}

async fn handle_stream(shared: Arc<BackhaulParts>, mut stream: FrameStream) {
    let first = tokio::time::timeout(FIRST_FRAME_TIMEOUT, stream.recv.next()).await;
    let open = match first {
        Ok(Ok(Some(Frame::Open(open)))) => open,
        Ok(Ok(_) | Err(super::StreamError::InvalidFrame(_))) => {
            count(&shared.counters.invalid_frames);
            tracing::debug!(peer = %stream.peer, "stream does not begin with a valid frame");
            stream.recv.stop(INVALID_FRAME);
            return stream.send.reset_with(INVALID_FRAME);
        }
        Ok(Err(_)) => return,
        Err(_) => {
            stream.recv.stop(NO_FIRST_FRAME);
            return stream.send.reset_with(NO_FIRST_FRAME);
        }
    };
    let Some(handlers) = shared.handlers().await else { return };
    match open {
        Open::Request(preamble) => {
            if stream.admit(preamble.app) {
                handlers.inbound.request(stream.peer, *preamble, stream).await;
            } else {
                shared.spawn_stream(stream.refuse(RefuseReason::LinkFull));
            }
        }
        Open::RelayedTerminal(to, terminal) => {
            shared.spawn(Backhaul(Arc::clone(&shared)).relay_terminal(stream, to, terminal))
        }
        Open::Gossip(message) => handlers.inbound.gossip(stream.peer, message.into()),
        Open::CompressedGossip(compressed) => {
            if let Some(message) = decompress_gossip(&shared, &compressed) {
                handlers.inbound.gossip(stream.peer, message);
            }
        }
        Open::Udp(message) => handlers.inbound.udp(stream.peer, message.into()),
        Open::Credits(credits) => stream.recv.pass_on_credits(&credits),
        Open::Outbound(connection) => handlers.inbound.outbound(stream.peer, connection, stream).await,
        Open::Datagrams(flow) => handlers.inbound.datagrams(stream.peer, *flow, stream).await,
        Open::Terminal(terminal) => handlers.inbound.terminal(*terminal, stream).await,
        // Answering may take long, so it runs on the main runtime and does not delay the requests of this
        // core.
        Open::Query(query) => {
            let from = stream.peer;
            shared.spawn_answer(ask::answer(Arc::clone(&shared), stream, from, query));
        }
        Open::Relayed(relayed) => {
            shared.spawn_answer(ask::relay_query(Arc::clone(&shared), stream, *relayed))
        }
    }
}

async fn handle_message(shared: Arc<BackhaulParts>, peer: Arc<Peer>, mut receiver: FrameReceiver) {
    match tokio::time::timeout(FIRST_FRAME_TIMEOUT, receiver.next()).await {
        Ok(Ok(Some(Frame::Open(Open::Gossip(message))))) => {
            if let Some(handlers) = shared.handlers().await {
                handlers.inbound.gossip(peer.number, message.into());
            }
        }
        Ok(Ok(Some(Frame::Open(Open::CompressedGossip(compressed))))) => {
            if let Some(handlers) = shared.handlers().await
                && let Some(message) = decompress_gossip(&shared, &compressed)
            {
                handlers.inbound.gossip(peer.number, message);
            }
        }
        Ok(Ok(Some(Frame::Open(Open::Credits(credits))))) => receiver.pass_on_credits(&credits),
        Ok(Ok(Some(Frame::Open(Open::Udp(message))))) => {
            if let Some(handlers) = shared.handlers().await {
                handlers.inbound.udp(peer.number, message.into());
            }
        }
        Ok(Ok(_) | Err(super::StreamError::InvalidFrame(_))) => {
            count(&shared.counters.invalid_frames);
            receiver.stop(INVALID_FRAME);
        }
        Ok(Err(_)) => {}
        Err(_) => receiver.stop(NO_FIRST_FRAME),
    }
}
