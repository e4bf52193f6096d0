//! The first frame of a stream, which states its purpose.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::query::Query;
use super::request::Preamble;
use crate::id::{MachineId, NodeNumber};
use crate::policy::Transport;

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
    /// A connection from a Machine to another host. The receiving node opens it from the Machine's static
    /// egress address. The response is `Refused`, or an `Answer` with the source address and port. After that,
    /// the stream carries the bytes of a TCP connection, or each datagram as `Data`.
    Outbound(Outbound),
    /// A terminal in a Machine of the receiving node, for a client of the sending node's API. The response is an
    /// `Answer` with a `Result<(), TerminalRefusal>`. After `Ok`, the rest of the stream is raw bytes.
    Terminal(Box<OpenTerminal>),
    /// From format level 3 on, a UDP flow from a Machine to another host. The response is `Refused`, or an empty
    /// `Answer`. Then each datagram is one `Data`. Those for the Machine begin with two bytes: their sender's port, or 0
    /// for the port of the flow. A later `Refused` is an ICMP error, after which the flow goes on.
    Datagrams(Box<OutboundDatagrams>),
    /// Ids of QUIC streams, each with the offset up to which the receiving node may write to it. Only on connections with
    /// [`CREDITS_ALPN`](super::CREDITS_ALPN), and on a unidirectional stream.
    Credits(Vec<(u64, u64)>),
    /// A terminal that the receiving node opens at this other node. The response is `Refused` if it cannot.
    RelayedTerminal(NodeNumber, Box<OpenTerminal>),
    /// [`Self::Gossip`] as one frame of zstd. Only on connections with [`ZSTD_ALPN`](super::ZSTD_ALPN), and on a
    /// unidirectional stream.
    CompressedGossip(Vec<u8>),
}

/// A UDP flow from a Machine to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboundDatagrams {
    pub machine: MachineId,
    /// The address of the Machine's socket.
    pub from: SocketAddr,
    pub to: SocketAddr,
    /// Whether the flow leaves from the app's public address, and not from the Machine's static egress address.
    pub is_service: bool,
}

/// A connection from a Machine to another host.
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

crate::formats! {
    Open: "opening of a stream",
    Result<(), TerminalRefusal>: "answer to the opening of a terminal",
}
