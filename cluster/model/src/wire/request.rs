//! The preamble of a request or connection, and the worker's answers to it.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::compact_ids;
use crate::code::ErrorCode;
use crate::id::{AppId, MachineId, NodeNumber};
use crate::region::RegionCode;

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
    Cordoned,
    /// The Machine's checks fail.
    Unhealthy,
    /// The app has no service on this port at this node.
    NoService,
    Draining,
    /// The connection to the Machine failed.
    Connect(ErrorCode),
    /// The request was forwarded too many times.
    Hops,
    /// The intermediate node cannot reach the Machine's node.
    Unreachable,
    /// A link between the edge and the Machine's node is offered more than it carries.
    LinkFull,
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
#[serde(from = "WireRefusal", into = "WireRefusal")]
pub struct Refused {
    pub reason: RefuseReason,
    /// How long the worker has known this reason, in milliseconds; 0 if it does not keep the time.
    pub age_ms: u64,
    /// Number of requests in flight at the Machine; 0 unless [`RefuseReason::knows_load`].
    pub load: u32,
}

/// Nodes before 0.4.0 can't read [`RefuseReason::LinkFull`], so it travels as `Unreachable` with a load. They then try
/// another Machine too.
#[derive(Serialize, Deserialize)]
struct WireRefusal(RefuseReason, u64, u32);

impl From<Refused> for WireRefusal {
    fn from(Refused { reason, age_ms, load }: Refused) -> Self {
        if reason == RefuseReason::LinkFull {
            Self(RefuseReason::Unreachable, age_ms, u32::MAX)
        } else {
            Self(reason, age_ms, load)
        }
    }
}

impl From<WireRefusal> for Refused {
    fn from(WireRefusal(reason, age_ms, load): WireRefusal) -> Self {
        if matches!((reason, load), (RefuseReason::LinkFull, _) | (RefuseReason::Unreachable, u32::MAX)) {
            Self { reason: RefuseReason::LinkFull, age_ms, load: 0 }
        } else {
            Self { reason, age_ms, load }
        }
    }
}

/// A worker's confirmation that the request goes to this Machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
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

crate::formats! {
    Reset: "reset",
    Admitted: "admission",
    Refused: "refusal",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_link_has_no_load_in_either_form() {
        let full = Refused { reason: RefuseReason::LinkFull, age_ms: 7, load: 0 };
        assert_eq!(Refused::from(WireRefusal::from(full.clone())), full);
        assert_eq!(Refused::from(WireRefusal(RefuseReason::LinkFull, 7, 101)), full);
    }
}
