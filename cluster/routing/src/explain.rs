//! Records what an edge (the proxy that received the request) decided for a request, and why, for `skein explain`.
//!
//! While a request is processed, its [`Steps`] are recorded as numbers and ids. When the request ends, the
//! steps and the outcome form a [`RequestRecord`]. [`RequestRecords`] holds the newest records, and [`lines`]
//! returns the text of a record. A record never contains the query string. It contains the requested host
//! name only if no app has that name. Of other headers, it only contains the values that select a Machine or a replay.
//!
//! Every request is recorded, so a decision costs at most one allocation and a few comparisons per Machine.
//! The size of a record is bounded by [`MAX_BYTES`], however often the request is retried.

mod compare;
mod decision_log;
mod decision_record;
mod request_ref;
mod step;
mod store;
mod text;

use std::borrow::Cow;

pub use decision_log::{DecisionLog, Steps};
pub use decision_record::{
    CachedReplay, DecisionRecord, MachineFacts, MachineVerdict, NotChosenReason, Verdict,
};
use http::Method;
pub use request_ref::RequestRef;
use serde::{Deserialize, Serialize};
use skein_model::id::{AppName, MachineId, NodeName, OrgId, RequestId, TraceId};
use smallvec::SmallVec;
pub use step::{
    Awaited, CacheEvent, Cached, Failed, FailedAttempts, NotReplayed, PreferredUnavailable, Queued,
    RecordedStep, Relayed, ReplayFallback, Replayed,
};
pub use store::{Cursor, RequestRecords};
pub use text::lines;

/// The maximum number of Machines that one decision lists. Further ones are only counted.
pub const MAX_LISTED: usize = 64;
/// The maximum number of Machines that all decisions of a record list together. Beyond this, a decision lists
/// one Machine: the chosen one, if there is one.
pub const MAX_LISTED_IN_ALL: usize = 128;
/// The maximum number of steps of a record. Further ones are only counted.
pub const MAX_STEPS: usize = 128;
/// The longest path that is stored, in bytes. Longer ones are truncated.
pub const MAX_PATH: usize = 256;
/// The longest other text that is stored, in bytes. Longer ones are truncated.
pub const MAX_TEXT: usize = 256;
/// The maximum memory that a record takes, in bytes.
pub const MAX_BYTES: usize = 48 << 10;
/// The largest size of a record as JSON, in bytes.
pub const MAX_JSON: usize = 128 << 10;

/// What an edge decided for one request, and the outcome.
///
/// The choice of a Machine for a UDP flow is recorded in the same way: the method is
/// [`FLOW_METHOD`](skein_model::udp::FLOW_METHOD), and the path is the [`FlowKey`](skein_model::udp::FlowKey) as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    pub request_id: RequestId,
    /// The id of the request's trace; `None` when the request was not traced.
    pub trace_id: Option<TraceId>,
    /// When the request's head arrived, in milliseconds since 1970 on the edge's clock.
    pub begun_ms: u64,
    /// The edge's name. It is filled in when the record is returned to a user.
    pub edge: Option<NodeName>,
    /// The app that the client asked for; `None` when no app has the requested host name.
    pub app: Option<AppName>,
    /// The app's organization.
    pub org_id: Option<OrgId>,
    pub method: Cow<'static, str>,
    /// The path, without the query; at most [`MAX_PATH`] bytes.
    pub path: Box<str>,
    /// The decisions and attempts, in order.
    pub steps: SmallVec<[RecordedStep; 1]>,
    /// The number of steps that were not stored because of [`MAX_STEPS`].
    pub steps_left_out: u32,
    pub ended: RequestOutcome,
}

/// The outcome of a request at its edge.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestOutcome {
    /// The status of the response; `None` when the client disconnected before there was a response, and for a
    /// UDP flow.
    pub status: Option<u16>,
    /// The error code, if the proxy generated the response or ended it early, or if no Machine can serve a UDP
    /// flow.
    pub code: Option<Cow<'static, str>>,
    /// The text of that error; at most [`MAX_TEXT`] bytes.
    pub why: Option<Box<str>>,
    /// The last Machine that the request was sent to, or the one that was chosen for a UDP flow.
    pub machine: Option<MachineId>,
    /// The time from the request's head to the end of the request, in microseconds.
    pub took_us: u64,
    /// The number of body bytes that were sent to the client.
    pub sent: u64,
    /// Whether the complete response was sent.
    pub complete: bool,
}

impl RequestRecord {
    /// Whether the record is kept longer than those of ordinary successful requests. This is the case when
    /// the proxy answered with a 5xx error of its own, or when the request took more than one step.
    pub fn is_notable(&self) -> bool {
        let failed = self.ended.code.is_some() && self.ended.status.is_some_and(|status| status >= 500);
        failed || self.steps.len() > 1
    }
}

/// The longest prefix of `text` that has at most `max_bytes` bytes and ends at a character boundary.
pub fn bounded(text: &str, max_bytes: usize) -> Box<str> {
    let mut end = text.len().min(max_bytes);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}

/// The name of a method. Unknown methods are truncated to 32 bytes.
pub fn method(method: &Method) -> Cow<'static, str> {
    let known = ["GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH", "TRACE", "CONNECT"];
    match known.into_iter().find(|known| *known == method.as_str()) {
        Some(known) => Cow::Borrowed(known),
        None => Cow::Owned(bounded(method.as_str(), 32).into()),
    }
}

#[cfg(test)]
mod tests;
