//! The record of one request.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use skein_model::event::Link;
use skein_model::id::{AppName, MachineId, NodeName, OrgId, RequestId, TraceId};
use smallvec::SmallVec;

use super::step::RecordedStep;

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
    /// The path, without the query; at most [`MAX_PATH`](super::MAX_PATH) bytes.
    pub path: Box<str>,
    /// The decisions and attempts, in order.
    pub steps: SmallVec<RecordedStep, 1>,
    /// The number of steps that were not stored because of [`MAX_STEPS`](super::MAX_STEPS).
    pub steps_left_out: u32,
    pub ended: RequestOutcome,
    /// The events and faults that were in the request's way. They are filled in when the record is returned to a user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Link>,
}

impl RequestRecord {
    /// Whether the record is kept longer than those of ordinary successful requests. This is the case when
    /// the proxy answered with a 5xx error of its own, or when the request took more than one step.
    pub fn is_notable(&self) -> bool {
        let failed = self.ended.code.is_some() && self.ended.status.is_some_and(|status| status >= 500);
        failed || self.steps.len() > 1
    }

    /// Whether the proxy has failed the request, or has tried again after a failure.
    pub fn has_failed_attempt(&self) -> bool {
        let is_failure = |step: &RecordedStep| {
            matches!(step, RecordedStep::Failed(_) | RecordedStep::FellBack(_))
                || matches!(step, RecordedStep::Queued(queued) if queued.failed_attempts.is_some())
        };
        self.ended.code.is_some() || self.steps.iter().any(is_failure)
    }

    /// In microseconds since 1970, and up to a millisecond too early.
    fn end_us(&self) -> u64 {
        (self.begun_ms * 1_000).saturating_add(self.ended.took_us)
    }

    /// The newest of the requests of a trace that none of the others has waited for. An app passes its trace on to
    /// the requests that it makes.
    pub fn outermost(records: Vec<Self>) -> Option<Self> {
        let newest = records.iter().max_by_key(|record| record.request_id)?;
        let end_us = newest.end_us();
        let encloses = |record: &Self| record.end_us() + 1_000 > end_us;
        records.into_iter().filter(encloses).max_by_key(|record| (record.ended.took_us, record.request_id))
    }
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
    /// The text of that error; at most [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub why: Option<Box<str>>,
    /// The last Machine that the request was sent to, or the one that was chosen for a UDP flow.
    pub machine: Option<MachineId>,
    /// The time from the request's head to the end of the request, in microseconds.
    pub took_us: u64,
    /// The part of that time in which the last attempt waited for the link to the Machine's node, in microseconds.
    #[serde(default)]
    pub link_wait_us: u32,
    /// The number of body bytes that were sent to the client.
    pub sent: u64,
    /// Whether the complete response was sent.
    pub complete: bool,
}
