//! Identifies a request record by the id of its request or of its trace, or by the client of a UDP flow.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use skein_model::id::{InvalidId, RequestId, TraceId};
use skein_model::udp::FLOW_METHOD;

use super::RequestRecord;

/// What a request record is looked up by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestRef {
    /// The record of this request (`Fly-Request-Id`).
    Request(RequestId),
    /// The record of the [outermost](RequestRecord::outermost) request of this trace.
    Trace(TraceId),
    /// The record of the newest UDP flow of this client.
    Flow(SocketAddr),
}

impl RequestRef {
    /// Whether this identifies the record.
    pub fn matches(self, record: &RequestRecord) -> bool {
        match self {
            Self::Request(id) => record.request_id == id,
            Self::Trace(id) => record.trace_id == Some(id),
            Self::Flow(client) => {
                // The path of a flow's record is its `FlowKey` as text, which begins with the client.
                let flow_client = || record.path.split(' ').next().and_then(|client| client.parse().ok());
                record.method == FLOW_METHOD && flow_client() == Some(client)
            }
        }
    }
}

impl fmt::Display for RequestRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(id) => id.fmt(f),
            Self::Trace(id) => id.fmt(f),
            Self::Flow(client) => client.fmt(f),
        }
    }
}

impl FromStr for RequestRef {
    type Err = InvalidId;
    fn from_str(value: &str) -> Result<Self, InvalidId> {
        if let Ok(client) = value.parse::<SocketAddr>() {
            return Ok(Self::Flow(client));
        }
        match value.parse() {
            Ok(trace) => Ok(Self::Trace(trace)),
            Err(_) => value.parse().map(Self::Request),
        }
    }
}
