//! What was observed during a run. The verdicts and reports are made from this alone.

mod finding;
mod log;
mod workload;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skein_events::SpanRef;
use skein_model::{AppName, MachineId, NodeName, RegionCode, TraceId};

pub use self::finding::{Answer, Finding, Outcome, ProofStep, Verdicts};
pub use self::log::{LogEntry, RunLogs};
pub use self::workload::{Analysis, OperationRecord, WorkloadRecord};
pub(crate) use self::workload::{Cap, ListSize, Phase, operations};
use crate::scenario::{Expect, StepRole};

/// The words in [`FailureKind::problem`] for a request whose client has given up.
pub(crate) const NO_ANSWER_IN_TIME: &str = "no complete answer within";
/// The [`StepRecord::error`] of a command that was killed at its time limit.
pub(crate) const STEP_TIMED_OUT: &str = "it had not ended in time, and was killed; `within` gives it longer";

/// A finished run. All times are in milliseconds since its load began.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunRecord {
    pub scenario: String,
    pub title: String,
    pub seed: u64,
    pub repeat: String,
    /// When the load began (RFC 3339).
    pub began: String,
    pub nodes: Vec<NodeName>,
    /// How long the load lasted.
    pub length_ms: u64,
    /// What had to hold.
    pub expect: Expect,
    /// What happened, in order.
    pub timeline: Vec<TimelineEntry>,
    pub faults: Vec<FaultRecord>,
    /// The commands that were run.
    pub steps: Vec<StepRecord>,
    /// The requests.
    pub traffic: Traffic,
    /// The same for each load.
    #[serde(default)]
    pub loads: Vec<LoadRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<WorkloadRecord>,
    pub starts: Vec<StartRecord>,
    /// The nodes' views after each healing.
    pub agreements: Vec<Agreement>,
    /// The writes, if the app lists those that it executed.
    pub writes: Option<Writes>,
    /// The result of each count in `expect`; `None` for a metric that no node has reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub counts: Vec<Option<u64>>,
    /// The invariants that did not hold.
    pub violations: Vec<ViolationRecord>,
    /// The log lines that findings show; `None` if no finding needs any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logs: Option<RunLogs>,
    #[serde(default)]
    pub traces: RunTraces,
    pub verdicts: Verdicts,
}

#[cfg(test)]
impl RunRecord {
    /// A run in which nothing has happened.
    pub(crate) fn empty() -> Self {
        let record = serde_json::json!({
            "scenario": "test", "title": "", "seed": 1, "repeat": "", "began": "", "nodes": [], "length_ms": 0,
            "expect": Expect::default(), "timeline": [], "steps": [], "traffic": Traffic::default(), "faults": [],
            "starts": [], "agreements": [], "violations": [], "verdicts": Verdicts::default(),
        });
        serde_json::from_value(record).unwrap()
    }
}

/// A scenario that could not be run, and so has no record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotRun {
    pub scenario: String,
    pub error: String,
}

/// The requests of one load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoadRecord {
    /// Its `name` in the scenario, or else its number. It is part of the ids of its findings.
    #[serde(default)]
    pub key: String,
    pub name: String,
    /// Whether its method changes data.
    pub writes: bool,
    pub expect: Expect,
    pub traffic: Traffic,
}

/// The traces of a run.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct RunTraces {
    /// The id of the scenario's own trace; `None` if the testbed did not take it.
    pub scenario: Option<TraceId>,
    /// Looked up only if an expectation has failed: a request that has failed, and the slowest one.
    pub failed: Option<ExampleTrace>,
    pub slowest: Option<ExampleTrace>,
    /// The requests that show why expectations have failed, each with its trace if there is one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<TracedRequest>,
    /// The traces of the operations in proofs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<ExampleTrace>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TracedRequest {
    pub request: Failure,
    pub trace: Option<ExampleTrace>,
}

impl RunTraces {
    pub(crate) fn of(&self, request: &Failure) -> Option<&TracedRequest> {
        let unexplained = |request: &Failure| Failure { explanation: Vec::new(), ..request.clone() };
        self.examples.iter().find(|example| unexplained(&example.request) == unexplained(request))
    }
}

/// The trace of a request. A scenario's own cluster ends with the run, so the record has its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExampleTrace {
    /// Its first span.
    #[serde(flatten)]
    pub span: SpanRef,
    /// As `skein trace` prints it.
    pub lines: Vec<String>,
}

/// An entry of the time line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEntry {
    /// When it happened.
    pub at_ms: u64,
    pub kind: TimelineEntryKind,
    /// What happened.
    pub text: String,
}

/// The kinds of entries of the time line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TimelineEntryKind {
    /// A fault was injected, or a command was run.
    Fault,
    /// A fault was healed or is over, or a command had the expected result.
    Healed,
    /// The nodes reported a change, or the effect of a fault.
    Seen,
    /// All nodes agree again.
    Recovered,
    /// A promise was broken, a fault could not be injected or healed, or a command had another result than
    /// expected.
    Broken,
}

/// An injected fault.
#[derive(Default, Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRecord {
    /// The fault, as `skein chaos inject` takes it.
    pub text: String,
    /// The same, with what a region, `leader` or `random` stood for; `None` if there is no difference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub injected_as: Option<String>,
    /// Whether it hits only what the tested apps depend on, and leaves the way from clients to them alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_dependency: bool,
    /// Why it could have no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// When it was injected.
    pub at_ms: u64,
    /// When it was healed or over; `None` if that did not happen during the run.
    pub healed_ms: Option<u64>,
    /// What confirmed it; `None` if nothing did.
    pub seen: Option<Confirmation>,
    /// Why it could not be injected or healed.
    pub error: Option<String>,
    /// Whether it was injected, and could not be healed.
    #[serde(default)]
    pub healing_failed: bool,
    /// The span of its injection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<SpanRef>,
}

impl FaultRecord {
    pub(crate) fn was_injected(&self) -> bool {
        self.error.is_none() || self.healing_failed
    }

    /// Whether it was active at some time between these two.
    pub(crate) fn overlaps(&self, from_ms: u64, to_ms: u64) -> bool {
        self.was_injected() && self.at_ms <= to_ms && self.healed_ms.is_none_or(|healed| healed >= from_ms)
    }
}

/// What confirmed a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The time since the injection.
    pub after_ms: u64,
    /// The observation.
    pub text: String,
}

/// A command that was run.
#[derive(Default, Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    /// The command.
    pub text: String,
    /// When it began.
    pub at_ms: u64,
    pub ended_ms: Option<u64>,
    /// Why it failed, or why it did not fail as expected.
    pub error: Option<String>,
    /// Words in the error with which it had to fail; `None` if it had to succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fails_with: Option<String>,
    /// The maximum duration of the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within_ms: Option<u64>,
    #[serde(default)]
    pub role: StepRole,
    /// The end of what a command of the user has written to stdout and stderr.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
    /// Whether `killed_after` has ended it, so that it has no result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub killed: bool,
}

impl StepRecord {
    /// Its start and its end. A command that has not ended has lasted as long as the run.
    pub(crate) fn period_ms(&self, length_ms: u64) -> [u64; 2] {
        [self.at_ms, self.ended_ms.unwrap_or(length_ms).max(self.at_ms)]
    }
}

/// A Machine that was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    /// When it was seen.
    pub at_ms: u64,
    pub machine: MachineId,
    pub region: RegionCode,
}

/// The nodes' views after a healing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreement {
    /// When the last fault was healed, or could not be injected or healed.
    pub healed_ms: u64,
    /// After which time all nodes had the same view; `None` if they still disagreed at the next fault or at
    /// the end of the run.
    pub after_ms: Option<u64>,
    /// The last difference between their views.
    pub difference: Option<String>,
}

/// What became of the writes to the app.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Writes {
    /// The writes that clients were told had succeeded.
    pub acknowledged: u64,
    pub executed: u64,
    /// Those that it executed more than once, by the id of their request.
    pub repeated: Vec<String>,
}

/// An invariant that did not hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViolationRecord {
    /// When it was seen first.
    pub at_ms: u64,
    pub invariant: String,
    /// The first observation that breaks it.
    pub seen: String,
    /// How often it was seen.
    pub times: u64,
    /// The text of `skein explain` for the request of the first observation, if it is about one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub explanation: Vec<String>,
}

/// The requests of a run.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// The requests that were due. Some are not sent, because too many others wait for an answer.
    pub sent: u64,
    /// Those that failed: not sent, no complete answer in time, a status from 400 on, or an error of the
    /// proxy.
    pub failed: u64,
    /// Requests that a client sent again, because their connection broke. Clients repeat only idempotent ones.
    pub resent: u64,
    /// The median time to a successful answer, in milliseconds.
    pub p50_ms: f64,
    /// The time in which 99 of 100 successful answers arrived, in milliseconds.
    pub p99_ms: f64,
    /// The slowest successful answer, in milliseconds.
    pub max_ms: f64,
    /// The requests of each second, by the time at which they were due.
    pub seconds: Vec<Second>,
    /// The answers of the Machines in each region, for each second.
    pub answers: BTreeMap<String, Vec<u64>>,
    /// What failed, the most frequent first.
    pub failures: Vec<FailureKind>,
    /// How long requests failed after each disturbance.
    pub outages: Vec<Outage>,
    /// The time for each of the expected `percentiles`, in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub percentiles_ms: Vec<f64>,
    /// The slowest successful request.
    #[serde(default)]
    pub slowest: Option<Failure>,
    /// The last request, if it has failed although it came after all disturbances.
    #[serde(default)]
    pub failing_at_end: Option<Failure>,
    /// The requests by the status of their complete answer, or under `no answer`.
    #[serde(default)]
    pub statuses: BTreeMap<String, RequestGroup>,
    /// The successful requests by the region of their Machine. It is looked up only for `served_from` of a load.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub regions: BTreeMap<String, RequestGroup>,
}

/// Requests that have something in common.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RequestGroup {
    pub count: u64,
    pub first: Failure,
}

/// The requests of one second.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Second {
    /// The requests.
    pub sent: u64,
    pub failed: u64,
    /// The median of the successful answers, in milliseconds.
    pub p50_ms: f64,
    /// The time of 99 of 100 successful answers, in milliseconds.
    pub p99_ms: f64,
}

/// Requests that failed in the same way.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailureKind {
    /// What the client saw.
    pub problem: String,
    /// The proxy's error code, if the proxy made the answer.
    pub code: Option<String>,
    /// The number of requests.
    pub count: u64,
    /// When the first of them was due.
    pub first_ms: u64,
    /// When the last of them was due.
    pub last_ms: u64,
    /// Some of them.
    pub examples: Vec<Failure>,
}

/// A request that failed, or that breaks an expectation in another way.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// When it was due.
    pub at_ms: u64,
    /// How long the client waited, in milliseconds.
    pub took_ms: f64,
    /// The region of the client.
    pub from: RegionCode,
    pub app: AppName,
    /// The method and the path.
    pub request: String,
    /// The id of the request, if there was an answer.
    pub request_id: Option<String>,
    /// The text of `skein explain`, or why there is none.
    pub explanation: Vec<String>,
}

/// The failed requests after a disturbance, and before the next one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// The disturbance: a fault, its healing, or a command.
    pub after: String,
    /// When it happened.
    pub at_ms: u64,
    pub failed: u64,
    /// The time from the disturbance to the last of them.
    pub lasted_ms: u64,
    #[serde(default)]
    pub last: Option<Failure>,
}
