//! A connection with a peer, and the probes that measure its round trip and detect a dead peer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quinn::Connection;
use skein_model::NodeNumber;
use skein_model::wire::{CREDITS_ALPN, ZSTD_ALPN};
use tokio::sync::Semaphore;

use super::congestion::{Liveness, SendRate};
use super::datagram::Datagram;
use super::peers::PeerStatus;
use super::share::Share;
use super::streams::Streams;
use super::tls;
use super::types::BackhaulConfig;
use super::unread::Unread;
use super::window::Credits;
use skein_clock as clock;

/// The number of unanswered probes that are remembered.
const MAX_PENDING_PROBES: usize = 16;
/// The number of probes that are sent at the short interval, beginning with the first one of a
/// connection, to measure the latency soon.
const FIRST_PROBES: u64 = 4;
/// This end probes an idle peer at least once in this number of idle intervals, even if the peer
/// sends packets itself.
const MAX_IDLE_INTERVALS: u32 = 4;
/// On a connection on demand, the pause after an unanswered probe doubles this many times.
const MAX_DOUBLINGS: usize = 2;
/// How long after its last use a peer counts as in use.
const IN_USE_PERIOD: Duration = Duration::from_secs(2);

pub(super) struct Conn {
    pub(super) connection: Connection,
    /// SHA-256 of the peer's public key.
    pub(super) key_hash: [u8; 32],
    pub(super) dialled_by: NodeNumber,
    pub(super) since: Instant,
    /// The peer has sent a datagram or opened a stream, so it has not refused this node.
    pub(super) accepted: AtomicBool,
    /// The connection has not been used for a while. This end sends nothing new on it, and lets it time out.
    pub(super) is_retired: AtomicBool,
    pub(super) streams: Arc<Streams>,
    pub(super) udp_share: Share,
    pub(super) reads_compressed_gossip: bool,
}

impl Conn {
    pub(super) fn new(
        connection: Connection,
        key_hash: [u8; 32],
        dialled_by: NodeNumber,
        config: &BackhaulConfig,
        spare_window: &Arc<Semaphore>,
    ) -> Self {
        let protocol = tls::protocol(&connection);
        let has_credits = matches!(protocol.as_deref(), Some(CREDITS_ALPN | ZSTD_ALPN));
        let credits = has_credits.then(|| Arc::new(Credits::new(Arc::clone(spare_window))));
        let unread = Unread::new(config.max_unread_streams());
        let streams = Streams::new(config.streams, unread, credits, SendRate::of(&connection));
        let since = clock::now();
        Self {
            connection,
            key_hash,
            dialled_by,
            since,
            accepted: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            streams,
            udp_share: Share::new(since),
            reads_compressed_gossip: protocol.as_deref() == Some(ZSTD_ALPN),
        }
    }

    pub(super) fn id(&self) -> usize {
        self.connection.stable_id()
    }

    /// Whether a stream is open, or the connection has carried more than probes since the last call.
    pub(super) fn take_use(&self) -> bool {
        self.streams.was_used.swap(false, Ordering::Relaxed) || self.streams.count.load(Ordering::Relaxed) > 0
    }
}

/// Decides when the next probe is due, and evaluates the answers.
pub(super) struct Probes {
    next_number: u64,
    /// On a connection on demand, the latency is not worth a series of probes before the peer is used. A single probe
    /// says too little.
    measures_when_unused: bool,
    last: Option<Instant>,
    sent: VecDeque<(u64, Instant)>,
}

impl Probes {
    pub(super) fn new(is_on_demand: bool, now: Instant) -> Self {
        Self {
            next_number: 0,
            measures_when_unused: !is_on_demand,
            last: is_on_demand.then_some(now),
            sent: VecDeque::new(),
        }
    }

    pub(super) fn is_on_demand(&self) -> bool {
        !self.measures_when_unused
    }

    /// A cluster can become small again, and a new node may take it for large at first.
    pub(super) fn end_on_demand(&mut self) {
        self.measures_when_unused = true;
    }

    /// Returns when the next probe is due, or `None` if the connection is not needed and may time
    /// out. `is_current` says whether new streams use this connection.
    pub(super) fn next_due(
        &self,
        conn: &Conn,
        is_current: bool,
        status: &PeerStatus,
        (busy, idle): (Duration, Duration),
        now: Instant,
    ) -> Option<Instant> {
        let has_streams = conn.streams.count.load(Ordering::Relaxed) > 0;
        if !is_current && !has_streams {
            return None;
        }
        let Some(last) = self.last else { return Some(now) };
        let recently_used = status.detector.used_ago(now).is_some_and(|ago| ago < IN_USE_PERIOD);
        let is_measuring = self.measures_when_unused && self.next_number < FIRST_PROBES;
        if recently_used || is_measuring {
            return Some(last + busy);
        }
        if let Some(pause) = self.pause_while_unanswered(busy, status.detector.is_waiting()) {
            return Some(last + pause);
        }
        // The peer acknowledges the answer to its probe, which proves that it is alive, so usually only
        // one end of an idle connection probes. This end still probes now and then, because only an
        // answer measures the round trip.
        let last_heard = status.detector.heard_ago(now).map_or(last, |ago| now - ago);
        let due = (last_heard.max(last) + idle).min(last + idle * MAX_IDLE_INTERVALS);
        // The answer to a query that was given up is never read, so only a probe can end the wait for it.
        if !has_streams && !status.detector.is_waiting() {
            return Some(due);
        }
        // A query that has just been sent serves as a probe.
        let silent_since =
            if status.detector.is_waiting() { now - status.detector.silent_for(now) } else { last_heard };
        Some(due.min(silent_since.max(last) + busy))
    }

    /// The pause before a probe follows the unanswered ones, if one has to. `is_waiting` is false if the peer has been
    /// heard since the last one.
    ///
    /// Where answers take longer than `busy`, some probe is always unanswered. The many connections of a large cluster
    /// would then be probed without end, and on a busy host that alone would keep the answers late.
    fn pause_while_unanswered(&self, busy: Duration, is_waiting: bool) -> Option<Duration> {
        let repeats = self.sent.len().checked_sub(1)?;
        if self.is_on_demand() {
            is_waiting.then(|| busy * (1 << repeats.min(MAX_DOUBLINGS)))
        } else {
            Some(busy)
        }
    }

    pub(super) fn send(&mut self, conn: &Conn, status: &Arc<PeerStatus>, now: Instant) {
        // A connection gets a new controller when the peer's address changes.
        let liveness = Liveness::attach(&conn.connection, status);
        if status.detector.is_suspect(now) {
            liveness.allow_probe();
        }

        self.last = Some(now);
        self.sent.push_back((self.next_number, now));
        if self.sent.len() > MAX_PENDING_PROBES {
            self.sent.pop_front();
        }
        status.detector.message_sent(now);
        // This fails only if the connection is lost, and the task that serves the connection
        // detects that.
        let _ = conn.connection.send_datagram(Datagram::Ping(self.next_number).encode());
        self.next_number += 1;
    }

    /// Records the answer to a probe. Older probes no longer count as unanswered.
    pub(super) fn record_answer(&mut self, number: u64, status: &PeerStatus, now: Instant) {
        if let Some(index) = self.sent.iter().position(|(sent, _)| *sent == number)
            && let Some((_, sent_at)) = self.sent.drain(..=index).next_back()
            && (self.measures_when_unused || status.detector.used_ago(now).is_some())
        {
            status.detector.record_probe(sent_at, now);
        }
    }
}
