//! Frames of the backhaul, the connections between nodes.
//!
//! A stream begins with one [`Frame::Open`]. For a request or connection, that frame carries a [`Preamble`],
//! and these frames follow: `RequestHead` (HTTP only), any number of `Data`, then `Trailers` or `Reset`. The
//! worker, which is the node that runs the Machine, responds with `Admitted` or `Refused`, followed by the
//! response in the same form. After `Upgraded`, the rest of the stream is raw bytes. `Trailers`, which may be
//! empty, completes a message: a stream that ends without `Trailers` was truncated.
//!
//! A frame is encoded as one byte for the kind, four bytes for the length (big endian) and the payload.

mod compact_ids;
mod head;
mod invalidation;

use std::net::{IpAddr, SocketAddr};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, Method, Uri};
use serde::{Deserialize, Serialize};

pub use self::invalidation::{Invalidation, Route, SessionKey};
use crate::code::ErrorCode;
use crate::codec::{self, CodecError};
use crate::facts::AddressPair;
use crate::id::{AppId, ConfigHash, HostName, MachineId, NodeNumber};
use crate::isolation::Isolation;
use crate::policy::Transport;
use crate::region::RegionCode;

/// The ALPN protocol of node-to-node connections. The number is the version of the frame format.
pub const ALPN: &[u8] = b"skein/1";
/// The ALPN protocols for joining the cluster, used by nodes without a certificate. Each number is the newest
/// [format level](crate::facts::NEWEST_LEVEL) that the joining program reads. The newest comes first.
pub const JOIN_ALPNS: [(u32, &[u8]); 3] = [(3, b"skein-join/3"), (2, b"skein-join/2"), (1, b"skein-join/1")];
/// The maximum payload of a frame, in bytes. A longer frame ends the stream with an error.
pub const MAX_FRAME: usize = 16 << 20;
/// The maximum payload of a `Data` frame that this build sends, in bytes.
pub const MAX_DATA: usize = 64 << 10;
/// `Data` payloads up to this length, in bytes, are copied into the buffer of the neighbouring frames, so
/// that one write sends all of them.
pub const MAX_COPIED: usize = 4 << 10;
/// Length of the frame header (kind and payload length), in bytes.
pub const FRAME_HEADER: usize = 5;

/// The purpose of a new stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Open {
    /// A request or a connection for a Machine.
    Request(Box<Preamble>),
    /// A query to the receiving node. The response is one `Answer`.
    Query(Query),
    /// One gossip message that is too large for a datagram.
    Gossip(Vec<u8>),
    /// A query that the receiving node forwards to another node. The forwarding node sends the same frame
    /// on the last hop. The response is `Refused`, instead of an `Answer`, if the query did not reach that
    /// node.
    Relayed(Box<RelayedQuery>),
    /// One datagram of a UDP service that is too large for a datagram of the backhaul.
    Udp(Vec<u8>),
    /// A connection from a Machine to another computer. The receiving node opens it from the Machine's static
    /// egress address. The response is `Refused`, or an `Answer` with the source address and port. After that,
    /// the stream carries the bytes of a TCP connection, or each datagram as `Data`.
    Outbound(Outbound),
    /// A terminal in a Machine of the receiving node, for a client of the sending node's API. The response is an
    /// `Answer` with a `Result<(), TerminalRefusal>`. After `Ok`, the rest of the stream is raw bytes.
    Terminal(Box<OpenTerminal>),
}

/// A connection from a Machine to another computer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbound {
    pub machine: MachineId,
    /// The protocol of the connection.
    pub transport: Transport,
    /// The address that the Machine connects to.
    pub to: SocketAddr,
}

/// A terminal in a Machine, and the command that runs on it. The sending node has checked that its client may
/// access the Machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTerminal {
    pub machine: MachineId,
    /// The program and its arguments. A shell runs if there are none.
    pub command: Vec<String>,
    /// Whether the client has the rights of the cluster's operator.
    pub by_operator: bool,
}

/// Why a terminal was not opened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalRefusal {
    /// The HTTP status of the response to the client.
    pub status: u16,
    /// The error text for the client.
    pub error: String,
}

/// A query that is forwarded through one intermediate node because the direct link is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedQuery {
    /// The node that asks. The intermediate node forwards a query only from its original sender, so there
    /// is at most one intermediate node.
    pub from: NodeNumber,
    pub to: NodeNumber,
    /// How long the asking node waits for the answer, in milliseconds.
    pub deadline_ms: u32,
    pub query: Query,
}

/// The protocol inside a request's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// An HTTP head, then body frames.
    Http,
    /// Raw bytes in both directions.
    Tcp,
}

/// The Machines that may take a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Only this Machine.
    Machine(#[serde(with = "compact_ids::machine")] MachineId),
    /// Any Machine of the app on the receiving node.
    Any,
}

/// The data that a worker needs before it reads a body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preamble {
    #[serde(with = "compact_ids::app")]
    pub app: AppId,
    /// The public port that the client dialled. It selects the service.
    pub port: u16,
    /// The protocol of the bytes that follow.
    pub protocol: Protocol,
    /// The Machines that may take the request.
    pub target: Target,
    /// Time left for the request, in milliseconds.
    pub deadline_ms: u32,
    /// The Machine's node, if the receiving node only forwards the request.
    pub relay_to: Option<NodeNumber>,
    /// Number of nodes that have forwarded the request: at most one.
    pub hops: u8,
    /// The edge that holds the client's connection.
    pub edge: NodeNumber,
    #[serde(with = "compact_ids::region")]
    pub edge_region: RegionCode,
    /// The client's address, as seen by the edge.
    pub client: SocketAddr,
    /// The public address and port that the client dialled.
    pub public: SocketAddr,
    /// The request's id (`Fly-Request-Id`).
    pub request_id: String,
    /// W3C trace context of the caller's span, when the request is traced.
    pub traceparent: Option<String>,
}

/// The head of an HTTP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestHead {
    pub method: Method,
    /// Path and query.
    pub target: Uri,
    /// Headers. A name may occur more than once, with its values in the order received.
    pub headers: HeaderMap,
}

/// The head of an HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResponseHead {
    pub status: u16,
    /// Headers, with the values of each name in the order received.
    pub headers: HeaderMap,
    /// Number of requests in flight at the Machine when it responded.
    pub load: u32,
    /// Whether the response has no body and no trailers, so that only empty `Trailers` follow. HTTP/2 then
    /// sends the end of the stream with the head, and gRPC recognises a response that is only a status by it.
    pub is_head_only: bool,
}

/// Why a worker or an intermediate node refused a request. No part of the request reached the Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefuseReason {
    /// The Machine is at its hard limit.
    Full,
    /// The Machine is not started.
    Stopped,
    /// The Machine is not on this node.
    Unknown,
    /// The Machine is cordoned.
    Cordoned,
    /// The Machine's checks fail.
    Unhealthy,
    /// The app has no service on this port at this node.
    NoService,
    /// The node is draining.
    Draining,
    /// The connection to the Machine failed.
    Connect(ErrorCode),
    /// The request was forwarded too many times.
    Hops,
    /// The intermediate node cannot reach the Machine's node.
    Unreachable,
}

impl RefuseReason {
    /// Whether a refusal for this reason has the Machine's load. For the other reasons, the worker does not look at
    /// the requests in flight, or the refusal is from an intermediate node.
    pub fn knows_load(self) -> bool {
        matches!(self, Self::Full | Self::Connect(_))
    }
}

/// A refusal by a worker or by an intermediate node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The reason for the refusal.
    pub reason: RefuseReason,
    /// How long the worker has known this reason, in milliseconds; 0 if it does not keep the time.
    pub age_ms: u64,
    /// Number of requests in flight at the Machine; 0 unless [`RefuseReason::knows_load`].
    pub load: u32,
}

/// A worker's confirmation that the request goes to this Machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The Machine that takes the request.
    #[serde(with = "compact_ids::machine")]
    pub machine: MachineId,
    /// Number of requests in flight at the Machine, including this request.
    pub load: u32,
}

/// Why a message was aborted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reset {
    /// The error code for the client, if no response has been sent yet.
    pub code: ErrorCode,
    /// Whether any byte of the request may have reached the app.
    pub reached_app: bool,
}

/// A query from one node to another. Add new variants at the end: a node that does not know a variant
/// answers with an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// An API call for the node that owns the resource.
    Api(ApiCall),
    /// The configuration with this hash, as JSON. The answer is empty if the hash is unknown.
    Config(ConfigHash),
    /// A Raft message or a proposal for the Raft leader, in the registry's own encoding.
    Registry(#[serde(with = "codec::byte_string")] Vec<u8>),
    /// The receiving node's gossip version and applied registry index. The answer is a [`NodeVersions`].
    Version,
    /// The node answers when it has seen all these versions, or after a timeout.
    Barrier(Vec<NodeVersions>),
    /// An empty query that measures the round-trip time.
    Ping,
    /// A Machine that refused a request of the receiving node's edge has a free slot. The answer is a `bool`:
    /// whether a request waits for it.
    SlotFree(FreeSlot),
    /// The routing decisions of the node's edge for a request, looked up by request id or trace id. The
    /// answer is a [`RequestRecord`](skein_routing::explain::RequestRecord) as JSON of at most [`MAX_JSON`](skein_routing::explain::MAX_JSON)
    /// bytes, or empty if the request is unknown.
    Explain(String),
    /// An edge's demand for Machines of an app in the receiving node's region. The receiving node decides
    /// which Machines to start there. The answer is empty. The demand expires quickly, so the edge repeats it
    /// while requests wait.
    Demand {
        app: AppId,
        /// The public port.
        port: u16,
        region: RegionCode,
        /// Number of requests at this edge that wait for a start.
        waiting: u32,
        /// Number of requests from this edge in flight at the app's Machines in the region.
        in_flight: u32,
    },
    /// Asks the receiving node to start this Machine, because of traffic for its app.
    Start(MachineId),
    /// Asks the receiving node to stop or suspend this Machine, which appears to be surplus.
    StopIdle {
        machine: MachineId,
        /// Whether to suspend the Machine, if possible, instead of stopping it.
        suspend: bool,
    },
    /// Cached replays that the node's edge must drop. The answer is empty.
    InvalidateReplays(Vec<Invalidation>),
    /// The challenge for a host name that the asking edge does not know. The answer is a
    /// [`Challenge`](crate::facts::Challenge), or empty if there is none.
    Challenge(HostName),
    /// The address at which the asking node listens, according to the registry. The answer is a
    /// [`SocketAddr`], or empty if the registry does not know the node.
    ListenAddress,
    /// The newest format level that the node's program reads, as a `u32`. Programs of the first release do
    /// not know this query and answer with an error.
    Level,
    /// The static egress addresses of the node's server. The answer is an [`EgressOffer`].
    EgressOffer,
    /// What the receiving node did since the last such query of the asking node. The answer is a
    /// [`NodeReport`](skein_api_types::activity::NodeReport) as JSON.
    Activity,
}

/// Whether a query may be forwarded through an intermediate node when the direct link is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayPolicy {
    /// Never: the query is about the direct link or connections over it, or belongs to Raft, which has its
    /// own retries.
    Never,
    /// Only instead of the direct link, since the query has side effects and must not arrive twice.
    Instead,
    /// In parallel with the direct link, since a duplicate does no harm.
    Beside,
}

impl Query {
    /// Whether the query may be forwarded through an intermediate node.
    pub fn relay_policy(&self) -> RelayPolicy {
        match self {
            Self::Ping | Self::ListenAddress | Self::Registry(_) | Self::EgressOffer => RelayPolicy::Never,
            Self::StopIdle { .. } | Self::SlotFree(_) | Self::Activity => RelayPolicy::Instead,
            Self::Api(call) if call.method != "GET" => RelayPolicy::Instead,
            Self::Api(_)
            | Self::Config(_)
            | Self::Version
            | Self::Barrier(_)
            | Self::Explain(_)
            | Self::Demand { .. }
            | Self::Start(_)
            | Self::InvalidateReplays(_)
            | Self::Challenge(_)
            | Self::Level => RelayPolicy::Beside,
        }
    }
}

/// What a node offers for static egress addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressOffer {
    /// The configured addresses from which connections can leave now.
    pub pairs: Vec<AddressPair>,
    /// The configured addresses that no interface of the server has.
    pub missing: Vec<IpAddr>,
    /// The isolation of the node's Machines. Only those with networks of their own can use the addresses.
    pub isolation: Isolation,
}

/// A worker's hint that a Machine has a free slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeSlot {
    pub app: AppId,
    pub machine: MachineId,
    /// Index of the service in the Machine's configuration.
    pub service: u16,
    /// Number of requests in flight at the Machine.
    pub load: u32,
}

/// The versions of the cluster state that a node has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVersions {
    pub node: NodeNumber,
    /// Generation of the node's gossip state.
    pub generation: u64,
    /// Version of the node's gossip state.
    pub version: u64,
    /// Index of the last registry entry that the node applied.
    pub applied: u64,
}

/// An API call that is forwarded to the owning node. It includes the API token, which the owning node checks
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiCall {
    pub method: String,
    /// Path and query.
    pub target: String,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

/// The response to an [`ApiCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiAnswer {
    pub status: u16,
    pub headers: Vec<(String, Bytes)>,
    pub body: Bytes,
}

/// One frame of a backhaul stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The first frame of a stream.
    Open(Open),
    /// A request's head.
    RequestHead(RequestHead),
    /// A response's head.
    ResponseHead(ResponseHead),
    /// Bytes of a body.
    Data(Bytes),
    /// The end of a complete message, with its trailers.
    Trailers(Vec<(String, Bytes)>),
    /// The end of an aborted message.
    Reset(Reset),
    /// The rest of the stream is raw bytes.
    Upgraded,
    /// The worker admitted the request.
    Admitted(Admitted),
    /// The worker refused the request.
    Refused(Refused),
    /// The answer to a [`Query`]: the encoded answer, or an error text.
    Answer(Result<Bytes, String>),
    /// The Machine responded with `100 Continue`. Sent only if the request head has `Expect: 100-continue`:
    /// releases without this frame do not forward that header.
    Continue,
}

/// Why bytes could not be decoded as a frame. The peer caused the error, and its stream is reset.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// This build does not know the frame kind.
    #[error("frame kind {0} is not known here")]
    Kind(u8),
    /// The frame is longer than [`MAX_FRAME`].
    #[error("a frame of {0} bytes is more than {MAX_FRAME}")]
    TooLong(usize),
    /// The payload does not match the frame kind.
    #[error("malformed frame")]
    Payload(#[from] CodecError),
}

impl Frame {
    fn kind(&self) -> u8 {
        match self {
            Self::Open(_) => 0,
            Self::RequestHead(_) => 1,
            Self::ResponseHead(_) => 2,
            Self::Data(_) => 3,
            Self::Trailers(_) => 4,
            Self::Reset(_) => 5,
            Self::Upgraded => 6,
            Self::Admitted(_) => 7,
            Self::Refused(_) => 8,
            Self::Answer(_) => 9,
            Self::Continue => 10,
        }
    }

    /// Appends the frame to `bytes`. `Data` longer than [`MAX_COPIED`] is not copied: only its header is
    /// appended, and the payload is returned, to be sent next.
    pub fn encode(self, bytes: &mut Vec<u8>) -> Option<Bytes> {
        bytes.push(self.kind());
        bytes.extend_from_slice(&[0; FRAME_HEADER - 1]);
        let begin = bytes.len();
        let mut separate = None;
        match self {
            Self::Open(open) => codec::encode_to(&open, bytes),
            Self::RequestHead(head) => head.encode(bytes),
            Self::ResponseHead(head) => head.encode(bytes),
            Self::Data(data) if data.len() > MAX_COPIED => separate = Some(data),
            Self::Data(data) => bytes.extend_from_slice(&data),
            Self::Trailers(trailers) => codec::encode_to(&trailers, bytes),
            Self::Reset(reset) => codec::encode_to(&reset, bytes),
            Self::Upgraded | Self::Continue => {}
            Self::Admitted(admitted) => codec::encode_to(&admitted, bytes),
            Self::Refused(refused) => codec::encode_to(&refused, bytes),
            Self::Answer(answer) => codec::encode_to(&answer, bytes),
        }
        let length = bytes.len() - begin + separate.as_ref().map_or(0, Bytes::len);
        bytes[begin + 1 - FRAME_HEADER..begin].copy_from_slice(&(length as u32).to_be_bytes());
        separate
    }

    /// Removes the next complete frame from `buffer`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError`]. The buffer must not be used after an error.
    pub fn decode(buffer: &mut BytesMut) -> Result<Option<Self>, FrameError> {
        let Some(header) = buffer.first_chunk::<FRAME_HEADER>() else { return Ok(None) };
        let [kind, length @ ..] = *header;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_FRAME {
            return Err(FrameError::TooLong(length));
        }
        if buffer.len() < FRAME_HEADER + length {
            return Ok(None);
        }
        buffer.advance(FRAME_HEADER);
        // These frames keep references into the payload, so the buffer is split instead of copied.
        if (1..=3).contains(&kind) {
            let payload = buffer.split_to(length).freeze();
            return Ok(Some(match kind {
                1 => Self::RequestHead(RequestHead::decode(payload)?),
                2 => Self::ResponseHead(ResponseHead::decode(payload)?),
                _ => Self::Data(payload),
            }));
        }
        let payload = &buffer[..length];
        let frame = match kind {
            0 => Self::Open(codec::decode(payload)?),
            4 => Self::Trailers(codec::decode(payload)?),
            5 => Self::Reset(codec::decode(payload)?),
            6 => Self::Upgraded,
            7 => Self::Admitted(codec::decode(payload)?),
            8 => Self::Refused(codec::decode(payload)?),
            9 => Self::Answer(codec::decode(payload)?),
            10 => Self::Continue,
            other => return Err(FrameError::Kind(other)),
        };
        buffer.advance(length);
        Ok(Some(frame))
    }
}

/// The request of a new node to join the cluster, sent to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token: String,
    /// The secret of the join token.
    pub secret: String,
    /// The requested node name. By default, the name is made from the region and a number.
    pub name: Option<crate::NodeName>,
    /// The region of the new node.
    pub region: RegionCode,
    /// The certificate signing request, in DER. The private key never leaves the new node.
    pub csr: Vec<u8>,
    /// The address at which the new node's backhaul will listen.
    pub backhaul: SocketAddr,
}

/// Why a member did not admit a node. The text is meant for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The refusal is permanent: the same request would be refused again.
    #[error("{0}")]
    Final(String),
    /// The registry reached no majority or did not answer in time. The new node can retry the same request,
    /// at this member or another.
    #[error("{0}")]
    NotNow(String),
}

/// The data that a new node receives when it is admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    /// The number of the new node.
    pub number: NodeNumber,
    /// The name of the new node.
    pub name: crate::NodeName,
    /// The certificate of the new node, in DER.
    pub certificate: Vec<u8>,
    /// The certificate of the cluster's authority, in DER.
    pub authority: Vec<u8>,
    /// The key that encrypts secrets in the registry: 32 bytes.
    pub data_key: Vec<u8>,
    /// Nodes that the new node can connect to immediately.
    pub peers: Vec<(NodeNumber, SocketAddr)>,
}

type Trailers = Vec<(String, Bytes)>;
type Answer = Result<Bytes, String>;

crate::formats! {
    Open: "opening of a stream",
    Trailers: "trailers",
    Reset: "reset",
    Admitted: "admission",
    Refused: "refusal",
    Answer: "answer",
    EgressOffer: "offer of egress addresses",
    NodeVersions: "version of a node's state",
    ApiAnswer: "answer of the API",
    JoinRequest: "request to join",
    Result<JoinReply, JoinRefusal>: "answer to a join",
    Result<(), TerminalRefusal>: "answer to the opening of a terminal",
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::wire::{Route, SessionKey};

    fn bytes_of(frame: Frame) -> BytesMut {
        let mut bytes = Vec::new();
        let separate = frame.encode(&mut bytes);
        bytes.extend(separate.into_iter().flatten());
        BytesMut::from(&bytes[..])
    }

    fn frames() -> Vec<Frame> {
        let preamble = Preamble {
            app: AppId(ulid::Ulid(9)),
            port: 443,
            protocol: Protocol::Http,
            target: Target::Machine(MachineId::from_bits(5)),
            deadline_ms: 60_000,
            relay_to: None,
            hops: 0,
            edge: NodeNumber(1),
            edge_region: "iad".parse().unwrap(),
            client: "203.0.113.9:5000".parse().unwrap(),
            public: "[2001:db8::1]:443".parse().unwrap(),
            request_id: "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into(),
            traceparent: None,
        };
        let route = Route { host: "a".into(), path: (*b"/\xff").into(), session: Some(SessionKey([7; 32])) };
        let trailers = vec![("a".to_owned(), Bytes::from_static(b"\xff"))];
        let mut headers = HeaderMap::new();
        headers.append("b", http::HeaderValue::from_bytes(b"\xff").unwrap());
        headers.append("host", http::HeaderValue::from_bytes(&[b'x'; 300]).unwrap());
        headers.append("a", http::HeaderValue::from_static("1"));
        headers.append("a", http::HeaderValue::from_static("2"));
        vec![
            Frame::Open(Open::Request(Box::new(preamble))),
            Frame::Open(Open::Query(Query::Ping)),
            Frame::Open(Open::Query(Query::Demand {
                app: AppId(ulid::Ulid(9)),
                port: 80,
                region: "iad".parse().unwrap(),
                waiting: 7,
                in_flight: 20,
            })),
            Frame::Open(Open::Query(Query::Start(MachineId::from_bits(5)))),
            Frame::Open(Open::Query(Query::InvalidateReplays(vec![
                Invalidation { app: AppId(ulid::Ulid(5)), routes: None },
                Invalidation { app: AppId(ulid::Ulid(6)), routes: Some(vec![Arc::new(route)]) },
            ]))),
            Frame::Open(Open::Query(Query::StopIdle { machine: MachineId::from_bits(5), suspend: true })),
            Frame::Open(Open::Query(Query::Challenge("*.example.org".parse().unwrap()))),
            Frame::Open(Open::Query(Query::ListenAddress)),
            Frame::Open(Open::Query(Query::Level)),
            Frame::Open(Open::Query(Query::EgressOffer)),
            Frame::Open(Open::Query(Query::Activity)),
            Frame::Open(Open::Outbound(Outbound {
                machine: MachineId::from_bits(5),
                transport: Transport::Udp,
                to: "[2001:db8::1]:443".parse().unwrap(),
            })),
            Frame::Open(Open::Terminal(Box::new(OpenTerminal {
                machine: MachineId::from_bits(5),
                command: vec!["ls".into(), "-l".into()],
                by_operator: true,
            }))),
            Frame::Open(Open::Relayed(Box::new(RelayedQuery {
                from: NodeNumber(1),
                to: NodeNumber(2),
                deadline_ms: 2_000,
                query: Query::Explain("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".into()),
            }))),
            Frame::RequestHead(RequestHead {
                method: Method::GET,
                target: "/a?b=c".parse().unwrap(),
                headers: headers.clone(),
            }),
            Frame::ResponseHead(ResponseHead { status: 200, headers, load: 3, is_head_only: true }),
            Frame::Data(Bytes::from_static(b"hello")),
            Frame::Data(Bytes::from(vec![7; MAX_COPIED + 1])),
            Frame::Trailers(trailers),
            Frame::Reset(Reset { code: ErrorCode::PU02, reached_app: true }),
            Frame::Upgraded,
            Frame::Admitted(Admitted { machine: MachineId::from_bits(5), load: 1 }),
            Frame::Refused(Refused { reason: RefuseReason::Connect(ErrorCode::PC01), age_ms: 0, load: 0 }),
            Frame::Answer(Err("no".into())),
        ]
    }

    #[test]
    fn frames_round_trip_when_decoded_byte_by_byte() {
        for frame in frames() {
            let encoded = bytes_of(frame.clone());
            let mut buffer = BytesMut::new();
            for byte in &encoded[..encoded.len() - 1] {
                buffer.extend_from_slice(&[*byte]);
                assert_eq!(Frame::decode(&mut buffer), Ok(None));
            }
            buffer.extend_from_slice(&encoded[encoded.len() - 1..]);
            assert_eq!(Frame::decode(&mut buffer), Ok(Some(frame)));
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let mut buffer = BytesMut::from(&[3, 0xff, 0xff, 0xff, 0xff][..]);
        assert_eq!(Frame::decode(&mut buffer), Err(FrameError::TooLong(0xffff_ffff)));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(frame)) = Frame::decode(&mut buffer) {
                let mut encoded = bytes_of(frame.clone());
                prop_assert_eq!(Frame::decode(&mut encoded), Ok(Some(frame)));
            }
        }
    }
}
