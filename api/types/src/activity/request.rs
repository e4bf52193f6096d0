//! The summary of a request: its outcome, and the nodes that it passed.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use skein_model::id::{AppName, MachineId, NodeNumber, OrgId, RequestId};
use skein_routing::explain::{RecordedStep, RequestRecord, Verdict, bounded};

/// The maximum number of hops in a summary. If a request had more, the summary has the first ones and the last one.
pub const MAX_HOPS: usize = 8;
/// The longest path of a summary, in bytes.
const MAX_SUMMARY_PATH: usize = 120;

/// The summary of a request. `GET /skein/v1/explain/{id}` returns its decisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestSummary {
    /// The request's id, which contains the time of its arrival and the edge's region.
    pub id: RequestId,
    /// The node whose edge received the request.
    pub edge: NodeNumber,
    /// The app; `None` when no app has the requested host name.
    pub app: Option<AppName>,
    /// The app's organization. It is left out of responses to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub org_id: Option<OrgId>,
    pub method: Cow<'static, str>,
    /// The path, without the query.
    pub path: Box<str>,
    /// The status of the response; `None` when the client disconnected before there was one.
    pub status: Option<u16>,
    /// The error code, if the proxy generated the response.
    pub code: Option<Cow<'static, str>>,
    /// The time until the end of the request, in microseconds.
    pub took_us: u64,
    /// The Machine that answered, or to which the request was sent last.
    pub machine: Option<MachineId>,
    /// The attempts to send the request to a Machine, in order; at most [`MAX_HOPS`].
    pub hops: Vec<Hop>,
}

/// An attempt to send a request to a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    pub node: NodeNumber,
    /// The node that relayed the request, because the edge could not reach the Machine's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<NodeNumber>,
    /// The result of the attempt.
    pub end: HopEnd,
}

/// The result of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HopEnd {
    /// The Machine's response went to the client, or the request ended with this attempt.
    Last,
    Failed,
    /// The Machine asked the edge to replay the request elsewhere.
    Replayed,
}

impl RequestSummary {
    /// Summarizes the record of a request that came to the node `edge`.
    pub fn new(record: &RequestRecord, edge: NodeNumber) -> Self {
        Self {
            id: record.request_id,
            edge,
            app: record.app.clone(),
            org_id: record.org_id,
            method: record.method.clone(),
            path: bounded(&record.path, MAX_SUMMARY_PATH),
            status: record.ended.status,
            code: record.ended.code.clone(),
            took_us: record.ended.took_us,
            machine: record.ended.machine,
            hops: hops(&record.steps),
        }
    }

    /// Whether the request failed, got no response, was retried or was replayed.
    pub fn is_notable(&self) -> bool {
        self.hops.len() > 1 || self.code.is_some() || self.status.is_none_or(|status| status >= 500)
    }
}

fn hops(steps: &[RecordedStep]) -> Vec<Hop> {
    let mut hops: Vec<Hop> = Vec::new();
    for step in steps {
        match step {
            RecordedStep::Decided(decided) => {
                let chosen = decided.machines.iter().find(|judged| judged.verdict == Verdict::Chosen);
                let Some(chosen) = chosen else { continue };
                hops.truncate(MAX_HOPS - 1);
                hops.push(Hop { node: chosen.node, via: None, end: HopEnd::Last });
            }
            RecordedStep::Relayed(relayed) => {
                if let Some(hop) = hops.last_mut() {
                    hop.via = Some(relayed.via);
                }
            }
            RecordedStep::Failed(_) => set_end(&mut hops, HopEnd::Failed),
            RecordedStep::Replayed(_) => set_end(&mut hops, HopEnd::Replayed),
            RecordedStep::Queued(_)
            | RecordedStep::NotReplayed(_)
            | RecordedStep::PreferredUnavailable(_)
            | RecordedStep::FellBack(_)
            | RecordedStep::Cached(_) => {}
        }
    }
    hops
}

fn set_end(hops: &mut [Hop], end: HopEnd) {
    if let Some(hop) = hops.last_mut() {
        hop.end = end;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use skein_model::code::ErrorCode;
    use skein_routing::explain::{DecisionRecord, Failed, MachineVerdict, Relayed, Replayed, RequestOutcome};
    use skein_routing::replay::Form;
    use skein_routing::retry::Failure;
    use skein_testing as testing;
    use smallvec::SmallVec;
    use ulid::Ulid;

    use super::*;

    /// The record of a request for the app `hello` at the edge of node 1 in `iad`.
    pub(in crate::activity) fn record(
        number: u128,
        status: u16,
        steps: SmallVec<RecordedStep, 1>,
    ) -> RequestRecord {
        RequestRecord {
            request_id: RequestId { ulid: Ulid(number), region: "iad".parse().unwrap() },
            trace_id: None,
            begun_ms: 0,
            edge: None,
            app: Some("hello".parse().unwrap()),
            org_id: Some(testing::ORG),
            method: "GET".into(),
            path: "/".into(),
            steps,
            steps_left_out: 0,
            causes: Vec::new(),
            ended: RequestOutcome { status: Some(status), complete: true, ..RequestOutcome::default() },
        }
    }

    fn decided(node: u32) -> RecordedStep {
        let machine = MachineVerdict {
            is_preferred: false,
            machine: MachineId::from_bits(node.into()),
            node: NodeNumber(node),
            region: "iad".parse().unwrap(),
            verdict: Verdict::Chosen,
            facts: None,
        };
        RecordedStep::Decided(DecisionRecord {
            is_hedge: false,
            at_us: 0,
            candidates: 1,
            reason: None,
            code: None,
            by: None,
            machines: SmallVec::from([machine]),
            more: 0,
        })
    }

    #[test]
    fn replayed_and_relayed_request_has_a_hop_for_each_attempt() {
        let machine = MachineId::from_bits(3);
        let region = "nrt".parse().unwrap();
        let failure = Failure::Unreachable;
        let steps = SmallVec::from([
            decided(3),
            RecordedStep::Replayed(Replayed {
                at_us: 1,
                machine,
                region,
                hop: 1,
                to: "region=iad".into(),
                form: Form::Header,
            }),
            decided(1),
            RecordedStep::Failed(Failed {
                at_us: 2,
                took_us: 1,
                machine,
                region,
                failure,
                code: ErrorCode::PU01,
                load: None,
                stale: false,
                is_reserved: false,
            }),
            decided(1),
            RecordedStep::Relayed(Relayed { at_us: 3, machine, via: NodeNumber(2), via_name: None }),
        ]);
        let summary = RequestSummary::new(&record(1, 200, steps), NodeNumber(3));
        let hop = |node, via: Option<u32>, end| Hop { node: NodeNumber(node), via: via.map(NodeNumber), end };
        assert_eq!(
            summary.hops,
            [hop(3, None, HopEnd::Replayed), hop(1, None, HopEnd::Failed), hop(1, Some(2), HopEnd::Last)]
        );
    }

    #[test]
    fn summary_of_many_hops_ends_with_the_last_one() {
        let steps = (1..=20).map(decided).collect();
        let hops = RequestSummary::new(&record(1, 200, steps), NodeNumber(1)).hops;
        assert_eq!((hops.len(), hops[0].node.0, hops[MAX_HOPS - 1].node.0), (MAX_HOPS, 1, 20));
    }
}
