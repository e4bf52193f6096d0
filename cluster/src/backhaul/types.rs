//! The public types of backhaul, the QUIC connections between the nodes of a cluster: handlers, peer
//! records, configuration, errors and counters.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skein_model::wire::{
    JoinRefusal, JoinReply, JoinRequest, OpenTerminal, Outbound, OutboundDatagrams, Preamble, Query,
    RefuseReason,
};
use skein_model::{NodeLabel, NodeName, NodeNumber, RegionCode};

use super::stream::{FrameStream, StreamError};
use super::tls::TlsError;
use super::window::FIRST_WINDOW;
use crate::BoxFuture;

/// Handles the streams and messages that peers send. The methods must not block.
pub trait Inbound: Send + Sync + 'static {
    /// Handles a request or connection for a Machine. The future owns the stream.
    fn request(&self, peer: NodeNumber, preamble: Preamble, stream: FrameStream) -> BoxFuture<'static, ()>;
    /// Answers a query. The text of an error is sent to the peer.
    fn answer(&self, peer: NodeNumber, query: Query) -> BoxFuture<'static, Result<Bytes, String>>;
    /// Handles a gossip message. If the queue of [`Gossip`](crate::Gossip) is full, the message is
    /// dropped and counted in [`GossipCounters::dropped`](crate::gossip::GossipCounters::dropped).
    fn gossip(&self, peer: NodeNumber, message: Bytes);
    /// Handles a datagram of a UDP service.
    fn udp(&self, _peer: NodeNumber, _message: Bytes) {}
    /// Opens a connection from a Machine of the peer to another host. The future owns the stream, and
    /// closes it by default.
    fn outbound(
        &self,
        _peer: NodeNumber,
        _connection: Outbound,
        _stream: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// As [`Self::outbound`], for a UDP flow.
    fn datagrams(
        &self,
        _peer: NodeNumber,
        _flow: OutboundDatagrams,
        _stream: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// Opens a terminal in a Machine of this node for a client of the peer's API. The peer has checked the
    /// client's rights. The future owns the stream, and closes it by default.
    fn terminal(&self, _terminal: OpenTerminal, _stream: FrameStream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Decides whether a node may join. A refusal is sent to the joining node.
pub trait JoinPolicy: Send + Sync + 'static {
    /// Admits the node or returns the reason for the refusal.
    fn join(
        &self,
        request: JoinRequest,
        from: SocketAddr,
    ) -> BoxFuture<'static, Result<JoinReply, JoinRefusal>>;

    /// Returns the format level of the cluster. A node whose binary reads only older levels cannot
    /// join.
    fn level(&self) -> u32;
}

/// A member of the cluster, as listed in the cluster store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRecord {
    pub name: NodeName,
    /// The address on which the member's backhaul listens.
    pub addr: SocketAddr,
    pub region: RegionCode,
    /// The SHA-256 of the member's public key. A certificate with another key is refused.
    pub key_hash: [u8; 32],
}

#[derive(Debug, Clone)]
pub struct BackhaulConfig {
    /// The address to listen on.
    pub bind: SocketAddr,
    /// The node's region. The distance between regions is used for peers that are not measured yet.
    pub region: RegionCode,
    /// The timeout of a dial. Default 3 s.
    pub dial_timeout: Duration,
    /// After this time without an acknowledgement, a link is *stalled*: it takes no new streams, and those that have no
    /// answer yet fail. Default 4 s.
    pub answer_timeout: Duration,
    /// After this time without an acknowledgement, a connection is closed with its established streams. Default 60 s.
    pub silence_timeout: Duration,
    /// The interval between probes of a peer that is in use or owes an answer. Default 250 ms.
    pub probe_busy: Duration,
    /// The longest interval between probes of an idle peer. With few peers the interval is shorter, and
    /// with connections on demand it is twice as long. Default 15 s.
    pub probe_idle: Duration,
    /// With connections on demand, one that has carried nothing but probes for this time is left to time out. Default
    /// 60 s.
    pub retire_after: Duration,
    /// The number of streams that a peer may have open at once. Default 65,536.
    pub streams: u32,
    /// The receive window of a connection, in bytes. Unread streams get at most three quarters of
    /// it. Default 1 GiB.
    pub connection_window: u64,
    /// Whether links stand for those between regions. Their packets then have the internet's size, also on loopback.
    pub simulates_distances: bool,
    /// The seed for simulated link faults. `None` uses another seed at each start.
    pub seed: Option<u64>,
    /// The runtimes that carry packets and requests, one single-threaded runtime per core. Empty
    /// means the current runtime. If these are the edge's runtimes, a request stays on one thread on
    /// its way to a peer.
    pub cores: Vec<tokio::runtime::Handle>,
}

impl BackhaulConfig {
    /// Returns the default configuration.
    pub fn new(bind: SocketAddr, region: RegionCode) -> Self {
        Self {
            bind,
            region,
            dial_timeout: Duration::from_secs(3),
            answer_timeout: Duration::from_secs(4),
            silence_timeout: Duration::from_secs(60),
            probe_busy: Duration::from_millis(250),
            probe_idle: Duration::from_secs(15),
            retire_after: Duration::from_secs(60),
            streams: 65_536,
            connection_window: 1 << 30,
            simulates_distances: false,
            seed: None,
            cores: Vec::new(),
        }
    }

    /// The maximum number of streams of a connection that the peer may leave unread. Each of them
    /// can fill its stream window. Together they fill at most three quarters of the connection's
    /// window, so other streams can still send.
    pub(super) fn max_unread_streams(&self) -> usize {
        let streams = self.connection_window / u64::from(FIRST_WINDOW) / 4 * 3;
        usize::try_from(streams).unwrap_or(usize::MAX)
    }
}

/// Why backhaul did not start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackhaulError {
    /// The UDP socket could not be opened.
    #[error("backhaul cannot listen on {bind} (UDP): {reason}")]
    Bind {
        bind: SocketAddr,
        /// The error from the operating system.
        reason: String,
    },
    /// The node's key or certificate cannot be used for TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Backhaul was started outside a Tokio runtime.
    #[error("backhaul needs a Tokio runtime")]
    NoRuntime,
}

/// Why a stream to a peer could not be opened. The request did not reach a Machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// This node knows no member with this number.
    #[error("node {0} is not known here")]
    Unknown(NodeNumber),
    /// The peer could not be dialled.
    #[error("{node} is not reachable: {reason}")]
    Unreachable { node: NodeLabel, reason: String },
    /// There was no connection or no free stream in time.
    #[error("no stream to {0} could be opened in time")]
    Timeout(NodeLabel),
    /// Too much waits to be sent to the peer.
    #[error("the link to {0} is full")]
    Full(NodeLabel),
    /// The stream failed before any of its data was delivered.
    #[error(transparent)]
    Broken(#[from] StreamError),
}

impl OpenError {
    /// The refusal that stands for this error.
    pub fn refuse_reason(&self) -> RefuseReason {
        if matches!(self, Self::Full(_)) { RefuseReason::LinkFull } else { RefuseReason::Unreachable }
    }
}

/// Why a query has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The query did not reach the node.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The stream failed after the query was sent. The query may have had an effect.
    #[error(transparent)]
    Broken(#[from] StreamError),
    /// The query was sent, and no answer came in time. The query may have had an effect.
    #[error("{0} did not answer in time")]
    Timeout(NodeLabel),
    /// The peer answered with an error.
    #[error("{node} answered: {reason}")]
    Refused {
        node: NodeLabel,
        /// The error text from the peer.
        reason: String,
    },
}

/// What the current connection with a peer has carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkTraffic {
    pub sent_packets: u64,
    /// Of the sent packets.
    pub lost_packets: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// The counters of backhaul since the start of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackhaulCounts {
    /// Connections refused, for example because the peer has no valid certificate or an unexpected
    /// key, or because too many connections are not authenticated yet.
    pub refused_connections: u64,
    /// Streams and datagrams that were not valid frames.
    pub invalid_frames: u64,
    pub failed_dials: u64,
    /// Connections that ended while this node used them for sending.
    pub lost_connections: u64,
    /// Gossip messages dropped before they were sent.
    pub gossip_dropped: u64,
    /// Join requests answered with a certificate.
    pub joined: u64,
    pub joins_refused: u64,
}
